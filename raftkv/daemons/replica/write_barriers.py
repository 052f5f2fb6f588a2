"""The write barrier for backups: keeps commands out of the log until it is released.

The leader holds back client commands from the moment it logs the barrier. A new leader holds them back until it has
applied its whole log, because only then does it know whether a barrier is active. (A command that reached the log
anyway would have no effect; see `applying.py`.) Raft and linearizable reads continue.

The client that set a barrier may crash, so the leader releases it automatically after `timeouts.pause_s`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from raftkv.daemons.replica.applying import Applier
from raftkv.daemons.replica.runtime import Runtime
from raftkv.daemons.replica.waiting import Deliver
from raftkv.daemons.replica.writes import WriteQueue
from raftkv.protocol import timeouts
from raftkv.protocol.errors import RaftKVError, Unavailable
from raftkv.raft import errors as refusal
from raftkv.raft.entry import EntryKind
from raftkv.raft.write_barrier import WriteBarrier

log = logging.getLogger("raftkv.daemons.replica")

STAY_S_MAX = 5.0
"""The longest time for which a follower stops applying to copy its state."""


class WriteBarriers:
    """Sets and releases write barriers on the leader, and pauses any replica at one for a copy."""

    def __init__(self, replica: Runtime, writes: WriteQueue, applier: Applier) -> None:
        self._replica = replica
        self._writes = writes
        self._applier = applier
        self._known_from = 0
        """The entry that this leader must apply before it knows whether a barrier is active."""
        self._timed = 0
        """The barrier whose timeout is running."""
        self._awaited: dict[int, asyncio.Future[bool]] = {}
        """The futures that wait for a barrier, by its number."""

    def propose(self, wanted: WriteBarrier, deliver: Deliver, token: Any) -> None:
        """Propose to set or release a barrier. Raise NotLeader.

        `deliver` gets [0, whether the state changed], or an error.
        """
        replica = self._replica
        try:
            entry = replica.raft.propose(wanted.encode(), replica.now_ms(), kind=EntryKind.WRITE_BARRIER, reserved=True)
        except refusal.RaftRefusal:
            raise replica.not_leader() from None
        self._writes.wait(entry, deliver, token)
        if wanted.is_on:
            self._hold_until_applied(entry.index)
        replica.wake()

    def leads(self) -> None:
        """Call this on becoming leader: the log may contain a barrier that isn't applied yet."""
        self._hold_until_applied(self._replica.raft.last_index)

    @asynccontextmanager
    async def stay_at(self, number: int, timeout_s: float) -> AsyncIterator[None]:
        """Wait until this replica has applied barrier `number`, and stop applying during the block.

        This is best effort: applying resumes after STAY_S_MAX, and on the leader when the barrier times out. Raise
        Unavailable if the barrier is over, or doesn't arrive in time.
        """
        loop = asyncio.get_running_loop()
        begun = self._awaited.setdefault(number, loop.create_future())
        self._applier.stays_at.add(number)
        self._notify_waiters()
        try:
            await asyncio.wait([begun], timeout=timeout_s)
            if not begun.done() or not begun.result():
                raise Unavailable("the replica missed the write barrier")
            loop.call_later(STAY_S_MAX, self._leave, number)
            yield
        finally:
            self._awaited.pop(number, None)
            self._leave(number)

    def _leave(self, number: int) -> None:
        self._applier.stays_at.discard(number)
        self._applier.resume()

    def _notify_waiters(self) -> None:
        """Wake the waiters for the current barrier and earlier ones."""
        write_barrier = self._replica.store.write_barrier
        for number, begun in self._awaited.items():
            if write_barrier.number >= number and not begun.done():
                begun.set_result(write_barrier == WriteBarrier(number, True))

    @property
    def are_watched(self) -> bool:
        """Whether `applied` has to be called."""
        return bool(self._writes.is_held or self._replica.store.write_barrier.is_on or self._awaited)

    def _hold_until_applied(self, index: int) -> None:
        self._known_from = index
        self._writes.hold()

    def applied(self) -> None:
        """Hold or release commands according to the newly applied state."""
        self._notify_waiters()
        replica = self._replica
        write_barrier = replica.store.write_barrier
        if write_barrier.is_on and replica.raft.role == "leader" and self._timed != write_barrier.number:
            self._timed = write_barrier.number
            pause_s = timeouts.pause_s(replica.raft.state.config.election_timeout_ms_min)
            asyncio.get_running_loop().call_later(pause_s, self._time_out, write_barrier.number)
        self._writes.is_held = write_barrier.is_on or replica.applied_index < self._known_from

    def _time_out(self, number: int) -> None:
        """Release a barrier that has timed out. If this leader no longer can, its successor does."""
        replica = self._replica
        if self._timed == number:
            self._timed = 0
        if replica.raft.role != "leader" or replica.store.write_barrier != WriteBarrier(number, True):
            return
        self._leave(number)
        log.warning("%s: write barrier %d timed out; resuming writes", replica.name, number)
        try:
            self.propose(WriteBarrier(number), lambda *_: None, None)
        except RaftKVError:  # a leadership transfer is in progress
            pass
        self.applied()
