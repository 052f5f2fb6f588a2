"""A cut is restored into a simulated cluster of another shape, although the restore is interrupted."""

from __future__ import annotations

import random
from typing import Any

import pytest
from msgspec.structs import replace

from raftkv.backup.clocks import Ttls, floor_of, read_clock
from raftkv.backup.contents import Contents
from raftkv.backup.continuous import increments, replay
from raftkv.backup.continuous.points import Point
from raftkv.backup.continuous.replay import Replay
from raftkv.backup.restoring import wait_until_open
from raftkv.backup.throttle import Throttle
from raftkv.client.collections import Collections
from raftkv.machines.collections import operations as op
from raftkv.machines.shardkv.keys import clearing, replayed_rows
from tests.acceptance.kv_rig import Rig
from tests.backup.continuous.following import Following, outcome, pairs_in
from tests.backup.simulated import Meddling, interrupt

Source = tuple[Contents, Point, dict[bytes, Any]]


async def change(place: Following, rng: random.Random) -> None:
    for _ in range(8):
        name, elements = b"%d" % rng.randrange(4), [rng.randbytes(400) for _ in range(20)]
        operation = rng.choice([*[[op.LIST_PUSH, 0, *elements]] * 3, [op.LIST_POP, op.LEFT, 18], [op.DELETE]])
        await Collections(place.kv).operate(b"list" + name, [operation])
        await place.kv.put(b"string%d" % rng.randrange(20), rng.randbytes(4), ttl_s=rng.choice([None, 1000]))
    if rng.random() < 0.4:
        await place.kv.clear_shard(rng.randrange(2), rng.choice([b"list", b"string"]))


@pytest.fixture(scope="module")
def source() -> Source:
    """The first full backup, the last cut, and the keys that a full backup has at that time."""
    with pytest.MonkeyPatch.context() as patch, Rig(1, 0, shards=2) as rig:
        patch.setattr(clearing, "FEW_KEYS_MAX", 0)
        place, rng = Following(rig), random.Random(3)
        place.do(change(place, rng))
        place.start()
        for _ in range(8):
            place.do(change(place, rng))
            rig.sleep(1.1)
        place.do(Collections(place.kv).operate(b"queue", [[op.LIST_PUSH, 0, b"a"], [op.LIST_TAKE, 0, bytes(16)]]))
        place.do(place.kv.put(b"expiring", b"v", ttl_s=100))
        rig.sleep(1.1)
        (base, point), merged = place.point(), place.restored()
        place.do(place.back_up())
        assert merged == pairs_in(place.backups[-1]) and merged[b"queue"] == [b"a"]
    assert any(b"\x92\xc4\x04list" in content for content in place.shelf.files.values()), "no range was deleted"
    return base, point, merged


async def restore(target: Following, base: Contents, point: Point, throttle: Throttle) -> None:
    clock = await read_clock(target.client)
    replay = await Replay.begin(target.client, point.id, floor_of(point.manifest, clock.now_ms()))
    await replay.load(point, base, None, throttle, lambda _: None)
    await replay.apply(point, None, clock, throttle, lambda _: None)
    await replay.finish(point, Ttls(lambda: 30_000), clock)
    await wait_until_open(target.client)


@pytest.mark.parametrize(("shards", "groups", "weight_max"), [(1, 1, 1 << 24), (3, 2, 1)])
def test_a_restore_that_is_resumed_again_and_again_equals_its_source(
    source: Source, shards: int, groups: int, weight_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(increments, "WEIGHT_MAX", weight_max)
    base, point, expected = source
    with Rig(1, 0, shards=shards, groups=groups) as rig:
        target = Following(rig)
        for _ in range(4 if weight_max == 1 else 1):
            assert type(target.do(outcome(restore(target, base, point, Meddling(interrupt))))) is InterruptedError
        target.do(restore(target, base, point, Throttle()))
        assert 67 < target.do(target.kv.get(b"expiring")).ttl_s < 70
        target.do(target.back_up())
        assert pairs_in(target.backups[0]) == expected


def test_ttls_survive_a_jump_of_the_followers_cluster_time(source: Source) -> None:
    """The follower's estimate jumps when it reaches the controllers again, here just before the last cut."""
    base, point, expected = source
    point = point._replace(cut=replace(point.cut, cluster_time_ms=point.cut.cluster_time_ms + 3_600_000))
    with Rig(1, 0, shards=1) as rig:
        target = Following(rig)
        target.do(restore(target, base, point, Throttle()))
        assert 67 < target.do(target.kv.get(b"expiring")).ttl_s < 70
        target.do(target.back_up())
        assert pairs_in(target.backups[0]) == expected


def test_long_key_of_a_collection_counts_towards_the_size_of_a_batch() -> None:
    key = b"k" * 8192
    with Rig(1, 0, shards=1) as rig:
        place = Following(rig)
        place.do(Collections(place.kv).operate(key, [[op.LIST_PUSH, 0, *[bytes(900)] * 100]]))
        place.start()
        place.do(place.kv.put(b"later", b"v"))
        rig.sleep(1.1)
        base, point = place.point()
    batches = list(replay._base_batches(base, point.cut, replay.Progress(), None, 50_000))
    assert sum(len(batch.items.pages) for batch in batches) > 20
    assert max(batch.size_bytes for batch in batches) < 50_000 + 2 * len(key)


def test_clearing_collections_deletes_a_bounded_number_of_pages_per_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clearing, "FEW_KEYS_MAX", 0)
    monkeypatch.setattr(replayed_rows, "RELEASED_BYTES_MAX", 20 * replayed_rows.RELEASED_PAGE_BYTES_MIN)
    with Rig(1, 0, shards=1) as rig:
        place = Following(rig)
        for number in range(10):
            place.do(Collections(place.kv).operate(b"l%d" % number, [[op.LIST_PUSH, 0, *[bytes(900)] * 15]]))
        place.start()
        place.do(place.kv.clear_shard(0, b"l"))
        rig.sleep(1.1)
        base, point = place.point()
    deleted, clear = [], replayed_rows.ReplayedRows.clear

    def counting(self: Any, view: Any, shard: Any, command: Any) -> bytes:
        resume = clear(self, view, shard, command)
        deleted.append(sum(row is None for row in view.changes.values()))
        return resume

    monkeypatch.setattr(replayed_rows.ReplayedRows, "clear", counting)
    with Rig(1, 0, shards=1) as rig:
        target = Following(rig)
        target.do(restore(target, base, point, Throttle()))
        assert not [key for key in rig.rows(rig.leader()) if key[:1] == b"s" and key[15:16] in b"kxy"]
    assert len(deleted) >= 5 and max(deleted) <= 30
