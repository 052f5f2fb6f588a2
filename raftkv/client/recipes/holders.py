"""Who holds a lock: describes this process to the lock's leader, and asks leaders about holders.

`protocol/requests/inspection.py` has the requests. None of them affects a lock.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import sys
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final, NamedTuple

from raftkv.client.rpc.cluster import Cluster, bad_reply
from raftkv.client.rpc.deadlines import set_task_deadline
from raftkv.client.rpc.retry import Call
from raftkv.client.settings import age_text
from raftkv.client.tasks import gather_ordered
from raftkv.machines.shard_map import NO_GROUP
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Busy, Denied, Malformed, RaftKVError, Unavailable
from raftkv.protocol.replies.locks import HOLD_INTERVAL_S, SETTLE_S, HeldLock, Process, Stop, decode_lock, safe_text
from raftkv.protocol.requests.inspection import InspectHold, InspectHolder, InspectLocks, InspectRequest

HOLDER_WITHIN: Final = 1 / 10
LEADER_WITHIN: Final = 1 / 4
"""The parts of the client's timeout in which a waiter tries to learn the holder, and a listing to find a leader."""
SILENT_MS: Final = int(3 * 1000 * HOLD_INTERVAL_S)
"""A holder that hasn't described itself for this long is probably dead, paused or disconnected."""
GROUPS_AT_ONCE: Final = 64


class GroupLocks(NamedTuple):
    """The locks in the shards that the map assigns to a group. With an `error`, some or all are missing."""

    gid: int
    locks: list[HeldLock]
    stopped: Stop
    error: RaftKVError | None


def this_process() -> Process:
    """Describe this process. Its arguments are left out, because they may contain secrets."""
    return Process(safe_text(socket.gethostname()), os.getpid(), safe_text(_program()), _os_user(os.geteuid()))


def _program() -> str:
    *folders, name = (sys.argv[0] if sys.argv else "").split("/")
    if name == "__main__.py" and folders:
        return folders[-1]
    return "python" if name in ("", "-", "-c", "-m") else name


@cache
def _os_user(uid: int) -> str:
    import pwd

    try:
        return safe_text(pwd.getpwuid(uid).pw_name)
    except KeyError:  # common in containers
        return str(uid)


async def keep_describing(cluster: Cluster, key: bytes, holder_id: str, process: Process, acquired_s: float) -> None:
    """Tell the key's current leader who holds the lock, until cancelled. `acquired_s` is in loop time."""
    set_task_deadline(None)
    loop = asyncio.get_running_loop()

    def hold(shard: int) -> InspectHold:
        return InspectHold(shard, key, holder_id, int(1000 * (loop.time() - acquired_s)), *process)

    while True:
        with contextlib.suppress(RaftKVError):
            await _ask_about(cluster, cluster.call("lock", key), key, hold)
        await asyncio.sleep(HOLD_INTERVAL_S)


async def find_lock(cluster: Cluster, key: bytes) -> HeldLock | None:
    """Return the lock with this name; None if it is free, or if its leader doesn't tell in time."""
    call = cluster.call("lock", key, timeout_s=cluster.timeout_s * HOLDER_WITHIN)
    try:
        return next(iter(_locks_of(await _ask_about(cluster, call, key, partial(InspectHolder, key=key)))), None)
    except RaftKVError:
        return None


async def list_locks(cluster: Cluster, prefix: bytes, search_s: float) -> list[GroupLocks]:
    """Ask all groups for the locks that begin with `prefix`. Each may search its expiring keys for `search_s`."""
    shard_map = await cluster.router.shard_map(cluster.call("locks"))
    search = partial(InspectLocks, prefix=prefix, search_ms=int(search_s * 1000))

    async def of_group(gid: int) -> GroupLocks:
        pending = {shard for shard, owner in enumerate(shard_map.owners) if owner == gid}
        locks: list[HeldLock] = []
        stopped = Stop.COMPLETE
        while pending:  # during a migration, another group serves some of them
            wait_s = max(search_s, SETTLE_S)
            call = cluster.call("locks", timeout_s=cluster.timeout_s * LEADER_WITHIN + wait_s)
            call.wait_s = wait_s
            try:
                reply = await _ask(cluster, call, min(pending), search)
            except (Unavailable, Busy, Denied) as error:  # Denied: only an admin's request is relayed
                return GroupLocks(gid, locks, stopped, error)
            match reply:
                case {"shards": list(shards), "stopped": int(stop)} if 0 <= stop <= max(Stop):
                    covered = pending.intersection([shard for shard in shards if type(shard) is int])
                case _:
                    raise bad_reply("a request for locks")
            locks += [lock for lock in _locks_of(reply) if shard_of(lock.name, shard_map.shards) in covered]
            stopped = max(stopped, Stop(stop))
            pending -= covered
        return GroupLocks(gid, locks, stopped, None)

    return await gather_ordered(map(of_group, sorted(set(shard_map.owners) - {NO_GROUP})), GROUPS_AT_ONCE)


async def _ask_about(cluster: Cluster, call: Call, key: bytes, build: Callable[[int], InspectRequest]) -> Any:
    return await _ask(cluster, call, shard_of(key, (await cluster.router.shard_map(call)).shards), build)


async def _ask(cluster: Cluster, call: Call, shard: int, build: Callable[[int], InspectRequest]) -> Any:
    """Send a request to the leader that serves the shard. `build(shard)` is called for each attempt."""
    route_of = partial(cluster.router.route, shard=shard)
    return await cluster.caller.ask(call, route_of, lambda route: build(shard), lambda reply: reply)


def _locks_of(reply: Any) -> list[HeldLock]:
    with contextlib.suppress(Malformed):
        match reply:
            case {"locks": list(locks)}:
                return [decode_lock(lock) for lock in locks]
    raise bad_reply("a request for locks")


# ---- texts


def holder_text(lock: HeldLock | None) -> str:
    """Return what follows `held by` in a message: `report.py (PID 41, user ann) on web-1 for 5m12s`."""
    if lock is None or lock.holder is None:
        watchers = ", ".join(lock.watchers) if lock else ""
        return f"another client (watched from {watchers})" if watchers else "another client"
    holder, process = lock.holder, lock.holder.process
    text = f"{process.program} (PID {process.pid}, user {holder.user or process.os_user}) on {process.host}"
    silence = f", silent for {age_text(holder.silent_ms)}" if holder.silent_ms >= SILENT_MS else ""
    return f"{text} for {age_text(holder.age_ms)}{silence}"
