"""The ledger of a bucket: one object that backups and restores change by compare-and-swap, in place of file locks.

A process can be paused, and a request delayed, for any time after a check of its lease. So no expired lease is trusted
to stop anything. A writer records each dangerous request in the ledger first, and later writers work around it.
docs/decisions/0046-backups-in-buckets.md has the argument.
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import os
import secrets
import socket
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypeVar

import msgspec

from raftkv.backup.errors import OTHER_STORES, BackupError, LeaseLost, LedgerDamaged, StoreRefused
from raftkv.backup.manifest import MANIFEST_BYTES_MAX
from raftkv.backup.s3 import Objects, back_off

T = TypeVar("T")

LEDGER = "bucket.lock"
RENEW_S = 5.0
WRITER_LEASE_S = 30.0
READER_LEASE_S = 600.0
POLL_S = 1.0
RELEASE_S = 5.0
CONFLICTS_MAX = 20
PROBE = "bucket.probe"
"""A temporary object, on which a condition is tried that may not be safe for the ledger."""
REFUSALS_MAX = 5
"""A store that has matched no ETag yet may refuse this many writes to one version: a read may have been stale."""


class Lease(msgspec.Struct):
    """`renewed_s` is by the store's clock. It is None in the version of the ledger that the holder has written."""

    is_writer: bool
    host: str
    pid_space: str
    pid: int
    renewals: int = 0
    renewed_s: float | None = None

    def has_ended(self, now_s: float) -> bool:
        if self.pid_space and self.pid_space == _pid_space():
            try:
                os.kill(self.pid, 0)
            except OSError as error:
                if error.errno == errno.ESRCH:
                    return True
        return now_s - (self.renewed_s or now_s) > (WRITER_LEASE_S if self.is_writer else READER_LEASE_S)


class Ledger(msgspec.Struct):
    """Paths and contents are `fingerprint`s. An entry of a request that may still be executed stays forever."""

    format: Literal[1] = 1
    nonce: str = ""
    """Gives each version an ETag of its own."""
    leases: dict[str, Lease] = {}
    last_number: int = 0
    """No backup number is used twice."""
    manifests: set[str] = set()
    """The manifests that exist or are being written, so that a stale listing can't hide one."""
    doomed: set[str] = set()
    """The paths of files that are being deleted. No backup may use them."""
    unconfirmed: set[str] = set()
    """The contents of manifests that are being written. One that arrives late is void if it has lost a file."""
    spared: set[str] = set()
    """The paths of the unused files that the last backup kept, because a manifest was missing."""
    unpublished: set[str] = set()
    """The paths of the new files of the backups that haven't got as far as writing a manifest."""
    verified: str = ""
    """The manifest of the last backup. Its files were intact at `verified_s`, by the store's clock."""
    verified_s: float = 0.0


class Version(NamedTuple):
    """The ledger as it was read. `etag` is None if it doesn't exist yet."""

    ledger: Ledger
    etag: str | None
    modified_s: float


def fingerprint(data: bytes | str) -> str:
    return hashlib.sha256(data.encode() if isinstance(data, str) else data).hexdigest()[:16]


async def read_ledger(objects: Objects) -> Version:
    if (stored := await objects.read(LEDGER, MANIFEST_BYTES_MAX)) is None:
        return Version(Ledger(), None, 0.0)
    checksum, _, body = stored.content.partition(b"\n")
    with suppress(msgspec.MsgspecError):
        if checksum == fingerprint(body).encode():
            return Version(msgspec.json.decode(body, type=Ledger), stored.stat.etag, stored.stat.modified_s)
    await objects.check_endpoint()
    raise LedgerDamaged(
        f"{objects.url}/{LEDGER} is damaged, or from a later release: delete it while no backup or restore is running"
    )


class Holder:
    """This process as the holder of a lease. `ledger` is the version that it wrote last, at `now_s` or later."""

    def __init__(self, objects: Objects, *, is_writer: bool) -> None:
        self.ledger = Ledger()
        self.now_s = 0.0
        self._objects = objects
        self._id = secrets.token_hex(8)
        self._lease = Lease(is_writer, socket.gethostname(), _pid_space(), os.getpid())
        self._changing = asyncio.Lock()
        self._renewing: asyncio.Task[None] | None = None
        self._has_matched = False
        """Whether the store has accepted an If-Match. From then on, the form of that header stays the same."""

    @asynccontextmanager
    async def holding(self) -> AsyncIterator[None]:
        """Hold the lease during the block. There is at most one writer, and any number of readers."""
        try:
            await self._acquire()
            self._renewing = asyncio.ensure_future(self._renew())
            yield
        finally:
            if self._renewing is not None:
                self._renewing.cancel()
                await asyncio.gather(self._renewing, return_exceptions=True)
            if self._lease.renewals:
                with suppress(BackupError, TimeoutError):  # the lease then expires
                    async with asyncio.timeout(RELEASE_S):
                        await self._swap(lambda ledger: ledger.leases.pop(self._id, None))

    async def change(self, edit: Callable[[Ledger], T]) -> T:
        """Edit the ledger and renew the lease, atomically. `edit` must be idempotent. Raise LeaseLost for a writer."""

        def as_holder(ledger: Ledger) -> T:
            if self._lease.is_writer and self._id not in ledger.leases:
                raise LeaseLost(f"another backup has taken over {self._objects.url} while this one was stalled")
            self._enter(ledger)
            return edit(ledger)

        return await self._swap(as_holder)

    async def while_renewed(self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work`, but stop it as soon as the lease can't be renewed."""
        assert self._renewing is not None
        task = asyncio.ensure_future(work)
        try:
            await asyncio.wait([task, self._renewing], return_when=asyncio.FIRST_COMPLETED)
            if not task.done():
                self._renewing.result()
            return task.result()
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    def _enter(self, ledger: Ledger) -> None:
        self._lease.renewals += 1
        ledger.leases[self._id] = self._lease

    async def _acquire(self) -> None:
        def enter_unless_taken(ledger: Ledger) -> Lease | None:
            rivals = [lease for id, lease in ledger.leases.items() if lease.is_writer and id != self._id]
            if self._lease.is_writer and rivals:
                return rivals[0]
            self._enter(ledger)
            return None

        # Each poll writes the ledger, because that is how the store tells its time.
        if (first := await self._swap(enter_unless_taken)) is None:
            return
        where = f"{self._objects.url} by process {first.pid} on {first.host}"
        rival: Lease | None = first
        for polls in range(int(3 * WRITER_LEASE_S / POLL_S)):
            if rival is None:
                return
            if (rival.host, rival.pid, rival.renewals) != (first.host, first.pid, first.renewals):
                break
            if polls * POLL_S <= 2 * RENEW_S < (polls + 1) * POLL_S:
                self._objects.note(f"waiting up to {WRITER_LEASE_S:g} s for an interrupted backup into {where}")
            await asyncio.sleep(POLL_S)
            rival = await self._swap(enter_unless_taken)
        if rival is not None:
            raise BackupError(f"another backup is being written into {where}: wait for it to finish")

    async def _renew(self) -> None:
        while True:
            await asyncio.sleep(RENEW_S)
            try:
                await self.change(lambda _: None)
            except BackupError:
                if self._lease.is_writer:
                    raise

    async def _swap(self, edit: Callable[[Ledger], T]) -> T:
        async with self._changing:
            refused: list[str | None] = []
            for attempts in range(1, CONFLICTS_MAX + 1):
                ledger, etag, self.now_s = await read_ledger(self._objects)
                if etag in refused and not self._has_matched:  # no other process has written, so the store is at fault
                    if refused.count(etag) >= REFUSALS_MAX:
                        raise self._unfit("refuses conditional writes whose condition holds")
                    if etag is not None:
                        self._objects.unquotes_etags = not self._objects.unquotes_etags and await self._may_unquote()
                for id, lease in list(ledger.leases.items()):
                    lease.renewed_s = min(lease.renewed_s or self.now_s, self.now_s)  # the clock may have been set back
                    if self._lease.is_writer and id != self._id and lease.has_ended(self.now_s):
                        del ledger.leases[id]
                result = edit(ledger)
                ledger.nonce = secrets.token_hex(8)
                if await self._objects.put_if(LEDGER, _encode(ledger), etag):
                    self.ledger = ledger
                    self._has_matched |= etag is not None
                    return result
                refused.append(etag)
                await back_off(attempts)
        if len(set(refused)) == 1:
            raise self._unfit("refuses conditional writes whose condition holds")
        raise BackupError(f"{self._objects.url}/{LEDGER} keeps changing: check what else writes to it")

    async def _may_unquote(self) -> bool:
        """Whether the store enforces an unquoted If-Match. If it ignored that, a stale read would undo the ledger."""
        try:
            await self._objects.put_if(PROBE, b"probe", None)
            return not await self._objects.put_if(PROBE, b"probe", "0" * 32)
        finally:
            with suppress(BackupError):  # a restore may lack the permission
                await self._objects.delete([PROBE])

    async def check_conditions(self) -> None:
        """Refuse a store unless a write with a true condition succeeds, and those with a false one fail."""
        if not self._has_matched:  # this process has created the ledger
            await self.change(lambda _: None)
        async with self._changing:
            for etag in (None, f'"{"0" * 32}"'):
                if await self._objects.put_if(LEDGER, _encode(self.ledger), etag):
                    raise self._unfit("ignores conditional writes")

    def _unfit(self, fault: str) -> StoreRefused:
        url = self._objects.url
        return StoreRefused(f"the store of {url} {fault}, so it can't keep concurrent backups apart. {OTHER_STORES}")


def _encode(ledger: Ledger) -> bytes:
    body = msgspec.json.encode(ledger)
    return b"%s\n%s" % (fingerprint(body).encode(), body)


def _pid_space() -> str:
    """Identify the kernel and namespace in which this process's ID is valid. Return "" where that is unknown."""
    try:
        return f"{Path('/proc/sys/kernel/random/boot_id').read_text().strip()} {Path('/proc/self/ns/pid').readlink()}"
    except OSError:
        return ""
