"""Runs one seed: a safety phase with faults, a liveness phase in which the cluster must recover, the history check."""

from __future__ import annotations

import gc
import logging
import math
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial

from raftkv.client.kv import RaftKV
from raftkv.protocol.cluster_versions import TRAILS_VERSION
from raftkv.raft.invariants import InvariantViolation
from raftkv.sim.availability import Availability
from raftkv.sim.check.history import History, Kind
from raftkv.sim.check.linearizability import check_linearizability
from raftkv.sim.check.transactions import check_transactions
from raftkv.sim.check.verdict import Verdict
from raftkv.sim.cluster import Cluster
from raftkv.sim.follower.workload import FollowerWorkload
from raftkv.sim.nemesis import Nemesis
from raftkv.sim.nodes.availability import working_groups
from raftkv.sim.nodes.cluster import NodeCluster
from raftkv.sim.nodes.nemesis import MachineNemesis
from raftkv.sim.outages import Outage
from raftkv.sim.probes import Probes, listening
from raftkv.sim.process import ClientProcess
from raftkv.sim.salvage.workload import SalvageWorkload
from raftkv.sim.scenario import Scenario
from raftkv.sim.scheduler import VirtualTimeStandsStill
from raftkv.sim.workloads.prefix_workload import run_prefix_users
from raftkv.sim.workloads.workload import read_all_transactions, read_everything

SLICE_S = 0.25
OUTAGE_MARGIN_S = 4.0
"""Requests that begin within this time of an outage can exceed their bound before it ends."""
QUIET_TIMEOUT_S = 40.0
FINAL_READS_TIMEOUT_S = 60.0
CATCH_UP_TIMEOUT_S = 30.0

Judge = Callable[[History], Verdict]


@dataclass
class Report:
    """The results of one seed. `verdict` is 'passed', 'violated' or 'undecided'; `violations` say what was wrong."""

    seed: int
    scenario: str
    trace_hash: str = ""
    operations: int = 0
    unknown: int = 0
    faults: int = 0
    faults_by_kind: dict[str, int] = field(default_factory=dict)
    virtual_seconds: float = 0.0
    real_seconds: float = 0.0
    """The real time of the whole run. It includes the `checked_seconds`, which the check of the history took."""
    checked_seconds: float = 0.0
    cpu_seconds: float = 0.0
    verdict: str = "passed"
    violations: list[str] = field(default_factory=list)
    elections: int = 0
    crashes: int = 0
    snapshots_installed: int = 0
    longest_operation_s: float = 0.0
    healed_after_s: float | None = None
    probes: dict[str, int] = field(default_factory=dict)
    timeline: list[tuple[float, str]] = field(default_factory=list)
    history: History = field(default_factory=History)

    @property
    def passed(self) -> bool:
        return self.verdict == "passed"


def check(history: History) -> Verdict:
    """Check the plain operations and the transactions of a history separately: they have no key in common."""
    registers = [operation for operation in history.operations if operation.kind is not Kind.TXN]
    verdicts = [check_linearizability(registers)]
    if len(registers) < len(history.operations):
        verdicts.append(check_transactions(history))
    return Verdict.both(verdicts)


def run_seed(
    seed: int,
    scenario: Scenario,
    *,
    judge: Judge | None = check,
    show: Callable[[logging.LogRecord], None] | None = None,
    prepare: Callable[[Cluster], None] | None = None,
) -> Report:
    """Run a seed of a scenario. `judge` checks its history; `prepare` may change the cluster before it starts."""
    began, began_cpu = time.perf_counter(), time.process_time()
    scenario, probes = scenario.of_seed(seed), Probes()
    report = Report(seed, scenario.name)
    with _no_collections(), listening(probes, show):
        cluster = (NodeCluster if scenario.has_nodes else Cluster)(str(seed), scenario, probes)
        if prepare is not None:
            prepare(cluster)
        run = _Run(cluster, report)
        try:
            with nullcontext() if run.follower is None else run.follower.small_parts():
                run.all_phases()
        except (InvariantViolation, VirtualTimeStandsStill) as violation:
            cluster.violations.append(f"{type(violation).__name__}: {violation}")
        run.finish()
        with _quietly():
            cluster.dispose()
            probes.on_audit = lambda record: None
            del cluster, run
            gc.collect(0)  # the collector was off, so all objects of the run are in the youngest generation
    checking = time.perf_counter()
    if judge is not None and not report.violations:
        verdict = judge(report.history)
        report.verdict = str(verdict.result)
        if not verdict.passed:
            report.violations.append(str(verdict))
    report.checked_seconds = time.perf_counter() - checking
    report.real_seconds = time.perf_counter() - began
    report.cpu_seconds = time.process_time() - began_cpu
    return report


class _Run:
    def __init__(self, cluster: Cluster, report: Report) -> None:
        self.cluster = cluster
        self.report = report
        self.scheduler = cluster.world.scheduler
        plan = cluster.scenario.nemesis
        self.nemesis = MachineNemesis(cluster, plan) if isinstance(cluster, NodeCluster) else Nemesis(cluster, plan)
        cluster.on_exit = self.nemesis.process_exited
        is_followed = cluster.scenario.follower.cut_s[1] and cluster.scenario.cluster.level >= TRAILS_VERSION
        self.follower = FollowerWorkload(cluster) if is_followed else None

    def all_phases(self) -> None:
        """Run all phases, but stop when something is violated: what comes after that says nothing."""
        cluster, scenario = self.cluster, self.cluster.scenario
        if scenario.prefixes.users:
            cluster.workload.more_users.append(partial(run_prefix_users, cluster))
        cluster.start()
        self.nemesis.start()
        if self.follower is not None:
            self.follower.start()
        outage = Outage(cluster)
        if isinstance(cluster, NodeCluster):
            probes = Availability(cluster, partial(working_groups, cluster), scenario.nodes.writable_within_s)
        else:
            probes = Availability(cluster, outage.working, scenario.served_within_s)
        probes.start()
        salvage = SalvageWorkload(cluster, check)
        if scenario.backups.salvage_every_s[1]:
            cluster.stranger(salvage.main)
        self._until(scenario.virtual_seconds)
        self._wait(self._enough, 2 * scenario.virtual_seconds)
        if scenario.served_within_s and not scenario.has_nodes and not cluster.violations:
            self._endure(outage)
        if cluster.violations:
            return
        cluster.workload.stopping = probes.is_stopped = True
        self.nemesis.heal()
        healed_at = self.scheduler.now
        for number, process in enumerate(cluster.workload.processes):
            if not process.running:
                cluster.workload.start(number)
        deadline = healed_at + scenario.liveness_seconds
        if not self._wait(lambda: cluster.trouble() is None, deadline):
            if not cluster.violations:
                cluster.violate(f"NotWell: {scenario.liveness_seconds:g} s after healing: {cluster.trouble()}")
            return
        self.report.healed_after_s = self.scheduler.now - healed_at
        if not self._wait(lambda: cluster.workload.quiet and not salvage.is_busy, self.scheduler.now + QUIET_TIMEOUT_S):
            if not cluster.violations:
                cluster.violate("NotWell: clients still wait for their last operations")
            return
        self._read_everything()
        if cluster.violations:
            return
        problem = cluster.expiry.problem(self.nemesis.troubled.values())
        if problem is not None:
            cluster.violate(f"KeysExpireInTime: {problem}")
            return
        problem = cluster.counters.problem()
        if problem is not None:
            cluster.violate(f"IncrementsApplyOnce: {problem}")
            return
        if not self._wait(lambda: cluster.trouble() is None, self.scheduler.now + scenario.liveness_seconds):
            cluster.violate(f"NotWell: replicas don't agree: {cluster.trouble()}")
            return
        for group in cluster.groups:
            difference = group.difference()
            if difference is not None:
                cluster.violate(f"ReplicasEqual: {group.name}: {difference}")
        difference = cluster.decisions_differ()
        if difference is not None:
            cluster.violate(f"DecisionNeverChanges: {difference}")
        left = cluster.left_behind()
        if left is not None:
            cluster.violate(f"NothingLeftBehind: {left}")
        if cluster.auth is not None:
            cluster.auth.revocations.check_final_data()
        for workload in (cluster.watch, cluster.undo):
            if workload is not None:
                workload.check_final_data()
        if (follower := self.follower) is not None:
            follower.want_cut()
            self._wait_for(follower)
            if follower.loses_group and not cluster.violations:
                follower.lose_group()
                self._wait_for(follower)

    def _wait_for(self, follower: FollowerWorkload) -> None:
        self._wait(lambda: follower.trouble() is None, self.scheduler.now + CATCH_UP_TIMEOUT_S)
        if not self.cluster.violations and (problem := follower.trouble()) is not None:
            self.cluster.violate(f"FollowerCatchesUp: {problem}")

    def _endure(self, outage: Outage) -> None:
        self.nemesis.heal()
        self.cluster.stranger(outage.run)
        self._wait(lambda: outage.has_struck, math.inf)
        self._until(self.scheduler.now + OUTAGE_MARGIN_S)
        self.cluster.workload.stopping = True  # the rest of the outage then costs little
        self._until(self.scheduler.now + self.cluster.scenario.served_within_s)
        outage.end()

    def _enough(self) -> bool:
        """Whether the run has had as many operations, faults and revocations as its scenario asks for."""
        scenario, auth = self.cluster.scenario, self.cluster.auth
        if auth is not None and auth.revocations.enforced < scenario.auth.revocations_min:
            return False
        return self.cluster.recorder.completed >= scenario.operations_min and self.nemesis.total >= scenario.faults_min

    def _read_everything(self) -> None:
        cluster = self.cluster
        process = ClientProcess(cluster.world, "final", cluster.failed)
        refused: list[str] = []
        done = False

        async def main() -> None:
            nonlocal done
            kv = RaftKV(cluster.present_controllers(), rng=cluster.world.rng("final"), cluster_key=cluster.key)
            plan = cluster.scenario.workload
            if cluster.scenario.expiry.users:
                refused.extend(await cluster.expiry.read_all(kv))
            refused.extend(await cluster.counters.read_all(kv, process.host))
            refused.extend(await read_everything(kv, cluster.recorder, plan, process.host, cluster.workload.keys))
            if cluster.scenario.transactions.users:
                refused.extend(await read_all_transactions(kv, cluster.transactions, process.host))
            await kv.close()
            done = True

        process.launch(main)
        ended = self._wait(lambda: done, self.scheduler.now + FINAL_READS_TIMEOUT_S)
        if cluster.violations:
            return
        if not ended:
            cluster.violate("NotWell: fresh reads and writes are not answered")
        elif refused:
            cluster.violate(f"NotWell: {len(refused)} fresh operations were refused, first {refused[0]}")
        process.dispose()

    def _until(self, time_s: float) -> None:
        while self.scheduler.now < time_s and not self.cluster.violations:
            self.scheduler.run_until(min(time_s, self.scheduler.now + SLICE_S))

    def _wait(self, condition: Callable[[], bool], deadline: float) -> bool:
        while self.scheduler.now < deadline and not self.cluster.violations:
            if condition():
                return True
            self._until(self.scheduler.now + SLICE_S)
        return condition() and not self.cluster.violations

    def finish(self) -> None:
        cluster, report = self.cluster, self.report
        recorder = cluster.recorder
        recorder.close()
        cluster.transactions.close()
        report.history = recorder.history
        for line in recorder.history.lines():
            self.scheduler.note(line.encode())
        report.trace_hash = self.scheduler.trace_hash
        report.operations = recorder.completed
        report.unknown = recorder.unknown
        report.longest_operation_s = recorder.longest_s
        report.faults_by_kind = dict(sorted(self.nemesis.counts.items()))
        report.faults = self.nemesis.total
        report.virtual_seconds = self.scheduler.now
        report.violations = list(cluster.violations)
        report.verdict = "violated" if cluster.violations else "passed"
        report.elections = cluster.elections
        report.crashes = sum(process.incarnation - 1 for process in cluster.daemons)
        report.probes = cluster.probes.hits
        report.snapshots_installed = cluster.probes.hits.get("snapshot installed", 0)
        report.timeline = sorted(self.nemesis.timeline + cluster.events, key=lambda item: item[0])


@contextmanager
def _quietly() -> Iterator[None]:
    """Hide Python's complaints about coroutines that never ended."""
    complain, sys.unraisablehook = sys.unraisablehook, lambda unraisable: None
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", RuntimeWarning)  # for coroutines that were never awaited
            yield
    finally:
        sys.unraisablehook = complain


@contextmanager
def _no_collections() -> Iterator[None]:
    """Turn the garbage collector off during a run: it would call finalisers at moments that depend on earlier runs."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
