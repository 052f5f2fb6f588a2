"""Implements `raftkv-ctl Restore`: a full restore, selected keys or shards, users, or verification."""

from __future__ import annotations

import os
import stat
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from itertools import filterfalse
from typing import TYPE_CHECKING, NamedTuple

from raftkv.backup.clocks import Clock, Ttls, floor_of, read_clock
from raftkv.backup.contents import Contents
from raftkv.backup.directory import Advance, Directory, read_manifest
from raftkv.backup.errors import BackupError
from raftkv.backup.exposure import open_listener
from raftkv.backup.instant import check_floor
from raftkv.backup.manifest import Manifest
from raftkv.backup.outcomes import ask_outcomes
from raftkv.backup.preview import preview
from raftkv.backup.restoring import Gauge, Mark, Restoring, cancel, check_begin, check_target, wait_until_open
from raftkv.backup.scratch import scratch_directory
from raftkv.backup.selected import bring_back
from raftkv.backup.stream import StreamReader, open_stream
from raftkv.backup.throttle import Throttle
from raftkv.cli.ctl.backups.dry_run import creations, expired_text, kept_text, list_changes
from raftkv.cli.ctl.backups.errors import Advise, errors_with_advice
from raftkv.cli.ctl.backups.files import bucket_argument, count_contents, is_bucket, path_argument, stream_descriptor
from raftkv.cli.ctl.backups.options import (
    AT,
    CANCEL,
    CHECK,
    DRY_RUN,
    ONLY_USERS,
    OVERWRITE,
    RESTORE_RATE,
    RESUME_TTLS,
    SHARDS,
    USERS,
)
from raftkv.cli.ctl.backups.selection import Selection, check_found, check_options, is_selective, keys_text
from raftkv.cli.ctl.lost_rules import rules_advice, set_rules_again
from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.output.forms import ranges, shards_text
from raftkv.cli.output.printers import note
from raftkv.cli.output.progress import byte_progress, progress
from raftkv.cli.output.results import Done, Emit, Feed, Result, count, size_text
from raftkv.cli.tools.server_packages import STORAGE_PACKAGES, missing_packages
from raftkv.protocol.errors import BadRequest, Denied, NotAuthenticated
from raftkv.protocol.users import Mode

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session

BAR_STEPS = 1_000
SOME_KEYS_RESTORED = "some keys may have been restored; it is safe to run the command again"
CLOSED = "the cluster stays closed: run the same command to resume, or `raftkv-ctl Restore --cancel` to reopen it empty"
OPENING = "the restore has ended, and each group reopens once the controllers notify it"
AT_NEEDS_SEVERAL_BACKUPS = (
    "Restore: --at selects among the backups in a directory or bucket; it can't be used with one backup"
)
HAD_AUTHENTICATION = "the cluster had authentication; restoring into one that is open to the network needs --insecure"
SOME_USERS_RESTORED = "some users may have been restored; it is safe to run the command again"


class _Source(NamedTuple):
    """A backup whose manifest has been read. `load` puts its files into `directory` if need be, and verifies them.

    `open_at` is where the target serves anonymous clients beyond loopback, unless the user has accepted that.
    """

    manifest: Manifest
    directory: Directory
    load: Callable[[Advance], Awaitable[None]]
    cleanup: AsyncExitStack
    is_stream: bool = False
    open_at: str = ""
    preread: Selection | None = None
    """What `open` reads of a `SparseDirectory`, so that a failed download changes nothing in the cluster."""

    async def open(self) -> Contents:
        """Verify all files against the manifest, and open them. Raise BackupError if they must not be restored."""
        with byte_progress("Reading", self.manifest.size_bytes) as advance:
            await self.load(advance)
        contents = self.cleanup.enter_context(self.directory.contents(self.manifest))
        if self.open_at and contents.had_authentication:
            raise BackupError(
                f"the backup is of a cluster with authentication, but this cluster serves anonymous clients on "
                f"{self.open_at}, and nothing was changed: secure it first (see `raftkv manual security`), or use "
                "--insecure"
            )
        if self.preread:
            await count_contents(contents, self.preread.pairs(contents))
        return contents


async def restore(session: Session, call: Call) -> Result:
    check_options(call)
    if not call.get(DRY_RUN):
        return await _restore(session, call, None)

    async def run(emit: Emit) -> None:
        await emit([await _restore(session, call, emit)])

    return Feed(run)


async def _restore(session: Session, call: Call, emit: Emit | None) -> Result:
    """With `emit`, list the changes instead of making them."""
    with errors_with_advice(session, call, "the temporary directory ($TMPDIR)") as advise:
        if call.get(CANCEL):
            return await _cancel(session, call, advise)
        if problem := missing_packages("reading a backup", STORAGE_PACKAGES):
            raise BackupError(problem)
        async with AsyncExitStack() as cleanup:
            source = await _find(session, call, cleanup)
            if not call.get(ONLY_USERS):
                _check_shards(session, call, source.manifest)
            if call.get(CHECK):
                return await _check(session, call, await source.open())
            if call.get(USERS) or call.get(ONLY_USERS):
                await _check_may_add_users(session, call)
            if call.get(ONLY_USERS):
                if emit:
                    return await list_changes(session, call, await source.open(), creations(iter(())), Ttls(), emit)
                advise(SOME_USERS_RESTORED)
                summary, users = await _restore_users(session, call, await source.open())
                return Done(
                    {"summary": f"{summary} as of {source.manifest.made}", "made": source.manifest.made, **users}
                )
            if not session.settings.insecure:
                async with session.own_backup_client(call.options) as client:
                    source = source._replace(open_at=await open_listener(client))
            if is_selective(call):
                return await _restore_selected(session, call, await source.open(), advise, emit)
            if emit:
                return await _preview_all(session, call, source, emit)
            return await _restore_all(session, call, source, advise)


def _check_shards(session: Session, call: Call, manifest: Manifest) -> None:
    """Raise BackupError if the backup lacks shards that the call needs. Warn of other gaps in a salvaged backup."""
    everything = range(len(manifest.places))
    wanted = set(call.get(SHARDS, frozenset(everything)))
    if max(wanted) not in everything:
        raise BackupError(f"there is no shard {max(wanted)}: the backup has shards {ranges(everything)}")
    if manifest.salvage is None:
        return
    stale, missing, omitted = (sorted(wanted.intersection(shards)) for shards in manifest.salvage)
    held = ranges(sorted(set(everything).difference(manifest.salvage.missing, manifest.salvage.omitted)))
    is_full_restore = not call.get(CHECK) and not is_selective(call)
    if (omitted and is_full_restore) or (SHARDS in call.options and (missing or omitted)):
        raise BackupError(f"this backup was salvaged, and has only some shards: select from them with --shards {held}")
    remarks = [
        *([f"it lacks {shards_text([*missing, *omitted])}"] if missing or omitted else []),
        *([f"the latest writes to {shards_text(stale)} may be missing"] if stale else []),
        *(["so may any key ranges that the salvage reported as damaged"] if stale else []),
    ]
    note(f"{session.settings.program}: {call}: {'; '.join(['this backup was salvaged', *remarks])}")


async def _find(session: Session, call: Call, cleanup: AsyncExitStack) -> _Source:
    """Read the manifest of the backup that the command names."""
    if is_bucket(call):
        return await _find_in_bucket(session, call, cleanup)
    path, at_ms = path_argument(call), call.get(AT)
    if call.words[0] != b"-" and stat.S_ISDIR(path.stat().st_mode):
        directory = Directory(path)
        directory.latest()  # raises if there is no backup, before a lock file is created
        await cleanup.enter_async_context(directory.reading())
        manifest = directory.latest(at_ms)
        return _Source(manifest, directory, partial(directory.verify, manifest), cleanup)
    if at_ms is not None:
        raise UsageError(AT_NEEDS_SEVERAL_BACKUPS)
    if call.words[0] == b"-":
        stream = StreamReader(stream_descriptor(session, call, sys.stdin, "standard input"), "standard input")
    elif ".json" in (path.suffix, path.resolve().suffix):
        manifest, directory = read_manifest(path), Directory(path.resolve().parent)
        await cleanup.enter_async_context(directory.reading())
        return _Source(manifest, directory, partial(directory.verify, manifest), cleanup)
    else:
        descriptor = await open_stream(path)
        cleanup.callback(os.close, descriptor)
        stream = StreamReader(descriptor, str(path))
    manifest = await stream.announced()
    unpacked = _scratch(cleanup, manifest, "unpack the stream")
    return _Source(manifest, unpacked, partial(stream.unpack, manifest, unpacked), cleanup, is_stream=True)


async def _find_in_bucket(session: Session, call: Call, cleanup: AsyncExitStack) -> _Source:
    bucket, name = await bucket_argument(session, call, may_name_manifest=True)
    if name and AT in call.options:
        raise UsageError(AT_NEEDS_SEVERAL_BACKUPS)
    lease = await cleanup.enter_async_context(AsyncExitStack())
    manifest = await lease.enter_async_context(bucket.reading(name, call.get(AT)))
    if _reads_a_part(call):
        from raftkv.backup.sparse import SparseDirectory

        selection = None if call.get(ONLY_USERS) else Selection.of(call)
        sparse = SparseDirectory(cleanup.enter_context(scratch_directory()), bucket, manifest)
        return _Source(manifest, sparse, sparse.prepare, cleanup, preread=selection)
    directory = _scratch(cleanup, manifest, "download the backup")

    async def load(advance: Advance) -> None:
        async with lease:
            await bucket.download(manifest, directory, advance)

    return _Source(manifest, directory, load, cleanup)


def _reads_a_part(call: Call) -> bool:
    """--check verifies all files, whatever it selects."""
    selection = Selection.of(call)
    return not call.get(CHECK) and any((call.get(ONLY_USERS), selection.keys, selection.shards, *selection.prefixes))


def _scratch(cleanup: AsyncExitStack, manifest: Manifest, purpose: str) -> Directory:
    directory = Directory(cleanup.enter_context(scratch_directory()))
    if directory.free_bytes < manifest.size_bytes:
        raise BackupError(
            f"not enough disk space in {directory.path.parent} to {purpose} ({size_text(manifest.size_bytes)}): set "
            "TMPDIR to another directory"
        )
    return directory


async def _check(session: Session, call: Call, contents: Contents) -> Result:
    manifest = contents.manifest
    check_found(call, contents)
    if contents.had_authentication:
        note(f"{session.settings.program}: {call}: {HAD_AUTHENTICATION}")
    keys, expiring, size_bytes = await count_contents(contents, Selection.of(call).pairs(contents))
    summary = (
        f"{count(keys, 'key')} ({expiring} expiring, {size_text(size_bytes)}) as of {manifest.made}, "
        f"of cluster {manifest.cluster_id}"
    )
    found = {"keys": keys, "expiring": expiring, "bytes": size_bytes, "users": len(contents.users)}
    summary += f", with {count(len(contents.users), 'user')}" if contents.users else ""
    found["salvaged"] = manifest.salvage is not None
    return Done({"summary": summary, "made": manifest.made, "cluster_id": manifest.cluster_id, **found})


def _ttls(call: Call, manifest: Manifest, clock: Clock) -> Ttls:
    return Ttls() if call.get(RESUME_TTLS) else Ttls.aged(manifest, clock)


async def _preview_all(session: Session, call: Call, source: _Source, emit: Emit) -> Result:
    async with session.own_backup_client(call.options) as client:
        await check_target(client, session.kv(call.options))
        if await check_begin(client, source.manifest.id):
            note(f"{session.settings.program}: {call}: this would resume a restore, which has stored some of the keys")
        ttls = _ttls(call, source.manifest, await read_clock(client))
    contents = await source.open()
    _note_requeued(session, call, contents)
    pairs = filterfalse(ttls.has_expired, (pair for _, pair in contents.sorted_pairs()))
    return await list_changes(session, call, contents, creations(pairs), ttls, emit)


async def _restore_all(session: Session, call: Call, source: _Source, advise: Advise) -> Result:
    manifest = source.manifest
    async with session.own_backup_client(call.options) as client:
        await check_target(client, session.kv(call.options))
        is_closed, clock = await check_begin(client, manifest.id), await read_clock(client)
        ttls = _ttls(call, manifest, clock)
        # A directory or bucket is verified first, so that a damaged one changes nothing. A stream may take hours to
        # read, so the cluster is closed to clients first, unless the contents decide whether to restore at all.
        verified = None if source.is_stream and not source.open_at else await source.open()
        if verified and not is_closed and (rules := verified.rules):
            await check_target(client, session.kv(call.options))
            await set_rules_again(session, call, rules)  # closed shards accept none, but keep those they have
        try:
            advise(CLOSED)
            restoring = await Restoring.begin(client, manifest.id, floor_of(manifest, clock.now_ms()))
        except (BackupError, BadRequest, Denied, NotAuthenticated):
            advise("")
            raise
        contents = verified or await source.open()
        added, users = "", dict[str, int]()
        if contents.users and not call.get(USERS):
            note(
                f"{session.settings.program}: {call}: the backup has {count(len(contents.users), 'user')}, which only "
                "--users restores; to add them afterwards, run the command with --only-users"
            )
        _note_requeued(session, call, contents)
        throttle = Throttle(call.get(RESTORE_RATE, 0))
        try:
            await restoring.choose_ttls(ttls)
            await _fill(session, call, restoring, contents, throttle)
            if call.get(USERS):  # before the cluster opens, so that the same command resumes it
                added, users = await _restore_users(session, call, contents)
            with progress("Expiring keys", None, counted=False) as show:
                await restoring.fill_expiring(
                    contents.pairs, ttls, throttle, lambda mark: show(mark.pairs, count(mark.pairs, "key"))
                )
            advise("all keys are restored; if `raftkv-ctl Status` reports the cluster as closed, run the command again")
            await restoring.complete()
        except (BackupError, BadRequest):  # another client has ended the restore
            advise("")
            raise
        rules = contents.rules
        advise("; ".join(filter(None, (OPENING, rules_advice(session, rules)))))
        await wait_until_open(client)
    if rules:
        await set_rules_again(session, call, rules)
    keys = restoring.mark.pairs - ttls.expired
    summary = f"{count(keys, 'key')}{added and f' and {added}'} as of {manifest.made}{expired_text(ttls)}"
    return Done({"summary": summary, "made": manifest.made, "keys": keys, "expired": ttls.expired, **users})


async def _fill(session: Session, call: Call, restoring: Restoring, contents: Contents, throttle: Throttle) -> None:
    begun = restoring.mark
    if begun.pairs or begun.page:
        note(f"{session.settings.program}: {call}: resuming after {count(begun.pairs, 'key')}")
    with progress("Restore", BAR_STEPS, counted=False) as show:
        gauge, began_s = Gauge(contents.manifest, begun.shard), time.monotonic()

        def advance(mark: Mark) -> None:
            done = int(BAR_STEPS * gauge.share(mark.shard, restoring.stored_bytes))
            rate = int(restoring.stored_bytes / max(time.monotonic() - began_s, 0.001))
            show(done, f"{count(mark.pairs, 'key')}, {size_text(rate)}/s")

        await restoring.fill(contents.pairs(start=(begun.shard, begun.key)), throttle, advance)


def _note_requeued(session: Session, call: Call, contents: Contents) -> None:
    requeued = Selection.of(call).requeued(contents)
    for is_dropped, fate in (
        (False, "put back, so that jobs may run twice"),
        (True, "left out, because the key has another type"),
    ):
        if keys := [each.key for each in requeued if each.is_dropped == is_dropped]:
            note(
                f"{session.settings.program}: {call}: {count(len(keys), 'element')} of unacknowledged blocking pops "
                f"{fate}: {keys_text(set(keys))}"
            )


async def _check_may_add_users(session: Session, call: Call) -> None:
    async with session.own_backup_client(call.options) as client:
        check_floor(await client.standing())
        await client.check_may_add_users()


async def _restore_users(session: Session, call: Call, contents: Contents) -> tuple[str, dict[str, int]]:
    """Create the backup's users. Return the text for the summary, and the fields for JSON."""
    async with session.own_backup_client(call.options) as client:
        added, lagging = await client.add_users(contents.users)
        mode = Mode((await client.standing()).auth.mode)
    kept = len(contents.users) - added
    notes = {
        "the backup has no users": not contents.users,
        f"{count(kept, 'user')} already existed, and stayed unchanged": kept,
        "restored users have the secrets and permissions of the backup, even revoked ones; check `Users`": added,
        f"not yet applied by {', '.join(lagging)}": lagging,
        f"the authentication mode stays {mode.name.lower()}; `Auth on` enforces permissions": added and mode != Mode.ON,
    }
    for text in (text for text, applies in notes.items() if applies):
        note(f"{session.settings.program}: {call}: {text}")
    return count(added, "user"), {"users": added, "users_kept": kept}


async def _restore_selected(
    session: Session, call: Call, contents: Contents, advise: Advise, emit: Emit | None
) -> Result:
    selection = Selection.of(call)
    async with session.own_backup_client(call.options) as client:
        check_floor(standing := await client.standing())
        ttls = _ttls(call, contents.manifest, await read_clock(client))
    if selection.shards is not None:
        await _ask_outcomes(session, call, contents, selection.shards, standing.cluster_time_ms)
    check_found(call, contents)
    _note_requeued(session, call, contents)
    pairs = (selection.renamed(pair) for _, pair in selection.pairs(contents, is_sorted=emit is not None))
    kv, overwrite = session.kv(call.options), call.get(OVERWRITE)
    if emit:
        return await list_changes(session, call, contents, preview(kv, pairs, ttls, overwrite=overwrite), ttls, emit)
    stored: Counter[bool] = Counter()
    incomplete: set[bytes] = set()
    advise(SOME_KEYS_RESTORED)
    with progress("Restore", None, counted=False) as show:

        def done(is_stored: bool) -> None:
            stored[is_stored] += 1
            show(stored.total(), count(stored.total(), "key"))

        throttle = Throttle(call.get(RESTORE_RATE, 0))
        try:
            await bring_back(kv, pairs, ttls, throttle, done, incomplete, overwrite=overwrite)
        finally:
            if incomplete:
                advise(f"these collections may be incomplete: {keys_text(incomplete)}; run the command again")
    made = contents.manifest.made
    if incomplete:
        advise("")
        raise BackupError(
            f"{count(stored[True], 'key')} restored, but these collections are incomplete, because other clients "
            f"changed them before their restore had finished: {keys_text(incomplete)}; stop those clients, delete the "
            "collections, and run the command again"
        )
    summary = f"{count(stored[True], 'key')} as of {made}{kept_text(stored[False])}{expired_text(ttls)}"
    return Done(
        {"summary": summary, "made": made, "keys": stored[True], "kept": stored[False], "expired": ttls.expired}
    )


async def _ask_outcomes(session: Session, call: Call, contents: Contents, shards: frozenset[int], now_ms: int) -> None:
    for txid, keys in await ask_outcomes(session.kv(call.options), contents, shards, now_ms):
        note(
            f"{session.settings.program}: {call}: the cluster no longer knows the outcome of transaction {txid.hex()}, "
            f"so its writes are not restored: {' '.join(map(show_word, keys))}"
        )


async def _cancel(session: Session, call: Call, advise: Advise) -> Result:
    async with session.own_backup_client(call.options) as client:
        await cancel(client)
        advise(OPENING)
        await wait_until_open(client)
    return Done()
