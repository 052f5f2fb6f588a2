"""Pauses incoming migrations before they fill the disk of any replica of this group.

While it copies, the leader asks the other replicas for their free space. A replica that stays silent, or that runs a
release without that request, doesn't pause the copy.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import NamedTuple

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.remote.group_calls import GroupCalls
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.tasks import Tasks
from raftkv.machines.nodes.facts import RESERVE_BYTES_MAX
from raftkv.protocol.errors import RaftKVError, Unavailable
from raftkv.protocol.replies.migration import DiskRoom, decode_room_reply
from raftkv.protocol.requests.migration import ShardRoom
from raftkv.storage.store import Store

RESERVED_LOGS = 7
"""A replica keeps room for its log and memtables (128 MiB by default), and for a compaction, which needs at most the
size of its tables."""
POLL_S = 0.5
REPORT_S = 15.0
"""For how long the last answer of a silent replica counts. One that is down must not block migrations."""
COPIES = 2
"""Copied bytes are on disk twice for a while: in the log and in the engine."""
NODE_MARGIN_BYTES = 64 << 20
"""What copies leave above the reserve under nodes, where pops would otherwise stop (`shardkv/disk_reserve.py`)."""


def disk_room(options: DaemonOptions, store: Store) -> DiskRoom:
    """Return this replica's free space, and how much of it migrations must leave. Raise OSError."""
    free_bytes = store.free_bytes()
    if free_bytes > 2 * RESERVE_BYTES_MAX:  # listing thousands of tables takes milliseconds
        return DiskRoom(free_bytes, RESERVE_BYTES_MAX)
    log_bytes = RESERVED_LOGS * options.snapshot_bytes + options.wal_segment_bytes
    return DiskRoom(free_bytes, min(RESERVE_BYTES_MAX, log_bytes + sum(store.engine.tables().values())))


class _Report(NamedTuple):
    """A replica's room, how many bytes had been copied when it was asked, and when that was, in loop time."""

    room: DiskRoom
    copied_bytes: int
    asked_s: float


class Room:
    """The leader's knowledge of its group's free disk space."""

    def __init__(self, options: DaemonOptions, store: Store, calls: GroupCalls, tasks: Tasks) -> None:
        self._options = options
        self._gid = options.gid
        self._store = store
        self._calls = calls
        self._tasks = tasks
        self._reports: dict[int, _Report] = {}
        self._asking: set[int] = set()
        self._copied_bytes = 0
        self._poll_s = float("-inf")

    def take(self, replica: Replica, size_bytes: int) -> None:
        """Count a page that is about to be logged. Raise Unavailable if a replica has no room for it."""
        now = asyncio.get_running_loop().time()
        if now >= self._poll_s:
            self._poll_s = now + POLL_S
            self._poll(replica, now)
        for member, (room, copied_bytes, _) in self._reports.items():
            reserve_bytes = room.reserve_bytes + (0 if self._options.supervision is None else NODE_MARGIN_BYTES)
            if COPIES * (self._copied_bytes + size_bytes - copied_bytes) > room.free_bytes - reserve_bytes:
                raise Unavailable(
                    f"paused because the disk of replica {self._gid}/{replica.replica_id_of(member)} is nearly full: "
                    f"{room.free_bytes >> 20} MiB are free, and {reserve_bytes >> 20} MiB are reserved; "
                    "free some space there, or move the shard to another group"
                )
        self._copied_bytes += size_bytes

    def _poll(self, replica: Replica, now: float) -> None:
        members = replica.raft.membership.members
        self._reports = {
            member: report
            for member, report in self._reports.items()
            if member in members and now < report.asked_s + REPORT_S
        }
        for member in members:
            if member == replica.raft.replica:
                self._reports[member] = _Report(disk_room(self._options, self._store), self._copied_bytes, now)
            elif member not in self._asking:
                address = replica.address_of(member)
                if address is not None:
                    self._asking.add(member)
                    self._tasks.start(self._ask(member, address, now), "ask for disk space")

    async def _ask(self, member: int, address: str, now: float) -> None:
        copied_bytes = self._copied_bytes
        request = ShardRoom(shard=0, to_gid=self._gid, config_num=1)
        with contextlib.suppress(RaftKVError):
            room = decode_room_reply(await self._calls.ask_replica(self._gid, address, request))
            self._reports[member] = _Report(room, copied_bytes, now)
        self._asking.remove(member)
