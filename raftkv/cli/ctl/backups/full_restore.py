"""Implements `raftkv-ctl Restore` into an empty cluster, which is closed meanwhile: of a full backup, or of a cut."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import filterfalse
from typing import TYPE_CHECKING, TypeVar

from raftkv.backup.clocks import Clock, floor_of, read_clock
from raftkv.backup.contents import Contents
from raftkv.backup.continuous.follower import check_trails_version
from raftkv.backup.continuous.points import Point
from raftkv.backup.continuous.replay import Progress, Replay
from raftkv.backup.errors import BackupError, IncrementDamaged, StoreRefused
from raftkv.backup.manifest import Manifest, utc_text
from raftkv.backup.requests import BackupClient
from raftkv.backup.restoring import Gauge, Restoring, cancel, check_begin, check_target, wait_until_open
from raftkv.backup.throttle import Throttle
from raftkv.cli.ctl.backups.dry_run import creations, expired_text, list_changes
from raftkv.cli.ctl.backups.errors import Advise
from raftkv.cli.ctl.backups.files import (
    noter,
)
from raftkv.cli.ctl.backups.options import (
    EXCLUDE,
    RESTORE_RATE,
    USERS,
)
from raftkv.cli.ctl.backups.selection import (
    Selection,
    note_requeued,
)
from raftkv.cli.ctl.backups.source import Source, ttls_of, verify_increments
from raftkv.cli.ctl.backups.users import restore_users
from raftkv.cli.ctl.lost_rules import rules_advice, set_rules_again
from raftkv.cli.exit_codes import describe
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.output.progress import progress
from raftkv.cli.output.results import Done, Emit, Result, count, size_text
from raftkv.protocol.errors import BadRequest, Denied, NotAuthenticated, RaftKVError

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session

F = TypeVar("F", Restoring, Replay)

BAR_STEPS = 1_000
CLOSED = "the cluster stays closed: run the same command to resume, or `raftkv-ctl Restore --cancel` to reopen it empty"
OPENING = "the restore has ended, and each group reopens once the controllers notify it"
ALL_STORED = "all keys are restored; if `raftkv-ctl Status` reports the cluster as closed, run the command again"


async def preview_all(session: Session, call: Call, source: Source, emit: Emit) -> Result:
    selection = Selection.of(call)
    async with session.own_backup_client(call.options) as client:
        if await _check_cluster(session, call, client, source):
            noter(session, call)("this would resume a restore, which has stored some of the keys")
            await _remaining(client, source)
        ttls = ttls_of(call, source.manifest, await read_clock(client))
    contents = await source.open(selection)
    note_requeued(session, call, contents)
    pairs = filterfalse(ttls.has_expired, (pair for _, pair in selection.pairs(contents, is_sorted=True)))
    return await list_changes(session, call, contents, creations(pairs), ttls, emit)


async def restore_all(session: Session, call: Call, source: Source, advise: Advise) -> Result:
    async with session.own_backup_client(call.options) as client:
        is_closed, clock = await _check_cluster(session, call, client, source), await read_clock(client)
        return await _FullRestore(session, call, client, source, clock, advise).run(is_closed)


async def cancel_restore(session: Session, call: Call, advise: Advise) -> Result:
    async with session.own_backup_client(call.options) as client:
        await cancel(client)
        advise(OPENING)
        await wait_until_open(client)
    return Done()


async def _check_cluster(session: Session, call: Call, client: BackupClient, source: Source) -> bool:
    """Raise BackupError if the cluster can't take the restore. Return whether it is closed for it already."""
    await check_target(client, session.kv(call.options))
    if source.point:
        check_trails_version(await client.standing())
    return await check_begin(client, Selection.of(call).restore_id(source.id))


async def _remaining(client: BackupClient, source: Source) -> range:
    """Return the increments that are left to apply. Raise BackupError if an interrupted restore is past the cut."""
    if not source.point:
        return range(0)
    restore = (await client.standing()).restore
    return (Progress.of(restore) if restore.is_on else Progress()).remaining(source.point)


class _FullRestore:
    def __init__(
        self, session: Session, call: Call, client: BackupClient, source: Source, clock: Clock, advise: Advise
    ) -> None:
        self._session, self._call, self._client = session, call, client
        self._source, self._clock, self._advise = source, clock, advise
        self._note = noter(session, call)
        self._selection = Selection.of(call)
        self._ttls = ttls_of(call, source.manifest, clock)
        self._throttle = Throttle(call.get(RESTORE_RATE, 0))
        self._added = ""
        self._user_fields: dict[str, int] = {}

    async def run(self, is_closed: bool) -> Done:
        session, call, source, ttls = self._session, self._call, self._source, self._ttls
        if source.point:
            rules = await self._restore_cut(source.point, is_closed)
            stored = None
        else:
            rules, stored = await self._restore_backup(is_closed)
        self._advise("; ".join(filter(None, (OPENING, rules_advice(session, rules)))))
        await wait_until_open(self._client)
        if rules:
            await set_rules_again(session, call, rules)
        self._advise("the restore is complete")
        keys, expired = (await self._count_keys(), None) if stored is None else (stored - ttls.expired, ttls.expired)
        restored = " and ".join(filter(None, ("all keys" if keys is None else count(keys, "key"), self._added)))
        made = source.manifest.made
        summary = f"{restored} as of {made}{expired_text(ttls)}"
        return Done({"summary": summary, "made": made, "keys": keys, "expired": expired, **self._user_fields})

    async def _restore_backup(self, is_closed: bool) -> tuple[dict[bytes, int], int]:
        """Return the backup's rules, and the number of its keys including the expired ones."""
        source = self._source
        # A directory or bucket is verified first, so that a damaged one changes nothing. A stream may take hours to
        # read, so the cluster is closed to clients first, unless the contents decide whether to restore at all.
        verified = None if source.is_stream and not source.open_at else await source.open()
        restoring = await self._close(Restoring, verified.rules if verified and not is_closed else {})
        contents = verified or await source.open()
        self._note_omissions(contents, contents)
        note_requeued(self._session, self._call, contents)
        pairs = partial(self._selection.pairs, contents)
        with self._unless_ended():
            await restoring.choose_ttls(self._ttls)
            begun = restoring.mark
            if begun.pairs or begun.page:
                self._note(f"resuming after {count(begun.pairs, 'key')}")
            with _fill_progress(source.base, restoring, begun.shard) as advance:
                await restoring.fill(
                    pairs(start=(begun.shard, begun.key)),
                    self._throttle,
                    lambda mark: advance(mark.shard, count(mark.pairs, "key")),
                )
            await self._add_users(contents)
            with progress("Expiring keys", None, counted=False) as show:
                await restoring.fill_expiring(
                    pairs, self._ttls, self._throttle, lambda mark: show(mark.pairs, count(mark.pairs, "key"))
                )
            self._advise(ALL_STORED)
            await restoring.complete()
        return contents.rules, restoring.mark.pairs

    async def _restore_cut(self, point: Point, is_closed: bool) -> dict[bytes, int]:
        """Return the cut's rules."""
        remaining, wanted = await _remaining(self._client, self._source), self._selection.wanted(point.base)
        base = await self._source.open_base()
        await verify_increments(point.chain, remaining)
        contents = await self._source.upon(base)
        replay = await self._close(Replay, {} if is_closed else contents.rules)
        self._note_omissions(base, contents)
        with self._unless_ended():
            if (begun := replay.progress) != Progress():
                where = f"with {count(len(remaining), 'increment')} left" if begun.step else f"in shard {begun.shard}"
                self._note(f"resuming {where}")
            with _fill_progress(point.base, replay, begun.shard) as advance:
                await replay.load(
                    point,
                    base,
                    wanted,
                    self._throttle,
                    lambda mark: advance(mark.shard, size_text(replay.stored_bytes)),
                )
            with progress("Increments", len(remaining)) as show:
                await replay.apply(
                    point,
                    wanted,
                    self._clock,
                    self._throttle,
                    lambda last: show(last.number + 1 - remaining.start, utc_text(last.made_ms)),
                )
            await self._add_users(contents)
            self._advise(ALL_STORED)
            await replay.finish(point, self._ttls, self._clock)
        return contents.rules

    async def _close(self, kind: type[F], rules: dict[bytes, int]) -> F:
        """Begin or resume the restore."""
        if rules:
            await check_target(self._client, self._session.kv(self._call.options))
            await set_rules_again(self._session, self._call, rules)  # closed shards accept none, but keep theirs
        floor_ms = floor_of(self._source.manifest, self._clock.now_ms())
        try:
            self._advise(CLOSED)
            return await kind.begin(self._client, self._selection.restore_id(self._source.id), floor_ms)
        except (BackupError, BadRequest, Denied, NotAuthenticated):
            self._advise("")
            raise

    @contextmanager
    def _unless_ended(self) -> Iterator[None]:
        """Drop the advice to resume if the error may be that another client has ended the restore."""
        try:
            yield
        except (IncrementDamaged, StoreRefused):
            raise
        except (BackupError, BadRequest):
            self._advise("")
            raise

    def _note_omissions(self, base: Contents, contents: Contents) -> None:
        for prefix in self._call.get(EXCLUDE):
            if next(base.pairs(prefix), None) is None:
                self._note(f"--exclude: no key in the backup of {base.manifest.made} begins with {show_word(prefix)}")
        if contents.users and not self._call.get(USERS):
            self._note(
                f"the backup has {count(len(contents.users), 'user')}, which only --users restores; to add them "
                "afterwards, run the command with --only-users"
            )

    async def _add_users(self, contents: Contents) -> None:
        """Call this before the cluster opens, so that the same command resumes it."""
        if self._call.get(USERS):
            self._added, self._user_fields = await restore_users(self._session, self._call, contents)

    async def _count_keys(self) -> int | None:
        """Ask the open cluster: increments don't say whether they create a key or change it."""
        try:
            with progress("Counting keys", None, counted=False) as show:
                return await self._session.kv(self._call.options).count(progress=lambda n: show(n, count(n, "key")))
        except RaftKVError as error:
            self._note(f"the restore is complete, but its keys could not be counted: {describe(error)}")
            return None


@contextmanager
def _fill_progress(base: Manifest, filling: Restoring | Replay, first: int) -> Iterator[Callable[[int, str], None]]:
    """Show a bar for a full backup, from its `first` shard. Yield a function that takes the latest shard and a text."""
    with progress("Restore", BAR_STEPS, counted=False) as show:
        gauge, began_s = Gauge(base, first), time.monotonic()

        def advance(shard: int, text: str) -> None:
            rate = int(filling.stored_bytes / max(time.monotonic() - began_s, 0.001))
            show(int(BAR_STEPS * gauge.share(shard, filling.stored_bytes)), f"{text}, {size_text(rate)}/s")

        yield advance
