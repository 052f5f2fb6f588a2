"""Drill: two of a group's three replicas run on one host. `raftkv-ctl status` names the host and what depends on it."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.ports import free_port
from tests.system.cluster import Cluster, Process, running
from tests.waiting import wait_until

WARNING = (
    "losing host 127.0.0.2 would leave group 1 without a quorum and stop shards 0-9: it runs 1/0 and 1/1; "
    "move replicas to other hosts with `raftkv-ctl Replace GROUP/ID HOST:PORT`"
)


@pytest.mark.release
def test_status_names_the_host_that_runs_two_replicas(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, groups=0, controllers=1, options=("--zone", "c"))
    addresses = [f"127.0.0.{host}:{free_port()}" for host in (2, 2, 3)]
    peers = ",".join(f"{number}={address}" for number, address in enumerate(addresses))
    common = ["shardkv", "--gid", "1", "--peers", peers, "--controllers", cluster.addresses]
    cluster.groups[1] = [
        Process(f"group1-{number}", [*common, "--id", str(number), "--listen", address], address, tmp_path)
        for number, address in enumerate(addresses)
    ]
    with running(cluster):
        status = wait_until(lambda: (ran := cluster.ctl("status")).code == 0 and ran)
        strict = cluster.ctl("status", "--strict", "-o", "json")
    lines = status.out.decode().splitlines()
    assert f"WARNING: {WARNING}" in lines and lines[-1] == "healthy"
    shown = json.loads(strict.out)
    assert strict.code == 5 and WARNING in shown["warnings"]
    assert [replica["zone"] for replica in shown["replicas"]] == ["c", None, None, None]
