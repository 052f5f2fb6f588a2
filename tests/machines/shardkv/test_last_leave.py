"""The last group leaves only when it is empty, so that no acknowledged write is lost."""

from __future__ import annotations

import random
from typing import Any

import pytest

from raftkv.machines.commands.keys import ShardWrite
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.machine import KvMachine
from tests.machines.support import Client, Controllers, Replica, config_command, kv_replica, one_group
from tests.wire import DELETE, PUT, SERVE_AGAIN, STOP_SERVING

KEY = b"key"
UNAVAILABLE, LAST_GROUP, DRAIN_OVER, WRONG_GROUP = 10, 26, 30, 2


def stop_serving(group: Replica[KvMachine], num: int, config_num: int = 1) -> list[Any]:
    return group.run_one([STOP_SERVING, num, config_num])


def serve_again(group: Replica[KvMachine], num: int) -> list[Any]:
    return group.run_one([SERVE_AGAIN, num])


# ---- the group


def test_a_closed_group_serves_nothing_until_the_last_leave_is_cancelled() -> None:
    group, client = kv_replica(), Client(1)
    assert group.run_one(client.command(PUT, KEY, b"1", None))[0] == 0
    assert stop_serving(group, 1) == [LAST_GROUP, 1]
    assert group.machine.serves(3)
    assert group.run_one(client.command(DELETE, KEY))[:2] == [0, True]
    assert stop_serving(group, 1) == stop_serving(group, 1) == [0, 1]
    for _ in range(2):
        assert group.machine.last_leave.num == 1
        assert {state for _, state in group.machine.shards.states()} == {ShardState.DRAINED}
        assert group.machine.placement.awaited_shards() == []
        assert group.run_one(client.command(PUT, KEY, b"2", None)) == [WRONG_GROUP, 1, -1]
        group.machine.load(group.engine)
    assert serve_again(group, 2) == [0, 1], "of another last leave"
    assert serve_again(group, 1) == serve_again(group, 1) == [0, 0]
    assert group.run_one(client.command(PUT, KEY, b"3", None))[0] == 0


def test_a_later_leave_supersedes_and_an_earlier_one_is_refused() -> None:
    group = kv_replica()
    assert stop_serving(group, 2) == [0, 2]
    assert stop_serving(group, 1) == [DRAIN_OVER]
    assert stop_serving(group, 3) == [0, 3]
    assert serve_again(group, 2) == [0, 3]


def test_a_last_leave_applies_only_in_its_own_configuration() -> None:
    group = kv_replica()
    assert stop_serving(group, 1, config_num=2)[0] == UNAVAILABLE
    assert stop_serving(group, 1) == [0, 1]
    assert group.run_one(config_command(one_group(num=2))) == [0, 2]
    assert group.machine.last_leave.num == 0
    assert group.machine.serves(3)
    assert stop_serving(group, 1) == [DRAIN_OVER]


def test_a_group_with_migrating_shards_cannot_stop_serving() -> None:
    group = kv_replica(config=one_group(2))
    assert group.run_one(config_command(one_group(1, num=2)))[0] == 0
    assert stop_serving(group, 1, 2) == [UNAVAILABLE, "shards are migrating to or from group 1"]
    group = kv_replica()
    assert group.run_one(config_command(one_group(2, num=2)))[0] == 0
    assert stop_serving(group, 1, 2)[0] == UNAVAILABLE, "it still serves shards that were reassigned"


@pytest.mark.parametrize("numbers", [[], [1], [0, 1], [1, None], [1, 1, 1], [2**64 - 1, 1]])
def test_malformed_stop_serving_is_rejected(numbers: list[Any]) -> None:
    assert kv_replica().run_one([STOP_SERVING, *numbers])[0] == 8
    with pytest.raises(Exception, match="may not be sent"):
        kv_replica().validate([STOP_SERVING, 1, 1], ShardWrite)


# ---- the controllers and the group, with delayed, duplicated and lost messages


class World:
    """Controllers, group 1, operators who make it leave, and a client that writes and deletes keys.

    Group 2 isn't modelled: it may join and leave, but never imports a shard. Messages may be delayed indefinitely.
    """

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.controllers = Controllers()
        self.controllers.join(1)
        self.group = Replica(KvMachine(1))
        self.client = Client(7, timestamp_ms=0)
        self.requests: list[tuple[int, int]] = []
        self.closed: set[int] = set()
        self.polls: list[tuple[int, int]] = []
        self.reopenings: list[int] = []
        self.live: set[bytes] = set()
        self.leaves = self.reopened = self.refused = 0

    def step(self) -> None:
        action = self.rng.choice([
            self.write, self.delete, self.delete, self.delete, self.begin, self.request_close, self.request_close,
            self.leave, self.leave, self.cancel, self.poll, self.poll, self.take, self.take, self.take, self.reopen,
            self.change_map, self.rejoin, self.tick,
        ])  # fmt: skip
        action()

    def run(self, command: list[Any]) -> bool:
        """Return whether the group has executed the command. It must not after the shards were discarded."""
        result = self.group.run_one(command)
        if result[0] != 0:
            assert result[0] in (WRONG_GROUP, 9)
            return False
        known = self.group.machine.config_num
        later = [
            self.controllers.machine.config(num) for num in range(known + 1, self.controllers.machine.config_num + 1)
        ]
        assert not any(config.given_up_ms for config in later), "acknowledged, and lost"
        return True

    def write(self) -> None:
        self.client.timestamp_ms = self.controllers.machine.cluster_time_ms
        key = b"key-%d" % self.rng.randrange(2)
        if self.run(self.client.command(PUT, key, b"v", None)):
            self.live.add(key)

    def delete(self) -> None:
        self.client.timestamp_ms = self.controllers.machine.cluster_time_ms
        key = b"key-%d" % self.rng.randrange(2)
        if self.run(self.client.command(DELETE, key)):
            self.live.discard(key)

    def begin(self) -> None:
        latest = self.controllers.latest
        result = self.controllers.begin_last_leave(*latest.groups) if latest.groups else [DRAIN_OVER]
        if result[0] == 0:
            self.requests.append((result[1], latest.num))

    def request_close(self) -> None:
        if self.requests:
            num, config_num = self.rng.choice(self.requests[-4:])
            result = stop_serving(self.group, num, config_num)
            self.refused += result[0] == LAST_GROUP
            if result[0] == 0:
                self.closed.add(num)

    def leave(self) -> None:
        gids = tuple(self.controllers.latest.groups)
        if self.closed and gids == (1,):  # group 2 would have to agree
            result = self.controllers.finish_last_leave(self.rng.choice(sorted(self.closed)[-3:]), *gids)
            if result[0] == 0:
                assert not self.live, "left with data"
                self.leaves += 1

    def cancel(self) -> None:
        if self.requests:
            self.controllers.cancel_last_leave(self.rng.choice(self.requests[-3:])[0])

    def poll(self) -> None:
        self.polls.append((self.controllers.machine.config_num, self.controllers.machine.last_ended_leave))

    def take(self) -> None:
        if not self.polls:
            return
        latest, over = self.rng.choice(self.polls[-4:])
        while self.group.machine.config_num < latest:
            config = self.controllers.machine.config(self.group.machine.config_num + 1)
            self.group.run_one(config_command(config))
            if config.given_up_ms:
                self.live.clear()
        if 0 < self.group.machine.last_leave.num <= over:
            self.reopenings.append(self.group.machine.last_leave.num)

    def reopen(self) -> None:
        if self.reopenings:
            before = self.group.machine.last_leave.num
            serve_again(self.group, self.rng.choice(self.reopenings[-3:]))
            self.reopened += self.group.machine.last_leave.num != before

    def change_map(self) -> None:
        if self.rng.random() < 0.3:
            if 2 in self.controllers.latest.groups:
                self.controllers.leave(2)
            elif self.rng.random() < 0.3 and 1 in self.controllers.latest.groups:
                self.controllers.join(2)

    def rejoin(self) -> None:
        if not self.controllers.latest.groups:
            self.controllers.join(1)

    def tick(self) -> None:
        self.controllers.tick(self.rng.choice([100, 1_000, 20_000]))
        if self.rng.random() < 0.2:
            self.group.machine.load(self.group.engine)
            self.controllers.machine.load(self.controllers.engine)


@pytest.mark.long
def test_no_write_is_lost_when_messages_are_delayed() -> None:
    leaves = reopened = refused = 0
    for seed in range(60):
        world = World(seed)
        for _ in range(600):
            world.step()
        leaves, reopened, refused = leaves + world.leaves, reopened + world.reopened, refused + world.refused
    assert min(leaves, reopened, refused) > 60, (leaves, reopened, refused)


def test_the_model_detects_a_group_that_reopens_on_a_stale_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    """The group mistakes "no last leave was active at my last poll" for "my last leave has ended"."""
    take = World.take

    def take_and_reopen(self: World) -> None:
        take(self)
        if self.group.machine.last_leave.num:
            self.reopenings.append(self.group.machine.last_leave.num)

    monkeypatch.setattr(World, "take", take_and_reopen)
    with pytest.raises(AssertionError, match=r"acknowledged, and lost|left with data"):
        test_no_write_is_lost_when_messages_are_delayed()
