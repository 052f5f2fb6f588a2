"""Implements `raftkv-ctl Restore`: chooses among a full restore, selected keys or shards, users, and verification."""

from __future__ import annotations

from contextlib import AsyncExitStack
from typing import TYPE_CHECKING

from raftkv.backup.clocks import Ttls
from raftkv.backup.contents import Contents
from raftkv.backup.continuous.chains import Chain
from raftkv.backup.errors import BackupError
from raftkv.backup.exposure import open_listener
from raftkv.backup.manifest import Manifest, utc_text
from raftkv.cli.ctl.backups.dry_run import creations, list_changes
from raftkv.cli.ctl.backups.errors import errors_with_advice
from raftkv.cli.ctl.backups.files import (
    count_contents,
    noter,
)
from raftkv.cli.ctl.backups.full_restore import cancel_restore, preview_all, restore_all
from raftkv.cli.ctl.backups.options import (
    AT,
    CANCEL,
    CHECK,
    DRY_RUN,
    ONLY_USERS,
    SHARDS,
    USERS,
)
from raftkv.cli.ctl.backups.selected_restore import restore_selected
from raftkv.cli.ctl.backups.selection import (
    Selection,
    check_found,
    check_options,
    is_full_restore,
    is_selective,
)
from raftkv.cli.ctl.backups.source import Source, find_source, verify_increments
from raftkv.cli.ctl.backups.users import check_may_add_users, restore_users
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.output.forms import ranges, shards_text
from raftkv.cli.output.results import Done, Emit, Feed, Result, count, size_text
from raftkv.cli.tools.server_packages import STORAGE_PACKAGES, missing_packages

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session

HAD_AUTHENTICATION = "the cluster had authentication; restoring into one that is open to the network needs --insecure"
SOME_USERS_RESTORED = "some users may have been restored; it is safe to run the command again"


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
            return await cancel_restore(session, call, advise)
        if problem := missing_packages("reading a backup", STORAGE_PACKAGES):
            raise BackupError(problem)
        async with AsyncExitStack() as cleanup:
            source = await find_source(session, call, cleanup)
            if not call.get(ONLY_USERS):
                _check_shards(session, call, source.manifest)
            if call.get(CHECK):
                return await _check(session, call, source)
            if call.get(USERS) or call.get(ONLY_USERS):
                await check_may_add_users(session, call)
            if call.get(ONLY_USERS):
                if emit:
                    return await list_changes(session, call, await source.open(), creations(iter(())), Ttls(), emit)
                advise(SOME_USERS_RESTORED)
                summary, users = await restore_users(session, call, await source.open())
                return Done(
                    {"summary": f"{summary} as of {source.manifest.made}", "made": source.manifest.made, **users}
                )
            if not session.settings.insecure:
                async with session.own_backup_client(call.options) as client:
                    source = source._replace(open_at=await open_listener(client))
            if is_selective(call):
                contents = await source.open(Selection.of(call))
                _check_not_recreated(call, source, contents)
                return await restore_selected(session, call, contents, advise, emit)
            if emit:
                return await preview_all(session, call, source, emit)
            return await restore_all(session, call, source, advise)


def _check_not_recreated(call: Call, source: Source, contents: Contents) -> None:
    """Refuse to refill lost shards from a follower's latest state. It has backed up the empty shards at once."""
    if AT in call.options or source.catalog is None or not source.base.chain:
        return
    backups = list(source.catalog.manifests.values())
    for number in sorted(call.get(SHARDS, frozenset[int]())):
        shard, _ = contents.shards[number]
        later = [each for each in backups if each.cluster_time_ms >= shard.min_timestamp_ms]
        if 0 < len(later) < len(backups):
            raise BackupError(
                f"shard {number} was lost and recreated empty before the backup of {later[0].made}, and nothing was "
                f"changed: add --at {utc_text(later[0].made_ms - 1, has_ms=True)} for the last state before that, or "
                "--at now"
            )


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
    if (omitted and is_full_restore(call)) or (SHARDS in call.options and (missing or omitted)):
        raise BackupError(f"this backup was salvaged, and has only some shards: select from them with --shards {held}")
    remarks = [
        *([f"it lacks {shards_text([*missing, *omitted])}"] if missing or omitted else []),
        *([f"the latest writes to {shards_text(stale)} may be missing"] if stale else []),
        *(["so may any key ranges that the salvage reported as damaged"] if stale else []),
    ]
    noter(session, call)("; ".join(["this backup was salvaged", *remarks]))


async def _check(session: Session, call: Call, source: Source) -> Result:
    manifest, increments = source.manifest, source.point.numbers if source.point else range(0)
    if source.shelf and manifest.chain and AT not in call.options:
        chain = await Chain.open(source.shelf, manifest.chain)
        await verify_increments(chain, increments := chain.numbers)
    contents = await source.open(Selection.of(call))
    check_found(call, contents)
    if contents.had_authentication:
        noter(session, call)(HAD_AUTHENTICATION)
    keys, expiring, size_bytes = await count_contents(contents, Selection.of(call).pairs(contents))
    summary = (
        f"{count(keys, 'key')} ({expiring} expiring, {size_text(size_bytes)}) as of {manifest.made}, "
        f"of cluster {manifest.cluster_id}"
    )
    found = {"keys": keys, "expiring": expiring, "bytes": size_bytes, "users": len(contents.users)}
    summary += f", with {count(len(contents.users), 'user')}" if contents.users else ""
    summary += f"; {count(len(increments), 'increment')} verified" if increments else ""
    found["increments"] = len(increments)
    found["salvaged"] = manifest.salvage is not None
    return Done({"summary": summary, "made": manifest.made, "cluster_id": manifest.cluster_id, **found})
