"""A local cluster whose replicas lose their data, come and go."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv.cli.ctl.members import ReplicaName
from raftkv.cli.exit_codes import UsageError
from raftkv.cli.tools.local.members import new_process
from raftkv.cli.tools.local.state import add_groups, add_metrics, add_redis, new_state
from tests.cli.clusters import LocalCluster, Ran, local_up, run


@pytest.mark.release
def test_one_more_process_gets_ports_that_are_free() -> None:
    state = new_state(2, 3, 10, 20_000)
    add_metrics(state)
    add_redis(state)
    added = new_process(state, ReplicaName("1", 3))
    assert (added.name, added.addr) == ("group-1-3", "127.0.0.1:20026")
    assert (added.metrics, added.redis) == ("127.0.0.1:20152", "127.0.0.1:20086")
    assert [process.name for process in state.processes][3:8] == [f"group-1-{n}" for n in range(4)] + ["group-2-0"]
    assert new_process(state, ReplicaName("controller", 7)).addr == "127.0.0.1:20003"
    state.processes.remove(added)
    assert new_process(state, ReplicaName("2", 5)).addr == added.addr
    for number in range(3, 9):
        new_process(state, ReplicaName("coordinator", number))
    with pytest.raises(UsageError, match="all 9 ports reserved for this kind of replica are in use"):
        new_process(state, ReplicaName("coordinator", 9))
    with pytest.raises(UsageError, match="there is no group 3"):
        new_process(state, ReplicaName("3", 0))


@pytest.mark.release
def test_one_more_group_gets_ports_that_are_free() -> None:
    state = new_state(2, 3, 10, 20_000)
    add_redis(state)
    new_process(state, ReplicaName("1", 3))
    assert add_groups(state, 4) == [3, 4]
    assert state.groups == 4
    assert [process.name for process in state.processes][10:16] == [f"group-{g}-{n}" for g in (3, 4) for n in range(3)]
    assert state.addresses_of(4) == ["127.0.0.1:20030", "127.0.0.1:20031", "127.0.0.1:20032"]
    assert len({process.redis for process in state.processes if process.gid}) == 13
    with pytest.raises(ValueError, match="all 60 ports"):
        add_groups(state, 40)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with local_up(tmp_path_factory.mktemp("cluster"), "--groups", "1", "--coordinators", "1") as cluster:
        assert cluster.kv("put", "k", "v").code == 0
        yield cluster


def local(cluster: LocalCluster, *words: str) -> Ran:
    return run("raftkv", "local", *words, "--data-dir", str(cluster.data_dir))


@pytest.mark.release
def test_up_gives_lost_replicas_their_data_back(cluster: LocalCluster) -> None:
    for role, gid in (("controller", None), ("shardkv", 1)):
        cluster.kill(cluster.processes(role=role, gid=gid, id=1)[0])
    shutil.rmtree(cluster.data_dir / "controller-1")
    shutil.rmtree(cluster.data_dir / "group-1-1")
    said = cluster.up().err
    assert "whose data directory is empty, replaces controller/1\n" in said
    assert "whose data directory is empty, replaces 1/1\n" in said
    cluster.wait_healthy()
    assert cluster.up().err == ""


@pytest.mark.release
def test_add_and_remove(cluster: LocalCluster) -> None:
    added = local(cluster, "add", "1/3")
    assert (added.code, added.out) == (0, b""), added.err
    assert "joins group 1: afterwards 1 of the 4 replicas may be down" in added.err
    assert [row["id"] for row in cluster.processes(gid=1)] == [0, 1, 2, 3]
    assert cluster.ctl("remove", "1/3").code == 0
    refused = local(cluster, "up")
    assert (refused.code, "`raftkv local remove 1/3` removes it" in refused.err) == (1, True), refused.err
    assert local(cluster, "remove", "1/3").code == 0
    assert local(cluster, "add", "1/3").code == 0
    removed = local(cluster, "remove", "1/0")
    assert removed.code == 0, removed.err
    assert [row["id"] for row in cluster.processes(gid=1)] == [1, 2, 3]
    assert not (cluster.data_dir / "group-1-0").exists()
    cluster.wait_healthy()
    assert cluster.kv("get", "k").out == b"v\n"
    for process in cluster.processes():
        cluster.kill(process)
    cluster.up()
    assert cluster.kv("get", "k").out == b"v\n"
    unknown = local(cluster, "remove", "1/0")
    assert (unknown.code, unknown.err) == (
        2,
        "raftkv: local remove: there is no 1/0; `raftkv local status` lists the replicas\n",
    )


@pytest.mark.release
def test_a_group_of_one_gets_a_second_replica_and_loses_the_first(cluster: LocalCluster) -> None:
    for change in (("add", "coordinator/1"), ("remove", "coordinator/0")):
        changed = local(cluster, *change)
        assert changed.code == 0, changed.err
    refused = local(cluster, "remove", "coordinator/1")
    assert refused.code == 1
    assert "is the last one that has the data" in refused.err
    cluster.up()
    cluster.wait_healthy()


@pytest.mark.release
def test_a_group_without_a_majority_is_not_begun_anew(cluster: LocalCluster) -> None:
    """Its lost replicas wait, and what the last one has isn't overwritten."""
    lost = cluster.processes(gid=1)[:2]
    for process in lost:
        cluster.kill(process)
        shutil.rmtree(cluster.data_dir / f"group-1-{process['id']}")
    failed = run("raftkv", "local", "up", "--data-dir", str(cluster.data_dir))
    assert failed.code == 1
    assert "has lost its data, and too few other replicas of its group still have theirs: restore" in failed.err
    sick = cluster.ctl("status")
    assert (sick.code, b"nobody can admit it without a majority" in sick.out) == (5, True)


@pytest.mark.release
def test_more_groups_join_a_running_cluster(tmp_path: Path) -> None:
    with local_up(tmp_path, "--groups", "1", "--replicas", "1", "--coordinators", "0") as cluster:
        assert cluster.kv("put", "k", "v").code == 0
        assert local(cluster, "up", "--groups", "3", "--base-port", "1024").code == 2
        assert local(cluster, "up").code == 0, "what was refused is forgotten"
        grown = local(cluster, "up", "--groups", "3")
        assert grown.code == 0, grown.err
        assert "adding 2 groups and rebalancing" in grown.err
        assert b"Groups:map[1:[" in cluster.ctl("query", "-o", "plain").out
        assert b" 3:[" in cluster.ctl("query", "-o", "plain").out
        assert cluster.kv("get", "k").out == b"v\n"
        assert local(cluster, "up", "--groups", "3").err == ""
        assert cluster.ctl("leave", "3").code == 0
        assert local(cluster, "up").code == 0
        assert b" 3:[" not in cluster.ctl("query", "-o", "plain").out, "a group that has left stays away"
