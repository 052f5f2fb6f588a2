"""Runs the admin, the probers and the impostor on a cluster.

The invariant AllowedIsNeverRefused: no daemon ever refuses the workloads, the admin, an operator or another daemon.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from raftkv.sim.auth import admin, impostor
from raftkv.sim.auth.lock_holders import LockHolder
from raftkv.sim.auth.probers import Prober
from raftkv.sim.auth.revocations import PROBER, Revocations
from raftkv.sim.auth.tables import TableInvariant, table_of
from raftkv.sim.process import ClientProcess

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster


class AuthWorkload:
    def __init__(self, cluster: Cluster) -> None:
        self.revocations = Revocations(cluster)
        self.tables = TableInvariant(cluster.probes)
        self._cluster = cluster
        names = [f"{PROBER}{number}" for number in range(cluster.scenario.auth.probers)]
        self._probers = [Prober(cluster, self.revocations, name) for name in (*names, "")]
        self._admin = admin.Admin(cluster, self.revocations, self._probers[:-1])
        self._admin_process = ClientProcess(cluster.world, admin.HOST, cluster.failed)
        self._impostor_process = ClientProcess(cluster.world, impostor.HOST, cluster.failed)
        self.processes = [self._admin_process, self._impostor_process, *(each.process for each in self._probers)]
        cluster.probes.on_audit = self._audited

    def start(self, start_workloads: Callable[[], None]) -> None:
        """Create the users, and then start all clients."""

        def start_clients() -> None:
            start_workloads()
            self._impostor_process.launch(impostor.Impostor(self._cluster, self.revocations).main)
            for prober in self._probers:
                holds_locks = self._cluster.scenario.auth.holds_locks and prober.name
                prober.process.launch(partial(self._probe_and_lock, prober) if holds_locks else prober.main)

        self._admin_process.launch(lambda: self._admin.main(start_clients))

    async def _probe_and_lock(self, prober: Prober) -> None:
        await asyncio.gather(prober.main(), LockHolder(self._cluster, self.revocations, prober).main())

    def wake_probers(self) -> None:
        for prober in self._probers:
            prober.wake()

    def trouble(self) -> str | None:
        """Say what is still wrong after the faults, once all groups have converged; None if nothing is."""
        if not self._admin.is_done:
            return "the admin's last revocations are not confirmed"
        nums = {table.num for table in map(table_of, self._cluster.daemons) if table is not None}
        if len(nums) > 1:
            return f"the replicas have user tables {sorted(nums)}"
        closed = [each.host for each in self._cluster.daemons if each.daemon and not each.daemon.logins.is_ready]
        return f"{closed[0]} serves no user" if closed else None

    def _audited(self, record: dict[str, Any]) -> None:
        """Check the audit log, which also has the refusals that a retry hides from the client."""
        if record["event"] in ("refusal", "login") and not record["address"].startswith(PROBER):
            self._cluster.violate(f"AllowedIsNeverRefused: {record}")
        elif record.get("result") == "trial":
            self._cluster.probes.hit("refusal in trial mode")
