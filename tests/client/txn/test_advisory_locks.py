"""`run_transaction` on contended keys, against the production daemons in the simulator."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest

from raftkv.client.txn.transaction import Transaction
from raftkv.daemons.shardkv.transactions import advisory_locks
from raftkv.daemons.shardkv.transactions.advisory_locks import CHECK_S, HOLD_S_MAX
from raftkv.daemons.shardkv.transactions.requests import Transactions
from raftkv.machines.commands.transactions import TxnLock, WithParts
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Locked
from tests.acceptance.kv_rig import Clerk
from tests.client.contention import ContentionRig, increment

pytestmark = pytest.mark.long


@pytest.fixture
def rig(logged: set[bytes]) -> Iterator[ContentionRig]:
    """`logged` must come first, because a daemon binds its handlers when it starts."""
    with ContentionRig() as made:
        yield made


@pytest.fixture
def logged(monkeypatch: pytest.MonkeyPatch) -> set[bytes]:
    """The txids of the attempts that sent a group their writes, or asked for an explicit lock."""
    txids: set[bytes] = set()
    handle = Transactions.handle

    def spy(self: Transactions, client: Any, request_id: int, raw: bytes, command: Any) -> None:
        if isinstance(command, WithParts | TxnLock):
            txids.add(command.txid)
        handle(self, client, request_id, raw, command)

    monkeypatch.setattr(Transactions, "handle", spy)
    return txids


@pytest.mark.parametrize("groups", [1, 2])
def test_contended_increments_are_queued_fairly_and_logged_about_once(
    rig: ContentionRig, logged: set[bytes], groups: int
) -> None:
    keys, clients, each = [rig.a, rig.b][:groups], 5, 6

    async def work(clerk: Clerk) -> list[int]:
        return [await clerk.kv.run_transaction(lambda txn: increment(txn, *keys)) for _ in range(each)]

    tasks = [clerk.spawn(work(clerk)) for clerk in rig.clerks_of(clients)]
    rig.finish_all(tasks, HOLD_S_MAX)
    assert sorted(total for task in tasks for total in task.result) == list(range(1, clients * each + 1))
    assert {rig.value(key) for key in keys} == {b"%d" % (clients * each)}
    assert len(logged) <= clients * each + 2 * clients  # first attempts collide until there is a queue
    for task in tasks:
        totals = [0, *task.result]
        assert max(totals[n + 1] - totals[n] for n in range(each)) <= 2 * clients
    assert [rig.queued(key) for key in keys] == [0] * groups


def test_waiters_commit_in_order_and_their_first_attempts_send_nothing(rig: ContentionRig, logged: set[bytes]) -> None:
    """The wait is long enough for each of them to repeat its request."""
    holder = rig.hold([rig.a], lambda txn: increment(txn, rig.a), 0.9 * HOLD_S_MAX)
    logged.clear()
    tasks = [holder, *(rig.enqueue(rig.a) for _ in range(4))]
    assert not logged
    rig.finish_all(tasks, HOLD_S_MAX)
    assert [task.result for task in tasks] == [1, 2, 3, 4, 5]
    assert len(logged) == 5


@pytest.mark.parametrize("groups", [1, 2])
def test_the_body_of_a_lone_client_runs_once_per_transaction(rig: ContentionRig, groups: int) -> None:
    keys, clerk = [rig.a, rig.b][:groups], rig.clerk()
    totals: list[int] = []

    async def body(txn: Transaction) -> None:
        totals.append(await increment(txn, *keys))

    async def work() -> None:
        await rig.after_a_conflict(clerk, keys, body)  # its own lock must not count as contention afterwards
        for _ in range(9):
            await clerk.kv.run_transaction(body)

    clerk.do(work())
    assert totals == list(range(1, 11))


@pytest.mark.parametrize("end", ["commit", "commit elsewhere", "no write", "abort", "exception", "cancel", "close"])
def test_a_lock_ends_with_its_attempt(rig: ContentionRig, end: str) -> None:
    clerk = rig.clerk()

    async def body(txn: Transaction) -> None:
        await asyncio.sleep(0.1)
        if end == "close":
            await clerk.kv.close()
            await asyncio.sleep(HOLD_S_MAX)
        elif end != "no write":
            await increment(txn, rig.b if end == "commit elsewhere" else rig.a)
        if end == "abort":
            await txn.abort()
        elif end == "exception":
            raise KeyError
        elif end == "cancel":
            await asyncio.sleep(HOLD_S_MAX)

    async def work() -> str:
        try:
            async with asyncio.timeout(0.15 if end == "cancel" else None):
                await rig.after_a_conflict(clerk, [rig.a], body)
        except (KeyError, TimeoutError) as error:
            return type(error).__name__
        return ""

    holder = clerk.spawn(work())
    rig.wait_until(lambda: rig.queued(rig.a) == 1, "grant")
    assert rig.finish(rig.enqueue(rig.a), 0.15 + 2 * CHECK_S) == (2 if end == "commit" else 1)
    assert rig.finish(holder, 2) == {"exception": "KeyError", "cancel": "TimeoutError"}.get(end, "")
    assert rig.queued(rig.a) == 0


def test_a_cancelled_waiter_leaves_the_queue(rig: ContentionRig) -> None:
    rig.hold([rig.a], lambda txn: increment(txn, rig.a), 0.5)
    clerk = rig.clerk()

    async def work() -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.1):
                await clerk.kv.run_transaction(lambda txn: increment(txn, rig.a))

    task = clerk.spawn(work())
    rig.wait_until(lambda: rig.queued(rig.a) == 2, "waiter", 0.1)
    rig.finish(task, 0.11)
    rig.wait_until(lambda: rig.queued(rig.a) == 1, "release", 0.02)
    rig.sleep(0.5)
    assert rig.value(rig.a) == b"1"


def test_a_slow_holder_loses_its_lock_and_is_retried(rig: ContentionRig) -> None:
    async def body(txn: Transaction) -> int:
        return await increment(txn, rig.a)  # the first attempt uses the value from its grant

    holder = rig.hold([rig.a], body, 1.5 * HOLD_S_MAX)
    waiter = rig.enqueue(rig.a)
    rig.sleep(0.9 * HOLD_S_MAX)
    assert not waiter.done
    assert rig.finish(waiter, 0.1 * HOLD_S_MAX + 2 * CHECK_S) == 1
    assert rig.finish(holder, HOLD_S_MAX) == 2


@pytest.mark.parametrize("fault", ["election", "move"])
def test_dropped_queues_lose_no_increment(fault: str) -> None:
    with ContentionRig(servers=3 if fault == "election" else 1) as rig:
        holder = rig.hold([rig.a, rig.b], lambda txn: increment(txn, rig.b, rig.a), 0.6)
        tasks = [holder, *(rig.enqueue(rig.a) for _ in range(3))]
        old = rig.leader_of(rig.a)
        if fault == "election":
            daemon: Any = old.daemon
            assert old.loop is not None
            old.loop.post(partial(daemon.replica.transfer, None))
        else:
            gid = rig.group_of_shard(shard_of(rig.b, rig.shards)).gid
            rig.other.do(rig.other.controllers.move(shard_of(rig.a, rig.shards), gid))
        rig.wait_until(lambda: rig.leader_of(rig.a) is not old, "other leader", 0.3)
        rig.finish_all(tasks, 5)
        assert sorted(task.result for task in tasks) == [1, 2, 3, 4]
        assert (rig.value(rig.a), rig.value(rig.b)) == (b"4", b"1")
        rig.wait_until(lambda: not rig.advisory(old).queues, "empty queues", 3 * HOLD_S_MAX)


def test_transactions_commit_when_the_queues_are_full(rig: ContentionRig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(advisory_locks, "KEYS_MAX", 1)
    holder = rig.hold([rig.a], lambda txn: increment(txn, rig.a), 0.3)
    assert rig.other.do(rig.other.kv.run_transaction(lambda txn: increment(txn, rig.a)), 0.1) == 1
    assert rig.finish(holder, 1) == 2


def test_a_long_held_explicit_lock_gives_locked_after_the_timeout(rig: ContentionRig) -> None:
    holder = rig.other.do(rig.other.kv.transaction().begin())
    rig.other.do(holder.lock(rig.a))
    clerk = rig.clerk(timeout_s=2.0)
    with pytest.raises(Locked) as raised:
        clerk.do(clerk.kv.run_transaction(lambda txn: increment(txn, rig.a)), 3.0)
    assert raised.value.txn == holder.txid
    rig.wait_until(lambda: rig.queued(rig.a) == 0, "release", 0.02)
    waiter = rig.enqueue(rig.a)
    rig.other.do(holder.abort())
    assert rig.finish(waiter, 0.1) == 1


def test_other_clients_bypass_the_queue(rig: ContentionRig) -> None:
    holder = rig.hold([rig.a], lambda txn: increment(txn, rig.a), 0.5)
    kv = rig.other.kv

    async def work() -> None:
        await kv.put(rig.a, b"10")
        async with kv.transaction() as txn:
            await increment(txn, rig.a)
        async with kv.attempts().next() as txn:
            await increment(txn, rig.a)
        found = await kv.run_transaction(lambda txn: txn.get(rig.a))
        assert found is not None and found.value == b"12"

    rig.other.do(work(), 0.1)
    assert rig.finish(holder, 1) == 13


def test_a_grant_has_the_values_of_its_own_keys_after_their_shards_move_to_one_group(rig: ContentionRig) -> None:
    """With its old map the client asks twice, and both requests reach one group. The keys have equal versions."""
    clerk = rig.clerk()
    gid = rig.group_of_shard(shard_of(rig.a, rig.shards)).gid
    runs = 0

    async def body(txn: Transaction) -> None:
        nonlocal runs
        runs += 1
        await increment(txn, rig.a, rig.b)
        if runs == 1:
            assert await clerk.kv.put(rig.a, b"100") == await clerk.kv.put(rig.b, b"200")
            await clerk.controllers.move(shard_of(rig.b, rig.shards), gid)
            await asyncio.sleep(0.3)

    clerk.do(clerk.kv.run_transaction(body))
    assert (rig.value(rig.a), rig.value(rig.b)) == (b"101", b"201")


def test_transactions_do_not_queue_for_a_key_that_they_only_read(rig: ContentionRig) -> None:
    """Otherwise one conflict would serialize all readers of a common key, for as long as more of them arrive."""

    async def body(key: bytes, txn: Transaction) -> int:
        runs.append(key)
        await txn.get(rig.a)
        total = await increment(txn, key)
        if runs == [rig.b]:
            await clerk.kv.put(rig.a, b"7")
        elif key == rig.b:
            await asyncio.sleep(0.3)
        return total

    runs: list[bytes] = []
    clerk = rig.clerk()
    retried = clerk.spawn(clerk.kv.run_transaction(partial(body, rig.b)))
    rig.wait_until(lambda: len(runs) == 2, "retry")
    assert (rig.queued(rig.a), rig.queued(rig.b)) == (0, 1)
    assert rig.finish(retried, 1) == 1

    rig.hold([rig.a], lambda txn: increment(txn, rig.a), 0.3)
    assert clerk.do(clerk.kv.run_transaction(partial(body, b"own")), 0.1) == 1
    assert runs.count(b"own") == 1


def test_a_waiter_behind_an_explicit_lock_does_not_keep_its_other_keys(rig: ContentionRig) -> None:
    locked, _, free, _ = rig.keys(4)
    owner, both, other = rig.clerk(), rig.clerk(), rig.clerk()
    holder = owner.do(owner.kv.transaction().begin())
    owner.do(holder.lock(locked))
    waiting = both.spawn(both.kv.run_transaction(lambda txn: increment(txn, locked, free)))
    rig.wait_until(lambda: rig.queued(free) == 1, "waiter")
    assert other.do(other.kv.run_transaction(lambda txn: increment(txn, free)), 1.0) == 1
    owner.do(holder.abort())
    rig.finish(waiting, 5.0)
    assert waiting.result == 2


def test_an_exception_that_comes_from_torn_reads_does_not_escape(rig: ContentionRig) -> None:
    """Not on a retry either, whose reads are each linearizable."""
    clerk, runs = rig.clerk(), []

    async def audit(txn: Transaction) -> None:
        runs.append(await txn.get(rig.a))
        if len(runs) <= 2:
            await clerk.kv.run_transaction(lambda inner: increment(inner, rig.a, rig.b))
        assert (await txn.get(rig.b)).value == runs[-1].value

    clerk.do(clerk.kv.run_transaction(audit))
    assert len(runs) == 3
