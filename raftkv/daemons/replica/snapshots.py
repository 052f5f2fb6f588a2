"""Sends snapshots to followers that are far behind, and stores and installs received snapshots.

The core decides what to send and when; this module does the I/O. A snapshot is read from an engine checkpoint, shared
by all followers that need one at the time. Reading is rate-limited, to leave disk and network bandwidth for clients.

While a received snapshot replaces the engine, `installing` is set and nothing is applied or read. The core keeps
responding to its leader, but requests no writes to disk.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable

from raftkv.daemons.process.fatal import last_words
from raftkv.daemons.replica.catch_up import CatchUp
from raftkv.daemons.replica.runtime import Runtime
from raftkv.daemons.tasks import Tasks
from raftkv.raft import actions as act
from raftkv.raft.actions import HardState
from raftkv.storage.checkpoint import Checkpoint
from raftkv.storage.errors import SnapshotDamaged, StorageError

log = logging.getLogger("raftkv.daemons.snapshots")

CHECKPOINT_IDLE_S = 5.0
"""How long an unused checkpoint is kept, in case a follower needs it again."""


class SnapshotTransfers:
    """Sends snapshots to followers, and installs those received from the leader.

    Each follower is sent at most `bytes_per_s`. `state_replaced(index)` is called once a snapshot has replaced the
    engine's state, and `resume_applying()` after every installation, even a failed one.
    """

    def __init__(
        self,
        replica: Runtime,
        catch_up: CatchUp,
        tasks: Tasks,
        bytes_per_s: int,
        *,
        state_replaced: Callable[[int], None],
        resume_applying: Callable[[], None],
        fatal: Callable[[str], None],
    ) -> None:
        self._replica = replica
        self._catch_up = catch_up
        self._state_replaced = state_replaced
        self._resume_applying = resume_applying
        self._fatal = fatal
        self._bytes_per_s = bytes_per_s
        self._next_chunk_s: dict[int, float] = {}
        """When the next chunk for each follower may be read, in loop time."""
        self._queued: set[tuple[int, bytes, int]] = set()
        """(follower, snapshot, offset) of the chunks that are queued or being read."""
        self._tasks = tasks
        self._checkpoint: Checkpoint | None = None
        self._users: set[int] = set()
        self._released: set[int] = set()
        """Followers whose transfers of the current checkpoint have ended, successfully or not."""
        self._readers: dict[Checkpoint, int] = {}
        """How many chunks of each checkpoint are being read. A dropped checkpoint is released after these reads."""
        self._making = False
        self._waiting: list[int] = []
        self._received: deque[act.SnapshotChunkReceived | act.SnapshotComplete] = deque()
        self._receiving = False
        self._release_timer: asyncio.TimerHandle | None = None
        self.installing = False
        self.sent = 0
        self.installed = 0
        self.on_installed: Callable[[], None] = lambda: None
        self.verified_bytes = 0
        """How much has been read to verify the snapshot that is being made; 0 if there is none."""
        self._rejections = 0
        self._rejected_at_index = 0

    @property
    def rejections(self) -> int:
        """How many snapshots this replica has rejected since it last applied anything."""
        return self._rejections if self._rejected_at_index == self._replica.applied_index else 0

    # ---- sending

    def wanted(self, action: act.SnapshotWanted) -> None:
        self._catch_up.begin()
        self._waiting.append(action.to)
        if not self._making:
            self._making = True
            self._tasks.start(self._offer(), "snapshot-offer")

    async def _offer(self) -> None:
        replica = self._replica
        try:
            while self._waiting:
                to = self._waiting.pop(0)
                try:
                    checkpoint = await self._usable_checkpoint(to)
                except (StorageError, OSError) as error:
                    log.warning(
                        "%s: can't create a snapshot for replica %d: %s", replica.name, replica.replica_id_of(to), error
                    )
                    replica.raft.snapshot_unavailable(to, replica.now_ms())
                else:
                    self._users.add(to)
                    peer_id = replica.replica_id_of(to)
                    log.info("%s: sending snapshot at index %d to replica %d", replica.name, checkpoint.index, peer_id)
                    replica.raft.snapshot_offered(
                        to,
                        checkpoint.id,
                        checkpoint.index,
                        checkpoint.term,
                        checkpoint.membership,
                        checkpoint.total_bytes,
                        replica.now_ms(),
                    )
                replica.wake()
        finally:
            self._making = False

    async def _usable_checkpoint(self, to: int) -> Checkpoint:
        """Return the checkpoint from which follower `to` gets its snapshot.

        That is the current one if the log still continues from it, else a new one. A follower that was already sent the
        current one also gets a new one, because it evidently couldn't use it.
        """
        present = self._checkpoint
        if present is not None:
            if self._catch_up.continues_from(present.index) and to not in self._released:
                return present
            if self._users:
                # Transfers of the old checkpoint end at their next chunk, and the core asks for a new one for each.
                self._users.clear()
            self._drop_checkpoint()
        try:
            self._checkpoint = await self._replica.store.make_checkpoint(self._count_verified)
        finally:
            self.verified_bytes = 0
        return self._checkpoint

    def _count_verified(self, size_bytes: int) -> None:
        self.verified_bytes += size_bytes

    def chunk_wanted(self, action: act.SnapshotChunkWanted) -> None:
        """Send a chunk, unless it is queued already.

        The core asks again after each timeout. If a chunk takes longer than that, duplicates would queue up faster
        than they are sent, and the transfer would never end.
        """
        key = (action.to, action.snapshot_id, action.offset)
        if key not in self._queued:
            self._queued.add(key)
            self._tasks.start(self._send_chunk(action), "snapshot-chunk")

    async def _send_chunk(self, action: act.SnapshotChunkWanted) -> None:
        replica = self._replica
        now_s = asyncio.get_running_loop().time()
        due_s = max(now_s, self._next_chunk_s.get(action.to, 0.0)) + action.length / self._bytes_per_s
        self._next_chunk_s[action.to] = due_s
        await asyncio.sleep(due_s - now_s)
        checkpoint = self._checkpoint
        if checkpoint is None or checkpoint.id != action.snapshot_id:
            replica.raft.snapshot_unavailable(action.to, replica.now_ms(), snapshot_id=action.snapshot_id)
        else:
            try:
                chunk = await self._read(checkpoint, action)
            except (StorageError, OSError) as error:
                peer_id = replica.replica_id_of(action.to)
                log.warning("%s: snapshot for replica %d can't be read: %s", replica.name, peer_id, error)
                replica.raft.snapshot_unavailable(action.to, replica.now_ms(), snapshot_id=action.snapshot_id)
            else:
                replica.raft.snapshot_chunk(action.to, action.snapshot_id, action.offset, chunk, replica.now_ms())
        self._queued.remove((action.to, action.snapshot_id, action.offset))
        replica.wake()

    async def _read(self, checkpoint: Checkpoint, action: act.SnapshotChunkWanted) -> bytes:
        self._readers[checkpoint] = self._readers.get(checkpoint, 0) + 1
        try:
            return await checkpoint.read(action.offset, action.length)
        finally:
            self._readers[checkpoint] -= 1
            if not self._readers[checkpoint]:
                del self._readers[checkpoint]
                if checkpoint is not self._checkpoint:
                    checkpoint.release()

    def released(self, action: act.SnapshotReleased) -> None:
        self._users.discard(action.to)
        self._next_chunk_s.pop(action.to, None)
        if self._checkpoint is not None and self._checkpoint.id == action.snapshot_id:
            self._released.add(action.to)
        self.sent += 1
        if not self._users and self._checkpoint is not None:
            if self._release_timer is not None:
                self._release_timer.cancel()
            loop = asyncio.get_running_loop()
            self._release_timer = loop.call_later(CHECKPOINT_IDLE_S, self._release_if_idle)

    def _release_if_idle(self) -> None:
        self._release_timer = None
        if not self._users and not self._making:
            self._drop_checkpoint()

    def _drop_checkpoint(self) -> None:
        checkpoint, self._checkpoint = self._checkpoint, None
        self._released.clear()
        if checkpoint is not None and checkpoint not in self._readers:
            checkpoint.release()

    def close(self) -> None:
        """Cancel all transfers, and release the checkpoint."""
        if self._release_timer is not None:
            self._release_timer.cancel()
        self._drop_checkpoint()

    # ---- receiving

    def chunk_received(self, action: act.SnapshotChunkReceived) -> None:
        self._received.append(action)
        self._receive()

    def complete(self, action: act.SnapshotComplete) -> None:
        self._received.append(action)
        self._receive()

    def _receive(self) -> None:
        if not self._receiving:
            self._receiving = True
            self._tasks.start(self._store_received(), "snapshot-receive")

    async def _store_received(self) -> None:
        try:
            while self._received:
                step = self._received.popleft()
                if isinstance(step, act.SnapshotComplete):
                    await self._install(step)
                else:
                    await self._store_chunk(step)
                self._replica.wake()
        finally:
            self._receiving = False

    async def _store_chunk(self, action: act.SnapshotChunkReceived) -> None:
        replica = self._replica
        message = action.message
        try:
            next_offset = await replica.store.receive_chunk(
                message.snapshot_id, message.total_bytes, message.offset, message.chunk
            )
        except (StorageError, OSError) as error:
            peer_id = replica.replica_id_of(message.source)
            log.warning("%s: rejected snapshot from replica %d: %s", replica.name, peer_id, error)
            self._reject(message.snapshot_id)
        else:
            replica.raft.snapshot_stored(message.snapshot_id, next_offset, replica.now_ms())

    def _reject(self, snapshot_id: bytes) -> None:
        replica = self._replica
        self._rejections, self._rejected_at_index = self.rejections + 1, replica.applied_index
        replica.raft.snapshot_failed(snapshot_id, replica.now_ms())

    async def _install(self, action: act.SnapshotComplete) -> None:
        replica = self._replica
        self.installing = True
        try:
            hard_state = HardState(replica.raft.term, replica.raft.vote)
            try:
                await replica.store.install(
                    action.snapshot_id, action.index, action.index_term, action.membership, hard_state
                )
            except SnapshotDamaged as error:
                log.warning("%s: rejected snapshot at index %d: %s", replica.name, action.index, error)
                self._reject(action.snapshot_id)
                return
            except StorageError as error:
                self._fatal(last_words(f"{replica.name}: a snapshot could not be installed", error))
                return
            self._state_replaced(action.index)
            timestamp_ms = replica.store.applied.timestamp_ms
            replica.raft.snapshot_installed(action.snapshot_id, replica.now_ms(), timestamp_ms=timestamp_ms)
            self.installed += 1
            self.on_installed()
            log.info("%s: installed snapshot at index %d", replica.name, action.index)
        finally:
            self.installing = False
            self._resume_applying()
