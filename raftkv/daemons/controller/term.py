"""The work of the controllers' leader. It is constructed at the election, and dropped when the term ends."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

from raftkv.daemons.context import Context
from raftkv.daemons.controller.reconciler import Reconciler, Totals
from raftkv.daemons.replica.proposals import caught_up, raise_cluster_version
from raftkv.machines.commands.controller import (
    InitClosedCluster,
    InitCluster,
)
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.limits import ID_BYTES

log = logging.getLogger("raftkv.daemons.controller")

TICK_S = 1.0
"""How often the leader advances cluster time when nothing else is logged. Explicit locks
live for ten seconds of cluster time."""
BOOTSTRAP_WAIT_S = 3.0
"""How long a new cluster waits until all its controllers have reported their highest cluster version. After that it
begins at the floor."""
BOOTSTRAP_PAUSE_S = 0.02


class LeaderTerm:
    """Initializes a new cluster, advances cluster time, and runs the reconciler."""

    def __init__(self, context: Context, machine: ShardMapMachine, totals: Totals) -> None:
        self._options = context.options
        self._replica = context.replica
        self._store = context.replica.store
        self._machine = machine
        self._loop = asyncio.get_running_loop()
        self._tasks = context.tasks.child()
        self.reconciler = Reconciler(context, machine, totals, self._tasks)
        if not machine.cluster_id:
            self._tasks.start(self._bootstrap_cluster(), "found-cluster")
        self._tick_timer = self._loop.call_later(TICK_S, self._tick)

    def close(self) -> None:
        self._tasks.cancel()
        self._tick_timer.cancel()
        self.reconciler.close()

    async def _bootstrap_cluster(self) -> None:
        """Initialize the cluster if there is none yet: raise the cluster version, then log the cluster's new ID.

        The version is the highest that all controllers support, or the floor if one doesn't report its own within
        BOOTSTRAP_WAIT_S. Several leaders may propose an ID; the first one in the log counts.

        After a crash of all controllers, an existing cluster's id may be in the log and not applied yet. So this first
        waits until the log is applied: only the operator may raise the version of an existing cluster.
        """
        while True:
            try:
                await caught_up(self._replica)
                break
            except RaftKVError as error:
                log.debug("can't determine yet whether the cluster is initialized: %s", error)
                await asyncio.sleep(BOOTSTRAP_PAUSE_S)
        if self._machine.cluster_id:
            return
        await self._raise_to_highest()
        if self._store.cluster_version.number < self._store.release.highest:
            log.warning(
                "the new cluster starts at cluster version %d, because a controller runs an earlier release or has "
                "not reported its release; run `raftkv-ctl upgrade` to raise the cluster version",
                self._store.cluster_version.number,
            )
        init = InitClosedCluster if self._options.auth == "on" else InitCluster
        self._replica.submit(init(self._store.entropy(ID_BYTES), self._options.shards).encode(), _ignore, None)

    async def _raise_to_highest(self) -> None:
        store, deadline_s = self._store, self._loop.time() + BOOTSTRAP_WAIT_S
        while (highest := self._replica.peers.known_by_all()) is None:
            if self._loop.time() >= deadline_s:
                return
            await asyncio.sleep(BOOTSTRAP_PAUSE_S)
        while store.cluster_version.number < highest:
            try:
                await raise_cluster_version(self._replica, store.release.cluster_version(highest), checks_members=False)
            except RaftKVError as error:
                log.debug("the cluster is not initialized yet: %s", error)
                await asyncio.sleep(BOOTSTRAP_PAUSE_S)

    def _tick(self) -> None:
        """Log an entry that advances cluster time, if something waits for that or it is TICK_S late."""
        raft = self._replica.raft
        behind_ms = (
            self._machine.cluster_time_at(raft.timestamp_now(self._replica.now_ms())) - self._machine.cluster_time_ms
        )
        if self._machine.wants_ticks or behind_ms >= TICK_S * 1000:
            self._replica.propose_tick()
        self._tick_timer = self._loop.call_later(TICK_S, self._tick)


def _ignore(token: Any, result: Any) -> None:
    """Do nothing: the callback of a command whose result nobody waits for."""
