"""Selects the *survivor* of each group: the directory with the most up-to-date log, replayed to its end.

Among a majority of a group's voters, that replica could win an election (Raft §5.4.1). Its log then has every committed
entry, and committing the rest is one of the outcomes that Raft allows.

A group that was declared lost may have been bootstrapped again, with a new log whose terms start over. Directories from
before the loss must never be selected, however high their terms are.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TypeVar

from raftkv.backup.errors import BackupError
from raftkv.machines.codec import GROUP_COMMANDS
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.maintenance import ApplyConfigWithLoss
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.machines.rows import CLUSTER_TIME_KEY, CONFIG_NUM_KEY, RECORD_PREFIX, config_key, prefix_end, unpack_u64
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.replies.losses import NOTHING_LOST, Losses
from raftkv.raft.entry import Entry, EntryKind
from raftkv.raft.write_barrier import WriteBarrier
from raftkv.salvage import metadata
from raftkv.salvage.copies import DAMAGE, Copy, Unusable, Workspace, position_of, read_identity
from raftkv.salvage.sources import Source
from raftkv.salvage.tables import STALL_S_MAX, read_through
from raftkv.salvage.transactions import logged_votes
from raftkv.salvage.uncertainty import UncertainMachine
from raftkv.storage.disk import join
from raftkv.storage.engine import Overlay, StorageEngine, write_through_stalls
from raftkv.storage.identity import STORE_ID_BYTES, Identity, check_identity
from raftkv.storage.store import Store, read_applied, read_cluster_version, read_membership

ROLES = ("controller", "shardkv", "coordinator")

_T = TypeVar("_T")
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
    - `unreadable` has the shards whose rows fail even after a repair.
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
        self.cluster_version = read_cluster_version(path, self.engine).number
        self.config_num = _number(self.engine, CONFIG_NUM_KEY)
        self.cluster_time_ms = _number(self.engine, CLUSTER_TIME_KEY)
        self.machine.load(self.engine)
        self.machine.set_cluster_version(self.cluster_version)

    @property
    def is_whole(self) -> bool:
        """Whether this is exactly the state that the log leads to."""
        copy = self.candidate.copy
        return self.is_replayed and not (self.unreadable or copy.holes or copy.is_unordered)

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
        self._copies: list[tuple[Identity, Copy]] = []

    async def select(self, sources: Sequence[Source]) -> None:
        """Raise BackupError, StorageError and OSError."""
        groups: dict[tuple[int, int], list[Candidate]] = {}
        identified = self._identify(sources)
        nameless = [source for source in sources if source.path in self.problems]
        for source, identity in identified:
            self._show(f"reading {source.path}")
            await asyncio.sleep(0)
            copy = self._copy(source, identity)
            try:
                candidate = await _repairing(copy, partial(self._inspect, source, identity, copy))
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
        for source in nameless:
            with suppress(Unusable):  # it is reported as skipped already
                await self._adopt(source)

    def _copy(self, source: Source, identity: Identity) -> Copy:
        copy = Copy(self._workspace, join(self._workspace.root, str(len(self._copies))), source, identity)
        self._copies.append((identity, copy))
        return copy

    async def _adopt(self, source: Source) -> None:
        """Use a directory without an identity, if its rows are those of a shard group that has no other survivor."""
        identity = Identity("shardkv", 0, 0, (), self.cluster_id, bytes(STORE_ID_BYTES))
        async with self._copy(source, identity).opened() as store:
            check_identity(source.path, replace(identity, cluster_version=store.cluster_version), identity)
            gid = metadata.gid_of(store.engine)
            if not gid or not all(
                (each.role, each.gid) != ("shardkv", gid) and metadata.have_same_configs(store.engine, each.engine)
                for each in self.survivors
            ):
                return
            identity = replace(identity, gid=gid, cluster_version=store.cluster_version)
        reason = self.problems[source.path].removeprefix("skipped: ")
        candidate = await self._inspect(source, identity, self._copy(source, identity))
        if survivor := await self._best([candidate]):
            _count_voters(survivor, [])
            self.survivors.append(survivor)
            inferred = f"its rows are those of group {gid}, but its cluster and replica ID are unknown"
            self.problems[source.path] = f"damaged: {'; '.join([reason, inferred, *candidate.copy.damage])}"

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

    async def _inspect(self, source: Source, identity: Identity, copy: Copy) -> Candidate:
        async with copy.opened() as store:
            position = position_of(store)
            if not position[1]:
                raise Unusable("; ".join(copy.damage) or "it has no data")
            committed = _number(store.engine, CLUSTER_TIME_KEY), _number(store.engine, CONFIG_NUM_KEY)
            for command in _commands(store.entries) if identity.role == "shardkv" else ():
                if isinstance(command, ApplyConfigWithLoss):
                    config_num = ShardMap.decode(command.encoded_map).num
                    self._lost |= {gid: config_num for gid in command.gids if config_num > self._lost.get(gid, 0)}
        if copy.damage:
            self.problems[source.path] = f"damaged: {'; '.join(copy.damage)}"
        return Candidate(source, identity, copy, position, *committed)

    async def _best(self, candidates: list[Candidate]) -> Survivor | None:
        """Replay candidates until one has an intact engine, and return the best state."""
        found = []
        for candidate in candidates:
            path, copy = candidate.source.path, candidate.copy
            try:
                survivor = await _repairing(copy, partial(self._examine, candidate, candidates))
            except Unusable as reason:
                self.problems[path] = f"skipped: {reason}"
                continue
            if copy.damage:
                self.problems[path] = f"damaged: {'; '.join(copy.damage)}"
            found.append(survivor)
            _count_voters(survivor, candidates if survivor.is_whole else [])
            if survivor.is_whole and (survivor.has_majority or not copy.is_suspect):
                break
        best = max(found, key=_merit, default=None)
        for other in found:
            if best and other is not best:
                other.engine.close()
                path = other.candidate.source.path
                is_newer = (other.applied.term, other.applied.index) > (best.applied.term, best.applied.index)
                if is_newer and not best.has_majority and path in self.problems:
                    self.problems[path] += (
                        f"; it reaches entry {other.applied.index}, but {best.candidate.source.path} is used, which "
                        f"ends at {best.applied.index} and may have outdated values; omit that to salvage this one"
                    )
        return best

    async def _examine(self, candidate: Candidate, candidates: list[Candidate]) -> Survivor:
        survivor = await self._replay(candidate)
        self._check_not_lost(survivor, candidates)
        await self._read_all(survivor)
        if candidate.copy.needs_repair:
            survivor.engine.close()
        return survivor

    async def _replay(self, candidate: Candidate) -> Survivor:
        self._show(f"replaying {candidate.source.path}")
        copy, identity = candidate.copy, candidate.identity
        async with copy.opened() as store:
            members = store.engine_membership
            for each, other in self._copies:  # a member with a damaged engine may have the better log
                if other.damage and other is not copy and members and members.replica_of(each.store_id) is not None:
                    other.extend(store)
            if copy.holes:
                is_replayed = await self._replay_over_holes(candidate, store)
            else:
                is_replayed = await copy.replay(store, machine_of(identity))
            votes = logged_votes(_commands(store.entries)) if identity.role == "shardkv" else []
        try:
            engine = self._cleanup.enter_context(closing(self._workspace.read_engine(copy.engine_directory)))
            return Survivor(candidate, engine, machine_of(identity), votes, is_replayed)
        except DAMAGE as error:
            raise Unusable(copy.explain(error)) from None

    async def _replay_over_holes(self, candidate: Candidate, store: Store) -> bool:
        copy, identity, engine = candidate.copy, candidate.identity, store.engine
        if identity.role != "shardkv":
            raise Unusable("; ".join(copy.damage))
        if copy.holes.within(*metadata.METADATA):
            view, others = Overlay(engine), [each.engine for each in self.survivors]
            store.cluster_version, store.write_barrier = identity.cluster_version, WriteBarrier()
            if not metadata.reconstruct(
                view, copy.holes, others, store.cluster_version.encode(), store.applied.timestamp_ms
            ):
                raise Unusable("; ".join([*copy.damage, "its shard map is lost, so add a controller's directory"]))
            engine.write(view.changes, view.range_deletes)
            if copy.holes.within(*metadata.USERS):
                copy.damage.append("its copy of the user table is left out")
        machine = UncertainMachine(identity.gid, engine, copy.holes, self._workspace.allows_older)
        machine.set_cluster_version(store.cluster_version.number)
        applied = store.applied.index
        machine.lose_votes(_commands([entry for entry in copy.last_entries() if entry.index <= applied]))
        is_replayed = await copy.replay(store, machine)
        await write_through_stalls(engine, (await machine.settle()).changes, timeout_s=STALL_S_MAX)
        await store.flush()
        return is_replayed

    def _check_not_lost(self, survivor: Survivor, candidates: list[Candidate]) -> None:
        gid = survivor.gid
        if survivor.role == "shardkv":
            lost_in = max(self._lost.get(gid, 0), self.losses.groups.get(gid, 0))
            if lost_in and survivor.config_num <= lost_in:
                raise Unusable(self._describe_loss(survivor, lost_in))
        elif survivor.role == "coordinator" and survivor.cluster_time_ms < self.losses.coordinators.get(gid, 0):
            raise Unusable(f"coordinator group {gid} was declared lost")
        # Within one bootstrap, the more up-to-date log has all entries that the other has committed.
        is_exact = survivor.is_replayed and not survivor.candidate.copy.holes.within(*metadata.METADATA)
        for other in candidates[candidates.index(survivor.candidate) + 1 :] if is_exact else ():
            if other.committed_ms > survivor.cluster_time_ms or other.committed_config > survivor.config_num:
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
                await read_through(survivor.engine, prefix, prefix_end(prefix))
            except DAMAGE as error:
                if number is None:
                    raise Unusable(copy.explain(error)) from None
                copy.damage.append(f"shard {number} can't be read ({copy.explain(error)})")
                survivor.unreadable.add(number)


async def _repairing(copy: Copy, step: Callable[[], Awaitable[_T]]) -> _T:
    """Run a step that opens `copy`. Repeat it if the engine fails for the first time, since it is repaired then."""
    try:
        result = await step()
    except Unusable:
        if not copy.needs_repair:
            raise
    return await step() if copy.needs_repair else result


def _rank(candidate: Candidate) -> tuple[tuple[int, int], bool]:
    return candidate.position, not candidate.copy.damage


def _merit(survivor: Survivor) -> tuple[int, ...]:
    """An older, intact state is reported as stale, but beats a newer one with holes, which may cover all its keys."""
    return (
        survivor.has_majority,
        survivor.is_whole,
        survivor.is_replayed and not survivor.unreadable,
        survivor.applied.term,
        survivor.applied.index,
        not survivor.candidate.copy.holes.within(*metadata.METADATA),
        not survivor.candidate.copy.damage,
    )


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


def _commands(entries: Sequence[Entry]) -> Iterator[Command]:
    """Yield the commands of a shard group's entries."""
    for entry in entries:
        if entry.kind == EntryKind.COMMANDS:
            yield from GROUP_COMMANDS.decode_entry(entry.data)


def _number(engine: StorageEngine, key: bytes) -> int:
    row = engine.get(key)
    return 0 if row is None else unpack_u64(row)
