"""Cached pages of RANGE always equal those that are read from the engine."""

import random

import pytest
from msgspec.structs import replace

from raftkv.machines.collections.operations import LIST_PUSH, encode_operations
from raftkv.machines.shardkv.changes.history import position_after
from raftkv.machines.shardkv.keys import page_cache
from raftkv.machines.slots import shard_of
from raftkv.protocol import errors
from raftkv.protocol.requests.reads import KEYS_ONLY, REVERSE, TYPED, Range
from tests import wire as op
from tests.machines.shardkv.move_rig import SHARD
from tests.machines.shardkv.range_rig import ALL, KEYS, Filled

SHARDS = list(range(10))


class Listed(Filled):
    def __init__(self):
        super().__init__()
        self.machine.shards.history.floor = position_after(self.index)

    def list(self, prefix=b"key-", **fields):
        """Return the page, and whether it came from the cache. It must equal the engine's."""
        request = replace(Range(0, 0, prefix, b"", None, SHARDS, 50, 1 << 20, 0), **fields)
        expected = self.machine.range_reads.read(self.engine, request)
        scans = []
        with pytest.MonkeyPatch.context() as patch:
            for name in ("scan", "scan_back"):
                scan = getattr(self.engine, name)
                patch.setattr(self.engine, name, lambda *bounds, scan=scan: scans.append(bounds) or scan(*bounds))
            page = self.machine.range_reads.read(self.engine, request, self.engine)
        assert page.to_wire() == expected.to_wire()
        return page, not scans

    def is_cached(self, *arguments, **fields):
        return self.list(*arguments, **fields)[1]

    def write(self, number, *fields, **options):
        result = self.run_one(self.client.command(number, *fields, **options))
        assert result[0] == 0, result


@pytest.mark.parametrize("range_flags", [0, REVERSE])
def test_a_page_serves_the_same_and_shorter_requests(range_flags):
    group = Listed()
    cached = [group.is_cached(max_pairs=pairs, range_flags=range_flags) for pairs in (20, 20, 1, 21, 19)]
    assert cached == [False, True, True, False, True]
    assert [group.is_cached(b"key-39", max_pairs=pairs) for pairs in (11, 100)] == [False, True]


def test_only_a_write_below_the_prefix_drops_a_page():
    group = Listed()
    group.list(b"key-1")
    group.write(op.PUT, b"key-2", b"new", None)
    assert group.is_cached(b"key-1")
    group.write(op.PUT, b"key-1", b"new", None)
    assert not group.is_cached(b"key-1")


def test_a_page_is_dropped_if_the_history_is_too_long_to_read():
    group = Listed()
    group.list(b"key-1")
    group.run(*(group.client.command(op.PUT, b"other-%d" % number, b"v", None) for number in range(600)))
    assert not group.is_cached(b"key-1")


def test_a_cached_page_counts_as_a_read_of_its_shards():
    group = Listed()
    group.list()
    before = group.machine.shards.serving[SHARD].reads
    assert group.is_cached()
    assert group.machine.shards.serving[SHARD].reads == before + 2


def test_a_prepared_write_ends_a_cached_page():
    group = Listed()
    group.list(shard=SHARD, shards=[SHARD])
    group.prepare([], [KEYS[2]])
    page, _ = group.list(shard=SHARD, shards=[SHARD])
    assert page.keys == KEYS[:2]
    with pytest.raises(errors.Locked):
        group.list(low=KEYS[2], shard=SHARD, shards=[SHARD])


def test_a_frozen_shard_leaves_a_cached_page():
    group = Listed()
    group.list()
    group.freeze(2, 2, group.start_list(2, 2)[1])
    assert group.list()[0].unserved == [SHARD]


def test_a_page_with_an_expiring_key_is_never_cached():
    group = Listed()
    group.write(op.PUT_EXPIRING, ALL[0], b"v", None, 60_000, 0)
    assert [group.is_cached(), group.is_cached()] == [False, False]


def test_memory_is_bounded(monkeypatch):
    monkeypatch.setattr(page_cache, "BYTES_MAX", 32 * 4000)
    group = Listed()
    for low in ALL[:100]:
        group.list(low=low, max_pairs=10)
    assert group.is_cached(low=ALL[99], max_pairs=10)
    assert not group.is_cached(low=ALL[0], max_pairs=10)
    assert [group.is_cached(max_pairs=100) for _ in range(2)] == [False, False]


@pytest.mark.parametrize("seed", range(10))
def test_random_writes_and_listings(seed, monkeypatch):
    monkeypatch.setattr(page_cache, "LENGTHS_MAX", 2 + seed % 2)
    rng, group, hits = random.Random(seed), Listed(), 0
    group.machine.shards.history.bytes_max = rng.choice([2000, 1 << 20])
    for _ in range(300):
        key = b"key-%d" % rng.randrange(500)
        shard = shard_of(key, len(SHARDS))
        writes = [
            (op.PUT, key, rng.randbytes(rng.choice([1, 9000])), None),
            (op.DELETE, key),
            (op.DELETE_SLICE, key[:5], b"", None, 3),
            (op.CLEAR, key[:6], b""),
            (op.OPERATE, key, encode_operations([[LIST_PUSH, 0, b"v"]])),
        ]
        if rng.random() < 0.2:
            group.run_one(group.client.command(*rng.choice(writes), shard=shard))
        hits += group.is_cached(
            rng.choice([b"key-", b"key-1", b"key-2", b"key-33"]),
            max_pairs=rng.randint(1, 30),
            flags=rng.choice([0, 0, 0, KEYS_ONLY, TYPED]),
            range_flags=rng.choice([0, 0, REVERSE]),
            max_bytes=rng.choice([300, 1 << 20]),
        )
    assert hits
