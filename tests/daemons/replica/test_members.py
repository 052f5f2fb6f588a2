"""What a leader answers to operators while the members of its group are being changed."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.members import Members
from raftkv.machines.shard_map import ADDRESSES_MAX
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.errors import BadRequest, Busy
from raftkv.protocol.messages import Hello
from raftkv.protocol.requests.cluster import AddReplica, RemoveReplica, ReplaceReplica
from raftkv.raft.core import Raft
from raftkv.raft.entry import Entry
from raftkv.raft.membership import Plan
from tests.raft.member_changes import admit, is_done, led_by, memberships
from tests.raft.network import Cluster
from tests.virtual import run_virtual

LEADER = 1
SECOND = Hello(role="shardkv", gid=1, replica=3, store_id=b"t" * 16)


class Leader:
    """The part of a `Replica` that changes members, over a simulated core."""

    name = "1/1"
    events = Mock()
    store = SimpleNamespace(cluster_version=PRESENT.cluster_version(1))

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    @property
    def raft(self) -> Raft:
        return self.cluster.raft(LEADER)

    def read(self, deliver: Callable[..., None], token: Any, *, follower_ok: bool, background: bool = False) -> None:
        deliver(token, None)

    def propose_change(self, begin: Callable[[int], Entry], deliver: Callable[..., None], token: Any) -> None:
        begun: list[Entry] = []
        self.cluster.servers[LEADER].step(lambda raft: begun.append(begin(self.cluster.now_ms)))
        assert self.cluster.run(1000, lambda: self.raft.commit_index >= begun[0].index)
        deliver(token, [0])


def members(cluster: Cluster) -> Members:
    options = DaemonOptions(
        role="shardkv", gid=1, replica=1, listen="h:1", peers={1: "h:1"}, controllers=("c:1",), data_dir="d"
    )
    return Members(options, cast(Any, Leader(cluster)), cast(Any, None), cast(Any, None))


def test_a_member_that_got_its_vote_meanwhile_is_replaced_as_any_other(monkeypatch: pytest.MonkeyPatch) -> None:
    """While the leader looks for a daemon that waits with the replica ID, the replacement in progress ends."""
    cluster = led_by(LEADER, 3)
    first = admit(cluster, 3)

    async def who_waits(*_: Any) -> Hello:
        memberships(cluster, is_done)
        cluster.run(1000)
        return SECOND

    monkeypatch.setattr(Members, "_who_waits", who_waits)
    request = ReplaceReplica(3, "second:1", -1)
    number, is_over = run_virtual(members(cluster)._admit(request))
    membership = cluster.raft(LEADER).membership
    assert not is_over and membership.plan == Plan(number, first)
    assert membership.voters == (1, 2, first)


def test_another_daemon_has_to_wait_unless_it_is_where_the_first_has_lost_its_directory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = led_by(LEADER, 3)
    cluster.servers[LEADER].step(lambda raft: raft.admit(b"s" * 16, 3, "new:1", cluster.now_ms))
    cluster.run(100)
    first = cluster.raft(LEADER).membership.given

    async def who_waits(*_: Any) -> Hello:
        return SECOND

    monkeypatch.setattr(Members, "_who_waits", who_waits)
    refused = "the daemon at new:1 is already joining as 1/3; wait for that change to finish, or cancel it with"
    with pytest.raises(BadRequest, match=refused):
        run_virtual(members(cluster)._admit(ReplaceReplica(3, "other:1", -1)))
    request = ReplaceReplica(3, "new:1", -1)
    assert run_virtual(members(cluster)._admit(request)) == [first + 1, False]
    assert cluster.raft(LEADER).membership.plan == Plan(first + 1, 3)


def test_a_group_has_no_more_replicas_than_the_map_can_name(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = led_by(LEADER, ADDRESSES_MAX)

    async def who_waits(*_: Any) -> Hello:
        return SECOND

    monkeypatch.setattr(Members, "_who_waits", who_waits)
    request = AddReplica(ADDRESSES_MAX + 1, "second:1", -1)
    with pytest.raises(BadRequest, match="a group has at most 16 replicas"):
        run_virtual(members(cluster)._admit(request))


def test_a_removal_is_over_only_once_it_is_committed() -> None:
    cluster = led_by(LEADER, 3)
    request = RemoveReplica(3, None, -1)
    cluster.servers[LEADER].step(lambda raft: raft.dismiss(3, cluster.now_ms))
    with pytest.raises(Busy):
        run_virtual(members(cluster)._remove(request))
    cluster.run(1000)
    assert run_virtual(members(cluster)._remove(request)) == [-1, True]
