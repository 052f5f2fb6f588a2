"""The ranges of a transaction, against a model: what they protect, and that their limits hold however they overlap."""

import asyncio
from contextlib import nullcontext

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.client.collections import Collections
from raftkv.client.ranges.scan import has_tag, key_range
from raftkv.client.txn import core, scanned
from raftkv.client.txn.attempts import OPTIMISTIC_MAX
from raftkv.client.txn.scanned import Scanned, ScannedRanges
from raftkv.machines import rules
from raftkv.machines.collections.operations import LIST_PUSH
from raftkv.machines.key_ranges import KeyRange
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Conflict, TooLarge
from raftkv.protocol.limits import TXN_KEYS_MAX, TXN_RANGES_MAX
from tests.acceptance.kv_rig import Rig

SHARDS = 4
KEYS = sorted(
    stem + tail
    for stem in (b"a", b"b", b"{t}", b"{u}", b"\xff")
    for tail in (b"", b"1", b"1\0", b"1222", b"3", b"\xff")
)
BOUNDS = st.none() | st.sampled_from(KEYS)
RANGES = st.builds(key_range, st.sampled_from([b"", b"", b"a", b"a1", b"{", b"{t}", b"\xff"]), BOUNDS, BOUNDS, BOUNDS)


def as_scanned(keys):
    shards = [shard_of(keys.prefix, SHARDS)] if has_tag(keys.prefix) else range(SHARDS)
    return Scanned(keys, dict.fromkeys(shards, (1, 1, 1)))


def scan_all(ranges, stored):
    result = ScannedRanges()
    for keys in ranges:
        result = result.plus(as_scanned(keys), sorted(filter(keys.holds, stored)))
    return result


@pytest.mark.long
@settings(deadline=None, max_examples=300)
@given(st.lists(RANGES.filter(lambda keys: not keys.is_empty), max_size=6), st.sets(st.sampled_from(KEYS)))
def test_commit_has_each_scanned_key_in_exactly_one_range(ranges, stored):
    result = scan_all(ranges, stored)
    parts = result.by_shard(SHARDS)
    for key in KEYS:
        holders = [wire for *wire, _ in parts.get(shard_of(key, SHARDS), []) if KeyRange(*wire).holds(key)]
        assert len(holders) == any(keys.holds(key) for keys in ranges) == result.holds(key)
    sent = [(shard, *each) for shard, some in parts.items() for each in some]
    for shard, *wire, count in sent:
        assert count == sum(KeyRange(*wire).holds(key) for key in stored if shard_of(key, SHARDS) == shard)
    assert len(sent) <= sum(len(each.origins) for each in result._ranges)
    assert sum(len(bound or b"") for _, *wire, _ in sent for bound in wire) <= result.size_bytes


@pytest.mark.long
@settings(deadline=None)
@given(st.lists(RANGES.filter(lambda keys: not keys.is_empty), min_size=2, max_size=4), st.sampled_from(KEYS))
def test_scans_conflict_exactly_if_they_disagree_on_a_key(ranges, changed):
    *earlier, last = ranges
    is_seen_twice = last.holds(changed) and any(keys.holds(changed) for keys in earlier)
    for before, after in (([], [changed]), ([changed], [])):
        with pytest.raises(Conflict) if is_seen_twice else nullcontext():
            scan_all(earlier, before).plus(as_scanned(last), list(filter(last.holds, after)))


# ---- client and servers together


@pytest.fixture
def run():
    with Rig(1, 1, groups=2, shards=SHARDS, coordinators=1) as rig:
        rig.sleep(3)
        clerk = rig.clerk()
        yield lambda test: clerk.do(test(clerk.kv))


def lower(monkeypatch, name, value):
    for module in (core, scanned, rules):
        if hasattr(module, name):
            monkeypatch.setattr(module, name, value)


def key(number):
    return b"k%05d" % number


async def count_all(txn, bounds, is_concurrent):
    counts = [lambda low=low, high=high: txn.count(b"k", start=key(low), end=key(high)) for low, high in bounds]
    return await asyncio.gather(*(count() for count in counts)) if is_concurrent else [await each() for each in counts]


OVERLAPS = {
    "equal": [(0, 10), (0, 10)],
    "nested": [(3, 6), (0, 10), (2, 4)],
    "adjacent": [(5, 10), (0, 5)],
    "overlapping": [(0, 7), (3, 10)],
    "sliding": [(4, 10), (0, 6), (2, 8), (1, 7), (3, 9)],
}


@pytest.mark.parametrize(
    ("limit", "shapes"),
    [
        pytest.param(20, list(OVERLAPS), marks=pytest.mark.long),
        pytest.param(TXN_KEYS_MAX, ["sliding"], marks=pytest.mark.release),
    ],
)
def test_keys_count_once_however_ranges_overlap(run, monkeypatch, limit, shapes):
    lower(monkeypatch, "TXN_KEYS_MAX", limit)

    async def test(kv):
        for first in range(0, limit + 1, limit // 2):
            await kv.put_many({key(number): b"" for number in range(first, first + limit // 2)})
        for shape in shapes:
            bounds = [(low * limit // 10, high * limit // 10) for low, high in OVERLAPS[shape]]
            for order, is_concurrent in ((1, False), (-1, False), (1, True)):
                async with kv.transaction() as txn:
                    counts = await count_all(txn, bounds[::order], is_concurrent)
                    assert counts == [high - low for low, high in bounds[::order]]
                    with pytest.raises(TooLarge, match="number of the transaction's keys"):
                        await count_all(txn, [(limit - 1, limit + 1)], False)
                    await txn.put(key(0), b"")

    run(test)


@pytest.mark.parametrize(
    "limit", [pytest.param(16, marks=pytest.mark.long), pytest.param(TXN_RANGES_MAX, marks=pytest.mark.release)]
)
@pytest.mark.parametrize("is_concurrent", [False, True])
def test_ranges_count_once_per_shard_unless_they_are_within_another(run, monkeypatch, limit, is_concurrent):
    lower(monkeypatch, "TXN_RANGES_MAX", limit)

    async def test(kv):
        bounds = [(number, number + 3) for number in range(limit // SHARDS - 1)]
        async with kv.transaction() as txn:
            await count_all(txn, [(1, 2), *bounds, *bounds[:2], (2, 3)], is_concurrent)
            for tag in range(SHARDS):
                await txn.count(b"{%d}" % tag)
            with pytest.raises(TooLarge, match="number of the transaction's ranges"):
                await txn.count(b"{one more}")
            await txn.put(b"other", b"")

    run(test)


@pytest.mark.long
def test_servers_accept_overlapping_ranges_at_the_size_limit(run, monkeypatch):
    bounds = [(b"a", b"c"), (b"b" * 50, b"e" * 50), (b"d", b"f")]
    lower(
        monkeypatch, "TXN_BYTES_MAX", SHARDS * sum(len(start + end) for start, end in bounds) + len(b"key" + b"value")
    )

    async def test(kv):
        async with kv.transaction() as txn:
            for start, end in bounds:
                await txn.count(start=start, end=end)
            with pytest.raises(TooLarge, match="the transaction is larger"):
                await txn.put(b"key", b"value!")
            await txn.put(b"key", b"value")

    run(test)


@pytest.mark.long
def test_prefix_deletion_may_use_the_room_of_the_values_that_it_deletes(run, monkeypatch):
    lower(monkeypatch, "TXN_BYTES_MAX", 100)

    async def test(kv):
        await kv.put(b"k1", b"")
        async with kv.transaction() as txn:
            await txn.put(b"k2", bytes(100 - SHARDS * len(b"k") - len(b"k1" + b"k2")))
            assert await txn.delete_prefix(b"k") == 2

    run(test)


@pytest.mark.long
@pytest.mark.parametrize("reverse", [False, True])
def test_only_returned_values_count_towards_the_size_of_a_scan(run, monkeypatch, reverse):
    lower(monkeypatch, "VALUE_BYTES_MAX", 30)
    keys = sorted(map(key, range(8)), reverse=reverse)

    async def test(kv):
        await kv.put_many(dict.fromkeys(keys, bytes(10)) | {keys[-1]: bytes(1)})
        await Collections(kv).operate(key(4) + b"-list", [[LIST_PUSH, 0, bytes(40)]])
        async with kv.transaction() as txn:
            for deleted in keys[:4]:
                await txn.delete(deleted)
            assert [each async for each, _ in txn.scan(b"k", limit=3, reverse=reverse)] == keys[4:7]
            with pytest.raises(TooLarge, match="the result of a scan"):
                await anext(txn.scan(b"k", reverse=reverse))

    run(test)


@pytest.mark.long
def test_locks_of_a_retry_do_not_count_towards_the_limits(run, monkeypatch):
    lower(monkeypatch, "TXN_KEYS_MAX", 10)

    async def test(kv):
        attempts = 0

        async def body(txn):
            nonlocal attempts
            attempts += 1
            is_last = attempts > OPTIMISTIC_MAX
            count = await txn.count(b"k" if is_last else b"other")
            await txn.put(key(0), b"")
            if not is_last:
                await kv.put(b"other%d" % attempts, b"")
            return count

        await kv.put_many(dict.fromkeys(map(key, range(10)), b""))
        assert await kv.run_transaction(body) == 10

    run(test)


@pytest.mark.long
@pytest.mark.parametrize("writes", [False, True])
def test_insert_conflicts_exactly_within_the_scanned_ranges(run, writes):
    async def test(kv):
        await kv.put_many({key(number): b"" for number in range(0, 14, 2)})
        for inserted in range(1, 14, 2):
            with pytest.raises(Conflict) if inserted in (3, 5, 7, 11) else nullcontext():
                async with kv.transaction() as txn:
                    await count_all(txn, [(4, 8), (2, 6), (5, 6), (10, 12)], is_concurrent=True)
                    await kv.put(key(inserted), b"")
                    if writes:
                        await txn.put(b"other", b"")

    run(test)
