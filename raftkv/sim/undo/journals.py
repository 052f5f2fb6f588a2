"""The applied changes, as the watch oracle derives them from value rows, and the invariants of journals.

JournalsAreComplete   Every record on every replica describes an applied change, and every change above a rule's floor
                      has exactly one record, with its old value. Only `Retain` removes a rule.
EntriesAreBounded     The old values of a log entry are within the budget, unless it has only one decision.
RetentionIsHonoured   Trimming moves the floor past a change only after its retention time, by the controllers' time.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from raftkv.client.undo.changes import KINDS, REPLACED
from raftkv.client.watch.events import Change
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import SET_TTL, Clear, Retain, ShardWrite, WriteRun
from raftkv.machines.commands.maintenance import Trim
from raftkv.machines.commands.transactions import TxnCommit, TxnDecide, TxnStep
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.rows import KIND_JOURNAL
from raftkv.machines.shardkv.changes.journal_rows import POSITION, header_of, pair_of, txn_of
from raftkv.machines.shardkv.shards import Shard
from raftkv.protocol.replies.journals import WAS_STRING
from raftkv.sim.loop import UNIX_EPOCH_S
from raftkv.sim.process import DaemonProcess, ObservedKvMachine, rows_under
from raftkv.sim.watch.oracle import Commit, Oracle, Row, Selection
from raftkv.storage.engine import Overlay

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster

EVERYTHING = Selection(b"")


class Record(NamedTuple):
    """What a journal must say about a change. The fields are those of `PastChange`."""

    kind: str
    key: bytes
    revision: int
    replaced: str
    old_version: int
    old_value: bytes | None

    def __repr__(self) -> str:
        *fields, value = self
        return repr((*fields, value and value.rstrip()))  # large values are padded


@dataclass
class Write:
    """A transaction, or a command outside one. It took effect between two true Unix times.

    `began_s` is when its first vote was logged, and `ended_s` when its last vote was applied. So a client sends it
    before this interval, and gets its acknowledgement afterwards.
    """

    began_s: float
    ended_s: float = 0.0
    txid: bytes = b""
    voters: set[int] = field(default_factory=set)
    changes: list[Applied] = field(default_factory=list)


class Applied(NamedTuple):
    """A change that resulted in `row`. It was logged at cluster time `logged_ms` or later."""

    record: Record
    row: Row | None
    previous: Applied | None
    write: Write
    logged_ms: int

    @property
    def value(self) -> bytes | None:
        return None if self.row is None else self.row.value


class JournalOracle:
    """`of_key` has each key's changes, and `floors` the floor revision of each shard's rules; None if unconfirmed."""

    def __init__(self, cluster: Cluster) -> None:
        self.of_key: dict[bytes, list[Applied]] = defaultdict(list)
        self.transactions: dict[bytes, Write] = {}
        self.floors: dict[int, dict[bytes, int | None]] = defaultdict(dict)
        self.retains = 0
        """How many `Retain` commands have been applied."""
        self._cluster = cluster
        self._rows = Oracle(cluster, [EVERYTHING])
        self._of_shard: dict[int, list[Applied]] = defaultdict(list)
        self._cluster_ms = 0
        self._logged: dict[int, dict[int, tuple[float, int]]] = defaultdict(dict)
        """By group and index: the true Unix time and the cluster time at which a log first had such an entry."""
        self._compared: dict[tuple[ObservedKvMachine, int], tuple[Shard, int]] = {}
        self._kept_bytes: dict[ObservedKvMachine, int] = {}
        self._records: dict[Record, Record] = {}
        self._decoded: dict[tuple[int, ObservedKvMachine, bytes], Record] = {}
        """The applied records, and those of each replica's rows. Equal ones are one object, because comparing large
        values after each command would take most of a run's time."""

    @property
    def now_s(self) -> float:
        return UNIX_EPOCH_S + self._cluster.world.scheduler.now

    def after_turn(self, process: DaemonProcess) -> None:
        assert process.daemon is not None and process.daemon.replica is not None
        if isinstance(machine := process.daemon.machine, ShardMapMachine):
            self._cluster_ms = max(self._cluster_ms, machine.cluster_time_ms)
        elif isinstance(machine, ObservedKvMachine):
            logged = self._logged[machine.gid]
            while len(logged) <= process.daemon.replica.raft.last_index:
                logged[len(logged)] = self.now_s, self._cluster_ms

    def after_command(self, machine: ObservedKvMachine, view: Overlay, command: Command) -> None:
        if (machine.index, machine.steps) > self._rows.groups[machine.gid].applied:
            self._follow(machine, view, command)
        journals, kept_before = machine.shards.journals, self._kept_bytes.get(machine, 0) if machine.steps > 1 else 0
        self._kept_bytes[machine] = journals.kept_bytes
        is_lone_decision = isinstance(command, TxnDecide) and not kept_before
        if journals.kept_bytes > max(journals.entry_bytes_max, kept_before) and not is_lone_decision:
            self._cluster.violate(f"EntriesAreBounded: entry {machine.index} keeps {journals.kept_bytes} bytes")
        named = command.shard if isinstance(command, (ShardWrite, Trim)) else None
        for number, shard in machine.shards.serving.items():
            if number == named or self._compared.get((machine, number)) != (shard, shard.revision):
                self._compared[machine, number] = shard, shard.revision
                self._compare(machine, view, shard)

    # ---- the first replica that applies a command

    def _follow(self, machine: ObservedKvMachine, view: Overlay, command: Command) -> None:
        commits, had = self._rows.commits[EVERYTHING], set(self._rows.groups[machine.gid].serving)
        counts = [len(each) for each in commits]
        self._rows.after_command(machine, view, command)
        logged_s, logged_ms = self._logged[machine.gid].get(machine.index, (self.now_s, self._cluster_ms))
        write = Write(logged_s)
        if isinstance(command, TxnStep):
            write = self.transactions.setdefault(command.txid, Write(logged_s, txid=command.txid))
        self.retains += isinstance(command, Retain)
        for number, shard in machine.shards.serving.items():
            has_changed = len(commits[number]) > counts[number]
            is_part = isinstance(command, TxnCommit) and any(part.shard == number for part in command.parts)
            if (has_changed or is_part or write.txid in shard.locks.prepared) and number not in write.voters:
                write.voters.add(number)
                write.began_s, write.ended_s = min(write.began_s, logged_s), self.now_s
            for change in _in_order(command, commits[number][-1]) if has_changed else ():
                key, previous = change.key, next(reversed(self.of_key[change.key]), None)
                kind = "collection" if change.value is None and change.kind == "put" else change.kind
                record = _record(kind, key, change.revision, previous, machine.shards.clock_ms(shard))
                record = self._records.setdefault(record, record)
                applied = Applied(record, commits[number][-1].pairs.get(key), previous, write, logged_ms)
                self.of_key[key].append(applied)
                if write.txid or not record.kind == record.replaced == "collection":  # such a change has no record
                    self._of_shard[number].append(applied)
                    write.changes.append(applied)
            if number not in had and any(rule.size_bytes for rule in shard.rules):
                self._cluster.probes.hit("journal migrated")
            self._follow_floors(shard, command)

    def _follow_floors(self, shard: Shard, command: Command) -> None:
        before = self.floors[shard.number]
        self.floors[shard.number] = {r.prefix: r.floor_revision if r.floor_us else None for r in shard.rules}
        for prefix in sorted(before.keys() - self.floors[shard.number].keys()):
            if not (isinstance(command, Retain) and (command.prefix, command.keep_ms) == (prefix, 0)):
                self._cluster.violate(f"JournalsAreComplete: shard {shard.number} lost its rule for {prefix!r}")
        for rule in shard.rules:
            floor = before.get(rule.prefix)
            if floor is None or floor == rule.floor_revision or isinstance(command, (Retain, Clear)):
                continue
            self._cluster.probes.hit("journal trimmed")
            for change in self._between(shard, rule.prefix, floor, rule.floor_revision):
                if (age_ms := self._cluster_ms - change.logged_ms) < rule.keep_ms:
                    problem = f"{change.record} was trimmed after {age_ms} of {rule.keep_ms} ms"
                    self._cluster.violate(f"RetentionIsHonoured: {problem}")

    def _between(self, shard: Shard, prefix: bytes, above: int, up_to: int) -> list[Applied]:
        changes = self._of_shard[shard.number]
        return [
            each for each in changes if above < each.record.revision <= up_to and each.record.key.startswith(prefix)
        ]

    # ---- every replica

    def _compare(self, machine: ObservedKvMachine, view: Overlay, shard: Shard) -> None:
        base = shard.prefix + KIND_JOURNAL
        rows = {base + key: row for key, row in rows_under(view, base).items()}
        for rule in shard.rules:
            found = []
            for row_key in [row_key for row_key in rows if rule.base + rule.cursor <= row_key < rule.end]:
                header = header_of(row := rows.pop(row_key))
                revision, _ = POSITION.unpack_from(row_key, len(rule.base))
                if (revision, machine, row) not in self._decoded:
                    key, value = pair_of(row, header)
                    old = REPLACED[header.was], header.version, value if header.was == WAS_STRING else None
                    record = Record(KINDS[header.event], key, revision, *old)
                    self._decoded[revision, machine, row] = self._records.get(record, record)
                found.append(self._decoded[revision, machine, row])
                if revision == shard.revision and not txn_of(row, header).voted_us:
                    self._cluster.probes.hit("vote before a rule's confirmation")
            for txid in shard.locks.prepared:
                rows.pop(rule.end + txid, None)
            applied = {each.record for each in self._between(shard, rule.prefix, 0, shard.revision)}
            missing = {each for each in applied if rule.floor_us and each.revision > rule.floor_revision} - set(found)
            if missing or len(applied.intersection(found)) < len(found):
                self._cluster.violate(
                    f"JournalsAreComplete: the journal of {rule.prefix!r} in shard {shard.number} lacks "
                    f"{sorted(missing)}, and wrongly has {[e for e in found if e not in applied or found.count(e) > 1]}"
                )
            self._cluster.probes.hit("journal records compared", len(found))
        if rows:
            self._cluster.violate(f"JournalsAreComplete: row {min(rows)!r} belongs to no journal and no vote")


def _in_order(command: Command, commit: Commit) -> list[Change]:
    """Return a command's changes in one shard. Each step of a run has its own revision, and must have its own key."""
    if not isinstance(command, WriteRun):
        return list(commit.changes.values())
    steps = [step for step in command.steps if step.key in commit.changes]
    return [
        change._replace(revision=revision, kind="ttl" if step.action == SET_TTL else change.kind)
        for revision, step in enumerate(steps, commit.revision - len(steps) + 1)
        for change in [commit.changes[step.key]]
    ]


def _record(kind: str, key: bytes, revision: int, previous: Applied | None, clock_ms: int) -> Record:
    old = None if previous is None else previous.row
    if old is None:
        return Record(kind, key, revision, "absent", 0, None)
    if 0 < old.expires_ms <= clock_ms:
        return Record(kind, key, revision, "expired", old.version, None)
    if old.kind:
        return Record(kind, key, revision, "collection", old.version, None)
    return Record(kind, key, revision, "string", old.version, old.value)
