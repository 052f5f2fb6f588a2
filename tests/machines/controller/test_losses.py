"""Declaring groups lost with all their disks: the effects at the controllers, and at the other groups."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.machines.revisions import revision_after
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol import errors
from raftkv.protocol.replies.losses import Loss, Losses
from tests.machines.shardkv.move_rig import KEYS, SHARD, Group, owned_by
from tests.machines.support import Client, Controllers, check_config, config_command, past_owners, read_key
from tests.wire import CONFIG_LOST, LOSE, PUT, REGISTER

LOST_MS = 5_000


def lossy(config: ShardMap, gids: list[int], shards: list[int], kept: list[list[int]] | None = None) -> list[Any]:
    return [CONFIG_LOST, config.encode(), LOST_MS, gids, shards, kept or []]


class Upgraded(Group):
    """A group at cluster version 1, which introduced losses."""

    def __init__(self, gid: int, *owners: int) -> None:
        super().__init__(gid)
        self.machine.set_cluster_version(1)
        for num, owner in enumerate(owners, 1):
            self.take(num, owner)

    def reload(self) -> None:
        self.machine = KvMachine(self.gid)
        self.machine.load(self.engine)
        self.machine.set_cluster_version(1)

    @property
    def gid(self) -> int:
        return self.machine.gid

    def past_owners(self) -> list[int]:
        return past_owners(self, SHARD)


class UpgradedControllers(Controllers):
    def __init__(self) -> None:
        super().__init__()
        self.machine.set_cluster_version(1)

    def lose(self, *fields: Any) -> list[Any]:
        return self.run_one(self.client.command(LOSE, *fields, shard=-1))


# ---- the controllers


def test_a_lost_group_leaves_and_its_loss_is_recorded_outside_the_shard_map() -> None:
    controllers = UpgradedControllers()
    controllers.join(1, 2, 3)
    controllers.tick(LOST_MS)
    lost = controllers.latest.shards_of(2)
    assert controllers.lose("shardkv", [2], 1, lost[1:], [[lost[0], 3]]) == [0, 2]
    check_config(controllers.latest, [1, 3])
    assert len(controllers.latest.encode()) < 400 and controllers.latest.given_up_ms == 0
    loss = Loss(LOST_MS, [2], lost[1:], [(lost[0], 3)])
    for _ in range(2):
        assert controllers.machine.losses(1) == Losses(None, {2: 2}, {})
        assert controllers.machine.losses(2) == Losses(loss, {2: 2}, {})
        controllers.machine.load(controllers.engine)


def test_declaring_a_former_group_lost_reassigns_no_shards() -> None:
    controllers = UpgradedControllers()
    controllers.join(1, 2, 3)
    controllers.leave(2)
    controllers.move(0, 3)
    before = controllers.latest
    assert controllers.lose("shardkv", [2], before.num, [1], []) == [0, before.num + 1]
    assert controllers.latest == ShardMap(before.num + 1, before.owners, before.groups)


def test_invalid_loss_declarations_are_rejected() -> None:
    controllers = UpgradedControllers()
    controllers.join(1, 2)
    assert controllers.lose("shardkv", [2], 0, [1], [])[0] == 8, "another client has changed the shard map"
    assert controllers.lose("shardkv", [2, 1], 1, [], []) == [26, 1], "--force is for the last one"
    assert controllers.lose("shardkv", [2], 1, [10], []) == [errors.BadShard.code, 10, 10]
    for bad in (
        ["controller", [1], 1, [], []],
        ["shardkv", [], 1, [], []],
        ["shardkv", [0], 1, [], []],
        ["shardkv", [2], None, [], []],
        ["shardkv", [2], 1, [1, 1], []],
        ["shardkv", [2], 1, [1], [[1, 1]]],
        ["shardkv", [2], 1, [], [[1]]],
    ):
        assert controllers.lose(*bad)[0] == 8, bad
    assert controllers.latest.num == 1
    old = Controllers()
    assert "requires cluster version 1" in old.run_one(old.client.command(LOSE, "shardkv", [2], 0, [], [], shard=-1))[1]


def test_lost_coordinators_are_no_longer_listed() -> None:
    controllers = UpgradedControllers()
    for gid in (1, 2):
        controllers.run_one(controllers.client.command(REGISTER, gid, ["h:1"], shard=-1))
    controllers.tick(LOST_MS)
    assert controllers.lose("coordinator", [1], 0, [], []) == [0, 0]
    for _ in range(2):
        assert controllers.machine.coordinators == {2: ("h:1",)}
        assert controllers.machine.losses(0) == Losses(None, {}, {1: LOST_MS})
        controllers.machine.load(controllers.engine)


# ---- the other groups


def test_a_lost_shard_is_recreated_empty_and_rejects_older_requests() -> None:
    group, client, key = Upgraded(1, 2), Client(1), KEYS[0]
    assert group.run_one(lossy(owned_by(2, 1), [2], [SHARD])) == [0, 2]
    for _ in range(2):
        assert group.machine.serves(SHARD) and group.machine.placement.awaited_shards() == []
        assert read_key(group.machine, group.engine, SHARD, key) == (None, revision_after(LOST_MS))
        assert group.past_owners() == [], "earlier owners' copies are obsolete"
        group.reload()
    assert group.run_one(client.command(PUT, key, b"late", None, timestamp_ms=LOST_MS - 1))[0] == errors.Expired.code
    _, version = group.run_one(client.command(PUT, key, b"new", None, timestamp_ms=LOST_MS))
    assert version == revision_after(LOST_MS) + 1, "no earlier version is reused"


def test_a_recreated_shard_migrates_only_from_owners_since_the_loss() -> None:
    """Owners from before the loss aren't asked for the shard, even if the later ones don't respond."""
    group = Upgraded(4, 2, 3)
    assert group.run_one(lossy(owned_by(3, 1), [3], [SHARD])) == [0, 3]
    group.take(4, 4)
    for _ in range(2):
        assert group.past_owners() == [1]
        group.reload()


def test_an_import_from_a_lost_group_is_cancelled() -> None:
    """This holds even after the handoff request. The owner recreates the shard empty."""
    group = Upgraded(1, 2, 1)
    assert group.start(2, source=2) == [0, True]
    assert group.chunk(2, 0, [[b"k" + KEYS[0], bytes(9) + b"half"]], None) == [0, True]
    assert group.request_handoff(2) == [0, True]
    assert group.run_one(lossy(owned_by(3, 1), [2], [SHARD])) == [0, 3]
    assert group.machine.imports.progress == {} and group.machine.serves(SHARD)
    assert read_key(group.machine, group.engine, SHARD, KEYS[0])[0] is None
    assert group.install(2, 1, [], 0, 0, 0, 0) == [0, False]


def frozen_for_2() -> tuple[Upgraded, Client]:
    group, client = Upgraded(1, 1, 2), Client(1)
    assert group.run_one(client.command(PUT, KEYS[0], b"kept", None)) == [0, 1]
    _, list_id = group.start_list(2, 2)
    assert group.freeze(2, 2, list_id) == [0]
    assert group.machine.placement.held_shards()[SHARD] == [SHARD, ShardState.EXPORTING, 2, 2]
    return group, client


def test_a_shard_that_was_frozen_for_a_lost_group_is_served_again() -> None:
    group, client = frozen_for_2()
    group.reload()
    assert group.run_one(lossy(owned_by(3, 3), [2], [], [[SHARD, 1]])) == [0, 3]
    for _ in range(2):
        assert group.is_in(ShardState.SERVING)
        assert read_key(group.machine, group.engine, SHARD, KEYS[0]) == (b"kept", 1)
        group.reload()
    _, version = group.run_one(client.command(PUT, KEYS[0], b"on", None))
    assert version > revision_after(LOST_MS), "the lost group may have assigned higher versions"
    assert group.start_list(3, 3)[0] == 0, "its next owner gets it from here"
    importer = Upgraded(3, 1, 2)
    importer.run_one(lossy(owned_by(3, 3), [2], [], [[SHARD, 1]]))
    assert importer.past_owners()[-1] == 1 and importer.machine.placement.awaited_shards() == [SHARD]


def test_a_frozen_copy_is_deleted_if_the_lost_group_handed_the_shard_off() -> None:
    """Otherwise two groups would serve it."""
    group, _ = frozen_for_2()
    assert group.run_one(lossy(owned_by(3, 3), [2], [], [])) == [0, 3]
    assert group.is_in(ShardState.ABSENT) and group.rows_of_shard() == []


def test_pending_releases_to_a_lost_group_are_dropped() -> None:
    group = Upgraded(1, 2, 1)
    group.start(2, source=2)
    group.chunk(2, 0, [], None)
    group.request_handoff(2)
    assert group.install(2, 2, [], 0, 0, 0, 0) == [0, True]
    assert group.machine.imports.pending_releases() == [(SHARD, 2, 2)]
    assert group.run_one(lossy(owned_by(3, 1), [2], [])) == [0, 3]
    assert group.machine.imports.pending_releases() == [] and group.machine.serves(SHARD)


def test_a_lost_group_that_returns_discards_its_shards_and_may_rejoin() -> None:
    group = Upgraded(2, 2)
    assert group.run_one(lossy(owned_by(2, 1), [2], [SHARD])) == [0, 2]
    assert group.machine.shards.states() == [] and group.rows_of_shard() == []
    group.take(3, 2)
    assert group.machine.placement.awaited_shards() == [SHARD] and group.past_owners() == [1]


def test_a_new_group_with_a_lost_gid_serves_none_of_its_predecessors_shards() -> None:
    """It replays all configurations, in which the predecessor's shards look like first assignments."""
    declared = Loss(LOST_MS, [2], [SHARD], [])
    group = Upgraded(2)
    for num, owner in ((1, 2), (2, 2), (3, 1)):
        losses = Losses(declared if num == 3 else None, {2: 3}, {})
        loss = losses.for_group(2, num)
        assert loss is not None and loss.gids == [2]
        assert group.run_one([CONFIG_LOST, owned_by(num, owner).encode(), *loss]) == [0, num]
        for _ in range(2):
            assert group.machine.shards.states() == [] and group.machine.placement.awaited_shards() == []
            assert SHARD not in group.machine.shards.ours and group.start(num)[1] is False
            group.reload()
    assert Losses(None, {2: 3}, {}).for_group(2, 4) is None and Losses(None, {2: 3}, {}).for_group(1, 2) is None
    assert group.run_one(config_command(owned_by(4, 2))) == [0, 4]
    assert group.machine.placement.awaited_shards() == [SHARD], "it imports its shards from other groups"


@pytest.mark.parametrize(
    "loss", [[0, [2], [10], []], [0, [2], [], [[10, 1]]], [-1, [2], [], []], [0, [2], None, []], [0, 2, [], []]]
)
def test_a_malformed_loss_has_no_effect(loss: list[Any]) -> None:
    group = Upgraded(1, 1)
    before = dict(group.engine.rows)
    assert group.run_one([CONFIG_LOST, owned_by(2, 1).encode(), *loss])[0] == 8
    assert group.engine.rows == before
