"""The committed changes of every shard, and the writes that clients saw acknowledged.

The oracle doesn't use the replicas' history of changes. After each command, at the first replica that applies it, it
compares the rows of each shard whose revision has changed with the rows before.

The invariant CommittedMatchesAcknowledged: each acknowledged write is among these changes, and they add up to the rows.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from raftkv.client.watch.events import Change
from raftkv.machines.collections.editor import Editor
from raftkv.machines.collections.operations import TYPE_NAMES
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import Clear, ExpireIf, Operate, PutExpiring
from raftkv.machines.commands.maintenance import ApplyConfig, ApplyConfigWithLoss, Purge, RestoreOpen
from raftkv.machines.rows import expiry_of, kind_of, unpack_value
from raftkv.machines.shardkv.shards import Shard
from raftkv.machines.shardkv.transactions.locks import Prepared
from raftkv.machines.slots import shard_of
from raftkv.sim.process import ObservedKvMachine, rows_under
from raftkv.sim.watch.operations import event_names, operations_on
from raftkv.storage.engine import Overlay, StorageEngine

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster


class Row(NamedTuple):
    """A stored key. The value of a collection, whose `kind` is not 0, is its root."""

    value: bytes
    version: int
    kind: int
    expires_ms: int


Pairs = dict[bytes, Row]


class Selection(NamedTuple):
    """The keys that a watcher watches."""

    prefix: bytes
    is_exact: bool = False

    def has(self, key: bytes) -> bool:
        return key == self.prefix if self.is_exact else key.startswith(self.prefix)


class Commit(NamedTuple):
    """The changes of the selected keys at one revision of a shard, made in group `gid`, and the resulting pairs."""

    revision: int
    changes: dict[bytes, Change]
    pairs: Pairs
    gid: int


class Record(NamedTuple):
    """Something that a group's replicas have to retain for watchers: a change, or a shard that came or went."""

    log_index: int
    key: bytes = b""
    value_bytes: int = 0


class Break(NamedTuple):
    """Keys with `prefix` changed in a way that watches can't report. `cause` is "flush", "discard" or "restore"."""

    log_index: int
    shard: int
    prefix: bytes
    cause: str


@dataclass
class GroupLog:
    """What a group has applied. `arrivals` has the log index by shard and configuration."""

    applied: tuple[int, int] = (0, 0)
    serving: set[int] = field(default_factory=set)
    records: list[Record] = field(default_factory=list)
    breaks: list[Break] = field(default_factory=list)
    arrivals: dict[tuple[int, int], int] = field(default_factory=dict)


class Acknowledged(NamedTuple):
    """A write. One without a `revision` is identified by its unique value, and may not be applied yet."""

    time_s: float
    key: bytes
    value: bytes | None
    revision: int


class Oracle:
    def __init__(self, cluster: Cluster, selections: Iterable[Selection]) -> None:
        self.shards = cluster.scenario.cluster.shards
        self.groups: dict[int, GroupLog] = defaultdict(GroupLog)
        self.commits: dict[Selection, list[list[Commit]]] = {
            selection: [[] for _ in range(self.shards)] for selection in selections
        }
        self.changes: dict[tuple[bytes, int], Change] = {}
        """By key and revision."""
        self.on_change: Callable[[Change], None] = lambda change: None
        self._pairs: list[Pairs] = [{} for _ in range(self.shards)]
        self._revisions = [0] * self.shards
        self._prepared: dict[int, list[Prepared]] = {}
        self._first_revisions: dict[tuple[bytes, bytes | None], int] = {}
        """By key and value."""
        self._acknowledged: list[Acknowledged] = []
        self._scheduler = cluster.world.scheduler
        self._violate = cluster.violate

    def value(self, key: bytes) -> bytes | None:
        """Return the key's latest committed value."""
        pair = self._pairs[shard_of(key, self.shards)].get(key)
        return None if pair is None else pair.value

    # ---- what the replicas apply

    def after_command(self, machine: ObservedKvMachine, view: Overlay, command: Command) -> None:
        group, index = self.groups[machine.gid], machine.index
        if (index, machine.steps) <= group.applied:
            return
        group.applied = index, machine.steps
        serving = machine.shards.serving
        if (
            isinstance(command, (ApplyConfig, ApplyConfigWithLoss))
            and machine.config is not None
            and machine.config.given_up_ms
        ):
            group.breaks += [Break(index, number, b"", "discard") for number in range(self.shards)]
        for number, shard in serving.items():
            is_new = number not in group.serving
            if is_new:
                group.arrivals.setdefault((number, shard.incarnation.config_num), index)
                if isinstance(command, RestoreOpen):
                    group.breaks.append(Break(index, number, b"", "restore"))
            elif shard.revision == self._revisions[number]:
                continue
            elif isinstance(command, Clear) and any(
                start.startswith(shard.value_prefix) for start, _ in view.range_deletes
            ):
                group.breaks.append(Break(index, number, command.prefix, "flush"))
            self._compare(machine, shard, _pairs_of(view, shard), command)
        group.records += [Record(index)] * len(group.serving ^ serving.keys())
        group.serving = set(serving)
        self._prepared.update({number: list(shard.locks.prepared.values()) for number, shard in serving.items()})

    def _compare(self, machine: ObservedKvMachine, shard: Shard, pairs: Pairs, command: Command) -> None:
        number, revision = shard.number, shard.revision
        before = self._pairs[number]
        keys = sorted(key for key in before.keys() | pairs.keys() if before.get(key) != pairs.get(key))
        if keys and revision <= self._revisions[number]:
            self._mismatch(f"{keys[0]!r} changed at revision {revision}, after {self._revisions[number]}")
        pairs |= {key: before[key] for key in pairs.keys() - keys}  # so that commits share large values
        self._pairs[number], self._revisions[number] = pairs, revision
        clock_ms = machine.shards.clock_ms(shard)
        changes = {key: _change(command, key, before.get(key), pairs.get(key), shard, clock_ms) for key in keys}
        for key in keys:
            old = before.get(key)
            length = Editor(old.kind, old.value, lambda *_: b"").count if old is not None and old.kind else 0
            operations = operations_on(key, command, self._prepared.get(number, ()))
            changes[key] = change = changes[key]._replace(operations=tuple(event_names(operations, length)))
            self.changes[key, change.revision] = change
            self._first_revisions.setdefault((key, change.value), revision)
            self.groups[machine.gid].records.append(Record(machine.index, key, len(change.value or b"")))
            self.on_change(change)
        for selection, commits in self.commits.items():
            if selected := {key: change for key, change in changes.items() if selection.has(key)}:
                after = {key: pair for key, pair in pairs.items() if selection.has(key)}
                commits[number].append(Commit(revision, selected, after, machine.gid))

    # ---- what the clients were told

    def acknowledged(self, key: bytes, kind: str, revision: int, suffix: bytes = b"") -> None:
        """Note a write that returned its revision. The resulting value must end with `suffix`."""
        change = self.changes.get((key, revision))
        if change is None or change.kind != kind or not (change.value or b"").endswith(suffix):
            self._mismatch(f"the {kind} of {key!r} was acknowledged with revision {revision}, but isn't there")
        self._acknowledged.append(Acknowledged(self._scheduler.now, key, None, revision))

    def transaction_acknowledged(self, writes: Mapping[bytes, bytes]) -> None:
        self._acknowledged += [Acknowledged(self._scheduler.now, key, value, 0) for key, value in writes.items()]

    def acknowledged_before(self, time_s: float, selection: Selection) -> list[int]:
        """Return, for each shard, how many of the selection's commits it takes to cover the writes acknowledged then.

        The number exceeds that of the commits if such a write isn't applied yet.
        """
        commits, counts = self.commits[selection], [0] * self.shards
        for write in self._acknowledged:
            if write.time_s < time_s and selection.has(write.key):
                shard = shard_of(write.key, self.shards)
                revision = write.revision or self._first_revisions.get((write.key, write.value))
                count = len(commits[shard]) + 1
                if revision is not None:
                    count = bisect_right(commits[shard], revision, key=lambda commit: commit.revision)
                counts[shard] = max(counts[shard], count)
        return counts

    def check_final_data(self, shards: Iterable[tuple[StorageEngine, Shard]]) -> None:
        for write in self._acknowledged:
            if not write.revision and (write.key, write.value) not in self._first_revisions:
                self._mismatch(f"a transaction's write of {write.value!r} to {write.key!r} was never applied")
        for engine, shard in shards:
            if _pairs_of(engine, shard) != self._pairs[shard.number]:
                self._mismatch(f"the changes of shard {shard.number} don't add up to its rows")

    def _mismatch(self, text: str) -> None:
        self._violate(f"CommittedMatchesAcknowledged: {text}")


def _pairs_of(rows: Overlay | StorageEngine, shard: Shard) -> Pairs:
    stored = rows_under(rows, shard.value_prefix)
    return {key: Row(*unpack_value(row), kind_of(row), expiry_of(row)) for key, row in stored.items()}


def _change(command: Command, key: bytes, before: Row | None, row: Row | None, shard: Shard, clock_ms: int) -> Change:
    """The result has no `operations`, because rows don't show them."""
    if row is None:
        has_expired = isinstance(command, (Purge, Operate)) and before is not None and 0 < before.expires_ms <= clock_ms
        return Change("expire" if has_expired else "delete", key, None, shard.revision, shard.number)
    if isinstance(command, (ExpireIf, PutExpiring)):
        ttl_ms = command.ttl_ms
    else:
        ttl_ms = row.expires_ms - clock_ms if row.expires_ms not in (0, before and before.expires_ms) else 0
    change = Change("put", key, row.value, row.version, shard.number, ttl_ms / 1000 or None)
    is_ttl = isinstance(command, ExpireIf)
    if row.kind:
        change = change._replace(value=None, type=TYPE_NAMES[row.kind])
        is_ttl |= before is not None and before.value == row.value and before.expires_ms != row.expires_ms
    return change._replace(kind="ttl") if is_ttl else change
