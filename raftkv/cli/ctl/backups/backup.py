"""Implements `raftkv-ctl Backup`, to a directory, a bucket or standard output."""

from __future__ import annotations

import json
import os
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from tempfile import TemporaryFile
from typing import TYPE_CHECKING

from raftkv.backup.catalog import Catalog
from raftkv.backup.clocks import dated_after
from raftkv.backup.continuous.points import tied_to
from raftkv.backup.continuous.retention import backups_for_follower, backups_to_keep
from raftkv.backup.continuous.shelves import BucketShelf, DirectoryShelf, Shelf
from raftkv.backup.directory import Advance, Directory
from raftkv.backup.errors import BackupError, BackupInProgress, RestoreInProgress
from raftkv.backup.fetching import Fetcher
from raftkv.backup.instant import Instant, take
from raftkv.backup.manifest import Manifest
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
from raftkv.cli.ctl.backups.options import BACKUP_BYTES_PER_S, BACKUP_RATE, FOLLOW, KEEP
from raftkv.cli.exit_codes import LocalFailure, UsageError, describe
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.interpreter.options import OUTPUT
from raftkv.cli.output.printers import note
from raftkv.cli.output.progress import byte_progress
from raftkv.cli.output.results import Done, Nothing, Result, count, size_text
from raftkv.cli.tools.server_packages import STORAGE_PACKAGES, missing_packages
from raftkv.protocol.durations import DAY_S
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.local_paths import check_backup_directory

if TYPE_CHECKING:
    from raftkv.backup.bucket import Bucket
    from raftkv.cli.interpreter.session import Session

RESUME = "no backup was made; run the same command again to fetch the remaining files"


async def back_up(session: Session, call: Call) -> Result:
    async with session.own_backup_client(call.options) as client:
        if call.words[0] == b"-":
            return await _to_stream(session, call, client)
        with errors_with_advice(session, call, destination_text(call)) as advise:
            return await (await open_destination(session, call, client)).back_up(advise)


def destination_text(call: Call) -> str:
    return "the bucket" if is_bucket(call) else str(path_argument(call))


def followers_keep_ms(call: Call) -> int:
    return int(call.get(KEEP, 0) * DAY_S * 1000)


async def open_destination(session: Session, call: Call, client: BackupClient) -> Destination:
    """Return the directory or bucket that the command names, without accessing it."""
    if is_bucket(call):
        bucket, _ = await bucket_argument(session, call)
        return _ToBucket(session, call, client, bucket)
    path = path_argument(call)
    try:
        check_backup_directory(os.fsdecode(call.words[0]))
    except ValueError as error:
        raise UsageError(f"{call.command.name}: {error}") from None
    if problem := missing_packages("verifying a backup in a directory", STORAGE_PACKAGES):
        raise LocalFailure(f"{call}: {problem}, or write a stream with `backup - > FILE`")
    return _ToDirectory(session, call, client, Directory(path))


class Destination(ABC):
    """The directory or bucket of a Backup. Methods raise BackupError, OSError and RaftKVError."""

    def __init__(self, session: Session, call: Call, client: BackupClient, shelf: Shelf) -> None:
        self.shelf = shelf
        self._session, self._call, self._client = session, call, client
        self._is_following = call.get(FOLLOW)

    @abstractmethod
    async def catalog(self) -> Catalog: ...

    @abstractmethod
    async def check_writable(self) -> None:
        """Create the place if need be, and raise an error unless backups can be written there."""

    @abstractmethod
    async def back_up(self, advise: Advise) -> Done:
        """Make a full backup, and apply --keep."""

    async def _next_in(self, catalog: Catalog, instant: Instant) -> Instant:
        """Make a backup the next one in `catalog`. Raise BackupError if that is another cluster's."""
        catalog.check_cluster(instant.manifest.cluster_id)
        manifest = dated_after(instant.manifest, catalog.manifests.values())
        if manifest.made != instant.manifest.made:
            noter(self._session, self._call)(
                f"the clocks show {instant.manifest.made}, which is before the previous backup, so this one is dated "
                f"{manifest.made}; correct the clocks, or back up to a new place if they are right"
            )
        return instant._replace(manifest=await tied_to(self.shelf, manifest))

    def _progress(self, instant: Instant) -> AbstractContextManager[Advance]:
        if self._is_following:
            return nullcontext(lambda _: None)
        return byte_progress("Backup", instant.manifest.size_bytes)

    async def _to_keep(self, catalog: Catalog, new: Manifest) -> int | None:
        """Return how many of the last backups --keep leaves. That never shortens the days of a follower's --keep."""
        if not (keep := self._call.get(KEEP)):
            return None
        if self._is_following:
            return backups_to_keep(catalog, new, followers_keep_ms(self._call))
        needed, tell = await backups_for_follower(self.shelf, catalog, new), noter(self._session, self._call)
        if needed > keep:
            tell(f"{needed} backups are kept instead of {keep}, for the days that the place's continuous backup keeps")
        elif new.chain and not needed:
            tell(
                "this place has a continuous backup, which can't restore times before the oldest backup that --keep "
                "leaves; to keep a number of days, give --keep to the follower"
            )
        return max(keep, needed)

    @contextmanager
    def _retention(self, advise: Advise, manifest: str) -> Iterator[None]:
        """Let a failure to delete old backups fail the command only if it has --keep, and no restore is the cause.

        A follower always goes on, and tries again after its next full backup.
        """
        call = self._call
        try:
            yield
        except (BackupError, OSError) as error:
            if not self._is_following and isinstance(error, OSError):
                raise
            if not self._is_following and KEEP in call.options and not isinstance(error, RestoreInProgress):
                advise(f"{manifest} is complete, but --keep {'failed' if is_bucket(call) else 'removed nothing'}")
                raise
            noter(self._session, call)(f"old backups were not removed: {error}")


class _ToDirectory(Destination):
    def __init__(self, session: Session, call: Call, client: BackupClient, directory: Directory) -> None:
        super().__init__(session, call, client, DirectoryShelf(directory.path))
        self._directory = directory

    async def catalog(self) -> Catalog:
        return self._directory.catalog()

    async def check_writable(self) -> None:
        with suppress(BackupInProgress), self._directory.writing():
            pass
        try:
            TemporaryFile(dir=self._directory.path).close()
        except OSError as error:
            raise OSError(error.errno, error.strerror, str(self._directory.path)) from None

    async def back_up(self, advise: Advise) -> Done:
        directory = self._directory
        with directory.writing():
            async with take(self._client, directory.stores()) as instant:
                instant = await self._next_in(catalog := directory.catalog(), instant)
                advise(RESUME)
                fetcher = _fetcher(self._call, self._client, instant)
                with self._progress(instant) as advance:
                    await directory.fetch(fetcher, advance)
            # A file's checksum is computed as it is sent, so only the engine's checksums reveal earlier corruption.
            advise("no backup was made")
            with directory.contents(instant.manifest) as contents:
                keys, _, _ = await count_contents(contents, has_bar=not self._is_following)
            path = directory.complete(instant.manifest)
            advise(f"{path} is complete")
            await _notify_controllers(self._session, self._call, self._client, instant)
            removed = 0
            with self._retention(advise, str(path)):
                keep = await self._to_keep(catalog, instant.manifest)
                removed = directory.prune(keep, also_needed=instant.manifest.files)
        return _result(_fields(instant, fetcher), path_text(path), removed, keys)


class _ToBucket(Destination):
    def __init__(self, session: Session, call: Call, client: BackupClient, bucket: Bucket) -> None:
        super().__init__(session, call, client, BucketShelf(bucket.objects))
        self._bucket = bucket

    async def catalog(self) -> Catalog:
        return await self._bucket.read_catalog()

    async def check_writable(self) -> None:
        from raftkv.backup.ledger import Holder

        holder = Holder(self._bucket.objects, is_writer=False)  # a writer would have to wait for another backup
        async with holder.holding():
            await holder.check_conditions()

    async def back_up(self, advise: Advise) -> Done:
        from raftkv.backup.bucket import Bucket

        bucket = Bucket(self._bucket.objects)  # a new lease, which no delayed request of the last backup can affect
        async with bucket.writing():
            async with take(self._client, bucket.stores()) as instant:
                instant = await self._next_in(bucket.catalog, instant)
                advise(RESUME)
                fetcher = _fetcher(self._call, self._client, instant)
                with self._progress(instant) as advance:
                    manifest = await bucket.fetch(fetcher, advance)
            advise("the backup may not be complete; run the same command again")
            url = await bucket.complete(manifest)
            advise(f"{url} is complete")
            await _notify_controllers(self._session, self._call, self._client, instant)
            removed = 0
            with self._retention(advise, url):
                removed = await bucket.prune(await self._to_keep(bucket.catalog, manifest))
        return _result(_fields(instant, fetcher), url, removed)


def _fetcher(call: Call, client: BackupClient, instant: Instant) -> Fetcher:
    return Fetcher(client, instant, Throttle(call.get(BACKUP_RATE, BACKUP_BYTES_PER_S)))


def _result(fields: dict[str, object], manifest: str, removed: int, keys: int | None = None) -> Done:
    """`keys` is None if the backup wasn't read back."""
    summary = f"{manifest}: {'' if keys is None else count(keys, 'key') + ' '}{fields['summary']}"
    summary += f", {count(removed, 'old backup')} removed" if removed else ""
    return Done({**fields, "summary": summary, "manifest": manifest, "keys": keys, "removed": removed})


async def _to_stream(session: Session, call: Call, client: BackupClient) -> Result:
    if KEEP in call.options:
        raise UsageError("Backup: --keep requires a directory or bucket; it can't be used with - (standard output)")
    descriptor = stream_descriptor(session, call, sys.stdout, "standard output")
    with errors_with_advice(session, call, "standard output") as advise:
        async with take(client) as instant:
            advise("the output is not a usable backup: start again")
            fetcher = _fetcher(call, client, instant)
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
