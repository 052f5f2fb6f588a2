"""Takes a consistent snapshot of the cluster: under a write barrier on all groups, one replica of each checkpoints.

No group changes between the last `SetWriteBarrier` response and the first `BackupGoOn`, so the checkpoints are
consistent without relying on clocks. The snapshot is valid only if every `BackupGoOn` finds its barrier still in place;
otherwise it is retried after a backoff that lets applications run. The controllers get a barrier too, so that no group
joins, but aren't copied.

A coordinator group that is down is left out, unless its log decides a transaction that a copy has prepared.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

from raftkv.backup.clocks import read_clock
from raftkv.backup.errors import BackupError
from raftkv.backup.manifest import STORE_PREFIX_CHARS, GroupFiles, Manifest, parts_of
from raftkv.backup.requests import BackupClient
from raftkv.client.admin.members import Group, View, groups_of, look
from raftkv.client.admin.past_owners import look_back
from raftkv.client.admin.status import read_status
from raftkv.client.rpc.cluster import bad_reply
from raftkv.client.tasks import gather_ordered
from raftkv.machines.shard_map import NO_GROUP, ShardMap
from raftkv.machines.shard_states import ShardState
from raftkv.protocol.cluster_versions import FLOOR, PRESENT
from raftkv.protocol.errors import BadRequest, Denied, Expired, NotAuthenticated, RaftKVError, Unavailable
from raftkv.protocol.node_records import COORDINATOR, GroupId
from raftkv.protocol.replies.config import ConfigReply
from raftkv.protocol.replies.restores import CLOSED
from raftkv.protocol.requests.backups import (
    IDLE_S,
    BackupDescribe,
    BackupDrop,
    BackupGoOn,
    BackupPrepare,
    SetWriteBarrier,
)
from raftkv.protocol.users import Mode

TRIES_MAX = 5
REST = 10
"""Before another try, applications work for at least so many times as long as they have been held up."""
REST_S_MIN = 0.5
BEHIND_S_MAX = 0.5
"""A follower that its leader hasn't heard for this time, or that has been behind for so long, makes no copy."""
MAKING_S_MAX = 3600.0
"""How long a replica may read and verify its copy without reporting progress."""


class Copy(NamedTuple):
    """The copy of a group's state that the replica at `address` has. Its files begin at `offset` of its stream.

    `held` has the state and the partner of each shard there, by its number. The partner is the gid of the group at the
    other end, if the shard is on its way. `deciders` are the coordinator groups whose logs decide its prepared
    transactions. `trails` has the chain and the position of each shard that records its changes.
    """

    files: GroupFiles
    address: str
    offset: int
    held: dict[int, tuple[int, int]]
    deciders: frozenset[int] = frozenset()
    trails: Mapping[int, tuple[bytes, int]] = {}


class Instant(NamedTuple):
    """A consistent copy of all groups. No write barrier held longer than `write_barrier_s`."""

    manifest: Manifest
    copies: tuple[Copy, ...]
    write_barrier_s: float


@asynccontextmanager
async def take(client: BackupClient, stores: Sequence[str] = ()) -> AsyncIterator[Instant]:
    """Have all groups copied at one instant. The replicas keep the copies until the end of the block.

    `stores` are the ids of the replicas that should make the copies if they can, the best first. Raise BackupError,
    Denied, NotAuthenticated, or Unavailable with the last reason if all tries fail.
    """
    check_cluster_version(standing := await client.standing())
    client.has_users = standing.auth.users_num > 0
    left: dict[int, tuple[str, ...]] = {}
    for number in range(1, TRIES_MAX + 1):
        attempt = _Attempt(client, left)
        keeping = asyncio.ensure_future(attempt.keep_copies())
        try:
            instant = await attempt.run(stores, spared=max(0, number - 2))
        except (BadRequest, Denied, NotAuthenticated):
            raise
        except RaftKVError as error:
            reason = error.reason if isinstance(error, Expired) else str(error)
        else:
            yield instant
            return
        finally:
            keeping.cancel()
            await attempt.drop_copies()
        if number < TRIES_MAX:
            await asyncio.sleep(max(REST * attempt.write_barrier_s, REST_S_MIN * number))
    raise Unavailable(f"could not take a consistent snapshot in {TRIES_MAX} attempts: {reason}")


def check_floor(standing: ConfigReply) -> None:
    """Raise BackupError if the cluster version is below the floor, where a backup or restore could be incomplete."""
    if standing.cluster_version.number < FLOOR.number:
        raise BackupError(
            f"the cluster has version {standing.cluster_version.number}, and this client requires version "
            f"{FLOOR.number}: run "
            f"`raftkv-ctl upgrade` first, or use raftkv-ctl of release {FLOOR.release}; nothing was changed"
        )


def check_cluster_version(standing: ConfigReply) -> None:
    """Raise BackupError unless this release supports the cluster version."""
    check_floor(standing)
    if standing.cluster_version.number > PRESENT.highest:
        raise BackupError(
            f"cluster version {standing.cluster_version.number} is too new for this client: use release "
            f"{standing.cluster_version.release} or later"
        )


class _Attempt:
    """One try to copy all groups at one instant.

    `left` has the addresses of groups that may hold shards, though they have left the map. A try that misses a shard
    adds to it, for the next one.
    """

    def __init__(self, client: BackupClient, left: dict[int, tuple[str, ...]]) -> None:
        self._client = client
        self._left = left
        self._loop = asyncio.get_running_loop()
        self._leaders: dict[Group, str] = {}
        self._copiers: dict[Group, str] = {}
        self._at_write_barrier: list[str] = []
        """The leaders that have been asked to set the write barrier."""
        self._barrier_set_at_s: float | None = None
        self._number = 0
        self.write_barrier_s = 0.0

    async def run(self, stores: Sequence[str], spared: int) -> Instant:
        """Raise RaftKVError if this try fails. The best `spared` replicas of each group make no copy, if others can."""
        views = await self._look()
        controllers, *others = views
        self._client.adapt_to(views[group].answers[at] for group, at in self._leaders.items())
        answers = [answer for view in views.values() for answer in view.answers.values()]
        self._number = self._client.number_above(max(answer["halt"] for answer in answers))
        for group in others:
            able = _able_to_copy(views[group], stores)
            self._copiers[group] = able[spared % len(able)]
        await gather_ordered(
            [self._client.backup(at, BackupPrepare(self._number)) for at in self._copiers.values()], len(views)
        )
        try:
            standing = await self._set_write_barriers(controllers, others)
            made_s = self._loop.time()
        finally:
            were_at_write_barrier = await self._go_on()
        if not were_at_write_barrier:
            raise Unavailable("a group lost its leader, or released its write barrier before all groups were paused")
        copies = tuple(await gather_ordered([self._described(group, views[group]) for group in others], len(views)))
        _check_coordinators(standing, copies)
        places = await self._places(ShardMap.decode(standing.encoded_map), copies)
        cluster_id = views[controllers].answers[self._leaders[controllers]]["cluster_id"]
        clock = await read_clock(self._client, (at for view in views.values() for at in view.answers))
        files = tuple(copy.files for copy in copies)
        manifest = Manifest(
            cluster_id,
            standing.cluster_version.number,
            self._number,
            standing.cluster_time_ms,
            clock.at_ms(made_s),
            places,
            files,
        )
        exposed = [each["exposure"] for each in answers if "exposure" in each and each["exposure"]["listeners"]]
        if exposed and standing.auth.mode != Mode.ON and not any(each["open"] for each in exposed):
            manifest = manifest._replace(required_tls=True)
        return Instant(_with_chain(manifest, copies), copies, self.write_barrier_s)

    async def keep_copies(self) -> None:
        """Ask about the copies now and then, until cancelled: the last one may wait long for its turn to be read."""
        while True:
            await asyncio.sleep(IDLE_S / 6)
            await self._client.tell(list(self._copiers.values()), BackupDescribe(self._number))

    async def drop_copies(self) -> None:
        await self._client.tell(list(self._copiers.values()), BackupDrop(self._number))

    async def _look(self) -> dict[Group, View]:
        """Return the groups that take part, the controllers first, and note their leaders.

        One poll suffices: no follower is needed, and without a leader `take` starts another attempt.
        """
        needed = await groups_of(self._client, self._client.addresses)
        known = {group.gid for group in needed if group.role == "shardkv"}
        left = [Group(str(gid), "shardkv", gid, at) for gid, at in sorted(self._left.items()) if gid not in known]
        groups = [*needed, *left]
        seen = await gather_ordered([look_at(self._client, group) for group in groups], len(groups))
        views = {}
        for group, view in zip(groups, seen, strict=True):
            if view.leader_address is not None:
                views[group], self._leaders[group] = view, view.leader_address
            elif group in needed and group.role != "coordinator":
                raise Unavailable(f"no leader of {group} responds")
        return views

    async def _set_write_barriers(self, controllers: Group, others: Sequence[Group]) -> ConfigReply:
        """Set the controllers' write barrier, so that the list of groups can't change, and then all others at once.

        The shard map is read meanwhile, because every round trip here counts against the controllers' barrier.
        """
        await self._write_barrier(controllers)
        self._barrier_set_at_s = self._loop.time()
        steps: list[Coroutine[Any, Any, Any]] = [self._read_map(controllers), *map(self._write_barrier, others)]
        standing: ConfigReply = (await gather_ordered(steps, len(steps)))[0]
        if standing.restore.is_on:
            raise BackupError(f"{CLOSED}: back it up after the restore completes")
        present = {group.gid for group in others if group.role == "shardkv"}
        joined = ShardMap.decode(standing.encoded_map).groups
        if not present >= joined.keys():
            raise Unavailable("groups joined while the backup was starting")
        return standing

    async def _read_map(self, controllers: Group) -> ConfigReply:
        try:
            async with asyncio.timeout(answer_s := self._client.answer_s):
                return await self._client.standing_at(self._leaders[controllers])
        except TimeoutError:
            raise Unavailable(f"{controllers} did not send the shard map within {answer_s:g} s") from None

    async def _write_barrier(self, group: Group) -> None:
        self._at_write_barrier.append(self._leaders[group])
        try:
            async with asyncio.timeout(answer_s := self._client.answer_s):
                answer = await self._client.backup(self._leaders[group], SetWriteBarrier(self._number))
        except TimeoutError:
            raise Unavailable(f"{group} did not set the write barrier within {answer_s:g} s") from None
        if answer != [0, True]:
            raise Unavailable(f"another backup holds the write barrier of {group}")

    async def _go_on(self) -> bool:
        """Lift all write barriers. Return whether all have held until then."""
        answers = await self._client.tell(self._at_write_barrier[::-1], BackupGoOn(self._number))
        if self._barrier_set_at_s is not None:
            self.write_barrier_s = self._loop.time() - self._barrier_set_at_s
        return all(answer == [0, True] for answer in answers)

    async def _described(self, group: Group, view: View) -> Copy:
        """Wait until a group's copy is made."""
        address, deadline_s = self._copiers[group], self._loop.time() + MAKING_S_MAX
        checked_bytes = view.answers[address]["checked_bytes"]
        while not (answer := await self._client.backup(address, BackupDescribe(self._number))):
            if self._loop.time() > deadline_s:
                before, checked_bytes = checked_bytes, (await read_status(self._client, address))["checked_bytes"]
                if checked_bytes == before:
                    raise Unavailable(f"the checkpoint of {group} at {address} is not ready after {MAKING_S_MAX:g} s")
                deadline_s += MAKING_S_MAX
        try:
            held, store_id, total_bytes, rows, deciders, *more = answer
            files = GroupFiles(
                group.role, group.gid, view.answers[address]["replica"], bytes(store_id).hex(), parts_of(rows)
            )
            offset = total_bytes - sum(part.size_bytes for part in files.parts)
            states = {shard: (state, gid) for shard, state, gid, _ in held}
            trails = {shard: (bytes(chain), int(end)) for shard, chain, end in (more[0] if more else ())}
            return Copy(files, address, offset, states, frozenset(deciders), trails)
        except (ValueError, TypeError):
            raise bad_reply("a checkpoint status request") from None

    async def _places(self, latest: ShardMap, copies: Sequence[Copy]) -> tuple[int, ...]:
        places = places_of({copy.files.gid: copy.held for copy in copies if copy.files.role == "shardkv"})
        missing = [shard for shard, owner in enumerate(latest.owners) if owner and shard not in places]
        if missing:
            self._left |= (await look_back(self._client, latest, missing)).addresses
            self._left |= await self._client.moved_away()
            raise Unavailable(f"none of the responding groups holds shard {missing[0]}")
        return tuple(places.get(shard, NO_GROUP) for shard in range(latest.shards))


def _with_chain(manifest: Manifest, copies: Sequence[Copy]) -> Manifest:
    """Record the trails' positions, if all shards are recording for the same chain."""
    of_group = {copy.files.gid: copy.trails for copy in copies if copy.files.role == "shardkv"}
    trails = [of_group.get(gid, {}).get(shard, (b"", 0)) for shard, gid in enumerate(manifest.places)]
    chain, _ = trails[0]
    if not chain or any(other != chain for other, _ in trails):
        return manifest
    return manifest._replace(chain=chain, positions=tuple(position for _, position in trails))


def _check_coordinators(standing: ConfigReply, copies: Sequence[Copy]) -> None:
    """Raise Unavailable if the backup needs a coordinator group that it has no copy of."""
    copied = {copy.files.gid for copy in copies if copy.files.role == "coordinator"}
    deciders = [copy.deciders for copy in copies if copy.files.role == "shardkv"]
    for gid in sorted(standing.coordinators.keys() - copied):
        if any(gid in each for each in deciders):
            raise Unavailable(f"no leader of {GroupId(COORDINATOR, gid).title} responds")


async def look_at(client: BackupClient, group: Group, polls: int = 1) -> View:
    """Ask a group's replicas for their status. Other groups' daemons may run at the addresses of one that has left."""
    view = await look(client, group.addresses, polls)
    own = {at: said for at, said in view.answers.items() if (said["role"], said["gid"]) == (group.role, group.gid)}
    return view._replace(answers=own)


def _able_to_copy(view: View, stores: Sequence[str]) -> list[str]:
    """Return the addresses of the replicas that can make a group's copy, the best first.

    Best is one of the `stores`, since the backup has most of its files. A follower is better than the leader, whose
    clients have to wait until the copy is made. A damaged replica is the last resort: its engine may be intact.
    """
    assert view.leader is not None and view.leader_address is not None
    keeping_up = {
        peer["addr"]
        for peer in view.leader["peers"].values()
        if max(peer["last_heard_ms_ago"], peer["behind_ms"]) <= BEHIND_S_MAX * 1000
    }
    followers = [
        at for at, said in view.answers.items() if said["state"] == "follower" and said["address"] in keeping_up
    ]
    rank = {store[:STORE_PREFIX_CHARS]: position for position, store in reversed(list(enumerate(stores)))}
    able = [*followers, view.leader_address]
    intact = [at for at in able if not view.answers[at]["damaged"]]
    return sorted(
        intact or able, key=lambda at: rank.get(view.answers[at]["store_id"][:STORE_PREFIX_CHARS], len(stores))
    )


def places_of(held: Mapping[int, Mapping[int, tuple[int, int]]]) -> dict[int, int]:
    """Return which group has each shard: the one that serves it, or else the one from which its next owner copies it.

    `held` has the shards of each group, by gid, as in `Copy`.
    """
    places = {}
    for gid, shards in held.items():
        for shard, (state, _) in shards.items():
            if state in (ShardState.SERVING, ShardState.DRAINED):
                places[shard] = gid
    for shards in held.values():
        for shard, (state, source) in shards.items():
            if state == ShardState.IMPORTING and shard not in places and shard in held.get(source, {}):
                places[shard] = source
    return places
