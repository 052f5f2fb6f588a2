"""Callers that limit each call fail over from a silent leader. client/rpc/test_failover.py has the exact times."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.system.cluster import Cluster
from tests.waiting import HANG_S


@pytest.fixture
def cluster(tmp_path):
    cluster = Cluster(tmp_path, groups=1, controllers=1, coordinators=0)
    try:
        yield cluster.start()
    finally:
        cluster.stop()


@pytest.mark.parametrize(
    "style", ["signals", *(pytest.param(each, marks=pytest.mark.release) for each in ("asyncio", "gevent", "threads"))]
)
def test_callers_with_deadlines_reach_the_new_leader(cluster, style):
    """`-rP` prints how long after the election each caller was served."""
    command = [sys.executable, Path(__file__).with_name("deadlines.py"), style]
    environment = {**os.environ, "RAFTKV_CONTROLLERS": cluster.addresses, "RAFTKV_TIMEOUT": str(HANG_S)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env=environment, start_new_session=True, **pipes) as callers:
        assert callers.stdout.readline() == "ready\n"
        leader = cluster.leader(1)
        try:
            print(leader.pid, file=callers.stdin, flush=True)
            cluster.leader_of([each for each in cluster.groups[1] if each is not leader], "group 1")
            elected_s = time.monotonic()
            served = json.loads(callers.communicate(timeout=HANG_S)[0])
        finally:
            leader.signal(signal.SIGCONT)
            if callers.poll() is None:
                os.killpg(callers.pid, signal.SIGKILL)
    print({caller: round(at_s - elected_s, 2) for caller, at_s in served.items()})
    assert len(served) == 14 and callers.returncode == 0
