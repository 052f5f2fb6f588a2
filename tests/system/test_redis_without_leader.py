"""What Redis clients send while a group has no leader: they hear so, and nothing is done late."""

from __future__ import annotations

import time
from pathlib import Path

import hiredis
import pytest

from tests.system.cluster import Cluster, running
from tests.system.resp import Resp, packed
from tests.waiting import wait_until


@pytest.mark.release
def test_a_command_does_not_outlive_its_client(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, groups=1, controllers=1, redis="plain")) as cluster:
        staying, *others = cluster.groups[1]
        with Resp(staying.redis_port) as patient:
            assert patient.ask("INCR", "n") == 1
            for process in others:
                process.kill()
            wait_until(lambda: staying.status()["state"] not in ("leader", "follower"))

            answer = patient.ask("INCR", "n")
            assert isinstance(answer, hiredis.ReplyError) and str(answer).startswith("CLUSTERDOWN"), answer

            impatient = [Resp(staying.redis_port) for _ in range(10)]
            for number, resp in enumerate(impatient):
                resp.send(packed("INCR", "n") if number % 2 else packed("MULTI") + packed("INCR", "n") + packed("EXEC"))
            time.sleep(1)
            for resp in impatient:
                resp.close()
            wait_until(lambda: b"connected_clients:1\r" in patient.ask("INFO", "clients"))
            for process in others:
                process.start()
            cluster.leader(1)
            wait_until(lambda: patient.ask("GET", "n") == b"1")
            assert patient.ask("INCR", "n") == 2
            time.sleep(1)
            assert patient.ask("GET", "n") == b"2"
