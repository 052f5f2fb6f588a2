"""The life of a cluster of nodes, with the manual's commands. The steps share one cluster, and each ends with balanced
nodes.

The nodes have the default election timeout, so don't run it beside other clusters.
"""

import time
from functools import partial
from pathlib import Path

import pytest

from tests.nodes.cluster import NodeCluster, supervised
from tests.nodes.drill import STORAGE_OPTIONS, Drill
from tests.nodes.network import private_network
from tests.waiting import wait_until

pytestmark = pytest.mark.cluster


@pytest.mark.release
@pytest.mark.timeout(1800)
def test_cluster_grows_repairs_itself_and_shrinks_under_load(tmp_path: Path) -> None:
    with private_network(5) as network:
        cluster = NodeCluster(tmp_path, [f"{host}:7000" for host in network.hosts], STORAGE_OPTIONS)
        with supervised(cluster):
            drill, (a, b, c, d, e) = Drill(network, cluster), cluster.nodes
            start_s = time.monotonic()
            drill.create()
            print(f"\n{'create three nodes':<28}{time.monotonic() - start_s:6.1f} s")
            with drill.load.running():
                with drill.step("add two nodes", is_planned=True):
                    drill.power_on(d, e)
                with drill.step("scale up", is_planned=True):
                    drill.scale(3)
                with drill.step("reboot one", is_planned=False):
                    drill.reboot(b)
                with drill.step("partition two of five", is_planned=False):
                    drill.partition(c, e)
                with drill.step("return after replacement", is_planned=False):
                    drill.return_after_replacement(b)
                with drill.step("destroy one", is_planned=False):
                    drill.destroy(c)
                with drill.step("damage a table", is_planned=False):
                    drill.damage_table()
                with drill.step("decommission one", is_planned=True):
                    drill.decommission(a)
                with drill.step("kill all and restart", is_planned=False):
                    drill.restart_all()
                with drill.step("scale down", is_planned=True):
                    drill.scale(2)
            print(cluster.ctl("nodes"))
            cluster.ctl("verify")
            status = partial(cluster.run, "raftkv-ctl", "status")
            wait_until(lambda: status().code == 0, lambda: status().out.decode())
