"""Finds and opens what `raftkv-ctl Restore` reads: a full backup, and the increments that lead from it to a cut."""

from __future__ import annotations

import os
import stat
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from raftkv.backup.catalog import Catalog
from raftkv.backup.clocks import Clock, Ttls
from raftkv.backup.contents import Contents
from raftkv.backup.continuous.chains import Chain
from raftkv.backup.continuous.merging import CutContents
from raftkv.backup.continuous.points import Point, find_point
from raftkv.backup.continuous.shelves import BucketShelf, DirectoryShelf, Shelf
from raftkv.backup.directory import Advance, Directory, read_manifest
from raftkv.backup.errors import BackupError
from raftkv.backup.manifest import Manifest, utc_text
from raftkv.backup.scratch import scratch_directory
from raftkv.backup.stream import StreamReader, open_stream
from raftkv.cli.ctl.backups.files import (
    bucket_argument,
    count_contents,
    is_bucket,
    noter,
    path_argument,
    stream_descriptor,
)
from raftkv.cli.ctl.backups.options import (
    AT,
    CHECK,
    ONLY_USERS,
    RESUME_TTLS,
)
from raftkv.cli.ctl.backups.selection import (
    Selection,
    is_full_restore,
)
from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.output.progress import byte_progress, progress
from raftkv.cli.output.results import size_text

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session

AT_NEEDS_SEVERAL_BACKUPS = (
    "Restore: --at selects among the backups in a directory or bucket; it can't be used with one backup"
)
UNCOVERED_MS_MAX = 120_000
"""A follower stores a cut at least once a minute. The user is told if --at is further from the state that is used."""


class Source(NamedTuple):
    """A full backup whose manifest has been read. `load` puts its files into `directory` if need be, and verifies them.

    `open_at` is where the target serves anonymous clients beyond loopback, unless the user has accepted that.
    """

    base: Manifest
    directory: Directory
    load: Callable[[Advance], Awaitable[None]]
    cleanup: AsyncExitStack
    shelf: Shelf | None = None
    """The increments beside the backup, unless the command names a manifest or a stream."""
    point: Point | None = None
    """The cut to restore, unless that is the backup itself."""
    catalog: Catalog | None = None
    """The backups from which `base` was chosen."""
    is_stream: bool = False
    is_sparse: bool = False
    open_at: str = ""

    @property
    def manifest(self) -> Manifest:
        """The manifest with the times of the state that is restored."""
        return self.point.manifest if self.point else self.base

    @property
    def id(self) -> bytes:
        return self.point.id if self.point else self.base.id

    async def open(self, selection: Selection | None = None) -> Contents:
        """Verify and open the files. Raise BackupError if they must not be restored.

        Of a cut, only the keys of the `selection` can be read; without one, just its users and rules.
        """
        contents = await self.upon(await self.open_base())
        if selection and self.point and isinstance(contents, CutContents):
            with progress("Increments", len(self.point.numbers)) as show:
                merged = contents.merged(selection.wanted(self.base), lambda done: show(done, ""))
                await self.cleanup.enter_async_context(merged)
        if selection and self.is_sparse:  # download it now, so that a failure changes nothing in the cluster
            await count_contents(contents, selection.pairs(contents))
        return contents

    async def open_base(self) -> Contents:
        with byte_progress("Reading", self.base.size_bytes) as advance:
            await self.load(advance)
        return self.cleanup.enter_context(self.directory.contents(self.base))

    async def upon(self, base: Contents) -> Contents:
        """Return the contents to restore, given the full backup's. Raise BackupError if that would expose them."""
        contents = await CutContents.open(base, self.point) if self.point else base
        if self.open_at and contents.had_authentication:
            raise BackupError(
                f"the backup is of a cluster with authentication, but this cluster serves anonymous clients on "
                f"{self.open_at}, and nothing was changed: secure it first (see `raftkv manual security`), or use "
                "--insecure"
            )
        return contents


async def verify_increments(chain: Chain, numbers: range) -> None:
    done = 0
    with progress("Checking increments", len(numbers)) as show:

        def advance(more: int) -> None:
            nonlocal done
            show(done := done + more, "")

        await chain.verify(numbers, advance)


def ttls_of(call: Call, manifest: Manifest, clock: Clock) -> Ttls:
    return Ttls() if call.get(RESUME_TTLS) else Ttls.aged(manifest, clock)


async def find_source(session: Session, call: Call, cleanup: AsyncExitStack) -> Source:
    """Read the manifest of the backup that the command names. Nothing that it needs is deleted until `cleanup`."""
    if is_bucket(call):
        return await _find_in_bucket(session, call, cleanup)
    path = path_argument(call)
    if call.words[0] != b"-" and stat.S_ISDIR(path.stat().st_mode):
        directory, shelf = Directory(path), DirectoryShelf(path)
        directory.latest()  # raises if there is no backup, before a lock file is created
        await cleanup.enter_async_context(directory.reading())
        manifest, point = await _choose(session, call, shelf, catalog := directory.catalog())
        return Source(manifest, directory, partial(directory.verify, manifest), cleanup, shelf, point, catalog)
    if AT in call.options:
        raise UsageError(AT_NEEDS_SEVERAL_BACKUPS)
    if call.words[0] == b"-":
        stream = StreamReader(stream_descriptor(session, call, sys.stdin, "standard input"), "standard input")
    elif ".json" in (path.suffix, path.resolve().suffix):
        manifest, directory = read_manifest(path), Directory(path.resolve().parent)
        await cleanup.enter_async_context(directory.reading())
        return Source(manifest, directory, partial(directory.verify, manifest), cleanup)
    else:
        descriptor = await open_stream(path)
        cleanup.callback(os.close, descriptor)
        stream = StreamReader(descriptor, str(path))
    manifest = await stream.announced()
    unpacked = _scratch(cleanup, manifest, "unpack the stream")
    return Source(manifest, unpacked, partial(stream.unpack, manifest, unpacked), cleanup, is_stream=True)


async def _find_in_bucket(session: Session, call: Call, cleanup: AsyncExitStack) -> Source:
    bucket, name = await bucket_argument(session, call, may_name_manifest=True)
    if name and AT in call.options:
        raise UsageError(AT_NEEDS_SEVERAL_BACKUPS)
    lease = await cleanup.enter_async_context(AsyncExitStack())
    manifest, point, catalog = await lease.enter_async_context(bucket.reading(name, call.get(AT))), None, None
    if shelf := BucketShelf(bucket.objects) if not name else None:
        manifest, point = await _choose(session, call, shelf, catalog := await bucket.read_catalog())
    if _reads_a_part(call):
        from raftkv.backup.sparse import SparseDirectory

        sparse = SparseDirectory(cleanup.enter_context(scratch_directory()), bucket, manifest)
        return Source(manifest, sparse, sparse.prepare, cleanup, shelf, point, catalog, is_sparse=True)
    directory = _scratch(cleanup, manifest, "download the backup")

    async def load(advance: Advance) -> None:
        await bucket.download(manifest, directory, advance)
        if not (shelf and manifest.chain):  # else increments are yet to be read
            await lease.aclose()

    return Source(manifest, directory, load, cleanup, shelf, point, catalog)


async def _choose(session: Session, call: Call, shelf: Shelf, catalog: Catalog) -> tuple[Manifest, Point | None]:
    """Return the full backup for --at, and the cut to go on to. An interrupted restore keeps its full backup."""
    at_ms = call.get(AT)
    latest = catalog.latest(at_ms)
    followed = [each for each in catalog.manifests.values() if each.chain]
    if not followed:
        return latest, None
    selection, in_progress = Selection.of(call), b""
    if is_full_restore(call):
        async with session.own_backup_client(call.options) as client:
            restore = (await client.standing()).restore
        in_progress = restore.backup_id if restore.is_on else b""

    def is_resumed(id: bytes) -> bool:
        return selection.restore_id(id) == in_progress

    resumed = next((each for each in followed if each.made_ms <= latest.made_ms and is_resumed(each.id)), None)
    point = None if resumed else await find_point(shelf, catalog, at_ms, is_resumed)
    used = point.manifest if point else resumed or latest
    if at_ms is not None and min(at_ms, 1000 * time.time()) - used.made_ms > UNCOVERED_MS_MAX:
        noter(session, call)(
            f"the continuous backup doesn't cover {utc_text(at_ms)}, so the state of {used.made} is used; "
            "`raftkv-ctl Backups` lists the periods that it covers"
        )
    return point.base if point else used, point


def _reads_a_part(call: Call) -> bool:
    """--check verifies all files, whatever it selects, and so does a full restore."""
    selection = Selection.of(call)
    is_part = any((call.get(ONLY_USERS), selection.keys, selection.shards, *selection.prefixes))
    return is_part and not call.get(CHECK) and not is_full_restore(call)


def _scratch(cleanup: AsyncExitStack, manifest: Manifest, purpose: str) -> Directory:
    directory = Directory(cleanup.enter_context(scratch_directory()))
    if directory.free_bytes < manifest.size_bytes:
        raise BackupError(
            f"not enough disk space in {directory.path.parent} to {purpose} ({size_text(manifest.size_bytes)}): set "
            "TMPDIR to another directory"
        )
    return directory
