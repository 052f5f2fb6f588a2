"""Delete marks: WATCH on an absent key notices every write to it, and no write to other keys."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from raftkv.machines.collections import operations as op
from raftkv.machines.shardkv.keys import delete_marks
from raftkv.machines.slots import shard_of
from raftkv.redis.execution.view import has_changed, state_of
from tests.machines.collections.group import KEY, SHARD, Kv
from tests.machines.shardkv.move_rig import KEYS
from tests.wire import CLEAR, DELETE, DELETE_SLICE, PUT, PUT_EXPIRING, SET

UNRELATED = [key for key in (b"{%s}%d" % (KEY, number) for number in range(3_000)) if shard_of(key, 10) == SHARD]


def watch(kv: Kv, key: bytes = KEY) -> Callable[[], bool]:
    """Return a function that tells whether an EXEC would abort."""
    state = state_of(kv.get(key))
    return lambda: has_changed(state, kv.machine.reads.traced(kv.group.engine, SHARD, key))


def churn(kv: Kv, keys: list[bytes]) -> None:
    puts = [[SET, SHARD, key, b"v", 0, 0] for key in keys]
    results = kv.group.run(*puts, *[kv.client.command(DELETE, key) for key in keys])
    assert keys and all(result[0] == 0 for result in results)


@pytest.fixture
def one_bucket(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delete_marks, "BUCKETS_MAX", 1)


@pytest.mark.long
def test_unrelated_deletes_restarts_and_migrations_abort_nothing() -> None:
    kv = Kv()
    churn(kv, KEYS[:20])
    aborts = [watch(kv, key) for key in KEYS]
    for interruption in (kv.restart, kv.migrate, lambda: kv.run(CLEAR, b"{", b"", shard=SHARD)):
        churn(kv, UNRELATED)
        interruption()
        assert not any(each() for each in aborts)
    churn(kv, [KEY])
    assert [each() for each in aborts] == [key == KEY for key in KEYS]


def test_a_collection_that_lives_within_one_batch_is_noticed() -> None:
    kv = Kv()
    aborts = watch(kv)
    kv.operate(KEY, [op.LIST_POP, 0, 1])
    assert not aborts()
    kv.operate(KEY, [op.LIST_PUSH, 0, b"a"], [op.LIST_POP, 0, 1])
    assert aborts() and not watch(kv)()


@pytest.mark.usefixtures("one_bucket")
def test_the_purge_of_a_key_that_had_expired_before_the_watch_is_no_change() -> None:
    kv = Kv()
    churn(kv, UNRELATED[:1])
    kv.run(PUT_EXPIRING, KEY, b"v", None, 10, 0)
    churn(kv, UNRELATED[:50])
    kv.group.tick(10)
    aborts = watch(kv)
    kv.pass_time(0)
    assert not kv.rows(b"k") and not aborts()


@pytest.mark.usefixtures("one_bucket")
def test_marks_take_bounded_space_and_an_evicted_one_is_still_noticed() -> None:
    kv = Kv()
    aborts = watch(kv)
    churn(kv, [KEY, *UNRELATED[:100]])
    kv.restart()
    assert aborts() and sum(map(len, kv.rows(b"t").values())) < 200


def test_a_delete_before_the_upgrade_is_noticed() -> None:
    kv = Kv(1)
    aborts = watch(kv)
    churn(kv, [KEY])
    kv.machine.set_cluster_version(2)
    later = watch(kv)
    churn(kv, UNRELATED[:5])
    kv.restart()
    assert aborts() and not later()


def test_a_delete_at_a_group_that_is_not_upgraded_yet_is_noticed() -> None:
    kv = Kv()
    churn(kv, UNRELATED[:5])
    aborts = watch(kv)
    kv.machine.set_cluster_version(1)  # which the next group takes over
    kv.migrate()
    churn(kv, [KEY])
    assert aborts()


def test_a_range_delete_is_noticed() -> None:
    kv = Kv()
    churn(kv, [KEY])
    aborts = watch(kv)
    kv.group.run(*[[SET, SHARD, key, b"v", 0, 0] for key in (KEY, *UNRELATED)])
    kv.run(CLEAR, b"", b"", shard=SHARD)
    assert b"t" not in kv.rows(b"t") and aborts()
    churn(kv, UNRELATED[:5])
    assert aborts()


@pytest.mark.long
@pytest.mark.usefixtures("one_bucket")
@pytest.mark.parametrize("seed", range(3))
def test_no_write_is_ever_missed(seed: int) -> None:
    rng, kv = random.Random(seed), Kv(1)
    watches: dict[bytes, Callable[[], bool]] = {}
    written: set[bytes] = set()
    for step in range(600):
        key, choice = rng.choice(KEYS), rng.random()
        if step == 100:
            kv.machine.set_cluster_version(2)
        if choice < 0.2:
            watches[key] = watch(kv, key)
            written.discard(key)
        elif choice < 0.45:
            kv.run(*rng.choice([(PUT, key, b"v", None), (PUT_EXPIRING, key, b"v", None, 5, 0)]))
            written.add(key)
        elif choice < 0.85:
            kv.run(DELETE, key)
        elif choice < 0.98:
            rng.choice([kv.pass_time, kv.group.tick])(3)
        else:
            rng.choice([kv.restart, lambda: kv.run(CLEAR, b"", b"", shard=SHARD)])()
        assert all(watches[each]() for each in written & watches.keys())


def test_a_large_slice_with_a_few_recent_keys_aborts_only_their_watches() -> None:
    kv = Kv()
    kv.group.machine.set_cluster_version(3)
    kv.group.run(*[[SET, SHARD, key, b"v", 0, 0] for key in UNRELATED[1:200]])
    aborts = [watch(kv, key) for key in (KEY, UNRELATED[0])]
    kv.group.run_one([SET, SHARD, UNRELATED[0], b"v", 0, 0])
    assert kv.run(DELETE_SLICE, b"{", b"", None, 512, shard=SHARD)[1] == [200, [], None]
    assert [each() for each in aborts] == [False, True]
