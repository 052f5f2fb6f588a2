"""The commands of raftkv-ctl against in-memory controllers, and the problems that Status reports."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftkv.cli.ctl.status.command import cluster_health
from raftkv.cli.exit_codes import ExitCode, UsageError
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.errors import Unavailable
from tests.cli.ctl.rig import run
from tests.cli.ctl.statuses import COMMON, CONTROLLERS, answer, health, healthy, members
from tests.cli.fakes import FakeControllers, Shell

INTEGER_MAX = (1 << 63) - 1


@pytest.mark.parametrize(
    ("line", "call"),
    [
        ("join 1:h:1,h:2 2:[::1]:3", ("join", {1: ["h:1", "h:2"], 2: ["[::1]:3"]})),
        ("join 1:h:1 --no-wait", ("join", {1: ["h:1"]})),
        ("leave 1,2 3", ("leave", [1, 2, 3])),
        ("move 9 -1", ("move", (9, -1))),
    ],
)
def test_shard_map_changes_are_sent_to_the_controllers(line: str, call: tuple[str, Any]) -> None:
    shell = Shell("raftkv-ctl")
    assert run(shell, line) == (ExitCode.DONE, "OK\n")
    assert next(made for made in shell.fakes.controllers_client.calls if made[0] != "query") == call


def test_forced_leave_of_the_last_group_reports_the_lost_shards(capsys: pytest.CaptureFixture[str]) -> None:
    shell = Shell("raftkv-ctl")
    client = shell.fakes.controllers_client = FakeControllers(ShardMap(3, (1, 1, 2, 2), {1: ("h:1",), 2: ("h:2",)}))
    assert run(shell, "leave 1 --force --no-wait") == (ExitCode.DONE, "OK\n")
    assert capsys.readouterr().err == ""
    assert run(shell, "leave 1,2 --force --no-wait")[0] is ExitCode.DONE
    assert (
        capsys.readouterr().err
        == "raftkv-ctl: shards 0-3 were declared lost, with all their data and any retention rules\n"
    )
    assert [call for call in client.calls if call[0] != "query"] == [
        ("leave by force", [1]),
        ("leave by force", [1, 2]),
    ]


def test_query_prints_the_requested_configuration() -> None:
    shell = Shell("raftkv-ctl")
    expected = "Config #0: {Num:0 Shards:[0 0 0 0 0 0 0 0 0 0] Groups:map[]}\n"
    assert run(shell, "query") == (ExitCode.DONE, expected)
    assert run(shell, "QUERY 5")[0] is ExitCode.DONE
    assert shell.fakes.controllers_client.calls == [("query", None), ("query", 5)]


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("join 1", "Join: 1 is not GID:HOST:PORT,HOST:PORT,…, nor the gid of a group that has left"),
        ("join 1:", "Join: group 1: address '' is not HOST:PORT"),
        ("join 1:h", "Join: group 1: address 'h' is not HOST:PORT"),
        ("join 1:h:1,", "Join: group 1: address '' is not HOST:PORT"),
        ("join x:h:1", "GID: 'x' is not a whole number"),
        ("join 1:h:1,h:1", "Join: group 1 lists an address twice"),
        ("join 1:h:1 1:h:2", "Join: group 1 is listed twice"),
        ("leave 1,", "GID: '' is not a whole number"),
        ("leave 1,1", "Leave: a group is listed twice"),
        (
            "move 1 99999999999999999999",
            f"GID: 99999999999999999999 is out of range: it must be between {-INTEGER_MAX} and {INTEGER_MAX}",
        ),
        ("move 1.5 1", "SHARD: '1.5' is not a whole number"),
        ("query -2", f"NUM: -2 is out of range: it must be between -1 and {INTEGER_MAX}"),
        ("join", "Join needs more arguments: usage: Join GID:ADDR,ADDR,… … [--no-wait]"),
    ],
)
def test_invalid_arguments_are_refused_before_anything_is_sent(line: str, complaint: str) -> None:
    shell = Shell("raftkv-ctl")
    with pytest.raises(UsageError) as caught:
        run(shell, line)
    assert str(caught.value) == complaint
    assert shell.fakes.controllers_client.calls == []


def test_healthy_cluster_has_no_problems() -> None:
    shown = health(healthy())
    assert shown.problems == []
    assert [(replica.role, replica.gid, replica.replica) for replica in shown.replicas] == [
        *(("controller", None, replica) for replica in range(3)),
        *(("shardkv", 1, replica) for replica in range(3)),
    ]
    assert {(shard.gid, shard.state) for shard in shown.shards} == {(1, "serving")}


def test_unresponsive_replica_is_reported_as_down() -> None:
    fake = healthy()
    del fake.statuses["g1:2"]
    shown = health(fake)
    assert shown.problems == ["group 1: the replica at g1:2 is down"]
    down = next(replica for replica in shown.replicas if replica.state == "down")
    assert (down.replica, down.address) == (1, "g1:2")  # its peers know its id


def test_silent_and_lagging_followers_are_reported() -> None:
    fake = healthy()
    rows = {
        "1": {"addr": "g1:2", "match": 3, "last_heard_ms_ago": 30_000, "behind_ms": 29_000},
        "2": {"addr": "g1:3", "match": 3, "last_heard_ms_ago": 40, "behind_ms": 29_000},
    }
    fake.statuses["g1:1"] = {**fake.statuses["g1:1"], "peers": rows}
    assert health(fake).problems == [
        "group 1: the leader hasn't heard the replica at g1:2 for 30 s; its log may say why",
        "group 1: the replica at g1:3 has lacked what is committed for 29 s",
    ]
    del fake.statuses["g1:2"]
    assert "group 1: the replica at g1:2 is down" in health(fake).problems, "a replica that is down is reported as such"


@pytest.mark.parametrize(
    ("state", "not_ready", "applied", "is_problem"),
    [
        ("replicate", [["caught_up", "not since it started"]], 3, True),
        ("snapshot", [], 3, True),
        ("replicate", [], 3, False),
        ("replicate", [["caught_up", "its probe is in flight"]], 10, False),
    ],
)
def test_follower_that_is_catching_up_is_reported(
    state: str, not_ready: list[list[str]], applied: int, is_problem: bool
) -> None:
    fake = healthy()
    rows = {"1": {"addr": "g1:2", "match": 3, "state": state, "last_heard_ms_ago": 40, "behind_ms": 100}}
    fake.statuses["g1:1"] = {**fake.statuses["g1:1"], "peers": rows}
    fake.statuses["g1:2"] = {**answer(1, 1, "follower", applied=applied), "not_ready": not_ready}
    problem = "group 1: the replica at g1:2 is catching up, 7 entries behind; stop no other replica yet"
    assert health(fake).problems == ([problem] if is_problem else [])


def test_controllers_are_discovered_from_one_address() -> None:
    shown = asyncio.run(cluster_health(healthy(), ("g0:2",), 5))
    assert shown.problems == []
    assert [replica.address for replica in shown.replicas if replica.gid is None] == ["g0:2", "g0:1", "g0:3"]


def test_coordinators_are_checked() -> None:
    """Their addresses come from the controller with the highest applied index."""
    fake = healthy()
    registered = [[1, ["t:1", "t:2"]]]
    fake.statuses["g0:2"] = {**answer(0, 1, "follower", applied=9), "coordinators": [[1, ["t:9"]]]}
    fake.statuses["g0:1"] = {**answer(0, 0, "leader"), "coordinators": registered}
    members = {"members": {"0": "t:1", "1": "t:2"}}
    fake.statuses["t:1"] = {**answer(0, 0, "leader"), "gid": 1, **members}
    fake.statuses["t:2"] = {**answer(0, 1, "follower", applied=8), "gid": 1, **members}
    shown = health(fake)
    assert shown.problems == []
    found = [(replica.replica, replica.lag) for replica in shown.replicas if replica.role == "coordinator"]
    assert found == [(0, 0), (1, 2)]
    del fake.statuses["t:1"]
    assert health(fake).problems == [
        "the coordinators: the replica at t:1 is down",
        "the coordinators: no leader",
    ]
    notice = "the coordinators: no majority; restart the replicas, or see `raftkv manual recovery`"
    assert notice in health(fake).notices


EMPTY = {"state": "unformed", "admission": "it waits to be admitted"}


@pytest.mark.parametrize(("gid", "name"), [(0, "the controllers"), (1, "group 1")])
@pytest.mark.parametrize(
    ("replicas", "is_lost"),
    [
        ([{}, None, None], True),
        ([{}, EMPTY, EMPTY], True),
        ([EMPTY, EMPTY, EMPTY], True),
        ([{}, {}, None], False),
        ([{"state": "leader"}, None, None], False),
        ([{"state": "unformed"}, {"state": "unformed"}, None], False),
    ],
    ids=["two down", "two empty", "all empty", "election", "followers unreachable from here", "bootstrap"],
)
def test_a_group_without_a_majority_points_to_disaster_recovery(
    gid: int, name: str, replicas: list[dict[str, str] | None], is_lost: bool
) -> None:
    fake = healthy()
    for replica, changes in enumerate(replicas):
        del fake.statuses[f"g{gid}:{replica + 1}"]
        if changes is not None:
            fake.statuses[f"g{gid}:{replica + 1}"] = {**answer(gid, replica, "follower"), **changes}
    pointers = [notice for notice in health(fake).notices if "recovery" in notice]
    assert pointers == [f"{name}: no majority; restart the replicas, or see `raftkv manual recovery`"] * is_lost


def test_group_without_a_leader_is_reported() -> None:
    fake = healthy()
    fake.statuses["g1:1"] = answer(1, 0, "candidate", term=7)
    shown = health(fake)
    assert shown.problems == ["group 1: no leader"]
    assert {replica.lag for replica in shown.replicas if replica.gid == 1} == {None}
    assert {shard.state for shard in shown.shards} == {"unknown"}


def test_unformed_replica_is_reported() -> None:
    fake = healthy()
    unformed = {**COMMON, "role": "shardkv", "state": "unformed", "term": 0, "waits_for": [0, 2], "shards": []}
    fake.statuses["g1:2"] = {"gid": 1, "replica": 1, "address": "g1:2", "members": members(1), **unformed}
    shown = health(fake)
    assert shown.problems == ["group 1: the replica at g1:2 is no member; it waits for 0, 2"]
    assert next(replica.lag for replica in shown.replicas if replica.address == "g1:2") is None


def test_stale_leader_is_ignored() -> None:
    fake = healthy()
    fake.statuses["g1:2"] = answer(1, 1, "leader", term=5, commit=30, applied=28)
    shown = health(fake)
    assert [replica.lag for replica in shown.replicas if replica.gid == 1] == [20, 2, 20]


def test_unserved_shards_are_reported() -> None:
    fake = healthy()
    fake.statuses["g1:1"] = answer(1, 0, "leader", serving=False)
    assert health(fake).problems[0] == "shard 0 is importing at its owner, group 1"
    fake = healthy()
    fake.shard_map = ShardMap(2, (0,) * 10, fake.shard_map.groups)
    assert health(fake).problems == [f"shard {shard} has no owner" for shard in range(10)]


def moving(**changes: Any) -> dict[str, Any]:
    move = {"shard": 0, "from": 2, "to": 1, "config_num": 4, "state": "importing", "phase": "copy", "bytes": 9}
    return {**move, "age_s": 1.5, "waits_for": None, "slowed_by": None, "bytes_per_s": 0, **changes}


def test_migration_is_a_problem_only_when_blocked() -> None:
    fake = healthy()
    leader = {**answer(1, 0, "leader"), "shards": [[0, "importing"], *([shard, "serving"] for shard in range(1, 10))]}
    fake.statuses["g1:1"] = {**leader, "migrations": [moving()]}
    shown = health(fake)
    assert shown.problems == []
    assert [(shard.shard, shard.state) for shard in shown.shards if shard.state != "serving"] == [(0, "arriving")]
    assert [(move.shard, move.source, move.target, move.size_bytes) for move in shown.moves] == [(0, 2, 1, 9)]
    fake.statuses["g1:1"] = {**leader, "migrations": [moving(waits_for="group 2 has no leader")]}
    assert health(fake).problems == ["shard 0, on its way from group 2 to group 1, waits: group 2 has no leader"]


def test_throttled_migration_is_shown_and_is_healthy() -> None:
    fake = healthy()
    leader = {**answer(1, 0, "leader"), "shards": [[0, "importing"], *([shard, "serving"] for shard in range(1, 10))]}
    fake.statuses["g1:1"] = {**leader, "migrations": [moving(slowed_by="throttled to 20 MB/s")]}
    shown = health(fake)
    assert shown.problems == []
    assert [(move.waits_for, move.slowed_by) for move in shown.moves] == [(None, "throttled to 20 MB/s")]


def test_unacknowledged_shard_release_is_reported() -> None:
    fake = healthy()
    release = moving(phase="release", waits_for="group 2 does not answer at g2:1")
    fake.statuses["g1:1"] = {**answer(1, 0, "leader"), "migrations": [release]}
    shown = health(fake)
    assert {shard.state for shard in shown.shards} == {"serving"}
    assert shown.problems == [
        "the release of shard 0, on its way from group 2 to group 1, waits: group 2 does not answer at g2:1"
    ]


def test_cluster_without_groups_is_healthy() -> None:
    fake = healthy()
    fake.shard_map = ShardMap.initial(10)
    shown = health(fake)
    assert shown.problems == []
    assert {shard.state for shard in shown.shards} == {"no owner"}


def test_replica_of_another_group_is_reported() -> None:
    fake = healthy()
    fake.statuses["g1:3"] = answer(2, 0, "follower")
    assert health(fake).problems == ["group 1: g1:3 is a replica of group 2"]


def test_controllers_without_a_leader_are_unhealthy_and_silent_ones_unavailable() -> None:
    fake = healthy()
    fake.error = Unavailable("no leader")
    fake.statuses["g0:1"] = answer(0, 0, "follower")
    assert health(fake).problems == ["the shard map can't be read: no leader", "the controllers: no leader"]
    fake.statuses.clear()
    with pytest.raises(Unavailable):
        health(fake)


def test_status_exits_with_5_if_the_cluster_is_unhealthy() -> None:
    shell = Shell("raftkv-ctl")
    shell.fakes.controllers_client = healthy()
    shell.session.settings = shell.session.settings.__class__("raftkv-ctl", CONTROLLERS)
    assert run(shell, "status")[0] is ExitCode.DONE
    del shell.fakes.controllers_client.statuses["g0:3"]
    assert run(shell, "status")[0] is ExitCode.UNHEALTHY
