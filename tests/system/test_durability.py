"""kill -9, restart, wipe, catch up: nothing acknowledged is lost, nothing applied twice."""

from __future__ import annotations

import os
import random
import shutil
import signal
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from raftkv.client.blocking.clients import SyncRaftKV
from raftkv.protocol.errors import OutcomeUnknown, RaftKVError
from raftkv.protocol.member_messages import MemberOp
from tests.ports import free_port
from tests.system.cluster import Cluster, Process, running
from tests.waiting import HANG_S, wait_until


class Appender(threading.Thread):
    """One client that appends numbered tokens to its own key until told to stop."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        super().__init__(name=f"appender-{number}", daemon=True)
        self.cluster = cluster
        self.number = number
        self.key = b"appender-%d" % number
        self.acknowledged: list[int] = []
        self.unknown: list[int] = []
        self.failure: BaseException | None = None
        self._stop_asked = threading.Event()

    def run(self) -> None:
        try:
            with SyncRaftKV(self.cluster.controller_addresses, timeout_s=HANG_S) as client:
                for step in range(1_000_000):
                    if self._stop_asked.wait(0.02):
                        return
                    try:
                        client.append(self.key, b"%d " % step)
                        self.acknowledged.append(step)
                    except OutcomeUnknown:
                        self.unknown.append(step)
        except BaseException as error:
            self.failure = error

    def finish(self) -> None:
        self._stop_asked.set()
        self.join(HANG_S)
        assert not self.is_alive(), f"{self.name} hangs"
        if self.failure is not None:
            raise self.failure


def check_appends(cluster: Cluster, appenders: list[Appender]) -> None:
    """Every acknowledged append once and in order; of the unknown ones at most once."""
    with cluster.client() as client:
        for appender in appenders:
            found = client.get(appender.key)
            tokens = [int(token) for token in found.value.split()] if found is not None else []
            assert len(tokens) == len(set(tokens)), f"{appender.name}: applied twice"
            assert tokens == sorted(tokens), f"{appender.name}: out of order"
            missing = set(appender.acknowledged) - set(tokens)
            assert not missing, f"{appender.name}: acknowledged and lost: {sorted(missing)[:10]}"
            phantoms = set(tokens) - set(appender.acknowledged) - set(appender.unknown)
            assert not phantoms, f"{appender.name}: never sent: {sorted(phantoms)[:10]}"


def wait_for_appends(appenders: list[Appender], count: int = 10) -> None:
    """Until each appender has `count` more acknowledged appends, or has failed."""
    wanted = {appender: len(appender.acknowledged) + count for appender in appenders}
    wait_until(lambda: all(each.failure or len(each.acknowledged) >= wanted[each] for each in appenders))


def storm(cluster: Cluster, rounds: int, seed: int, *, clients: int = 6) -> None:
    """Kill, stop and restart single replicas at random under load; everything runs again at the end."""
    rng = random.Random(seed)
    appenders = [Appender(cluster, number) for number in range(clients)]
    for appender in appenders:
        appender.start()
    for _ in range(rounds):
        victims = [rng.choice(group) for group in [cluster.controllers, *cluster.groups.values()] if rng.random() < 0.7]
        how = rng.choice(["kill", "kill", "pause", "terminate"])
        for victim in victims:
            if how == "kill":
                victim.kill()
            elif how == "pause":
                victim.signal(signal.SIGSTOP)
            else:
                assert victim.terminate() == 0
        wait_for_appends(appenders, rng.randrange(1, 30))
        for victim in victims:
            if how == "pause":
                victim.signal(signal.SIGCONT)
            else:
                victim.start()
        wait_for_appends(appenders, rng.randrange(10, 30))
    for appender in appenders:
        appender.finish()
    check_appends(cluster, appenders)


@pytest.mark.long
def test_kill_9_of_one_replica_in_every_group_and_of_everything(folder: Path) -> None:
    with running(Cluster(folder, groups=2)) as cluster:
        appenders = [Appender(cluster, number) for number in range(4)]
        for appender in appenders:
            appender.start()
        wait_for_appends(appenders)
        for victim in (cluster.leader(1), cluster.leader(2), cluster.leader(0)):
            victim.kill()
        wait_for_appends(appenders)
        for appender in appenders:
            appender.finish()
        check_appends(cluster, appenders)
        for process in cluster.processes:
            process.kill()
        for process in cluster.processes:
            process.start()
        cluster.wait_serving()
        check_appends(cluster, appenders)


@pytest.mark.release
def test_a_short_storm(folder: Path) -> None:
    with running(Cluster(folder, groups=2, options=["--snapshot-entries", "50"])) as cluster:
        storm(cluster, 5, seed=1)


@pytest.mark.release
@pytest.mark.parametrize("seed", [2, 3])
def test_a_long_storm(folder: Path, seed: int) -> None:
    print(f"seed {seed}")
    with running(Cluster(folder, groups=2, options=["--snapshot-entries", "500"])) as cluster:
        storm(cluster, 40, seed=seed)


@pytest.mark.release
def test_a_follower_catches_up_by_snapshot_while_writes_go_on(folder: Path) -> None:
    options = ["--snapshot-bytes", "20000"]
    with running(Cluster(folder, controllers=1, options=options)) as cluster:
        victim = cluster.follower(1)
        last_there = victim.status()["last_index"]
        victim.kill()
        with cluster.client() as client:
            for number in range(300):
                client.put(b"before%d" % number, b"x" * 1000)
            leader = cluster.leader(1)
            last_before = leader.status()["last_index"]
            wait_until(lambda: all(p.status()["first_index"] > last_there + 1 for p in cluster.groups[1] if p.running))
            appender = Appender(cluster, 0)
            appender.start()
            victim.start()
            wait_caught_up(victim, last_before)
            assert victim.status()["snapshots_installed"] >= 1
            wait_for_appends([appender], 1)
            appender.finish()
            # What it caught up with counts: without the other follower it is the majority.
            other = next(p for p in cluster.groups[1] if p not in (victim, leader))
            other.kill()
            client.put(b"after", b"y")
            leader.kill()
            other.start()
            check_appends(cluster, [appender])
            for number in range(300):
                found = client.get(b"before%d" % number)
                assert found is not None and found.value == b"x" * 1000


def wait_caught_up(process: Process, index: int) -> None:
    def has_applied() -> bool:
        with suppress(RaftKVError, OSError):
            return process.status().get("applied_index", 0) >= index
        return False

    wait_until(has_applied, process.log)


@pytest.mark.release
def test_a_wiped_directory_waits_to_be_admitted(folder: Path) -> None:
    with running(Cluster(folder, controllers=1)) as cluster, cluster.client() as client:
        client.put(b"k", b"v")
        victim = cluster.follower(1)
        replica_id = cluster.groups[1].index(victim)
        victim.kill()
        shutil.rmtree(victim.data_dir)
        victim.start()
        victim.wait_ready()
        client.put(b"k", b"w")
        wait_until(lambda: "waits to be admitted" in victim.log())
        assert f"`raftkv-ctl replace 1/{replica_id} {victim.address}` lets the daemon there in" in victim.log()
        assert victim.status()["state"] == "unformed" and dict(victim.status()["not_ready"])["formed"]
        # It does not vote: with one more replica gone there is no majority, so nothing is acknowledged.
        other = next(process for process in cluster.groups[1] if process not in (victim, cluster.leader(1)))
        other.kill()
        with cluster.client(timeout_s=3) as hasty, pytest.raises(Exception, match=r".+"):
            hasty.put(b"k", b"x")
        other.start()
        with cluster.admin() as admin:
            admin.change_members("shardkv", 1, MemberOp.REPLACE, replica_id)
        wait_caught_up(victim, cluster.leader(1).status()["commit_index"])


@pytest.mark.release
def test_a_copy_of_a_directory_that_is_in_use_is_refused(folder: Path) -> None:
    with running(Cluster(folder, controllers=1)) as cluster:
        victim = cluster.follower(1)
        victim.kill()
        address = f"127.0.0.1:{free_port()}"
        arguments = [address if word == victim.address else word for word in victim.arguments]
        twin = Process("twin", arguments, address, folder)
        shutil.copytree(victim.data_dir, twin.data_dir)
        victim.start()
        victim.wait_ready()
        twin.start()
        try:
            assert twin.wait() == os.EX_CONFIG
            last_line = twin.last_words()
            assert f"its data directory is a copy of the one in use by the process at {victim.address}" in last_line
            assert victim.running
        finally:
            twin.kill()


@pytest.mark.release
def test_an_old_directory_brought_back_is_refused(folder: Path) -> None:
    with running(Cluster(folder, controllers=1, stable_leaders=True)) as cluster, cluster.client() as client:
        client.put(b"k", b"v")
        leader = cluster.leader(1)
        victim = cluster.follower(1)
        victim.kill()
        shutil.copytree(victim.data_dir, folder / "old")
        victim.start()
        for number in range(50):
            client.put(b"k%d" % number, b"v")
        index = leader.status()["last_index"]
        # A replica may apply before its own fsync, so only the leader knows what the disk has acknowledged.
        wait_until(lambda: leader.status()["peers"][victim.name.rpartition("-")[2]]["match"] >= index)
        victim.kill()
        shutil.rmtree(victim.data_dir)
        shutil.copytree(folder / "old", victim.data_dir)
        assert cluster.leader(1) is leader
        victim.start()
        assert victim.wait() == os.EX_CONFIG
        assert "must be replaced" in victim.last_words()


@pytest.mark.long
def test_a_paused_leader_serves_no_stale_read(folder: Path) -> None:
    with running(Cluster(folder, controllers=1)) as cluster, cluster.client() as client:
        client.put(b"k", b"old")
        for turn in range(3):
            leader = cluster.leader(1)
            leader.signal(signal.SIGSTOP)
            value = b"new%d" % turn
            client.put(b"k", value)
            leader.signal(signal.SIGCONT)
            for _ in range(5):
                found = client.get(b"k")
                assert found is not None and found.value == value
            with cluster.client() as fresh:
                found = fresh.get(b"k")
                assert found is not None and found.value == value


def test_sigterm_hands_over_and_exits_0(folder: Path) -> None:
    with running(Cluster(folder, controllers=1)) as cluster:
        appender = Appender(cluster, 0)
        appender.start()
        for _ in range(3):
            leader = cluster.leader(1)
            assert leader.terminate() == 0
            assert "Traceback" not in leader.log()
            leader.start()
            cluster.leader(1)
        appender.finish()
        assert not appender.unknown
        check_appends(cluster, [appender])


@pytest.mark.long
def test_a_second_sigterm_ends_at_once(folder: Path) -> None:
    with running(Cluster(folder, groups=0, controllers=1), join=False) as cluster:
        (last,) = cluster.controllers
        last.wait_ready()
        last.signal(signal.SIGSTOP)  # both signals are pending when it goes on
        last.signal(signal.SIGTERM)
        last.signal(signal.SIGINT)
        last.signal(signal.SIGCONT)
        last.wait()
        assert "second signal; exiting immediately" in last.log()
