"""Incremental backups of one cluster below a prefix of an S3 bucket, in the layout of a backup directory.

Methods raise BackupError. They must never delete a file that a manifest references, or a foreign object, whatever a
listing says and however late a request of another process arrives (`ledger.py`).
"""

from __future__ import annotations

import asyncio
import secrets
import zlib
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

from raftkv.backup.catalog import Catalog, data_files, may_be_manifest, neighbours_of, stores_of
from raftkv.backup.directory import GROUPS_AT_ONCE, Advance, Directory
from raftkv.backup.errors import BackupError, FileDamaged, LeaseLost, LedgerDamaged, RestoreInProgress, StoreRefused
from raftkv.backup.ledger import LEDGER, Holder, Ledger, fingerprint, read_ledger
from raftkv.backup.manifest import (
    FILES,
    MANIFEST_BYTES_MAX,
    STORE_PREFIX_CHARS,
    Files,
    GroupFiles,
    Manifest,
    decode_manifest,
    mismatch,
)
from raftkv.backup.s3 import ATTEMPTS_MIN, Objects, Stat, Stored
from raftkv.client.tasks import gather_ordered
from raftkv.storage.checkpoint import Part

READS_AT_ONCE = 8
READER_WAIT_S = 20.0
"""A restore goes on without a lease after this long, because a full store must not prevent it."""
DELETES_AT_ONCE = 200
"""A command that is killed while it deletes leaves at most this many entries in the ledger."""


class Bucket:
    """The backups below a prefix. `catalog` has those that existed when `writing` began."""

    def __init__(self, objects: Objects) -> None:
        self.url = objects.url
        self.catalog = Catalog(self.url, {})
        self.objects = objects
        self._note = objects.note
        self._writer = Holder(objects, is_writer=True)
        self._manifests: dict[str, Stored] = {}
        self._missing: set[str] = set()
        """The manifests that the last `read_catalog` expected, and didn't find."""
        self._void: list[str] = []
        self._files: dict[str, Stat] = {}

    async def read_catalog(self, ledger: Ledger | None = None) -> Catalog:
        """Read the manifests that are listed, that the ledger names, or that are numbered next to one of these."""
        listed = await self.objects.list_top()
        if ledger is None:
            ledger = Ledger()
            with suppress(LedgerDamaged):  # a restore must not depend on it
                ledger = (await read_ledger(self.objects)).ledger
        expected = {*filter(may_be_manifest, listed), *ledger.manifests}
        found: dict[str, Stored] = {}
        problems: dict[str, str] = {}

        async def read(name: str) -> None:
            stored = self._manifests.get(name)
            try:
                if stored is None or name not in listed or listed[name].etag != stored.stat.etag:
                    stored = await self.objects.read(name, MANIFEST_BYTES_MAX)
            except StoreRefused as error:
                if name in expected:  # some stores refuse to say that an object doesn't exist
                    problems[name] = str(error)
                return
            if stored is not None:
                found[name] = stored
            elif name in listed and not neighbours_of(name):
                problems[name] = f"{self.url}/{name} is listed, but can't be read"

        tried: set[str] = set()
        while names := {other for name in {*expected, *found} for other in (name, *neighbours_of(name))} - tried:
            await gather_ordered(map(read, sorted(names)), READS_AT_ONCE)
            tried |= names
        self._missing = expected - found.keys()
        self._void = [name for name, stored in found.items() if await self._is_void(name, stored.content, ledger)]
        self._manifests = {name: stored for name, stored in found.items() if name not in self._void}
        return Catalog(self.url, {name: stored.content for name, stored in self._manifests.items()}, problems)

    async def _is_void(self, name: str, content: bytes, ledger: Ledger) -> bool:
        """Whether a delayed request has written this manifest after retention began to delete its files."""
        if name in ledger.manifests or fingerprint(content) not in ledger.unconfirmed or not neighbours_of(name):
            return False
        paths = decode_manifest(content, f"{self.url}/{name}").files
        if any(fingerprint(path) in ledger.doomed for path in paths):
            return True
        return None in await gather_ordered(map(self.objects.size_of, paths), READS_AT_ONCE)

    async def _read_manifest(self, name: str) -> Manifest:
        if (stored := await self.objects.read(name, MANIFEST_BYTES_MAX)) is None:
            raise BackupError(f"{self.url}/{name} doesn't exist: `raftkv-ctl backups` lists the backups")
        return decode_manifest(stored.content, f"{self.url}/{name}")

    # ---- making a backup

    @asynccontextmanager
    async def writing(self) -> AsyncIterator[None]:
        """Keep other backups out during the block."""
        async with self._writer.holding():
            await self._writer.check_conditions()
            self.catalog = await self.read_catalog(self._writer.ledger)
            self._files = await self.objects.list_below(FILES)
            yield

    def stores(self) -> list[str]:
        return stores_of({name: self._files[name].modified_s for name in data_files(self._files)})

    async def fetch(self, files: Files, advance: Advance) -> Manifest:
        """Upload the files that are missing or damaged. Return the manifest that has their paths in the bucket."""
        manifest = files.manifest._replace(groups=tuple(map(self._placed, files.manifest.groups)))
        await self._make_room(manifest.files)
        ledger = self._writer.ledger
        previous = self.catalog.manifests.get(ledger.verified)
        verified = {
            path
            for path, part in (previous.files if previous else {}).items()
            if (stat := self._files.get(path))
            and stat.size_bytes == part.size_bytes
            and stat.modified_s < ledger.verified_s
        }

        async def fetch(source: GroupFiles, placed: GroupFiles) -> None:
            for part in source.parts:
                path = placed.path_of(part)
                if path in verified or (path in self._files and await self._is_intact(path, part)):
                    advance(part.size_bytes)
                else:
                    await self._upload(path, part, partial(files.chunks, source.path_of(part)), _Progress(advance))

        transfers = map(fetch, files.manifest.groups, manifest.groups)
        await self._writer.while_renewed(gather_ordered(transfers, GROUPS_AT_ONCE))
        return manifest

    async def _make_room(self, needed: Collection[str]) -> None:
        """Delete the files of failed backups that aren't `needed`, and record the ones that this backup will add.

        Only recorded files are deleted. Others may just look unused, because the listing hides their manifest.
        """
        left = {path for path in self._files if fingerprint(path) in self._writer.ledger.unpublished}
        try:
            if unneeded := left.difference(needed):
                await self._delete_files(unused := self.catalog.garbage(None, unneeded)[1])
                left.difference_update(unused)
        except BackupError as error:
            self._note(f"the files of failed backups were not removed: {error}")
        known = set(self._files).union(*(manifest.files for manifest in self.catalog.manifests.values()))
        new = [path for path in needed if path not in known]
        if self._missing:  # such a manifest may still appear, and need a file that the listing hides
            sizes = await gather_ordered(map(self.objects.size_of, new), READS_AT_ONCE)
            new = [path for path, size_bytes in zip(new, sizes, strict=True) if size_bytes is None]

        def record(ledger: Ledger) -> None:
            ledger.unpublished = set(map(fingerprint, [*left, *new]))

        await self._writer.change(record)

    def _placed(self, group: GroupFiles) -> GroupFiles:
        """Choose the folder of a group's files: the one used last, unless a late delete request could hit one there."""
        prefix = group.store[:STORE_PREFIX_CHARS]
        group = group._replace(store=next((each for each in self.stores() if each.startswith(prefix)), group.store))
        if any(fingerprint(group.path_of(part)) in self._writer.ledger.doomed for part in group.parts):
            return group._replace(store=prefix + secrets.token_hex((len(group.store) - len(prefix)) // 2))
        return group

    async def _upload(
        self, path: str, part: Part, source: Callable[[], AsyncIterator[bytes]], progress: _Progress
    ) -> None:
        for _ in range(ATTEMPTS_MIN):
            is_proven = await self.objects.upload(path, part.size_bytes, lambda: progress.of(source()))
            if is_proven or await self._is_intact(path, part):
                return
        raise BackupError(f"{self.url}/{path} differs from what was written: check the store and the network")

    async def complete(self, manifest: Manifest) -> str:
        """Write the manifest of a backup whose files are there, and return its URL."""
        for _ in range(ATTEMPTS_MIN):
            number = max(self.catalog.last_number, self._writer.ledger.last_number) + 1
            if await self._publish(numbered := manifest._replace(number=number)):
                return f"{self.url}/{numbered.file_name}"
            self.catalog = await self.read_catalog(self._writer.ledger)  # the listing was stale
            self.catalog.check_cluster(manifest.cluster_id)
        raise BackupError(f"the store says that {self.url}/{numbered.file_name} exists: check what else writes there")

    async def _publish(self, manifest: Manifest) -> bool:
        """Write a manifest, unless its name is taken."""
        name, content = manifest.file_name, manifest.encode()

        def announce(ledger: Ledger) -> None:
            ledger.last_number = manifest.number
            ledger.manifests.add(name)
            ledger.unpublished.clear()
            ledger.unconfirmed.add(fingerprint(content))

        await self._writer.change(announce)
        failures = self.objects.failures
        is_written = await self.objects.put_if(name, content, None)
        if not is_written:
            stored = await self.objects.read(name, len(content))
            is_written = stored is not None and stored.content == content
        settled = {fingerprint(content)} if failures == self.objects.failures else set()

        def confirm(ledger: Ledger) -> None:
            ledger.unconfirmed -= settled
            if is_written:
                ledger.verified, ledger.verified_s = name, self._writer.now_s

        try:
            await self._writer.change(confirm)
        except LeaseLost:
            await self.read_catalog()
            if name in self._void:
                await self.objects.delete([name])
            raise
        return is_written

    async def prune(self, keep: int | None) -> int:
        """Delete the backups that `Catalog.expired` names, and all unused files. Return the number of backups deleted.

        Raise BackupError if a restore is running or a manifest can't be read.
        """
        catalog = await self.read_catalog(self._writer.ledger)
        old, _ = catalog.garbage(keep, ())
        if expired := [*old, *self._void]:
            await self._writer.change(self._check_no_restore)
            for name in self._void:
                self._note(f"deleting {self.url}/{name}, which an interrupted backup wrote after it had lost its files")
            await self.objects.delete(expired)
            self._manifests = {name: stored for name, stored in self._manifests.items() if name not in expired}
            catalog = await self.read_catalog(self._writer.ledger)  # one of them may have been copied meanwhile
        _, unused = catalog.garbage(None, await self.objects.list_below(FILES))
        spared: set[str] = set()
        if missing := self._missing.difference(expired):
            # It may have been renamed, and the listing may not show the new name yet.
            self._note(f"{self.url}/{min(missing)} is missing, so its files are kept until the next backup")
            spared = set(map(fingerprint, unused)) - self._writer.ledger.spared
            unused = [path for path in unused if fingerprint(path) not in spared]

        def record(ledger: Ledger) -> None:
            ledger.manifests, ledger.spared = set(catalog.manifests), spared

        await self._writer.change(record)
        await self._delete_files(unused)
        return len(old)

    def _check_no_restore(self, ledger: Ledger) -> None:
        if any(not lease.is_writer for lease in ledger.leases.values()):
            raise RestoreInProgress(f"a restore is reading {self.url}")

    async def _delete_files(self, paths: Sequence[str]) -> None:
        for start in range(0, len(paths), DELETES_AT_ONCE):
            await self._delete_batch(paths[start : start + DELETES_AT_ONCE])

    async def _delete_batch(self, paths: Sequence[str]) -> None:
        marks = set(map(fingerprint, paths)) - self._writer.ledger.doomed

        def doom(ledger: Ledger) -> None:
            self._check_no_restore(ledger)
            ledger.doomed |= marks

        await self._writer.change(doom)
        failures = self.objects.failures
        await self.objects.delete(paths)
        if failures == self.objects.failures:
            await self._writer.change(lambda ledger: ledger.doomed.difference_update(marks))

    # ---- reading one

    @asynccontextmanager
    async def reading(self, name: str = "", at_ms: int | None = None) -> AsyncIterator[Manifest]:
        """Yield the manifest with a name, or else the latest by `at_ms`. Try to stop deletions during the block."""
        manifest = await self._read_manifest(name) if name else None
        async with AsyncExitStack() as stack:
            if name or any(map(may_be_manifest, await self.objects.list_top())):  # leave nothing at a mistyped prefix
                try:
                    async with asyncio.timeout(READER_WAIT_S):
                        await stack.enter_async_context(Holder(self.objects, is_writer=False).holding())
                except (BackupError, TimeoutError):
                    self._note(f"{self.url}/{LEDGER} can't be updated, so `Backup --keep` may delete what this reads")
            yield manifest or (await self.read_catalog()).latest(at_ms)

    async def download(self, manifest: Manifest, directory: Directory, advance: Advance) -> None:
        """Copy a backup's files into a directory. Raise BackupError if one isn't as the manifest says, and OSError."""
        downloads = (self.download_file(*each, directory, advance) for each in manifest.files.items())
        await gather_ordered(downloads, READS_AT_ONCE)

    async def download_file(self, path: str, part: Part, directory: Directory, advance: Advance) -> None:
        progress = _Progress(advance)
        with suppress(FileDamaged):  # possibly in transit
            return await directory.store(path, progress.of(self.chunks(path, part)), lambda _: None)
        await directory.store(path, progress.of(self.chunks(path, part)), lambda _: None)

    async def chunks(self, path: str, part: Part) -> AsyncIterator[bytes]:
        """Yield the bytes of a file. Raise FileDamaged at the end if they are wrong."""
        size_bytes = crc = 0
        try:
            async for chunk in self.objects.chunks(path):
                size_bytes, crc = size_bytes + len(chunk), zlib.crc32(chunk, crc)
                if size_bytes <= part.size_bytes:
                    yield chunk
            problem = mismatch(part, size_bytes, crc)
        except FileNotFoundError:
            problem = "is missing"
        if problem is not None:
            raise FileDamaged(f"{self.url}/{path}", problem)

    async def _is_intact(self, path: str, part: Part) -> bool:
        with suppress(FileDamaged):
            async for _ in self.chunks(path, part):
                pass
            return True
        return False


class _Progress:
    """Reports the progress of one file's transfer, and counts no byte again when it is retried."""

    def __init__(self, advance: Advance) -> None:
        self._advance = advance
        self._reported_bytes = 0

    async def of(self, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        done_bytes = 0
        async for chunk in chunks:
            done_bytes += len(chunk)
            self._advance(max(0, done_bytes - self._reported_bytes))
            self._reported_bytes = max(done_bytes, self._reported_bytes)
            yield chunk
