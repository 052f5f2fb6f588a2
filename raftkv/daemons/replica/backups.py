"""The replica's side of `backup` and `verify`: copies the engine during the group's write barrier.

The replica stops applying entries at the barrier until the copy is complete. It keeps appending to its log, so the
barrier needn't wait for it. A copy is self-verifying: it contains the row that marks the barrier as active, and no
other row changes while the barrier is active.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable

from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.daemons.tasks import Tasks
from raftkv.machines.sections import PREFIX_BYTES
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.errors import Busy, Expired, RaftKVError, Unavailable
from raftkv.protocol.requests.backups import (
    DESCRIBE_WAIT_S,
    IDLE_S,
    READ_BYTES_MAX,
    BackupDescribe,
    BackupDigest,
    BackupDrop,
    BackupGoOn,
    BackupPrepare,
    BackupRead,
    BackupRequest,
    DigestState,
    SetWriteBarrier,
)
from raftkv.raft.write_barrier import WriteBarrier
from raftkv.storage.checkpoint import Checkpoint
from raftkv.storage.errors import StorageError
from raftkv.storage.inspection import encode_sections
from raftkv.storage.store import EngineCopy

log = logging.getLogger("raftkv.daemons.replica")

WAIT_S = 30.0
"""How long a replica waits for the write barrier of a requested copy."""
FREE_BYTES_MIN = 128 << 20
"""With less free space a replica makes no copy: copying starts with a flush, and a failed flush is fatal."""
COPIES_MAX = 4
"""How many copies a replica keeps. Beyond that, it drops the least recently used one."""


class _Copy:
    """The copy for one write barrier, from its request until its removal."""

    def __init__(self) -> None:
        self.held: list[list[int]] = []
        self.deciders: list[int] = []
        self.trails: list[tuple[int, bytes, int]] = []
        self.outcome: asyncio.Future[Checkpoint | RaftKVError] = asyncio.get_running_loop().create_future()
        self.dropped = asyncio.Event()
        self.reading = asyncio.Lock()
        self.idle: asyncio.TimerHandle | None = None
        self.digest: asyncio.Future[bytes | RaftKVError] | None = None
        self.read_bytes = 0

    def count_read(self, size_bytes: int) -> None:
        """Record the progress of a check or a digest, and cancel it if the copy has been dropped."""
        if self.dropped.is_set():
            raise Expired("the copy was dropped")
        self.read_bytes += size_bytes


class Backups:
    """Handles the BACKUP requests of one replica.

    `machine` is None unless the replica holds shards. `free_bytes()` returns its free disk space.
    """

    def __init__(
        self, replica: Replica, tasks: Tasks, machine: KvMachine | None, free_bytes: Callable[[], int]
    ) -> None:
        self._replica = replica
        self._name = replica.name
        self._store = replica.store
        self._tasks = tasks
        self._machine = machine
        self._free_bytes = free_bytes
        self._copies: dict[int, _Copy] = {}
        """The copies by write barrier number, least recently used first."""

    def handle(self, client: ClientConnection, request_id: int, request: BackupRequest) -> None:
        if isinstance(request, (SetWriteBarrier, BackupGoOn)):
            wanted = WriteBarrier(request.number, isinstance(request, SetWriteBarrier))
            self._replica.write_barriers.propose(wanted, client.deliver, request_id)
        elif isinstance(request, BackupDrop):
            self._drop(request.number)
            client.reply(request_id, [])
        else:
            self._tasks.start(self._answer(client, request_id, request), "backup")

    async def _answer(self, client: ClientConnection, request_id: int, request: BackupRequest) -> None:
        try:
            if isinstance(request, BackupPrepare):
                answer = await self._prepare(request.number)
            elif isinstance(request, BackupDescribe):
                answer = await self._describe(request.number)
            elif isinstance(request, BackupDigest):
                answer = await self._digest(request.number)
            else:
                assert isinstance(request, BackupRead)
                answer = await self._read(client, request)
        except RaftKVError as error:
            client.refuse(request_id, error)
        except (StorageError, OSError) as error:
            log.warning("%s: backup failed: %s", self._name, error)
            client.refuse(request_id, Unavailable(f"{self._name}: {error}"))
        else:
            client.reply(request_id, answer)

    async def _prepare(self, number: int) -> list[object]:
        self._replica.check_readable()
        if self._free_bytes() < FREE_BYTES_MIN:
            raise Unavailable(
                f"{self._name} has less than {FREE_BYTES_MIN >> 20} MiB of free disk space; free some space there"
            )
        if number not in self._copies:
            if len(self._copies) >= COPIES_MAX:
                self._drop(next(iter(self._copies)))
            self._copies[number] = _Copy()
            self._tasks.start(self._keep(number, self._use(number)), "backup-copy")
        await self._store.flush()
        return []

    async def _keep(self, number: int, copy: _Copy) -> None:
        """Make the copy, and remove it once it is dropped and has no reader."""
        try:
            checkpoint = await self._store.checkpoint_of(await self._make(number, copy), copy.count_read)
        except (RaftKVError, StorageError, OSError) as error:
            copy.outcome.set_result(Unavailable(f"{self._name} failed to make its backup copy: {error}"))
            return
        copy.outcome.set_result(checkpoint)
        await copy.dropped.wait()
        async with copy.reading:
            checkpoint.release()

    async def _make(self, number: int, copy: _Copy) -> EngineCopy:
        """Copy the engine during write barrier `number`. Raise Unavailable if the replica misses it."""
        async with self._replica.write_barriers.stay_at(number, WAIT_S):
            self._replica.check_readable()
            if (machine := self._machine) is not None:
                copy.held, copy.deciders = machine.placement.held_shards(), machine.participants.deciders()
                copy.trails = machine.shards.trails.positions()
            made = await self._store.copy_engine()
        if made.write_barrier != WriteBarrier(number, True):
            self._store.remove_copy(made)
            raise Unavailable("its disk was too slow to copy the data during the write barrier")
        return made

    async def _describe(self, number: int) -> list[object]:
        copy = self._use(number)
        await asyncio.wait([copy.outcome], timeout=DESCRIBE_WAIT_S)
        if not copy.outcome.done():
            return []
        checkpoint = _checkpoint_of(copy)
        store_id = self._store.identity.store_id
        return [copy.held, store_id, checkpoint.total_bytes, checkpoint.parts, copy.deciders, copy.trails]

    async def _digest(self, number: int) -> list[object]:
        copy = self._use(number)
        if copy.digest is None:
            copy.digest = asyncio.get_running_loop().create_future()
            self._tasks.start(self._hash(copy, copy.digest), "digest")
        await asyncio.wait([copy.digest], timeout=DESCRIBE_WAIT_S)
        if self._store.integrity.damage is not None:
            return [int(DigestState.DAMAGED), self._store.integrity.damage.file]
        if not copy.digest.done():
            return [int(DigestState.READING), copy.read_bytes]
        if isinstance(outcome := copy.digest.result(), RaftKVError):
            raise outcome
        return [int(DigestState.DONE), outcome]

    async def _hash(self, copy: _Copy, digest: asyncio.Future[bytes | RaftKVError]) -> None:
        store = self._store
        try:
            async with copy.reading:
                await asyncio.wait([copy.outcome])
                directory = _checkpoint_of(copy).directory
                if damage := await store.integrity.check_metadata() or await store.check_beside_engine(math.inf):
                    store.integrity.record(store.integrity.damage or damage)
                sections = await store.engine.inspector.digest(directory, PREFIX_BYTES, copy.count_read)
        except RaftKVError as error:
            digest.set_result(error)
        except (StorageError, OSError) as error:
            digest.set_result(Unavailable(f"{self._name}: {error}"))
        else:
            digest.set_result(encode_sections(sections))

    async def _read(self, client: ClientConnection, request: BackupRead) -> list[object]:
        copy = self._use(request.number)
        async with copy.reading:
            await client.connection.drained()
            return [await _checkpoint_of(copy).read(request.offset, min(request.length, READ_BYTES_MAX))]

    def _use(self, number: int) -> _Copy:
        """Return a copy, and keep it for another IDLE_S. Raise Expired if there is none."""
        copy = self._copies.pop(number, None)
        if copy is None:
            raise Expired(f"{self._name} no longer has its backup copy")
        self._copies[number] = copy
        if copy.idle is not None:
            copy.idle.cancel()
        copy.idle = asyncio.get_running_loop().call_later(IDLE_S, self._drop, number)
        return copy

    def _drop(self, number: int) -> None:
        copy = self._copies.pop(number, None)
        if copy is not None:
            assert copy.idle is not None
            copy.idle.cancel()
            copy.dropped.set()


def _checkpoint_of(copy: _Copy) -> Checkpoint:
    if not copy.outcome.done():
        raise Busy("the backup copy is not ready yet")
    outcome = copy.outcome.result()
    if isinstance(outcome, RaftKVError):
        raise outcome
    return outcome
