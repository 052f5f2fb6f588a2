"""EXEC and scripts use `run_transaction`, so they meet advisory locks and unconfirmed reads. They run in a clerk."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftkv.protocol.timeouts import REDIS_S_DEFAULT
from raftkv.redis.wire.replies import NO_ARRAY
from tests.client.contention import ContentionRig, increment
from tests.redis.transaction_rig import Gateway

GET_UNDECLARED = b"return redis.call('get', '%b')"
"""Declared keys would be read ahead, and that request is linearizable."""


@pytest.fixture
def rig() -> Iterator[ContentionRig]:
    with ContentionRig() as made:
        yield made


@pytest.mark.long
@pytest.mark.parametrize("command", ["exec", "eval"])
@pytest.mark.parametrize("holder_writes", [False, True])
def test_watch_fails_only_if_the_holder_of_the_lock_writes(
    rig: ContentionRig, command: str, holder_writes: bool
) -> None:
    gateway = Gateway(rig)
    holder = rig.hold([rig.a], lambda txn: increment(txn, rig.a if holder_writes else b"elsewhere"), 0.2)
    task = gateway.clerk.spawn(getattr(gateway, command)([rig.a, rig.b], gateway.watch(rig.a)))
    rig.wait_until(lambda: rig.queued(rig.a) == 2, "waiter", 0.1)
    rig.finish_all([holder, task], 0.3)
    assert task.result == (NO_ARRAY if holder_writes else 1)
    assert (rig.value(rig.a), rig.value(rig.b)) == (b"1", b"0" if holder_writes else b"1")
    assert (rig.queued(rig.a), rig.queued(rig.b)) == (0, 0)


@pytest.mark.long
@pytest.mark.parametrize("command", ["exec", "eval"])
def test_watch_sees_that_an_absent_key_was_written_and_deleted(rig: ContentionRig, command: str) -> None:
    gateway = Gateway(rig)
    watched = gateway.watch(b"absent")
    rig.other.do(rig.other.kv.put(b"absent", b"1"))
    rig.other.do(rig.other.kv.delete(b"absent"))
    rig.hold([rig.a], lambda txn: increment(txn, rig.a), 0.2)
    assert gateway.clerk.do(getattr(gateway, command)([rig.a], watched)) is NO_ARRAY
    rig.sleep(0.3)
    assert rig.value(rig.a) == b"1"


@pytest.mark.long
@pytest.mark.parametrize("keys", [1, 2])
def test_contended_scripts_write_once(rig: ContentionRig, keys: int) -> None:
    """A script with one key may write outside its transaction, so a validation afterwards would repeat the write."""
    used = [rig.a, rig.b][:keys]
    gateways = [Gateway(rig) for _ in range(3)]
    tasks = [rig.hold(used, lambda txn: increment(txn, *used), 0.1)]
    tasks += [gateway.clerk.spawn(gateway.eval(used, {})) for gateway in gateways]
    rig.finish_all(tasks, REDIS_S_DEFAULT)
    assert sorted(task.result for task in tasks) == [1, 2, 3, 4]
    assert {rig.value(key) for key in used} == {b"4"}


@pytest.mark.long
def test_no_reply_depends_on_a_deposed_leader() -> None:
    with ContentionRig(servers=3) as rig:
        reader, watcher = Gateway(rig), Gateway(rig)
        reader.watch(rig.a)
        watched = watcher.watch(rig.a)
        rig.make_leader_stale(rig.a, b"7")
        script = reader.clerk.spawn(reader.eval([], {}, GET_UNDECLARED % rig.a))
        multi = watcher.clerk.spawn(watcher.exec([rig.a], watched))
        rig.finish_all([script, multi], REDIS_S_DEFAULT)
        assert (script.result, multi.result, rig.value(rig.a)) == (b"7", NO_ARRAY, b"7")


@pytest.mark.long
@pytest.mark.parametrize("keys", [1, 2])
def test_batched_execs_of_several_gateways_are_serializable(rig: ContentionRig, keys: int) -> None:
    used = [rig.a, rig.b][:keys]
    gateways = [Gateway(rig) for _ in range(3)]
    tasks = [gateway.clerk.spawn(gateway.exec(used, {})) for gateway in gateways for _ in range(5)]
    rig.finish_all(tasks, REDIS_S_DEFAULT)
    assert sorted(task.result for task in tasks) == list(range(1, 16))
    assert {rig.value(key) for key in used} == {b"15"}
