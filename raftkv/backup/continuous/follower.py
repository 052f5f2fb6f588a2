"""The follower: keeps a continuous backup of one cluster at one place, until it is stopped.

Four loops run side by side, so that none delays a cut: they store increments, trim the trails, report to the
controllers, and make full backups. Each retries indefinitely. All progress is at the place, so the follower may be
killed at any time. It must never trim a trail beyond what is durable there.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NamedTuple, NoReturn, Protocol

from msgspec.structs import replace

from raftkv import __version__
from raftkv.backup.catalog import Catalog
from raftkv.backup.clocks import Clock, read_clock
from raftkv.backup.continuous import increments
from raftkv.backup.continuous.capture import Capture, TrailBroken, set_trails, trim_trails
from raftkv.backup.continuous.chains import Chain
from raftkv.backup.continuous.increments import Body, Header
from raftkv.backup.continuous.retention import prune_increments
from raftkv.backup.continuous.shelves import Shelf
from raftkv.backup.errors import BackupError, FollowerStopped, IncrementDamaged, NewerRelease
from raftkv.backup.instant import check_cluster_version
from raftkv.backup.requests import BackupClient
from raftkv.client.core import ClientCore
from raftkv.client.pinned import PinnedClient
from raftkv.client.tasks import gather_ordered
from raftkv.machines.controller.follower_book import HAS_FOLLOWER
from raftkv.protocol.cluster_versions import TRAILS_VERSION
from raftkv.protocol.errors import BadRequest, Denied, NotAuthenticated, RaftKVError
from raftkv.protocol.replies.config import ConfigReply
from raftkv.protocol.replies.trails import ChainState, Coverage

TRAILS_BYTES_MAX: Final = 4 << 30
TRAIL_BYTES_MIN: Final = 4 << 20
"""The shards share the first limit, but each gets at least the second."""
TRIMMED_BYTES_MIN: Final = 1 << 20
"""A trim is a range delete, which slows the engine down. So it waits for this size, or a fourth of the limit."""
RETRY_S_MIN: Final = 0.1
RETRY_S_MAX: Final = 2.0
REFUSED_LOGINS_MAX: Final = 3
"""`auth on` fails the requests in flight even if the login is valid, so only repeated refusals end the follower."""
QUIET_S: Final = 5.0
"""The user is told of a task that has been failing for longer."""
_STOPPED: Final = {
    ChainState.REPLACED: "another follower has taken this cluster over; run only one",
    ChainState.UNFOLLOWED: "the continuous backup was ended with `raftkv-ctl Backup --unfollow`",
}


class Place(Protocol):
    """The directory or bucket of a continuous backup. Methods raise BackupError, OSError and RaftKVError."""

    shelf: Shelf

    async def catalog(self) -> Catalog: ...

    async def back_up(self) -> None:
        """Make a full backup, and delete those that are no longer needed."""


class Schedule(NamedTuple):
    """The intervals between cuts, between the increments of an idle cluster, and so on."""

    cut_s: float = 1.0
    idle_s: float = 60.0
    report_s: float = 5.0
    catalog_s: float = 60.0
    full_backup_s: float = 86_400.0
    keep_ms: int = 0
    """The period that the place keeps. Increments record it, so that other commands keep it too."""


class Follower:
    """`note` tells the user of a problem or an event. `trail_bytes_max` replaces the limit of each shard's trail.

    `on_restorable` gets the Unix time of the latest state, once for each chain, as soon as that can be restored.
    """

    def __init__(
        self,
        client: BackupClient,
        kv: ClientCore,
        place: Place,
        note: Callable[[str], None],
        schedule: Schedule,
        trail_bytes_max: int = 0,
        on_restorable: Callable[[int], Awaitable[None]] | None = None,
    ) -> None:
        self._client = client
        self._kv = kv
        self._place = place
        self._note = note
        self._schedule = schedule
        self._trail_bytes_max = trail_bytes_max
        self._on_restorable = on_restorable
        self._announced: bytes | None = None
        self._loop = asyncio.get_running_loop()
        self._clock = Clock(0)
        self._cluster_version = 0
        self._cluster_ms = 0
        self._cluster_read_s = 0.0
        """The loop time at which cluster time was `_cluster_ms`."""
        self._chain: bytes | None = None
        """The chain that this follower began or resumed last."""
        self._beginning: bytes | None = None
        """A new chain whose trails haven't all begun."""
        self._last: Header | None = None
        """The increment after which the chain goes on, or its beginning as number 0. None if a new one must begin."""
        self._durable: Header | None = None
        """The last increment that this process has stored."""
        self._trimmed: dict[int, int] = {}
        self._cut: Header | None = None
        """The latest snapshot whose changes are all stored."""
        self._may_back_up = True
        """False from a full backup until the next cut. If the chain has broken unnoticed, no backup is its base."""
        self._backed_up_ms: int | None = None
        """The cluster time of the last full backup. Later manual ones don't count, or they could prevent retention."""
        self._catalog = Catalog("", {})
        self._pruned_for: set[bytes] = set()
        """The IDs of the full backups that there were when increments were last deleted."""
        self._has_new_chain = asyncio.Event()
        self._has_news = asyncio.Event()

    async def run(self) -> NoReturn:
        """Raise BackupError, OSError or RaftKVError if the follower can't start, is refused, or has been replaced."""
        await self._start()
        schedule = self._schedule
        loops = [
            self._repeat("storing changes", self._store_changes, schedule.cut_s),
            self._repeat("trimming the trails", self._trim, schedule.cut_s),
            self._repeat("reporting to the controllers", self._report, schedule.report_s, self._has_news),
            self._repeat("the full backup", self._back_up, schedule.catalog_s, self._has_new_chain, schedule.catalog_s),
        ]
        await gather_ordered(loops, len(loops))
        raise AssertionError("the loops never return")

    async def _start(self) -> None:
        check_trails_version(await self._read_standing())
        self._clock = await read_clock(self._client)
        self._catalog = await self._place.catalog()
        self._catalog.check_cluster((await self._client.cluster_id()).hex())
        for id in reversed(await self._place.shelf.chains()):
            chain = await Chain.open(self._place.shelf, id)
            if chain.numbers and await self._client.record_cut(id, chain.numbers[-1], None) is ChainState.CURRENT:
                self._chain = id
                return await self._resume(chain, chain.numbers[-1])

    async def _repeat(
        self,
        what: str,
        work: Callable[[], Awaitable[None]],
        every_s: float,
        wake: asyncio.Event | None = None,
        retry_s_max: float = RETRY_S_MAX,
    ) -> None:
        """Run `work` at an interval, and also when `wake` is set. Tell the user once of each reason why it fails."""
        wake, refusals = wake or asyncio.Event(), 0
        retry_s, succeeded_s, told = RETRY_S_MIN, self._loop.time(), set[str]()
        while True:
            began_s = self._loop.time()
            wake.clear()
            try:
                await work()
            except (FollowerStopped, NewerRelease, Denied):
                raise
            except (BackupError, OSError, RaftKVError) as error:
                refusals = refusals + 1 if isinstance(error, NotAuthenticated) else 0
                if refusals == REFUSED_LOGINS_MAX:
                    raise
                if self._loop.time() - succeeded_s >= QUIET_S and (kind := type(error).__name__) not in told:
                    told.add(kind)
                    self._note(f"{what} failed, and is retried: {error}")
                await asyncio.sleep(retry_s)
                retry_s = min(2 * retry_s, retry_s_max)
                continue
            refusals = 0
            if told:
                self._note(f"{what} works again")
            with suppress(TimeoutError):
                async with asyncio.timeout_at(began_s + every_s):
                    await wake.wait()
            retry_s, succeeded_s, told = RETRY_S_MIN, self._loop.time(), set()

    # ---- chains

    async def _resume(self, chain: Chain, number: int) -> None:
        """Continue after a stored increment, or with a new chain if that one is damaged."""
        try:
            self._last, _ = await chain.read(number)
            if number == 1:
                self._may_back_up = True
                self._has_new_chain.set()
        except IncrementDamaged as damage:
            self._note(f"{damage.where} {damage.problem}, so a new chain begins")
            self._last = None

    async def _begin_chain(self) -> Header:
        """Begin the trails of a new chain. A retry keeps its ID, unless a shard has refused that."""
        chain = self._beginning = self._beginning or await self._next_chain()
        try:
            positions = await set_trails(self._kv, chain, await self._trail_limit())
        except BadRequest:
            self._beginning = None
            raise
        self._beginning, self._trimmed = None, dict(enumerate(positions))
        return Header(increments.FORMAT, __version__, 0, chain=chain, number=0, starts=positions, positions=positions)

    async def _next_chain(self) -> bytes:
        """After a lost reply the current chain isn't this follower's, but it has no reports, and so may be replaced."""
        if self._chain is not None and await self._client.record_cut(self._chain, 0, None) is ChainState.UNFOLLOWED:
            _check_state(ChainState.UNFOLLOWED)
        try:
            self._chain = await self._client.begin_chain(self._chain)
        except BadRequest as error:
            raise (FollowerStopped(HAS_FOLLOWER) if HAS_FOLLOWER in str(error) else error) from None
        return self._chain

    async def _trail_limit(self) -> int:
        return self._trail_bytes_max or max(TRAIL_BYTES_MIN, TRAILS_BYTES_MAX // await self._kv.shard_count())

    # ---- increments

    async def _store_changes(self) -> None:
        """Take a snapshot, and store its changes."""
        last = self._last = self._last or await self._begin_chain()
        snapshot = await PinnedClient.take(self._kv)
        try:
            await self._store_snapshot(Capture(snapshot, last.chain, last.positions), last)
        except TrailBroken as broken:
            _check_state(await self._client.record_cut(last.chain, (self._last or last).number, None))
            self._note(f"{broken}, so a new chain begins with a full backup")
            self._last = None
        finally:
            await snapshot.release()

    async def _store_snapshot(self, capture: Capture, last: Header) -> None:
        taken_ms, cluster_time_ms = self._clock.now_ms(), max(last.cluster_time_ms, self._cluster_time_ms())
        is_done = False
        while not is_done:
            body = Body(await capture.next_changes())
            header = replace(
                last, format=increments.FORMAT, release=__version__, cluster_version=self._cluster_version,
                number=last.number + 1, starts=last.positions, positions=list(capture.positions),
                clocks_ms=list(capture.clocks_ms), taken_ms=taken_ms, made_ms=max(taken_ms, last.made_ms + 1),
                cluster_time_ms=cluster_time_ms, keep_ms=self._schedule.keep_ms,
            )  # fmt: skip
            if is_done := capture.is_done:
                header.last_cut, header.rules = header.number, sorted(capture.rules)
                if capture.users_num > last.users_num:
                    body.users = await capture.users()
                    header.users_num, header.users_at = capture.users_num, header.number
                if not body.changes and not body.users and self._stands_for(last, header):
                    break
            if not await self._place.shelf.create(header.chain, header.number, increments.encode(header, body)):
                # An attempt that seemed to fail, or another follower, has stored it. That may be of a later snapshot.
                return await self._resume(Chain(self._place.shelf, header.chain, range(0)), header.number)
            last = self._last = self._durable = header
            if header.number == 1:
                self._may_back_up = True
                self._has_new_chain.set()
        if self._cut is None or self._cut.chain != header.chain:
            self._has_news.set()
        self._cut, self._may_back_up = header, True

    def _stands_for(self, last: Header, unchanged: Header) -> bool:
        """Whether a cut without changed rows or users needn't be stored."""
        is_recent = abs(unchanged.taken_ms - last.taken_ms) < 1000 * self._schedule.idle_s
        is_alike = (last.rules, last.keep_ms) == (unchanged.rules, unchanged.keep_ms)
        return last.number > 0 and last.is_cut and is_alike and is_recent

    async def _trim(self) -> None:
        durable = self._durable
        if durable is None or durable.chain != self._chain:
            return
        trimmed, bytes_min = self._trimmed, min(TRIMMED_BYTES_MIN, await self._trail_limit() // 4)
        due = {shard: end for shard, end in enumerate(durable.positions) if end - trimmed.get(shard, 0) >= bytes_min}
        await trim_trails(self._kv, durable.chain, due)
        trimmed.update(due)

    # ---- the controllers

    async def _read_standing(self) -> ConfigReply:
        standing = await self._client.standing()
        try:
            check_cluster_version(standing)
        except BackupError as error:
            raise FollowerStopped(str(error)) from None
        self._cluster_version = standing.cluster_version.number
        self._cluster_ms, self._cluster_read_s = standing.cluster_time_ms, self._loop.time()
        return standing

    def _cluster_time_ms(self) -> int:
        """Estimate cluster time, which stops while the controllers are down. Cuts must not depend on them."""
        passed_s = min(self._loop.time() - self._cluster_read_s, 2 * self._schedule.report_s)
        return self._cluster_ms + int(1000 * passed_s)

    async def _report(self) -> None:
        await self._read_standing()
        last, cut, backups = self._last, self._cut, list(self._catalog.numbered.values())
        if last is None or not last.number:  # a restarted follower couldn't tell that this chain is its own
            return
        coverage = Coverage()
        if cut is not None and cut.chain == last.chain and any(each.chain == cut.chain for each in backups):
            coverage = Coverage(cut.cluster_time_ms, backups[0].made_ms, cut.made_ms)
        state = await self._client.record_cut(last.chain, last.number, coverage)
        if self._last is not None and self._last.chain == last.chain:  # else this follower has replaced it meanwhile
            _check_state(state)
        if cut is not None and coverage != Coverage() and self._on_restorable and self._announced != cut.chain:
            self._announced = cut.chain
            await self._on_restorable(max(cut.made_ms, backups[-1].made_ms))

    # ---- full backups

    async def _back_up(self) -> None:
        """Make a full backup if the chain has none or an old one, and delete the increments that none needs."""
        self._clock = await read_clock(self._client)
        last = self._last
        if last is None or not last.number:
            return
        self._catalog = await self._place.catalog()
        if last.chain not in await self._place.shelf.chains():
            if self._catalog.numbered and self._last is last:  # an empty place may be an unmounted file system
                self._note(f"the increments in {self._place.shelf.place} have disappeared, so a new chain begins")
                self._last = None
            return
        times_ms = [each.cluster_time_ms for each in self._catalog.numbered.values() if each.chain == last.chain]
        since_ms = self._backed_up_ms = (self._backed_up_ms or max(times_ms)) if times_ms else None
        is_due = since_ms is None or self._cluster_time_ms() - since_ms >= 1000 * self._schedule.full_backup_s
        if is_due and self._may_back_up:
            await self._place.back_up()
            self._backed_up_ms = None
            self._may_back_up = self._last is not None and self._last.chain != last.chain
            self._catalog = await self._place.catalog()
            self._has_news.set()
        if (backups := {each.id for each in self._catalog.numbered.values()}) != self._pruned_for:
            await prune_increments(self._place.shelf, self._catalog, last.chain)
            self._pruned_for = backups


async def unfollow(client: BackupClient, kv: ClientCore) -> None:
    """End the continuous backup, and delete the shards' trails. Raise BackupError and RaftKVError."""
    check_trails_version(await client.standing())
    await set_trails(kv, await client.end_chain(), 0)


def check_trails_version(standing: ConfigReply) -> None:
    """Raise BackupError unless the cluster can have a continuous backup, and can be restored from one."""
    if standing.cluster_version.number < TRAILS_VERSION:
        raise BackupError(
            f"a continuous backup requires cluster version {TRAILS_VERSION}, but the cluster has version "
            f"{standing.cluster_version.number}: run `raftkv-ctl upgrade` first; nothing was changed"
        )


def _check_state(state: ChainState) -> None:
    if state is not ChainState.CURRENT:
        raise FollowerStopped(_STOPPED[state])
