"""The explicit locks of one transaction: acquired shard by shard, renewed by a heartbeat, released at the end.

If the reply to a lock request is lost, the lock may be held, so it is released like the others. If no release request
arrives, a group releases the locks automatically once the heartbeat has stopped for LOCK_MS.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

from raftkv.client.rpc.cluster import Cluster, bad_reply, result_of
from raftkv.client.rpc.deadlines import set_task_deadline
from raftkv.client.rpc.retry import Call
from raftkv.client.tasks import gather_ordered
from raftkv.machines.commands.transactions import TxnCommand, TxnDecide, TxnHeartbeat, TxnLock
from raftkv.protocol.errors import Aborted, Denied, NotAuthenticated, RaftKVError, WrongGroup
from raftkv.protocol.requests.commands import TxnRequest

BEAT_S = 2.0
"""The heartbeat interval: a third of a group's heartbeat timeout."""
WAITING_BEAT_S = 0.5
"""The heartbeat interval while the transaction waits for a lock.

Meanwhile an older transaction may preempt a lock that this one holds. The next heartbeat detects that, and ends the
wait.
"""
RELEASE_S = 1.0
"""How long the end of a transaction waits for the release of its locks."""
RELEASE_RETRIES_S = 3 * BEAT_S - RELEASE_S
"""How long the release is retried in the background. After that the locks have expired."""
SHARDS_AT_ONCE = 16

_NOT_HERE = -1


class Owner(Protocol):
    def _lost(self, error: RaftKVError) -> None:
        """Called once, if one of the locks is lost."""


class Locks:
    """The explicit locks of transaction `txid`."""

    def __init__(self, cluster: Cluster, txid: bytes, owner: Owner) -> None:
        self._cluster = cluster
        self._txid = txid
        self._owner = weakref.ref(owner)  # or the transaction and its locks would keep each other in memory
        self._held: dict[int, None] = {}
        self._requested: dict[int, None] = {}
        self._waiting: dict[asyncio.Task[list[int]], None] = {}
        self._lost: RaftKVError | None = None
        self._heartbeat: asyncio.Task[None] | None = None

    @property
    def shards(self) -> list[int]:
        """The shards in which the transaction holds locks, or may hold them because a reply was lost."""
        return sorted(self._requested) if self._requested else []

    @property
    def heartbeat(self) -> asyncio.Task[None] | None:
        """The task that sends heartbeats, from the first lock to the end of the transaction."""
        return self._heartbeat

    async def take(self, shard: int, keys: Sequence[bytes], age: bytes, timeout_s: float) -> list[int]:
        """Lock keys of one shard, and return the versions of these keys.

        Raise Locked if another transaction holds a key for too long, Aborted if this transaction has lost its locks in
        any shard to an older one, and Expired or Timeout.
        """
        call = self._cluster.call("lock", keys[0], timeout_s=timeout_s)
        self._requested[shard] = None
        command = TxnLock(self._txid, age, shard, list(keys))
        asking = self._ask(call, shard, command, lambda body: _versions(body, len(keys)))
        task: asyncio.Task[list[int]] = asyncio.get_running_loop().create_task(asking, name="lock")
        self._waiting[task] = None
        try:
            versions = await task
            if self._lost is not None:  # a heartbeat started now would never be stopped
                raise self._lost
        except asyncio.CancelledError:
            current = asyncio.current_task()
            if self._lost is None or (current is not None and current.cancelling()):
                raise
            raise self._lost from None
        finally:
            del self._waiting[task]
            task.cancel()
        self._held[shard] = None
        if self._heartbeat is None:
            self._cluster.on_close[self.stop] = None
            self._heartbeat = asyncio.get_running_loop().create_task(
                self._send_heartbeats(), name="heartbeat of a transaction"
            )
        return versions

    async def release(self) -> None:
        """Release all locks, because the transaction ends without a commit.

        A release that fails is retried in the background, because other transactions may wait for the locks.
        """
        self.end()
        held = self.shards
        try:
            released = await gather_ordered([self._release(shard, RELEASE_S) for shard in held], SHARDS_AT_ONCE)
        except asyncio.CancelledError:
            self._release_later(held)
            raise
        self._requested.clear()  # only now: if this task is cancelled, the end of the `with` block releases them
        if not all(released):
            self._release_later([shard for shard, is_released in zip(held, released, strict=True) if not is_released])

    def end(self) -> None:
        """Stop the heartbeats, and make the pending calls of `take` raise Aborted.

        This method must not wait. Otherwise a cancellation right after a commit could hide that the commit has
        succeeded.
        """
        self.stop()
        for task in self._waiting:
            self._lost = self._lost or Aborted("it has ended")
            task.cancel()

    def stop(self) -> None:
        """Send no more heartbeats."""
        task, self._heartbeat = self._heartbeat, None
        if task is not None:
            self._cluster.on_close.pop(self.stop, None)
            task.cancel()

    def _release_later(self, shards: list[int]) -> None:
        releases = (self._release(shard, RELEASE_RETRIES_S) for shard in shards)
        self._cluster.release_later(
            partial(gather_ordered, releases, SHARDS_AT_ONCE), RELEASE_RETRIES_S, is_awaited=True
        )

    async def _release(self, shard: int, timeout_s: float) -> bool:
        set_task_deadline(None)  # even if the caller has gone, other transactions wait for the locks
        call = self._cluster.call("release of locks", None, timeout_s=timeout_s)
        try:
            end = TxnDecide(self._txid, commit=False, shards=[shard])
            await self._ask(call, shard, end, _check_released)
        except RaftKVError:
            return False
        return True

    async def _send_heartbeats(self) -> None:
        loop = asyncio.get_running_loop()
        beat_s = loop.time()
        while True:
            await asyncio.sleep(min(WAITING_BEAT_S, BEAT_S))
            if not self._waiting and loop.time() < beat_s + BEAT_S:
                continue
            beat_s = loop.time()
            lost = await gather_ordered([self._send_heartbeat(shard) for shard in sorted(self._held)], SHARDS_AT_ONCE)
            self._lost = next((error for error in lost if error is not None), None)
            if self._lost is not None:
                if (owner := self._owner()) is not None:
                    owner._lost(self._lost)
                for task in self._waiting:
                    task.cancel()
                return

    async def _send_heartbeat(self, shard: int) -> RaftKVError | None:
        """Send a heartbeat to one shard. Return the error if the transaction has lost its locks there, or will."""
        call = self._cluster.call("heartbeat of a transaction", None, timeout_s=BEAT_S)
        try:
            beat = TxnHeartbeat(self._txid, [shard])
            await self._ask(call, shard, beat, result_of(int))
        except (Aborted, Denied, NotAuthenticated) as error:
            return error
        except RaftKVError:
            pass  # if the group stays unreachable, the commit fails
        return None

    async def _ask(self, call: Call, shard: int, command: TxnCommand, decode: Callable[[Any], Any]) -> Any:
        cluster, request = self._cluster, TxnRequest(command.encode())
        return await cluster.caller.ask(call, lambda call: cluster.router.route(call, shard), request, decode)


def _versions(body: Any, count: int) -> list[int]:
    versions: list[int] = result_of(list)(body)
    if len(versions) != count or not all(type(version) is int for version in versions):
        raise bad_reply("a lock request")
    return versions


def _check_released(body: Any) -> None:
    rows: list[list[int]] = result_of(list)(body)
    if not all(type(row) is list and len(row) > 1 for row in rows):
        raise bad_reply("the end of a transaction")
    if any(state == _NOT_HERE for _, state, *_ in rows):
        raise WrongGroup(-1)
