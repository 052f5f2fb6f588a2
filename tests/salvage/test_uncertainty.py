"""The replay of transactions with ranges over an engine with holes."""

import asyncio

import pytest

from raftkv.machines.codec import GROUP_COMMANDS
from raftkv.machines.commands.base import SessionCommand
from raftkv.machines.commands.keys import STORE, Clear, DeleteSlice, KeyWrite, Retain, TrailCommand
from raftkv.machines.rows import TIME_KEY
from raftkv.machines.shardkv.keys.keyspace import locate
from raftkv.machines.shardkv.transactions.locks import prepared_key
from raftkv.salvage.holes import Holes, only
from raftkv.salvage.uncertainty import UncertainMachine
from tests import wire as op
from tests.machines.shardkv.move_rig import SHARD
from tests.machines.shardkv.range_rig import KEYS, NEW, OTHER, OUTSIDE, Scanning
from tests.machines.support import Client

INSIDE = KEYS[4]


def damage(group, row_key, cluster_version=3):
    """Lose a row, and continue with the machine that a salvage uses. Return a test for keys that are reported lost."""
    holes, shard = Holes(), group.machine.shards.serving[SHARD]
    holes.add(*only(row_key(shard)))
    group.engine.write({row_key(shard): None})
    group.machine = UncertainMachine(1, group.engine, holes, False)
    group.machine.set_cluster_version(cluster_version)
    return lambda key: locate(shard, key) in holes


def test_intact_range_is_replayed_exactly():
    group = Scanning()
    is_lost = damage(group, lambda shard: locate(shard, KEYS[9]))
    group.part[2] = [[NEW, b"committed"]]
    group.vote()
    group.put(INSIDE)
    group.run_one([op.TXN_DECIDE, OTHER, True, [SHARD]])
    assert group.read().keys == KEYS[:4] and not any(map(is_lost, KEYS[:9]))


@pytest.mark.parametrize("is_vote_applied", [False, True])
def test_writes_behind_an_uncertain_range_lock_are_reported(is_vote_applied):
    group = Scanning()
    if is_vote_applied:
        group.vote()
        is_lost = damage(group, lambda shard: prepared_key(shard, OTHER))
        group.machine.lose_votes([group.decode([op.TXN_VOTE, OTHER, 9, 1, [SHARD, 0], [group.part]])])
    else:
        group.put(NEW)
        is_lost = damage(group, lambda shard: locate(shard, NEW))
        group.vote()
    group.put(INSIDE)
    group.put(OUTSIDE)
    assert is_lost(INSIDE) and not is_lost(OUTSIDE)


@pytest.mark.parametrize("lost", ["key", "metadata"])
@pytest.mark.parametrize("rows_max", [1, 512])
def test_uncertain_slice_neither_keeps_nor_silently_deletes_a_key(lost, rows_max):
    real, group = Scanning(), Scanning()
    is_lost = damage(group, lambda shard: locate(shard, KEYS[1]) if lost == "key" else TIME_KEY)
    for each in (real, group):
        each.run_one(each.slice(KEYS[1], rows_max))
    expected, found = set(real.read().keys), set(group.read().keys)
    assert found <= expected and all(map(is_lost, expected - found)) and KEYS[0] in found


def test_a_run_that_depends_on_a_lost_key_makes_all_its_keys_uncertain():
    group = Scanning()
    is_lost = damage(group, lambda shard: locate(shard, KEYS[1]), cluster_version=6)
    group.run_one([op.WRITE_RUN, [[SHARD, key, 0, STORE, b"v", 0, 0] for key in (NEW, KEYS[1])]])
    assert is_lost(NEW) and not is_lost(KEYS[0])


def test_a_run_that_compares_uncertain_versions_is_reported():
    group = Scanning()
    is_lost = damage(group, lambda shard: locate(shard, KEYS[1]), cluster_version=6)
    group.run_one([op.WRITE_RUN, [[SHARD, KEYS[1], 0, STORE, b"v", 0, 0]]])  # the shard's revision is now uncertain
    group.run_one([op.WRITE_RUN, [[SHARD, KEYS[2], None, STORE, b"v", 0, 0]]])
    group.run_one([op.WRITE_RUN, [[SHARD, KEYS[3], 99, STORE, b"v", 0, 0]]])
    assert is_lost(KEYS[3]) and not is_lost(KEYS[2])


def test_the_replay_knows_the_keys_of_every_session_command():
    known = KeyWrite | Clear | DeleteSlice | Retain | TrailCommand  # the last two change no key
    for kind in GROUP_COMMANDS.kinds.values():
        assert not issubclass(kind, SessionCommand) or issubclass(kind, known), kind


@pytest.mark.parametrize("is_rule_applied", [False, True])
def test_blind_write_of_a_retained_key_is_salvaged(is_rule_applied):
    group = Scanning()
    group.machine.set_cluster_version(5)
    retain = Client(7).command(op.RETAIN, b"", 1_000, False, shard=SHARD)
    group.run(*[retain] * is_rule_applied)
    damage(group, lambda shard: locate(shard, INSIDE), cluster_version=5)
    group.run(retain, [op.TRIM, SHARD, b"", 10**9])
    group.put(INSIDE)
    group.engine.write(asyncio.run(group.machine.settle()).changes)
    assert group.machine.reads.get(group.engine, SHARD, INSIDE).value is not None
