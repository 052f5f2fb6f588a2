"""Selects the *survivor* of each group: the directory with the most up-to-date log, replayed to its end.

Among a majority of a group's voters, that replica could win an election (Raft §5.4.1). Its log then has every committed
entry, and committing the rest is one of the outcomes that Raft allows.

A group that was declared lost may have been bootstrapped again, with a new log whose terms start over. Directories from
before the loss must never be selected, however high their terms are.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from typing import Any

from raftkv.backup.errors import BackupError
from raftkv.machines.commands import CONFIG_LOST
from raftkv.machines.controller import ShardMapMachine
from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.machines.kv import KvMachine
from raftkv.machines.machine import decode_commands
from raftkv.machines.rows import CONFIG_NUM_KEY, MAP_TIME_KEY, RECORD_PREFIX, config_key, prefix_end, unpack_u64
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.losses import NOTHING_LOST, Losses
from raftkv.raft.entry import Entry, EntryKind
from raftkv.salvage.copies import DAMAGE, Copy, Unusable, Workspace, read_identity
from raftkv.salvage.sources import Source
from raftkv.salvage.transactions import logged_votes
from raftkv.storage.disk import join
from raftkv.storage.engine import StorageEngine
from raftkv.storage.identity import Identity
from raftkv.storage.store import read_applied, read_level, read_membership

ROLES = ("controller", "shardkv", "coordinator")
ROWS_AT_ONCE = 4_096

Show = Callable[[str], None]
"""A function that is told which step has begun."""
AnyMachine = KvMachine | CoordinatorMachine | ShardMapMachine


@dataclass(eq=False)
class Candidate:
    """A directory that has data. Its log ends at `position`, which is (term, index).

    `committed_ms` and `committed_config` are the cluster time and the configuration number in its engine before the
    replay, which only committed entries have advanced.
    """

    source: Source
    identity: Identity
    copy: Copy
    position: tuple[int, int]
    committed_ms: int
    committed_config: int


@dataclass(eq=False)
class Survivor:
    """The state of a group after the replay of one directory's log.

    - `voters` is the size of the group, and `voters_read` counts those whose directories are here and undamaged.
    - `unreadable` has the shards whose rows are damaged.
    - `votes` is the result of `logged_votes`.
    """

    candidate: Candidate
    engine: StorageEngine
    machine: AnyMachine
    votes: list[bytes]
    is_replayed: bool
    unreadable: set[int] = field(default_factory=set)
    voters: int = 0
    voters_read: int = 0

    def __post_init__(self) -> None:
        path, identity = self.candidate.source.path, self.candidate.identity
        self.role, self.gid = identity.role, identity.gid
        self.applied = read_applied(path, self.engine)
        self.level = read_level(path, self.engine).number
        self.config_num = _number(self.engine, CONFIG_NUM_KEY)
        self.map_time_ms = _number(self.engine, MAP_TIME_KEY)
        self.machine.load(self.engine)
        self.machine.set_level(self.level)

    @property
    def has_majority(self) -> bool:
        """Whether this state certainly has all that the group has committed."""
        return 2 * self.voters_read > self.voters


class Selection:
    """The survivors among some directories.

    `problems` says, by path, why a directory is skipped or used in part. `losses` is the controllers' record, if any.
    """

    def __init__(self, workspace: Workspace, cleanup: ExitStack, show: Show) -> None:
        self.cluster_id = b""
        self.survivors: list[Survivor] = []
        self.problems: dict[str, str] = {}
        self.losses: Losses = NOTHING_LOST
        self._workspace = workspace
        self._cleanup = cleanup
        self._show = show
        self._lost: dict[int, int] = {}
        """The last configuration that declared each group lost, by gid."""

    async def select(self, sources: Sequence[Source]) -> None:
        """Raise BackupError, StorageError and OSError."""
        groups: dict[tuple[int, int], list[Candidate]] = {}
        for number, (source, identity) in enumerate(self._identify(sources)):
            self._show(f"reading {source.path}")
            await asyncio.sleep(0)
            copy = Copy(self._workspace, join(self._workspace.root, str(number)), source, identity)
            try:
                candidate = self._inspect(source, identity, copy)
                groups.setdefault((ROLES.index(identity.role), identity.gid), []).append(candidate)
            except Unusable as reason:
                self.problems[source.path] = f"skipped: {reason}"
            copy.remove()
        for _, candidates in sorted(groups.items()):  # the controllers first, since they know of all losses
            survivor = await self._best(sorted(candidates, key=_rank, reverse=True))
            if survivor is not None:
                self.survivors.append(survivor)
                if isinstance(survivor.machine, ShardMapMachine):
                    self.losses = survivor.machine.losses(0)

    def _identify(self, sources: Sequence[Source]) -> list[tuple[Source, Identity]]:
        found = []
        for source in sources:
            try:
                found.append((source, read_identity(source)))
            except Unusable as reason:
                self.problems[source.path] = f"skipped: {reason}"
        clusters = {identity.cluster_id: source.path for source, identity in reversed(found) if identity.cluster_id}
        if len(clusters) > 1:
            (one, first), (other, second) = sorted(clusters.items(), key=lambda item: item[1])[:2]
            raise BackupError(
                f"{first} belongs to cluster {one.hex()}, and {second} to cluster {other.hex()}: salvage one cluster "
                "at a time"
            )
        self.cluster_id = next(iter(clusters), b"")
        return found

    def _inspect(self, source: Source, identity: Identity, copy: Copy) -> Candidate:
        with copy.opened() as store:
            position = store.entries[-1].term if store.entries else store.start_term, store.wal.last_index
            if not position[1]:
                raise Unusable("; ".join(copy.damage) or "it has no data")
            committed = _number(store.engine, MAP_TIME_KEY), _number(store.engine, CONFIG_NUM_KEY)
            for command in _commands(store.entries) if identity.role == "shardkv" else ():
                if command[0] == CONFIG_LOST:
                    config_num = ShardMap.decode(command[1]).num
                    self._lost |= {gid: config_num for gid in command[3] if config_num > self._lost.get(gid, 0)}
        if copy.damage:
            self.problems[source.path] = f"damaged: {'; '.join(copy.damage)}"
        return Candidate(source, identity, copy, position, *committed)

    async def _best(self, candidates: list[Candidate]) -> Survivor | None:
        """Return the first candidate's state that is readable in full, or else the first that is readable in part."""
        fallback = None
        for candidate in candidates:
            path, copy = candidate.source.path, candidate.copy
            try:
                survivor = await self._replay(candidate)
                self._check_not_lost(survivor, candidates)
                await self._read_all(survivor)
            except Unusable as reason:
                self.problems[path] = f"skipped: {reason}"
                continue
            if copy.damage:
                self.problems[path] = f"damaged: {'; '.join(copy.damage)}"
            if survivor.is_replayed and not survivor.unreadable:
                _count_voters(survivor, candidates)
                return survivor
            _count_voters(survivor, [])
            fallback = fallback or survivor
        return fallback

    async def _replay(self, candidate: Candidate) -> Survivor:
        self._show(f"replaying {candidate.source.path}")
        copy, identity = candidate.copy, candidate.identity
        with copy.opened() as store:
            is_replayed = await copy.replay(store, machine_of(identity))
            votes = logged_votes(_commands(store.entries)) if identity.role == "shardkv" else []
        try:
            engine = self._cleanup.enter_context(closing(self._workspace.read_engine(copy.engine_directory)))
            return Survivor(candidate, engine, machine_of(identity), votes, is_replayed)
        except DAMAGE as error:
            raise Unusable(copy.explain(error)) from None

    def _check_not_lost(self, survivor: Survivor, candidates: list[Candidate]) -> None:
        gid = survivor.gid
        if survivor.role == "shardkv":
            lost_in = max(self._lost.get(gid, 0), self.losses.groups.get(gid, 0))
            if lost_in and survivor.config_num <= lost_in:
                raise Unusable(self._describe_loss(survivor, lost_in))
        elif survivor.role == "coordinator" and survivor.map_time_ms < self.losses.coordinators.get(gid, 0):
            raise Unusable(f"coordinator group {gid} was declared lost")
        # Within one bootstrap, the more up-to-date log has all entries that the other has committed.
        for other in candidates[candidates.index(survivor.candidate) + 1 :] if survivor.is_replayed else ():
            if other.committed_ms > survivor.map_time_ms or other.committed_config > survivor.config_num:
                raise Unusable(f"it is from before its group was bootstrapped again, in {other.source.path}")

    def _describe_loss(self, lost: Survivor, num: int) -> str:
        """The controllers also record a loss when the last groups leave. A group drops its data when it applies one."""
        configs = (each.engine.get(config_key(num)) for each in (lost, *self.survivors))
        have_left = any(encoded and ShardMap.decode(encoded).given_up_ms for encoded in configs)
        what = "removed the last group from the cluster" if have_left else f"declared group {lost.gid} lost"
        result = "salvage it separately, if at all" if lost.config_num < num else "this replica has deleted its data"
        return f"configuration {num} {what}; {result}"

    async def _read_all(self, survivor: Survivor) -> None:
        """Have the engine verify the checksums of all rows that a restore will read."""
        self._show(f"checking {survivor.candidate.source.path}")
        machine, copy = survivor.machine, survivor.candidate.copy
        shards = machine.shards.here.values() if isinstance(machine, KvMachine) else ()
        prefixes: dict[int | None, bytes] = {shard.number: shard.prefix for shard in shards}
        for number, prefix in (prefixes or {None: RECORD_PREFIX}).items():
            try:
                for count, _ in enumerate(survivor.engine.scan(prefix, prefix_end(prefix)), 1):
                    if count % ROWS_AT_ONCE == 0:
                        await asyncio.sleep(0)
            except DAMAGE as error:
                if number is None:
                    raise Unusable(copy.explain(error)) from None
                copy.damage.append(f"shard {number} can't be read ({copy.explain(error)})")
                survivor.unreadable.add(number)


def _rank(candidate: Candidate) -> tuple[tuple[int, int], bool]:
    return candidate.position, not candidate.copy.damage


def _count_voters(survivor: Survivor, candidates: list[Candidate]) -> None:
    """Count the voters, by the survivor's last membership, that are known to have no better log."""
    membership = read_membership(survivor.candidate.source.path, survivor.engine)
    assert membership is not None
    ahead = {each.identity.store_id for each in candidates if each.position > survivor.candidate.position}
    # An older copy of a directory that is ahead, but unusable, says nothing about that replica's log.
    identities = [each.identity for each in candidates if not each.copy.damage and each.identity.store_id not in ahead]
    numbers = {each.number for each in identities if membership.store_of(each.number) in (None, each.store_id)}
    survivor.voters, survivor.voters_read = len(membership.voters), len(numbers & set(membership.voters))


def machine_of(identity: Identity) -> AnyMachine:
    if identity.role == "shardkv":
        return KvMachine(identity.gid)
    return CoordinatorMachine() if identity.role == "coordinator" else ShardMapMachine()


def _commands(entries: Sequence[Entry]) -> Iterator[list[Any]]:
    for entry in entries:
        if entry.kind == EntryKind.COMMANDS:
            yield from (command for command in decode_commands(entry.data) if type(command) is list and command)


def _number(engine: StorageEngine, key: bytes) -> int:
    row = engine.get(key)
    return 0 if row is None else unpack_u64(row)
