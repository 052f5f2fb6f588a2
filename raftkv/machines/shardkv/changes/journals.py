"""Journals: for each retained prefix, a shard records what every change has replaced, atomically with the change.

To undo the changes of the last hour, a client needs the values that they replaced. It must also never revert only part
of a transaction. But each shard keeps its own journal, and applies its part of a transaction at its own time. So the
client has to know when a journal may lack a part.

For example, `bank/a` is 100 in shard 1, and `bank/b` is 50 in shard 2. A transaction that moves 10 from one to the
other has voted in both shards when an operator retains the prefix `bank/`:

    shard 1                                  shard 2
    commit: a = 90, without a record         `Retain` creates the rule
    `Retain` creates the rule                commit: b = 60, with the record "b was 50"
    `Retain` confirms the rule               `Retain` confirms the rule

Reverting that record alone would destroy 10. The second round prevents this: a confirmation sets the rule's *floor*,
the earliest point to which an undo can return, and the record is below it. If shard 2 had applied the commit after the
confirmation, the record would still count as below the floor, because the vote came first. The next transfer votes
when both shards have the rule, so both record it, and it can be undone until a `Trim` deletes one of its records.

There are thus two ways to lose a part, and each has a rule (docs/decisions/0059-undo.md):

- It was applied before its shard had the rule. So a client first starts the journal in all shards, and then *confirms*
  it in all. A transaction that votes after a confirmation is recorded everywhere. The others are below the floor.
- It was trimmed. So a rule remembers the latest txid timestamp that it has trimmed, and the client refuses if an
  incomplete transaction isn't newer than that.

No result of another command may depend on a journal, because salvage replays the log without them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, final
from zlib import crc32

import msgpack

from raftkv.machines.commands.keys import Retain
from raftkv.machines.commands.maintenance import Trim, WallTime
from raftkv.machines.results import OK, TOO_LARGE, Result
from raftkv.machines.rows import CLOCKS_KEY, pack_u64, prefix_end, unpack_u64
from raftkv.machines.shardkv.changes.journal_rows import (
    POSITION,
    Rule,
    Txn,
    header_of,
    load_rules,
    name_of,
    next_record,
    save_rules,
)
from raftkv.machines.txids import txid_ms
from raftkv.protocol.cluster_versions import WHOLE_JOURNALS_VERSION
from raftkv.protocol.limits import JOURNAL_ENTRY_BYTES_MAX, RETAINED_PREFIXES_MAX
from raftkv.protocol.parts import Write
from raftkv.storage.deleted_rows import ROW_BYTES_MIN
from raftkv.storage.engine import Run

if TYPE_CHECKING:
    from raftkv.machines.shardkv.shards import Shard, Shards
    from raftkv.storage.engine import Overlay, StorageEngine

TRIMMED_ROWS_MAX: Final = 512
TRIMMED_BYTES_MAX: Final = 1024 * 1024
"""A `Trim` ends once it has reached either limit."""

_pack_position: Final = POSITION.pack


@final
class Journals:
    """The journals of one group. Callers skip it unless `Shard.retained` has a prefix of their key.

    `retaining` has the numbers of the served shards with rules.
    """

    def __init__(self, shards: Shards) -> None:
        self._shards = shards
        self.is_enabled = True
        """Salvage turns this off before it loads the machine: reading old values would make blind writes uncertain."""
        self.retaining: set[int] = set()
        self.entry_bytes_max = JOURNAL_ENTRY_BYTES_MAX
        """The simulator lowers this on all replicas."""
        self.is_in_transaction = False
        self._txn_ms = 0
        self._ordinal = 0
        self.kept_bytes = 0
        """The size of the old values that the current entry has recorded."""
        self.load(None)

    def load(self, engine: StorageEngine | None) -> None:
        row = None if engine is None else engine.get(CLOCKS_KEY)
        self.retaining.clear()
        self._unix_offset_us: int = 0
        self._cluster_offset_ms: int | None = None
        if row is not None:
            self._unix_offset_us, self._cluster_offset_ms = msgpack.unpackb(row)

    def load_shard(self, rows: Overlay | StorageEngine, shard: Shard) -> None:
        """Load the rules of a shard that is served from now on."""
        self._set_rules(shard, load_rules(rows, shard.prefix) if self.is_enabled else [])

    def _set_rules(self, shard: Shard, rules: list[Rule]) -> None:
        shard.rules, shard.retained = rules, tuple([rule.prefix for rule in rules])
        if rules:
            self.retaining.add(shard.number)
        else:
            self.retaining.discard(shard.number)

    def checksums(self) -> dict[int, int]:
        """Return how many served shards have each set of rules, by its checksum, which is 0 for none."""
        counts: dict[int, int] = {}
        for shard in self._shards.serving.values():
            rules = [(rule.prefix, rule.keep_ms, rule.floor_us > 0) for rule in shard.rules]
            checksum = crc32(msgpack.packb(rules)) if rules else 0
            counts[checksum] = counts.get(checksum, 0) + 1
        return counts

    # ---- time

    def set_time(self, view: Overlay, command: WallTime) -> Result:
        """The offsets serve the rare entries that a leader proposes before it knows of a rule."""
        self._unix_offset_us = command.unix_us - 1000 * self._shards.time_ms
        self._cluster_offset_ms = command.cluster_ms - self._shards.time_ms if command.cluster_ms else None
        view.put(CLOCKS_KEY, msgpack.packb([self._unix_offset_us, self._cluster_offset_ms]))
        return [OK]

    def _now_us(self) -> int:
        return max(1, 1000 * self._shards.time_ms + self._unix_offset_us)

    def _cluster_ms(self) -> int:
        """Estimate cluster time. The logged one stops without the controllers, so records would age early.

        Return 0 until a new leader has heard from them: group time doesn't show how long the group was down.
        """
        shards, offset_ms = self._shards, self._cluster_offset_ms
        return 0 if offset_ms is None else max(shards.cluster_time_ms, shards.time_ms + offset_ms)

    # ---- recording

    def begin_entry(self) -> None:
        self._ordinal = self.kept_bytes = 0

    @property
    def keeps_values(self) -> bool:
        return self._shards.cluster_version >= WHOLE_JOURNALS_VERSION or self.kept_bytes < self.entry_bytes_max

    def record(
        self, view: Overlay, shard: Shard, event: int, key: bytes, was: int, version: int, value: bytes, ttl_ms: int
    ) -> None:
        """Record a change at the shard's current revision. The last four arguments describe what it replaces."""
        position: bytes = _pack_position(shard.revision, self._ordinal)
        now_us, cluster_ms = self._now_us(), self._cluster_ms()
        self._ordinal += 1
        self.kept_bytes += len(value)
        for rule in shard.rules:
            if key.startswith(rule.prefix):
                if self._txn_ms > rule.txn_ms:  # only here, because a restart loads it from the last record
                    rule.txn_ms = self._txn_ms
                row = next_record(rule, event, key, now_us, cluster_ms, was, version, value, ttl_ms)
                view.put(rule.base + position, row)

    def note_vote(self, view: Overlay, shard: Shard, txid: bytes, writes: list[Write]) -> None:
        """Keep the time of a vote. The client's commit returns after the votes, but may precede the decision."""
        for rule in _written_rules(shard, writes):
            view.insert(rule.end + txid, pack_u64(self._now_us()))

    def forget_vote(self, view: Overlay, shard: Shard, txid: bytes, writes: list[Write]) -> None:
        for rule in _written_rules(shard, writes):
            view.delete(rule.end + txid)

    def begin_commit(self, view: Overlay, shard: Shard, txid: bytes, writes: list[Write], shard_count: int) -> None:
        """Attribute the changes until `end_commit` to a transaction. Its `shard_count` is 0 if that is unknown."""
        self.is_in_transaction, self._txn_ms = True, 0 if shard_count == 1 else txid_ms(txid)
        for rule in _written_rules(shard, writes):
            voted_us = self._now_us()
            if txid in shard.locks.prepared:
                voted_us = unpack_u64(view.get(rule.end + txid) or pack_u64(0))
            rule.txn = Txn(name_of(txid), shard_count, voted_us).encode()

    def end_commit(self, shard: Shard) -> None:
        self.is_in_transaction, self._txn_ms = False, 0
        for rule in shard.rules:
            rule.txn = b""

    # ---- commands

    def retain(self, view: Overlay, shard: Shard, command: Retain) -> Result:
        """Return [0, whether the shard has the confirmed rule]; after a removal, whether it had the rule."""
        rule, rules = rule_of(shard, command.prefix), list(shard.rules)
        if not self.is_enabled or (rule is None and (command.confirms or not command.keep_ms)):
            return [OK, False]
        if rule is None:
            if len(rules) >= RETAINED_PREFIXES_MAX:
                return [TOO_LARGE, "the number of retained prefixes", RETAINED_PREFIXES_MAX]
            rule = Rule(shard.prefix, command.prefix)
            rule.oldest_ms = self._cluster_ms()
            rules = sorted([*rules, rule], key=lambda each: each.prefix)
        if not command.keep_ms:
            view.delete_range(rule.base, prefix_end(rule.base))
            rules.remove(rule)
        elif command.confirms:
            self._raise_floor(view, shard, rule)
        else:
            rule.keep_ms = command.keep_ms
        self._set_rules(shard, rules)
        save_rules(view, shard.prefix, rules)
        return [OK, rule.floor_us > 0 or not command.keep_ms]

    def _raise_floor(self, view: Overlay, shard: Shard, rule: Rule) -> None:
        """Put all changes so far below the floor, and also those of the transactions that have voted."""
        rule.floor_us, rule.floor_revision = self._now_us(), shard.revision
        for txid, prepared in shard.locks.prepared.items():
            if rule in _written_rules(shard, prepared.writes):
                view.delete(rule.end + txid)

    def trim(self, view: Overlay, command: Trim) -> Result:
        """Return [0, whether more records are due]."""
        shard = self._shards.serving.get(command.shard)
        rule = None if shard is None else rule_of(shard, command.prefix)
        if shard is None or rule is None:
            return [OK, False]
        row_keys: list[bytes] = []
        size_bytes, rule.oldest_ms = 0, command.cluster_ms
        for row_key, row in view.scan(rule.base + rule.cursor, rule.end):
            header = header_of(row)
            position = row_key[len(rule.base) :]
            revision, _ = POSITION.unpack(position)
            if not header.cluster_ms and revision > rule.dated_revision:
                now_ms = max(self._cluster_ms(), command.cluster_ms)
                rule.dated_revision, rule.dated_ms = _next_date(view, rule, row_key) or (shard.revision, now_ms)
            cluster_ms = header.cluster_ms or rule.dated_ms
            is_full = len(row_keys) == TRIMMED_ROWS_MAX or size_bytes >= TRIMMED_BYTES_MAX
            if is_full or cluster_ms + rule.keep_ms >= command.cluster_ms:
                rule.oldest_ms = cluster_ms
                break
            if len(row) >= ROW_BYTES_MIN:
                view.get(row_key)  # the engine reclaims a large row's space promptly only if it has seen its size
            view.delete(row_key)
            row_keys.append(row_key)
            size_bytes += len(row_key) + len(row)
            rule.cursor, rule.trimmed_txn_ms, rule.trimmed_bytes = position + b"\0", header.txn_ms, header.total_bytes
            if rule.floor_us and revision > rule.floor_revision:
                rule.floor_us, rule.floor_revision = header.applied_us + 1, revision
        if row_keys:
            view.hints.runs.append(Run(row_keys, size_bytes))
        save_rules(view, shard.prefix, shard.rules)
        return [OK, rule.oldest_ms + rule.keep_ms < command.cluster_ms]

    def restart(self, view: Overlay, shard: Shard, prefix: bytes, spared: bytes) -> None:
        """Empty the journals of keys that have changed without a record: those with `prefix`, but not with `spared`."""
        broken = [rule for rule in shard.rules if rule.overlaps(prefix, spared)]
        for rule in broken:
            view.delete_range(rule.base, prefix_end(rule.base))
            rule.trimmed_txn_ms, rule.trimmed_bytes = rule.txn_ms, rule.total_bytes
            if rule.floor_us:
                self._raise_floor(view, shard, rule)
        if broken:
            save_rules(view, shard.prefix, shard.rules)


def rule_of(shard: Shard, prefix: bytes) -> Rule | None:
    return next((rule for rule in shard.rules if rule.prefix == prefix), None)


def is_retained(shard: Shard, prefix: bytes, spared: bytes = b"") -> bool:
    """Whether the shard may retain a key that begins with `prefix`; see `Rule.overlaps`."""
    return any(rule.overlaps(prefix, spared) for rule in shard.rules)


def _next_date(view: Overlay, rule: Rule, start: bytes) -> tuple[int, int] | None:
    """Return the revision and cluster time of the next record that has one; None if a `Trim` wouldn't reach that."""
    count = size_bytes = 0
    for row_key, row in view.scan(start, rule.end):
        if cluster_ms := header_of(row).cluster_ms:
            revision, _ = POSITION.unpack_from(row_key, len(rule.base))
            return revision, cluster_ms
        count, size_bytes = count + 1, size_bytes + len(row)
        if count == TRIMMED_ROWS_MAX or size_bytes >= TRIMMED_BYTES_MAX:
            break
    return None


def _written_rules(shard: Shard, writes: list[Write]) -> list[Rule]:
    return [rule for rule in shard.rules if any(key.startswith(rule.prefix) for key, _ in writes)]
