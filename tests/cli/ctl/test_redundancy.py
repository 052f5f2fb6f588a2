"""Warnings about hosts, zones, small groups and uneven shards, and how Status shows them."""

from __future__ import annotations

import json

import pytest
from msgspec.structs import replace

from raftkv.cli.ctl.join_check import imbalance_of
from raftkv.cli.ctl.status.forms import HEALTH
from raftkv.cli.ctl.status.health import ClusterHealth, ReplicaHealth
from raftkv.cli.ctl.status.redundancy import NO_GROUP_JOINED, Voter, redundancy_warnings
from raftkv.cli.exit_codes import ExitCode
from raftkv.client.admin.members import Group
from raftkv.machines.controller.balance import rebalance
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.errors import Unavailable
from tests.cli.ctl.fake_members import World, member
from tests.cli.ctl.rig import run, shell_on
from tests.cli.ctl.statuses import health, healthy
from tests.cli.fakes import FakeControllers


def shard_map(shards: int, groups: int) -> ShardMap:
    gids = range(1, groups + 1)
    return ShardMap(1, rebalance((0,) * shards, gids), {gid: (f"h:{gid}",) for gid in gids})


def causes(**groups: str) -> list[str]:
    """Return the warnings without their advice. A voter is HOST or HOST@ZONE, with zone ? if it is down."""
    placement = {}
    for key, voters in groups.items():
        name = key.removeprefix("g")
        group = Group(name, "shardkv", int(name), ()) if name.isdigit() else Group(name, name, 0, ())
        placement[group] = [
            Voter(f"{name}/{number}", f"{host}:1", None if zone == "?" else zone)
            for number, (host, _, zone) in enumerate(each.partition("@") for each in voters.split())
        ]
    return [warning.rpartition("; ")[0] for warning in redundancy_warnings(placement, shard_map(10, 2))]


@pytest.mark.parametrize(
    "groups",
    [
        {"controller": "a b c", "g1": "a b c", "g2": "a a b b c"},
        {"g1": "a@x b@y c@z"},
        {"g1": "a@x b@? c@?"},
        {"controller": "a@x b@y c@z", "g1": "a b c"},
        {"controller": "localhost", "g1": "127.0.0.1 127.0.0.1 [::1]"},
    ],
)
def test_sound_and_development_clusters_get_no_warning(groups: dict[str, str]) -> None:
    assert causes(**groups) == []


def test_one_warning_covers_all_groups_that_depend_on_a_host() -> None:
    assert causes(controller="a A b", g1="a b a", g2="a a c", coordinator="b a a") == [
        "losing host a would leave groups 1-2, the controllers and the coordinators without a quorum and stop shards "
        "0-9, shard map access and cross-group transactions: it runs controller/0, controller/1, 1/0, "
        "1/2, 2/0, 2/1, coordinator/1 and coordinator/2"
    ]
    (warning,) = causes(**{f"g{gid}": "a a b" for gid in range(1, 51)})
    assert "groups 1-50 " in warning and warning.endswith("6/0, 6/1 and 88 more")


@pytest.mark.parametrize(
    "groups",
    [
        {"g2": "a@x b@X c@y"},
        {"controller": "b@x c@y d@z", "g1": "b@X c@y d@z", "g2": "a@x b@? c@y"},
        {"g2": "127.0.0.1@x 127.0.0.1@x 127.0.0.1@y"},
        {"controller": "b@x c@y d@z", "g2": "a@x b@? c@y"},
    ],
)
def test_a_zone_with_a_majority_is_named(groups: dict[str, str]) -> None:
    assert causes(**groups) == [
        "losing zone x would leave group 2 without a quorum and stop shards 5-9: it has 2/0 and 2/1"
    ]


def test_replicas_without_a_zone_are_named_if_others_have_one() -> None:
    assert causes(g1="a@x b c@?") == ["the loss of a zone can't be fully checked: no zone is set for 1/1"]


def test_groups_of_one_or_two_voters_get_no_host_warning_as_well() -> None:
    assert causes(controller="a", g1="a a", g2="a b") == [
        "the controllers have only one replica (controller/0 at a:1): losing it would stop shard map access",
        "groups 1-2 have only two voting replicas each (1/0 at a:1, 1/1 at a:1, 2/0 at a:1 and 2/1 at b:1): losing "
        "either would stop shards 0-9",
    ]
    assert len(causes(g1="localhost localhost")) == 1


def test_a_learner_does_not_count() -> None:
    world = World()
    world.change(members=[member(0, 0, "a:1"), member(1, 1, "b:1"), member(2, 2, "c:1", votes=False)])
    assert health(world).warnings[0].startswith("group 1 has only two voting replicas (1/0 at a:1 and 1/1 at b:1)")


def test_a_cluster_without_a_group_is_healthy_with_a_warning() -> None:
    fake = healthy()
    fake.shard_map = ShardMap.initial(10)
    code, out = run(shell_on(fake), "status")
    assert (code, out.splitlines()[-2:]) == (ExitCode.DONE, [f"WARNING: {NO_GROUP_JOINED}", "healthy"])
    code, out = run(shell_on(fake), "status --strict -o json")
    assert (code, json.loads(out)["healthy"]) == (ExitCode.UNHEALTHY, True)


def test_replace_judges_the_group_as_it_will_be(capsys: pytest.CaptureFixture[str]) -> None:
    world = World()
    world.change(members=[member(0, 0, "g1:1"), member(1, 1, "b:1"), member(2, 2, "g1:3")])
    world.waits(2, "c:1")
    assert run(shell_on(world), "replace 1/2 --no-wait") == (ExitCode.DONE, "OK\n")
    assert "warning" not in capsys.readouterr().err
    assert run(shell_on(world), "remove 1/2 --no-wait") == (ExitCode.DONE, "OK\n")
    assert "warning: losing host g1 " in capsys.readouterr().err, "the cancelled replacement leaves 1/2 on g1"


def test_join_warns_and_succeeds_even_if_the_map_is_unavailable_afterwards(capsys: pytest.CaptureFixture[str]) -> None:
    class Failing(FakeControllers):
        async def query(self, num: int | None = None) -> ShardMap:
            raise Unavailable("no leader")

    for fake, shards in ((FakeControllers(shard_map(10, 7)), "shards 0-1"), (Failing(), "any shards assigned there")):
        assert run(shell_on(fake), "join 1:a:1,a:2,b:1 --no-wait") == (ExitCode.DONE, "OK\n")
        said = capsys.readouterr().err
        assert f"warning: losing host a would leave group 1 without a quorum and stop {shards}: it runs a:1 and" in said
        assert ("warning: groups 1-3 get 2 shards, 40% more than the mean" in said) == (shards == "shards 0-1")


def test_join_tolerates_a_quarter_more_shards_than_the_mean() -> None:
    assert [groups for groups in range(1, 12) if imbalance_of(shard_map(10, groups))] == [7, 8, 9, 11]
    assert imbalance_of(shard_map(8, 5)) is None
    assert str(imbalance_of(shard_map(10, 11))).startswith("group 11 gets no shard: the cluster has only 10 shards")


def test_a_terminal_gets_plain_words_within_its_width() -> None:
    address = "raftkv-coordinator-0.raftkv-coordinator.raftkv.svc:8000"
    replica = ReplicaHealth("coordinator", None, 0, address, "unformed", 12, 10**9, 10**9, 0, zone="z" * 63)
    notices, warnings = ["level 3 is waiting", "expires"], ["expires", f"down {address} {address}\x1b"]
    shown = ClusterHealth(1, [replica, replace(replica, change="joins")], [], [], [], notices, warnings=warnings)
    text = b"\n".join(HEALTH.lines(shown, "table", columns=80)).decode()
    assert max(map(len, text.splitlines())) <= 80 and "\x1b" not in text and text.count("expires") == 1
    assert "non-member" in text and "cluster version 3 is waiting" in text and f"Zone {'z' * 63}:" in text
    piped = b"\n".join(HEALTH.lines(shown, "table")).decode()
    assert "unformed" in piped and "level 3 is waiting" in piped and "LAG  CHANGE  ZONE\n" in piped
