"""The rules by which nodes and leaders judge hangs, unreachable replicas and foreign seeds."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from raftkv.daemons.replica.reachability import _Finding, own_fault
from raftkv.node import seeds
from raftkv.node.directory import NodeFile
from raftkv.node.hangs import Activity, Silence, activity_of
from tests.waiting import wait_until


def seconds_until_hung(activity, *, is_starting=False, step_s=1):
    silence = Silence(0, is_starting=is_starting)
    return next((now_s for now_s in range(step_s, 1_000, step_s) if silence.verdict(activity(now_s), now_s)), None)


@pytest.mark.parametrize(
    ("activity", "running_s", "starting_s"),
    [
        (lambda now_s: Activity(0.0, False), 30, 120),
        (lambda now_s: Activity(0.0, True), None, None),
        (lambda now_s: Activity(now_s, True), 121, None),
        (lambda now_s: Activity(now_s // 10 / 100, False), None, None),
        (lambda now_s: None, None, None),
    ],
    ids=["asleep", "waits for a CPU or the disk", "spins", "works now and then", "unknown"],
)
def test_only_a_daemon_that_makes_no_progress_hangs(activity, running_s, starting_s):
    assert seconds_until_hung(activity) == running_s
    assert seconds_until_hung(activity, is_starting=True) == starting_s


def test_time_during_which_the_node_was_suspended_does_not_count():
    assert seconds_until_hung(lambda now_s: Activity(0.0, False), step_s=100) is None


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_activity_of_a_real_process():
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as process:
        try:
            wait_until(lambda: (each := activity_of(process.pid)).is_busy and each.cpu_s > 0)
            os.kill(process.pid, signal.SIGSTOP)
            wait_until(lambda: not activity_of(process.pid).is_busy)
        finally:
            process.kill()
    assert activity_of(process.pid) is None


@pytest.mark.parametrize(
    ("findings", "successors"),
    [
        ([("", ""), ("", "")], None),
        ([("", "no"), ("", "no")], [0, 1]),
        ([("", "no"), ("", "")], None),
        ([("no", "no"), ("", "no")], [1]),
        ([("no", "no"), ("no", "no")], None),
        ([("no", "", True), ("no", "", True)], [0, 1]),
        ([("no", ""), ("no", "")], None),
        ([("no", ""), ("no", "", True)], [1]),
        ([("no", "", True), ("no", "no", True)], None),
        ([("no", "no", True), ("no", ""), ("no", "", True), ("no", "", True)], [2, 3]),
        ([("no", ""), ("", "")], None),
        ([("", None), ("", None)], None),
    ],
    ids=[
        "well",
        "wrong record",
        "one bad resolver",
        "two wrong records",
        "no DNS",
        "own resolver",
        "records of both followers",
        "own resolver and a wrong record",
        "two resolvers of three",
        "two resolvers of five",
        "follower",
        "no answers",
    ],
)
def test_leader_hands_over_only_if_the_fault_is_its_own(findings, successors):
    verdict = own_fault([_Finding(member, *each) for member, each in enumerate(findings)])
    assert (verdict and verdict[0]) == successors


@pytest.mark.parametrize(
    ("answers", "is_refused"),
    [({"d:1": b"x"}, False), ({"B.:1": b"x"}, False), ({"b:1": b"x", "c:1": b"x"}, True),
     ({"b:1": b"x", "c:1": b"x", "d:1": b"own"}, False)],
)  # fmt: skip
def test_node_starts_unless_most_of_its_join_is_foreign(answers, is_refused):
    found = [seeds.Seed(*each) for each in answers.items()]
    problem = seeds.mismatch(found, ("a:1", "b:1", "c:1"), NodeFile(1, b"id", "a:1", b"own"), "data")
    assert (problem is not None) == is_refused
