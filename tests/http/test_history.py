"""Clients and a watcher use two gateways, while gateways and leaders are killed and shards move.

The tests examine one recorded run. `pytest -s` prints its figures, and RAFTKV_SEED selects another seed.
"""

import random
import signal
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from raftkv.sim.check.file import check_history
from raftkv.sim.check.history import History, Status
from tests.http.gateway import Gateway
from tests.http.workload import ROUTES, STATUSES, Workload, numbers_in
from tests.seeds import BASE_SEED
from tests.system.cluster import Cluster, running
from tests.waiting import HANG_S, wait_until

CLIENTS = 6
SUCCESSES = 100
"""The requests that must succeed during and after each fault."""


class Run(Workload):
    """The workload with its faults. A fault that must cause an error is repeated until it has done so."""

    def __init__(self, cluster, gateways):
        super().__init__(gateways)
        self.cluster, self.rng = cluster, random.Random(BASE_SEED)
        self.threads, self.downtimes, self.faults = [], [], Counter()

    def record(self, rounds):
        cluster = self.cluster
        faults = [(self.stop_gateway, signal.SIGKILL), (self.stop_gateway, signal.SIGTERM), (self.pause_followers,)]
        faults += [(self.kill_leader, each) for each in (*cluster.groups.values(), cluster.coordinators)]
        faults += [(self.kill_leader, cluster.controllers)]
        with ThreadPoolExecutor(CLIENTS + 1) as pool:
            try:
                self.threads.append(pool.submit(self.watch, random.Random(self.rng.random())))
                self.catch_up(self.wait)
                self.threads += [pool.submit(self.work, random.Random(self.rng.random())) for _ in range(CLIENTS)]
                for _ in range(rounds):
                    for fault, *arguments in self.rng.sample(faults, len(faults)):
                        self.wait_for(SUCCESSES, lambda call: call.is_done)
                        self.move_shard()
                        fault(*arguments)
                self.wait_for(SUCCESSES, lambda call: call.is_done)
                assert (waited := cluster.ctl("wait")).code == 0, waited
                self.is_working = False
                self.wait(lambda: all(client.done() for client in self.threads[1:]))
                self.read_everything()
            finally:
                self.is_working = self.is_watching = False
        for thread in self.threads:
            thread.result()

    def wait(self, condition):
        """Wait for the condition. `result` raises the error of a thread that has failed, and is otherwise None."""
        wait_until(lambda: any(each.result() for each in self.threads if each.done()) or condition(), self.figures)

    def wait_for(self, count, matches):
        start = len(self.calls)
        self.wait(lambda: sum(map(matches, self.calls[start:])) >= count)

    def move_shard(self):
        """Start a migration, so that the next fault may interrupt it."""
        with self.cluster.admin() as admin:
            shard, gid = self.rng.choice(list(enumerate(admin.query().owners)))
            admin.move(shard, 3 - gid)
        self.faults["move"] += 1

    def stop_gateway(self, number):
        breaks = self.moves["broken"]
        while self.moves["broken"] == breaks:
            gateway, start_ns = self.watched, time.monotonic_ns()
            gateway.popen.send_signal(number)
            assert gateway.popen.wait(HANG_S) == (0 if number is signal.SIGTERM else -number)
            self.wait_for(SUCCESSES, lambda call: call.is_done)
            gateway.start()
            self.downtimes.append((gateway, start_ns, time.monotonic_ns()))
            self.faults[number.name] += 1

    def kill_leader(self, replicas):
        """A restart loses one replica's changes. The watcher then passes that point, so no reset is legitimate."""
        name = replicas[0].name.partition("-")[0]
        leader = self.cluster.leader_of(replicas, name)
        leader.kill()
        self.cluster.leader_of(replicas, name)
        self.wait_for(SUCCESSES, lambda call: call.is_done)
        leader.start()
        leader.wait_ready()
        self.catch_up(self.wait)
        self.faults[name] += 1

    def pause_followers(self):
        """The leader can't commit the writes that it has accepted (504), and then steps down and refuses more (503)."""
        start = len(self.calls)
        while not any(call.outcome == "504 outcome_unknown" for call in self.calls[start:]):
            with self.cluster.admin() as admin:
                gid = self.rng.choice(admin.query().owners)
            followers = set(self.cluster.groups[gid]) - {self.cluster.leader(gid)}
            for follower in followers:
                follower.signal(signal.SIGSTOP)
            self.wait_for(CLIENTS, lambda call: call.outcome.startswith("503") and bool(call.written_keys))
            for follower in followers:
                follower.signal(signal.SIGCONT)
            self.wait_for(SUCCESSES, lambda call: call.is_done)
            self.faults["pause"] += 1

    def read_everything(self):
        """Expose lost writes to the checkers, and require that the watcher ends with the store's state."""
        for key in {call.key for call in self.calls if call.key.startswith("h/r/")}:
            self.wait(lambda key=key: self.read("get", key))
        self.wait(lambda: self.read("snapshot", "h/l/"))
        self.catch_up(self.wait)
        self.wait(self.watcher_matches_store)  # a write with an unknown outcome may still be applied

    def watcher_matches_store(self):
        with self.cluster.client() as kv:
            stored = {key.decode(): (found.version, found.value.decode()) for key, found in kv.scan("h/")}
        return stored == {key: found for key, found in self.state.copy().items() if found[1]}

    def figures(self):
        outcomes = Counter(call.outcome for call in self.calls)
        unknown = sum(STATUSES[call.outcome] is Status.UNKNOWN for call in self.calls if call.written_keys)
        return (
            f"{len(self.calls)} requests, {unknown} writes with an unknown outcome: {dict(outcomes)}\n"
            f"faults: {dict(self.faults)}\nwatcher: {sum(map(len, self.batches))} changes, moves: {dict(self.moves)}"
        )


@pytest.fixture(scope="module", params=[1, pytest.param(8, marks=pytest.mark.release)], ids="rounds={}".format)
def run(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("history")
    with running(Cluster(folder, groups=2, coordinators=3)) as cluster:
        arguments = "--controllers", cluster.addresses, "--timeout", "1"
        with Gateway(folder, *arguments) as first, Gateway(folder, *arguments) as second:
            recorded = Run(cluster, [first, second])
            recorded.record(request.param)
    print(recorded.figures())
    return recorded


def check(calls):
    return check_history(History({}, [call.operation() for call in calls]), deadline_s=None)


def check_changes(calls, batches):
    """Match each change with the request that caused it. Deletes have no number, so they are counted."""
    writes = {(key, call.number): call for call in calls for key in call.written_keys}
    possible = {write for write, call in writes.items() if call.is_done or STATUSES[call.outcome] is Status.UNKNOWN}
    state, revisions, seen, deleted = {}, Counter(), set(), set()
    for batch in batches:
        earlier = revisions.copy()
        for change in batch:
            key, revision, shard, value = change["key"], change["revision"], change["shard"], change.get("value", "")
            assert earlier[shard] < revision >= revisions[shard], f"repeated or out of order: {change}"
            version, before = state.get(key, (0, ""))
            revisions[shard], state[key] = revision, (revision if value else 0, value)
            if change["event"] == "delete":
                deleted.add((key, version))
                continue
            is_counter = key.startswith("h/c/")
            write = key, int(value) - int(before or 0) if is_counter else numbers_in(value)[-1]
            assert write in possible and write not in seen, f"not written: {change}"
            seen.add(write)
            call = writes[write]
            assert call.allows(version), f"missed a change, or ignored the condition of {call}"
            assert is_counter or value == f"{'' if call.kind == 'put' else before}{call.number};", f"missed: {change}"
            if call.is_done and not call.txn:
                assert call.version == (int(value) if is_counter else revision), (call, change)
    deletes = [(key, writes[key, number]) for key, number in possible if writes[key, number].kind == "delete"]
    done = Counter(key for key, call in deletes if call.is_done)
    assert done <= Counter(key for key, _ in deleted) <= Counter(key for key, _ in deletes), "missed or extra deletes"
    for (key, number), call in writes.items():
        if call.is_done and call.kind == "delete":
            assert any(each == key and call.allows(version) for each, version in deleted), f"missed: {call}"
        elif call.is_done:
            assert (key, number) in seen, f"missed: {call}"


def test_history_is_linearizable_and_strictly_serializable(run):
    verdict = check(run.calls)
    assert verdict.passed, str(verdict)


def test_watcher_that_changes_gateways_sees_each_write_once_and_in_order(run):
    check_changes(run.calls, run.batches)


def test_connections_fail_only_while_their_gateway_is_down(run):
    for call in run.calls:
        if call.outcome in ("refused", "broken"):
            downtimes = [times for gateway, *times in run.downtimes if gateway is call.gateway]
            assert any(start_ns <= call.return_ns and call.call_ns <= end_ns for start_ns, end_ns in downtimes), call


def test_run_covers_every_fault_and_operation(run):
    assert run.faults.keys() == {"SIGKILL", "SIGTERM", "group1", "group2", "coordinator", "controller", "move", "pause"}
    assert run.moves["broken"] and run.moves["voluntary"]
    done = {(call.kind, call.gateway) for call in run.calls if call.is_done}
    assert done == {(kind, gateway) for kind in ROUTES for gateway in run.gateways}
    failed = {call.kind for call in run.calls if call.outcome == "412 condition_failed"}
    assert failed == {"put", "append", "delete", "txn"}


@pytest.mark.parametrize(("kind", "anomaly"), [("put", "phantom"), ("txn", "G1a")])
def test_applied_write_that_is_reported_as_503_is_rejected(run, kind, anomaly):
    read = {call.reply.body for call in run.calls if call.kind == "get" and call.is_done}
    writes = (call for call in run.calls if call.kind == kind and call.is_done and call.written_keys)
    victim = next(call for call in writes if call.txn or b"%d;" % call.number in read)
    calls = [replace(call, outcome="503 unavailable") if call is victim else call for call in run.calls]
    assert anomaly in {each.name for each in check(calls).anomalies}
    with pytest.raises(AssertionError, match="not written"):
        check_changes(calls, run.batches)


@pytest.mark.parametrize("kind", ["get", "snapshot"])
def test_stale_read_is_rejected(run, kind):
    reads = [call for call in run.calls if call.kind == kind and call.is_done]
    last = {call.key: call.reply.body for call in reads}
    old = next(call for call in reads if call.reply.body != last[call.key])
    stale = replace(old, number=0, call_ns=time.monotonic_ns(), return_ns=time.monotonic_ns())
    names = {each.name for each in check([*run.calls, stale]).anomalies}
    assert names & {
        "stale-read",
        "lost-write",
        "version-order",
        "not-linearizable",
        "G-single-realtime",
        "G2-realtime",
    }, names


@pytest.mark.parametrize(("copies", "message"), [(0, "missed|not written"), (2, "repeated")])
def test_missed_or_repeated_event_is_rejected(run, copies, message):
    done = {(call.key, call.version) for call in run.calls if call.kind == "put" and call.is_done}
    at = next(at for at, batch in enumerate(run.batches) if (batch[0]["key"], batch[0]["revision"]) in done)
    with pytest.raises(AssertionError, match=message):
        check_changes(run.calls, run.batches[:at] + [run.batches[at]] * copies + run.batches[at + 1 :])
