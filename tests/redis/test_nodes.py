"""What CLUSTER shows of other nodes, without any: the node's view is made by hand."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftkv.daemons.options import DaemonOptions
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.slots import SLOTS
from raftkv.protocol.errors import NotLeader
from raftkv.redis.nodes import Nodes

GROUPS = {1: ("a:1", "a:2", "a:3"), 2: ("b:1", "b:2", "b:3")}


class View(Nodes):
    """That of a:2, which has heard of all listeners, and that a:1 and b:1 lead."""

    def __init__(self) -> None:
        self.leader_address: str | None = "a:1"
        options = DaemonOptions(
            "shardkv", 1, "a:2", dict(enumerate(GROUPS[1])), "d", gid=1, redis_listen="a:12", controllers=("c:1",)
        )
        replica = SimpleNamespace(is_leader=False, not_leader=lambda: NotLeader(self.leader_address))
        machine = SimpleNamespace(config=ShardMap(1, (1, 1, 2, 2), GROUPS), groups=GROUPS)
        local = SimpleNamespace(replica=replica, leads=False, machine=machine)
        super().__init__(options, cast(Any, local), random.Random(0), None)
        self._listeners = {a: f"{a[0]}:1{a[2]}" for group in GROUPS.values() for a in group if a != "a:2"}
        self._terms = {"b:1": 3}

    def masters(self) -> list[int]:
        """The ports of those that CLUSTER SLOTS sends to, after a look at what the rest says of them."""
        slots = self.slots()
        assert sorted(slot for first, last, *_ in slots for slot in range(first, last + 1)) == list(range(SLOTS))
        assert self.lines().count(b"master - 0 0 1 connected ") == 2
        return [master[1] for _, _, master, *_ in slots]


@pytest.fixture
def view() -> View:
    return View()


def test_the_leaders_come_first(view: View) -> None:
    assert view.masters() == [11, 11]
    assert b"cluster_state:ok" in view.info()


def test_a_group_without_a_leader_leaves_no_hole_in_the_map(view: View) -> None:
    """Clients of Redis Cluster refuse such a map; a replica that answers waits for the next leader."""
    view.leader_address = None
    view._terms.clear()
    view._silent.add("b:1")
    assert view.masters() == [12, 12]
    assert b"cluster_state:fail" in view.info()
    view._silent.update(("b:2", "b:3"))
    assert view.masters() == [12, 11]
