"""Invariants about damaged replicas, and a client that runs `verify`. `nemesis/damage.py` injects the damage.

Raft's invariants and the history show that no acknowledged write is lost. This module checks that damage is found, and
affects no other replica. Its deadlines run only while no other fault disturbs the replica's group.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from dataclasses import replace
from enum import Enum, auto
from typing import TYPE_CHECKING, Any

from raftkv.backup.comparing import Verdict, verify
from raftkv.backup.requests import BackupClient
from raftkv.daemons.replica.replica import Replica
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.requests.backups import BackupPrepare, BackupRequest
from raftkv.raft.invariants import violated
from raftkv.sim.damaged_files import engine_of
from raftkv.sim.process import DaemonProcess
from raftkv.sim.scenario import draw

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster, Group

POLL_S = 0.05
SCRUB_S_MAX = 1.0
"""The time for one pass of the scrub."""
RECOVERY_S_MAX = 10.0
"""The time for reconnecting, and for several elections or leadership transfers."""


class Harm(Enum):
    """What a fault has damaged."""

    UNACKNOWLEDGED_WRITE = auto()
    LOG = auto()
    TABLE = auto()


def live_replica(process: DaemonProcess) -> Replica | None:
    return process.replica if process.running else None


def asks_for_replacement(process: DaemonProcess) -> bool:
    replica = live_replica(process)
    if replica is None:
        return "must be replaced" in (process.exit_text or "")
    return replica.store.integrity.damage is not None


class IntegrityChecker:
    """Compares what the replicas report with `harmed`, where the nemesis records what it has damaged."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._plan = cluster.scenario.integrity
        self._since_s: dict[tuple[Replica, str], float] = {}
        self.harmed: dict[DaemonProcess, Harm] = {}

    def start(self) -> None:
        """Configure the daemons, which must not have started yet, and begin to check them."""
        cluster = self._cluster
        rng = cluster.world.rng("scrubs")
        for process in cluster.daemons:
            process.options = replace(process.options, scrub_interval_s=draw(rng, self._plan.scrub_interval_s))
        if self._plan.verify_every_s[1]:
            cluster.stranger(self._keep_verifying)
        self._poll()

    def connect(self, rng: random.Random) -> BackupClient:
        """Return a client for one backup or one `verify`."""
        return _CheckedClient(self._cluster, rng)

    def trouble(self) -> str | None:
        return next((f"{each.host} is still damaged" for each in self.harmed if each in self._cluster.daemons), None)

    def _poll(self) -> None:
        cluster = self._cluster
        now_s = cluster.world.scheduler.now
        before, self._since_s = self._since_s, {}
        for process in cluster.daemons:
            self._check_safety(process)
            replica = live_replica(process)
            if replica is None or process not in self.harmed or not self._is_undisturbed(cluster.group_of(process)):
                continue
            for name, limit_s in _deadlines(process, replica).items():
                since_s = self._since_s[replica, name] = before.get((replica, name), now_s)
                if now_s - since_s > limit_s:
                    violated(name, f"not at {process.host}, after {limit_s:.1f} s without other faults")
        cluster.world.scheduler.after(POLL_S, self._poll)

    def _check_safety(self, process: DaemonProcess) -> None:
        harm, replica = self.harmed.get(process), live_replica(process)
        if replica is not None:
            if engine_of(replica).bad_block and harm is not Harm.TABLE:
                violated("DamageNeverSpreads", f"{process.host} has received a bad block")
            if replica.store.wal.is_doubtful and harm in (None, Harm.TABLE):
                violated("IntactIsNotCondemned", f"the log of {process.host} is doubtful")
        if harm in (None, Harm.UNACKNOWLEDGED_WRITE) and asks_for_replacement(process):
            violated("IntactIsNotCondemned", f"{process.host} asks to be replaced")

    def _is_undisturbed(self, group: Group) -> bool:
        network = self._cluster.world.network
        return all(
            process.started
            and not (process.paused or process.media.stalled or process.media.slow_s or process.media.capacity_bytes)
            and not any(network.link(process.host, host).blocked for host in group.hosts)
            for process in group.processes
        )

    async def _keep_verifying(self) -> None:
        cluster = self._cluster
        rng = cluster.world.rng("verify")
        while True:
            await asyncio.sleep(draw(rng, self._plan.verify_every_s))
            if cluster.workload.stopping:
                return
            async with self.connect(rng) as client:
                with suppress(RaftKVError):
                    for finding in await verify(client):
                        cluster.probes.hit(f"verify: {finding.verdict}")
                        if finding.verdict is Verdict.DIFFERS:
                            cluster.violate(f"VerifyRaisesNoFalseAlarm: {finding.name}: {finding.reason}")


def _deadlines(process: DaemonProcess, replica: Replica) -> dict[str, float]:
    """Return the time limit, in seconds, of each liveness invariant that the replica has yet to satisfy."""
    limits_s = {}
    if replica.store.wal.is_doubtful:
        limits_s["DoubtEnds"] = RECOVERY_S_MAX
    if replica.store.integrity.damage is None:
        if engine_of(replica).bad_block:
            limits_s["DamageIsReported"] = process.options.scrub_interval_s + SCRUB_S_MAX
    elif replica.is_leader:
        limits_s["DamagedLeaderHandsOver"] = RECOVERY_S_MAX
    return limits_s


class _CheckedClient(BackupClient):
    """Checks that it requests no copy from a follower that has reported damage since before the client was created."""

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        super().__init__(cluster.present_controllers(), timeout_s=3.0, rng=rng, cluster_key=cluster.key)
        self._simulated = cluster
        self._damaged_at_first = self._damaged_followers()

    def _damaged_followers(self) -> dict[str, int]:
        """Return their terms, by address. A follower whose term is unchanged hasn't led meanwhile."""
        return {
            process.options.address: replica.raft.term
            for process in self._simulated.integrity.harmed
            if (replica := live_replica(process)) and replica.store.integrity.damage and replica.raft.role == "follower"
        }

    async def backup(self, address: str, request: BackupRequest) -> list[Any]:
        term = self._damaged_at_first.get(address)
        if isinstance(request, BackupPrepare) and term is not None and term == self._damaged_followers().get(address):
            self._simulated.violate(f"BackupAvoidsDamage: {address} is asked for a copy")
        return await super().backup(address, request)
