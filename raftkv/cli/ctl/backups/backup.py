"""Implements `raftkv-ctl Backup`, to a directory, a bucket or standard output."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from raftkv.backup.catalog import Catalog
from raftkv.backup.clocks import dated_after
from raftkv.backup.directory import Directory
from raftkv.backup.errors import BackupError, RestoreInProgress
from raftkv.backup.fetching import Fetcher
from raftkv.backup.instant import Instant, take
from raftkv.backup.requests import BackupClient
from raftkv.backup.stream import write_stream
from raftkv.backup.throttle import Throttle
from raftkv.cli.ctl.backups.errors import Advise, errors_with_advice
from raftkv.cli.ctl.backups.files import (
    bucket_argument,
    count_contents,
    is_bucket,
    noter,
    path_argument,
    path_text,
    stream_descriptor,
)
from raftkv.cli.ctl.backups.options import BACKUP_BYTES_PER_S, BACKUP_RATE, KEEP
from raftkv.cli.exit_codes import LocalFailure, UsageError, describe
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.interpreter.options import OUTPUT
from raftkv.cli.output.printers import note
from raftkv.cli.output.progress import byte_progress
from raftkv.cli.output.results import Done, Nothing, Result, count, size_text
from raftkv.cli.tools.server_packages import STORAGE_PACKAGES, missing_packages
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.local_paths import check_backup_directory

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session

RESUME = "no backup was made; run the same command again to fetch the remaining files"


async def back_up(session: Session, call: Call) -> Result:
    throttle = Throttle(call.get(BACKUP_RATE, BACKUP_BYTES_PER_S))
    write = _to_stream if call.words[0] == b"-" else _to_bucket if is_bucket(call) else _to_directory
    async with session.own_backup_client(call.options) as client:
        return await write(session, call, client, throttle)


async def _to_directory(session: Session, call: Call, client: BackupClient, throttle: Throttle) -> Result:
    directory = Directory(path_argument(call))
    try:
        check_backup_directory(os.fsdecode(call.words[0]))
    except ValueError as error:
        raise UsageError(f"{call.command.name}: {error}") from None
    if problem := missing_packages("verifying a backup in a directory", STORAGE_PACKAGES):
        raise LocalFailure(f"{call}: {problem}, or write a stream with `backup - > FILE`")
    with errors_with_advice(session, call, str(directory.path)) as advise, directory.writing():
        async with take(client, directory.stores()) as instant:
            instant = _following(session, call, instant, directory.catalog())
            advise(RESUME)
            fetcher = Fetcher(client, instant, throttle)
            with byte_progress("Backup", instant.manifest.size_bytes) as advance:
                await directory.fetch(fetcher, advance)
        # A file's checksum is computed as it is sent, so only the engine's checksums reveal earlier corruption.
        advise("no backup was made")
        with directory.contents(instant.manifest) as contents:
            keys, _, _ = await count_contents(contents)
        path = directory.complete(instant.manifest)
        advise(f"{path} is complete")
        await _notify_controllers(session, call, client, instant)
        removed = 0
        with _retention(session, call, advise, str(path)):
            removed = directory.prune(call.get(KEEP), also_needed=instant.manifest.files)
    return _result(_fields(instant, fetcher), path_text(path), removed, keys)


async def _to_bucket(session: Session, call: Call, client: BackupClient, throttle: Throttle) -> Result:
    with errors_with_advice(session, call, "the bucket") as advise:
        bucket, _ = await bucket_argument(session, call)
        async with bucket.writing():
            async with take(client, bucket.stores()) as instant:
                instant = _following(session, call, instant, bucket.catalog)
                advise(RESUME)
                fetcher = Fetcher(client, instant, throttle)
                with byte_progress("Backup", instant.manifest.size_bytes) as advance:
                    manifest = await bucket.fetch(fetcher, advance)
            advise("the backup may not be complete; run the same command again")
            url = await bucket.complete(manifest)
            advise(f"{url} is complete")
            await _notify_controllers(session, call, client, instant)
            removed = 0
            with _retention(session, call, advise, url):
                removed = await bucket.prune(call.get(KEEP))
    return _result(_fields(instant, fetcher), url, removed)


def _following(session: Session, call: Call, instant: Instant, catalog: Catalog) -> Instant:
    """Date a backup as the next one in `catalog`. Raise BackupError if that is another cluster's."""
    catalog.check_cluster(instant.manifest.cluster_id)
    manifest = dated_after(instant.manifest, catalog.manifests.values())
    if manifest.made != instant.manifest.made:
        noter(session, call)(
            f"the clocks show {instant.manifest.made}, which is before the previous backup, so this one is dated "
            f"{manifest.made}; correct the clocks, or back up to a new place if they are right"
        )
    return instant._replace(manifest=manifest)


@contextmanager
def _retention(session: Session, call: Call, advise: Advise, manifest: str) -> Iterator[None]:
    """Let a failure to delete old backups fail the command only if it has --keep, and no restore is the cause."""
    try:
        yield
    except BackupError as error:
        if KEEP in call.options and not isinstance(error, RestoreInProgress):
            advise(f"{manifest} is complete, but --keep {'failed' if is_bucket(call) else 'removed nothing'}")
            raise
        noter(session, call)(f"old backups were not removed: {error}")


def _result(fields: dict[str, object], manifest: str, removed: int, keys: int | None = None) -> Done:
    """`keys` is None if the backup wasn't read back."""
    summary = f"{manifest}: {'' if keys is None else count(keys, 'key') + ' '}{fields['summary']}"
    summary += f", {count(removed, 'old backup')} removed" if removed else ""
    return Done({**fields, "summary": summary, "manifest": manifest, "keys": keys, "removed": removed})


async def _to_stream(session: Session, call: Call, client: BackupClient, throttle: Throttle) -> Result:
    if KEEP in call.options:
        raise UsageError("Backup: --keep requires a directory or bucket; it can't be used with - (standard output)")
    descriptor = stream_descriptor(session, call, sys.stdout, "standard output")
    with errors_with_advice(session, call, "standard output") as advise:
        async with take(client) as instant:
            advise("the output is not a usable backup: start again")
            fetcher = Fetcher(client, instant, throttle)
            with byte_progress("Backup", instant.manifest.size_bytes) as advance:
                await write_stream(fetcher, descriptor, advance)
            advise("the backup is complete")
        await _notify_controllers(session, call, client, instant)
    fields = _fields(instant, fetcher)
    as_json = call.get(OUTPUT, session.settings.output) == "json"
    note(json.dumps({"ok": True, **fields}) if as_json else f"OK {fields['summary']}")
    return Nothing()


async def _notify_controllers(session: Session, call: Call, client: BackupClient, instant: Instant) -> None:
    try:
        await client.backed_up(instant.manifest.cluster_time_ms)
    except RaftKVError as error:
        noter(session, call)(f"the backup is complete, but the controllers could not be notified: {describe(error)}")


def _fields(instant: Instant, fetcher: Fetcher) -> dict[str, object]:
    made, size_bytes, sent_bytes = instant.manifest.made, instant.manifest.size_bytes, fetcher.sent_bytes
    write_barrier_ms = round(instant.write_barrier_s * 1000)
    summary = f"as of {made}, {size_text(size_bytes)}, {size_text(sent_bytes)} sent, halted for {write_barrier_ms} ms"
    return {
        "summary": summary,
        "made": made,
        "bytes": size_bytes,
        "sent_bytes": sent_bytes,
        "halted_ms": write_barrier_ms,
    }
