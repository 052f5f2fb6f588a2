"""A rolling upgrade that skips a step harms nothing, and the new daemons tell the operator what to do."""

import asyncio
from contextlib import contextmanager, suppress
from functools import partial

import pytest

import raftkv
from raftkv.protocol.cluster_versions import FLOOR
from tests.compatibility.nodes import loopback_nodes
from tests.compatibility.old_release import CLUSTER_VERSIONS, VERSION
from tests.compatibility.procedure import NEW, Load, Operator, check_release, logs_of, release
from tests.nodes.cluster import supervised
from tests.system.cluster import Cluster, running
from tests.waiting import HANG_S, wait_until

pytestmark = pytest.mark.timeout(1200)

TOO_OLD = "0.5.0"
INSTALL_BASELINE = f"upgrade all daemons to {VERSION} and run its `raftkv-ctl upgrade` first, or stop all daemons"
RUN_UPGRADE = f"run `raftkv-ctl upgrade` with {raftkv.__version__}, or roll back and run it with {VERSION} first"
ELECTED = ": leader in term "


@contextmanager
def old_cluster(folder, clients):
    """Yield the operator of three machines that run `TOO_OLD`. The load has the SDKs of `clients`, and is idle."""
    cluster = Cluster(folder, coordinators=3, redis="plain")
    with running(cluster, join=False, environment=release(TOO_OLD)):
        operator = Operator(cluster, Load(cluster, versions=clients), None)
        for daemon in cluster.processes:
            daemon.wait_ready()
        operator.type(f"raftkv-ctl join 1:{','.join(daemon.address for daemon in cluster.groups[1])}", TOO_OLD)
        raised = f"the group is at cluster version {CLUSTER_VERSIONS[TOO_OLD]}"
        wait_until(lambda: all(raised in daemon.log() for daemon in cluster.processes))
        yield operator
        assert "Traceback" not in logs_of(cluster)


def install(operator, daemons, version):
    """Restart the daemons with another release, without waiting for a healthy cluster."""
    operator.stop(daemons)
    for daemon in daemons:
        daemon.start(environment=release(version))
    for daemon in daemons:
        daemon.wait_ready()
        check_release(daemon.pid, version)


def check_advice(status, daemons, advice):
    """Each daemon logs the advice, and `status()` is unhealthy and shows it."""
    for daemon in daemons:
        wait_until(lambda daemon=daemon: advice in daemon.log(), daemon.log)
    wait_until(lambda: (ran := status()).code == 5 and advice in ran.out.decode(), status, pause_s=1)


def test_upgrade_from_a_refused_release_is_rolled_back_under_load(tmp_path):
    with old_cluster(tmp_path, [TOO_OLD]) as operator:
        cluster, load, machine = operator.cluster, operator.load, operator.machines[0]
        with load.running():
            install(operator, machine, NEW)
            check_advice(lambda: operator.attempt("raftkv-ctl status"), machine, INSTALL_BASELINE)
            load.goes_on()
            assert {daemon.status()["level"] for daemon in machine} == {CLUSTER_VERSIONS[TOO_OLD]}
            operator.restart(machine, TOO_OLD)
            operator.stop(operator.machines[1])  # every majority now needs the replicas that were rolled back
            load.goes_on()
            operator.start(operator.machines[1], TOO_OLD)
        install(operator, cluster.processes, NEW)
        load.check_history()


def make_leader(cluster, replicas, number):
    """Transfer the leadership to a replica, and wait until it has won an election."""

    async def transfer(leader):
        async with raftkv.Controllers(cluster.controller_addresses, timeout_s=HANG_S) as client:
            with suppress(raftkv.RaftKVError):  # the leadership has moved meanwhile
                await client.transfer(leader.address, number)

    def has_led():
        asyncio.run(transfer(cluster.leader_of(replicas, replicas[0].name)))
        return replicas[number].log().count(ELECTED) > before

    before = replicas[number].log().count(ELECTED)
    wait_until(has_led, replicas[number].log, pause_s=1)


def test_baseline_below_the_floor_keeps_serving_until_the_upgrade_command(tmp_path):
    with old_cluster(tmp_path, [VERSION, NEW]) as operator:
        cluster, load = operator.cluster, operator.load
        groups = [cluster.controllers, cluster.coordinators, cluster.groups[1]]
        install(operator, cluster.processes, VERSION)
        with load.running():
            for number, machine in enumerate(operator.machines[:2]):
                install(operator, machine, NEW)
                check_advice(lambda: operator.attempt("raftkv-ctl status"), machine, RUN_UPGRADE)
                for replicas in groups:
                    make_leader(cluster, replicas, number)
                load.goes_on()
                assert {daemon.status()["level"] for daemon in cluster.processes} == {CLUSTER_VERSIONS[TOO_OLD]}
            operator.type("raftkv-ctl upgrade", NEW)
            operator.wait_until_healthy()
            assert {daemon.status()["level"] for daemon in cluster.processes} == {FLOOR.number}
            operator.stop(operator.machines[2])
            load.goes_on()
        load.check_history()


@pytest.mark.release
def test_upgrade_of_a_node_from_a_refused_release_is_rolled_back_under_load(tmp_path):
    with supervised(loopback_nodes(tmp_path, 3, ["--election-timeout", "1"])) as cluster:
        node, load = cluster.nodes[0], Load(cluster, versions=[TOO_OLD])

        def restart(nodes, version):
            assert [each.terminate() for each in nodes] == [0] * len(nodes)
            cluster.start(nodes, version)

        def wait_until_healthy():
            status = partial(cluster.attempt, TOO_OLD, "raftkv-ctl status")
            wait_until(lambda: status().code == 0, status, pause_s=1)

        cluster.start(cluster.nodes, TOO_OLD)
        cluster.type(TOO_OLD, "raftkv-ctl init --groups 1 --shards 4")
        wait_until_healthy()
        directories = cluster.directories()
        with load.running():
            restart([node], NEW)
            check_advice(lambda: cluster.attempt(NEW, "raftkv-ctl status"), [node], INSTALL_BASELINE)
            load.goes_on()
            restart([node], TOO_OLD)
            wait_until_healthy()
            cluster.type(TOO_OLD, "raftkv-ctl verify")
            load.goes_on()
        assert cluster.directories() == directories
        restart(cluster.nodes, NEW)
        cluster.wait_healthy()
        load.check_history()
