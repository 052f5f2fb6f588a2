"""The leader's part in journals: it logs the time for their records, and trims them.

The replicated clocks can't tell users when a change happened, because they stop during outages. Trimming uses only
cluster time, so that a wrong wall clock erases nothing.
"""

from __future__ import annotations

import asyncio
from typing import Final

from raftkv.daemons.remote.controller_view import ControllerView
from raftkv.daemons.replica.proposals import submit
from raftkv.daemons.replica.replica import Replica
from raftkv.machines.commands.maintenance import Trim, WallTime
from raftkv.machines.results import OK
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.runtime.wall_clock import wall_clock

ROUND_GAP_S: Final = 1.0
MARGIN_MS_MAX: Final = 60_000
"""Records outlast their retention time by as long again, but at most by this. An undo to the start of the retention
time looks back from there for other parts of its transactions."""
MARGIN_MS_MIN: Final = 2_000
"""Idle controllers log the time only every second or two, so a record's cluster time can be this much too early."""
SLACK_SHARE: Final = 12
"""A trim begins when the oldest record is overdue by this fraction of the margin, so that it deletes several."""
TRIMS_AT_ONCE: Final = 4
"""These share an entry, which takes a few milliseconds to apply."""


class EntryClock:
    """The `WallTime` that begins each log entry if a journal may need it. Other groups log nothing for journals."""

    def __init__(self, replica: Replica, machine: KvMachine, view: ControllerView) -> None:
        self._replica = replica
        self._machine = machine
        self._view = view
        self._unix_time = wall_clock()
        self._applied_term = 0
        self.retain_term = 0
        """The last term in which this replica has received a `Retain`."""

    def now(self) -> WallTime:
        return WallTime(max(0, int(self._unix_time() * 1e6)), self._view.time_now_ms_max())

    def may_have_rules(self) -> bool:
        """Whether the group may have a retention rule when the next entry is applied."""
        shards, raft = self._machine.shards, self._replica.raft
        term = raft.term
        if (
            self._applied_term != term
            and raft.has_committed_in_term
            and self._replica.applied_index >= raft.commit_index
        ):
            self._applied_term = term
        return (
            len(shards.journals.retaining) > 0
            or len(shards.here) > len(shards.serving)  # such a shard may have rules when it is served
            or self.retain_term == term
            or self._applied_term != term  # a new leader may not have applied a rule yet
        )


async def trim_journals(machine: KvMachine, replica: Replica, view: ControllerView) -> None:
    """Run until cancelled. A leader that hears from no controller trims nothing."""
    shards = machine.shards
    while True:
        await asyncio.sleep(ROUND_GAP_S)
        due: list[Trim] = []
        for number in sorted(shards.journals.retaining):
            for rule in shards.serving[number].rules:
                margin_ms = min(max(rule.keep_ms, MARGIN_MS_MIN), MARGIN_MS_MAX)
                cluster_ms = view.term.cluster_time_ms - margin_ms
                if rule.size_bytes and rule.oldest_ms + rule.keep_ms + margin_ms // SLACK_SHARE < cluster_ms:
                    due.append(Trim(number, rule.prefix, cluster_ms))
        while due:
            some, due = due[:TRIMS_AT_ONCE], due[TRIMS_AT_ONCE:]
            results = [submit(replica, trim) for trim in some]
            due += [trim for trim, result in zip(some, results, strict=True) if await result == [OK, True]]
