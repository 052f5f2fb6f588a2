"""Retains the leader's on-disk log for followers that receive a snapshot, and reads it back for them.

The core reports which entries are needed (`Raft.log_needed_from`). They are evicted from memory as usual, but only once
their log segment is complete, because only complete segments are read. Retention ends when the followers have caught
up, this replica loses leadership, or disk space runs low. A follower that needs discarded entries gets another
snapshot.
"""

from __future__ import annotations

import asyncio
import logging

from raftkv.daemons.replica.runtime import Runtime
from raftkv.daemons.tasks import Tasks
from raftkv.raft import actions as act
from raftkv.storage.errors import StorageError

log = logging.getLogger("raftkv.daemons.catch_up")

CHECK_S = 1.0
"""How often the leader checks which entries are still needed, and its free disk space."""


class CatchUp:
    """The part of the leader's log that followers need but that is no longer in memory."""

    def __init__(self, replica: Runtime, tasks: Tasks) -> None:
        self._replica = replica
        self._tasks = tasks
        self._keeping = False
        self.reads = 0
        """How often entries were read back for a follower."""

    def begin(self) -> None:
        """Start retaining the log, because a follower needs a snapshot."""
        kept_log = self._replica.store.kept_log
        needed_from = self._replica.raft.log_needed_from()
        if needed_from is not None:
            kept_log.keep_from(needed_from)
            if not self._keeping:
                self._keeping = True
                self._tasks.start(self._keep(), "keep-log")

    async def _keep(self) -> None:
        replica = self._replica
        kept_log = replica.store.kept_log
        try:
            while (needed_from := replica.raft.log_needed_from()) is not None:
                if not await kept_log.has_room():
                    log.warning(
                        "%s: not enough disk space to retain the log for a replica that is catching up; free some "
                        "space, or that replica may need repeated snapshots",
                        replica.name,
                    )
                    break
                kept_log.keep_from(needed_from)
                await asyncio.sleep(CHECK_S)
        finally:
            self._keeping = False
        kept_log.release()

    def continues_from(self, index: int) -> bool:
        """Whether the entries that follow a snapshot at `index` are still available."""
        needed_from = self._replica.store.kept_log.needed_from
        return index >= self._replica.raft.start_index or (needed_from is not None and index >= needed_from)

    def droppable(self, index: int) -> int:
        """Return the last entry that may be evicted: `index`, or less while the log is retained for a follower."""
        store = self._replica.store
        return index if store.kept_log.needed_from is None else min(index, store.wal.sealed_index)

    def entries_wanted(self, action: act.EntriesWanted) -> None:
        self._tasks.start(self._read(action), "read-log")

    async def _read(self, action: act.EntriesWanted) -> None:
        replica = self._replica
        peer_id = replica.replica_id_of(action.to)
        entries = []
        try:
            entries = await replica.store.kept_log.read(action.first_index, action.last_index)
        except (StorageError, OSError) as error:
            log.warning("%s: the log for replica %d can't be read: %s", replica.name, peer_id, error)
            replica.store.note_failure(error)
        if entries:
            self.reads += 1
            log.debug(
                "%s: sending replica %d log entries from disk, starting at %d",
                replica.name,
                peer_id,
                action.first_index,
            )
            replica.raft.entries_read(action.to, entries, replica.now_ms())
        else:
            replica.raft.entries_unavailable(action.to, action.first_index, replica.now_ms())
        replica.wake()
