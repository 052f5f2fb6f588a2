"""Removes expired keys on time: the leader logs a `Purge` command when the next key is due.

Only the timestamps of log entries determine expiry (machines/shardkv/keys/expiry.py), so no key would expire in a group
without writes. The purge entry both advances group time and removes the key.

While any key has an expiry time and nothing else is logged, the leader logs an empty entry (a *tick*) every second. A
new leader continues from the last timestamp in its log, so a leader change counts at most one second of a key's TTL
twice.
"""

from __future__ import annotations

import asyncio
from typing import Any

from raftkv.daemons.replica.replica import Replica
from raftkv.machines.commands.maintenance import Purge
from raftkv.machines.results import RETURNED
from raftkv.machines.shardkv.machine import KvMachine

GAP_S = 0.05
"""The least time between two purges. Keys that expire meanwhile share an entry, and are removed this late at most."""
BACKLOG_GAP_S = 0.005
"""The time between two purges while more keys are due than one purge may look at."""
PURGE_ROWS_MAX = 256
"""How many keys the purges of one turn look at, in all shards together; that takes 2 to 3 ms."""
TICK_S = 1.0
"""How often the leader logs a tick while there are keys that will expire, and nothing else is logged."""


class Purges:
    """Removes the expired keys of one group by `Purge` commands, during one leader term."""

    def __init__(self, replica: Replica, machine: KvMachine) -> None:
        self._replica = replica
        self._expiry = machine.keyspace.expiry
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._seen = -1
        self._is_closed = False
        self._next_s = 0.0
        """No purge begins before this, in loop time."""
        self._under_way = 0
        """How many `Purge` commands wait for their results."""

    def close(self) -> None:
        self._is_closed = True
        self._cancel()

    def applied(self) -> None:
        """Set the timer anew if what was applied may have changed when the next key is due."""
        if self._expiry.changes != self._seen:
            self._plan()

    def _cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _plan(self) -> None:
        """Set the timer for when the next key is due, or for the next tick if that comes first."""
        self._cancel()
        self._seen = self._expiry.changes
        due_ms = self._expiry.next_due()
        if due_ms is None or self._under_way or self._is_closed:
            return
        now = self._loop.time()
        left_s = (due_ms - self._time_ms()) / 1000
        self._timer = self._loop.call_at(max(now + min(left_s, TICK_S), self._next_s), self._look)

    def _time_ms(self) -> int:
        """Return the timestamp that an entry would get now, in ms. Keys expire by these timestamps."""
        return self._replica.raft.timestamp_now(self._replica.now_ms())

    def _look(self) -> None:
        self._timer = None
        due = self._expiry.due_shards(self._time_ms())[:PURGE_ROWS_MAX]
        if due:
            self._next_s = self._loop.time() + GAP_S
            self._under_way = len(due)
            rows_max = PURGE_ROWS_MAX // len(due)
            for shard in due:
                self._replica.submit(Purge(shard, rows_max).encode(), self._purged, rows_max)
        elif self._replica.applier.idle_ms >= TICK_S * 1000 / 2:  # half: the timer may fire a little early
            self._replica.propose_tick()
        self._plan()

    def _purged(self, rows_max: int, result: Any) -> None:
        """Note the result of one purge. When all purges under way have theirs, applied or not, plan the next one."""
        self._under_way -= 1
        if type(result) is list and result[RETURNED:] == [rows_max]:
            self._next_s = self._loop.time() + BACKLOG_GAP_S
        if not self._under_way:
            self._plan()
