"""What is lost with a group whose disks are gone: by what the others say, asked until two rounds agree."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

import pytest

from raftkv.client.admin import losses
from raftkv.client.admin.controllers import Controllers
from raftkv.client.admin.losses import Forecast, HeldShard, HeldShards, divide, foresee, foresee_coordinators
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shard_states import ShardState
from raftkv.protocol.errors import (
    BadRequest,
    BadVersion,
    Busy,
    ConnectFailed,
    Malformed,
    RaftKVError,
    ServerError,
    ShuttingDown,
    TlsRefused,
    Unavailable,
    WrongCluster,
)
from raftkv.protocol.messages import Verb
from tests.client.fakes import Asked, FakeCluster, on_verb, with_cluster
from tests.virtual import run_virtual
from tests.wire import ReadOp

IMPORTING, SERVING, EXPORTING = ShardState.IMPORTING, ShardState.SERVING, ShardState.EXPORTING
Rows = dict[int, list[tuple[int, ShardState, int, int]]]


def held(rows: Rows, config_num: int = 1) -> dict[int, HeldShards]:
    return {gid: HeldShards(config_num, [HeldShard(*row) for row in group]) for gid, group in rows.items()}


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        ({1: [], 3: []}, ([0], [])),
        ({1: [(0, SERVING, 0, 0)], 3: []}, ([], [])),
        # it comes from the lost group, and can't go on
        ({1: [(0, IMPORTING, 2, 5)], 3: []}, ([0], [])),
        # on its way between two that live
        ({1: [(0, EXPORTING, 3, 5)], 3: [(0, IMPORTING, 1, 5)]}, ([], [])),
        # frozen for the lost one: the last to have it counts
        ({1: [(0, EXPORTING, 2, 5)], 3: []}, ([], [(0, 1)])),
        ({1: [(0, EXPORTING, 2, 5)], 3: [(0, EXPORTING, 2, 7)]}, ([], [(0, 3)])),
        # the lost group had it, and has handed it on
        ({1: [(0, EXPORTING, 2, 5)], 3: [(0, SERVING, 0, 0)]}, ([], [])),
        # group 3 had it, and has handed it to the lost one; group 1 is about to hear that it may delete it
        ({1: [(0, EXPORTING, 3, 5)], 3: []}, ([0], [])),
    ],
)
def test_where_a_shard_is(rows: Rows, expected: Any) -> None:
    assert divide([{1, 2, 3}], held(rows), [2]) == expected


def test_only_what_the_group_ever_owned_is_lost_with_it() -> None:
    assert divide([{1, 3}, {2}], held({1: []}), [2]) == ([1], [])


class Answers:
    """Groups 1, 2 and 3 own a shard each, and 2 is lost. Shard 2 belonged to 4, which has left, and to 2 before.

    `rounds` says what the groups have each time that all are asked.
    """

    def __init__(self, rounds: Sequence[Rows], *, leaderless: int = 0, is_4_there: bool = False) -> None:
        self.rounds = list(rounds)
        self.asked: list[int] = []
        self.leaderless = leaderless
        self.is_4_there = is_4_there
        self.errors: dict[str, RaftKVError] = {}
        groups = {gid: (f"g{gid}:1",) for gid in (1, 2, 3)}
        self.maps = [
            ShardMap.initial(3),
            ShardMap(1, (1, 2, 4), {1: ("g1:1",), 2: ("g2:1",), 4: ("g4:1",)}),
            ShardMap(2, (1, 2, 2), groups),
            ShardMap(3, (1, 2, 3), groups),
        ]

    async def query(self, num: int | None = None) -> ShardMap:
        return self.maps[-1 if num is None else num]

    async def coordinators(self) -> Mapping[int, Sequence[str]]:
        return {1: ("c:1",)}

    async def moved_away(self) -> Mapping[int, Sequence[str]]:
        return {4: ("elsewhere:1",)}

    async def status_of(self, address: str) -> Mapping[str, Any]:
        if address == "elsewhere:1" and self.is_4_there:
            return {"role": "shardkv", "gid": 4, "state": "follower"}
        raise self.errors.get(address, ConnectFailed(address, "refused"))

    async def held_shards(self, gid: int, addresses: Sequence[str]) -> HeldShards:
        if gid == self.leaderless:
            raise Unavailable("no leader")
        self.asked.append(gid)
        return held(self.rounds[0] if len(self.rounds) == 1 or gid != 3 else self.rounds.pop(0), 3)[gid]


@pytest.fixture(autouse=True)
def _no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(losses, "PAUSE_S", 0.0)


def test_groups_are_asked_until_two_rounds_agree() -> None:
    """Shard 2 was at neither group when it was asked: it has moved in between."""
    moving: Rows = {1: [(0, SERVING, 0, 0)], 3: []}
    arrived: Rows = {1: [(0, SERVING, 0, 0)], 3: [(2, SERVING, 0, 0)]}
    client = Answers([moving, arrived])
    found = run_virtual(foresee(client, [2]))
    assert found == Forecast("shardkv", (2,), 3, (1,))
    assert client.asked == [1, 3] * 3


def test_old_configurations_are_fetched_concurrently() -> None:
    class Distant(Answers):
        async def query(self, num: int | None = None) -> ShardMap:
            fetched.append(num)
            await asyncio.sleep(1.0)
            return await super().query(num)

    async def round_trips() -> float:
        began_s = asyncio.get_running_loop().time()
        assert (await losses._look_back(client, client.maps[-1])).owners[2] == {2, 3, 4}
        return asyncio.get_running_loop().time() - began_s

    client, fetched = Distant([]), []
    client.maps += [ShardMap(num, (1, 2, 3), client.maps[3].groups) for num in range(4, 101)]
    assert round(run_virtual(round_trips())) == 4
    assert fetched == list(range(99, 0, -1))


def test_groups_that_have_left_count_if_they_answer() -> None:
    rows: Rows = {1: [(0, SERVING, 0, 0)], 3: [], 4: [(2, SERVING, 0, 0)]}
    client = Answers([rows], is_4_there=True)
    assert run_virtual(foresee(client, [2, 3])).shards == (1,)
    assert set(client.asked) == {1, 4}


def test_one_that_has_left_and_is_silent_is_named_if_it_may_have_what_is_missing() -> None:
    rows: Rows = {1: [(0, SERVING, 0, 0)], 3: []}
    found = run_virtual(foresee(Answers([rows]), [2, 3]))
    assert (found.shards, found.silent) == ((1, 2), (4,))
    assert run_virtual(foresee(Answers([{1: rows[1], 3: [(2, SERVING, 0, 0)]}]), [2])).silent == ()


def test_every_other_group_has_to_answer() -> None:
    with pytest.raises(Unavailable, match=r"group 3 may hold shards that belong to group 2, and has no leader"):
        run_virtual(foresee(Answers([{1: []}], leaderless=3), [2]))


@pytest.mark.parametrize("address", ["g2:1", "elsewhere:1", "c:1"])
@pytest.mark.parametrize(
    "error",
    [TlsRefused("has an expired certificate"), BadVersion(2, 1), Busy("clients"), ShuttingDown(), Malformed("x")],
    ids=lambda error: type(error).__name__,
)
def test_a_replica_that_answers_with_an_error_is_not_dead(address: str, error: RaftKVError) -> None:
    client = Answers([{1: [], 3: []}])
    client.errors[address] = error
    with pytest.raises(BadRequest, match=f"{address} .*{error}"):
        run_virtual(foresee_coordinators(client, [1]) if address == "c:1" else foresee(client, [2]))


@pytest.mark.parametrize(
    "error", [Unavailable("no answer"), WrongCluster(b"a" * 16, b"b" * 16)], ids=["silent", "reused"]
)
def test_a_replica_is_dead_if_its_address_is_silent_or_belongs_to_another_cluster(error: RaftKVError) -> None:
    client = Answers([{1: [], 3: []}])
    client.errors["g2:1"] = error
    assert run_virtual(foresee(client, [2])).shards == (1, 2)


def test_groups_that_can_not_count_their_transactions_in_doubt_are_named() -> None:
    client = Answers([])
    client.errors["g2:1"] = TlsRefused("has an expired certificate")
    assert run_virtual(foresee_coordinators(client, [1])).silent == (1, 2, 3)


@pytest.mark.parametrize("addresses", [("old:1", "new:1"), ("new:1", "old:1")])
@pytest.mark.parametrize(("state", "in_doubt", "silent"), [("leader", 2, ()), ("follower", 0, (1,))])
def test_stale_leader_is_ignored(addresses: tuple[str, ...], state: str, in_doubt: int, silent: Any) -> None:
    statuses = {
        "old:1": {"role": "shardkv", "gid": 1, "state": "leader", "term": 4, "in_doubt": []},
        "new:1": {"role": "shardkv", "gid": 1, "state": state, "term": 5, "in_doubt": [[1, 2]]},
    }

    class Partitioned(Answers):
        async def status_of(self, address: str) -> Mapping[str, Any]:
            return statuses.get(address) or await super().status_of(address)

    client = Partitioned([])
    client.maps.append(ShardMap(4, (1, 1, 1), {1: addresses}))
    found = run_virtual(foresee_coordinators(client, [1]))
    assert (found.in_doubt, found.silent) == (in_doubt, silent)


def test_a_group_says_which_shards_it_has() -> None:
    async def run(cluster: FakeCluster) -> None:
        answers: list[Any] = [[7, [[3, 3, 2, 6], [4, 2, 0, 0]]], [7, [[3, 99, 2, 6]]]]

        def answer(asked: Asked) -> bool:
            assert asked.body == [-1, 0, ReadOp.SHARDS, 0]
            asked.reply(answers.pop(0))
            return True

        leader = cluster.groups[1][0]
        leader.rules.append(on_verb(Verb.READ, answer))
        addresses = [server.address for server in cluster.groups[1]]
        async with Controllers(cluster.addresses) as controllers:
            found = await controllers.held_shards(1, addresses)
            assert found == HeldShards(7, [HeldShard(3, EXPORTING, 2, 6), HeldShard(4, SERVING, 0, 0)])
            with pytest.raises(ServerError, match="a shard list request"):
                await controllers.held_shards(1, addresses)

    with_cluster(run)
