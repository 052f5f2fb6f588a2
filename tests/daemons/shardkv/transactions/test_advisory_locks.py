"""The advisory-lock queues of a leader, with a fake machine and fake connections, in virtual time."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from raftkv.daemons.shardkv.transactions import advisory_locks
from raftkv.daemons.shardkv.transactions.advisory_locks import (
    BLOCKED_S_MAX,
    CHECK_S,
    HOLD_S_MAX,
    OVERTAKEN_MAX,
    AdvisoryLocks,
)
from raftkv.machines.records import Found
from raftkv.machines.shardkv.keys.key_samples import KeySamples
from raftkv.machines.slots import shard_of
from raftkv.protocol.limits import LOCK_WAIT_S_MAX
from tests.virtual import run_virtual

A, B, C = b"a", b"b", b"c"
X, Y = b"{x}1", b"{x}2"
"""Keys of another group."""


class Client:
    """A connection with one transaction. A grant appears in `replies` as the list of its keys."""

    def __init__(self, locks: AdvisoryLocks, txid: bytes, keys: list[bytes]) -> None:
        self.closed = False
        self.txid = txid
        self.replies: dict[int, Any] = {}
        self._locks = locks
        self._keys = keys
        self._requests = 0

    def ask(self, *keys: bytes, may_join: bool = True) -> None:
        self._requests += 1
        connection: Any = self
        self._locks.acquire(connection, self._requests, self.txid, list(keys) or self._keys, may_join)

    def reply(self, request_id: int, body: Any) -> None:
        assert request_id not in self.replies
        self.replies[request_id] = body

    @property
    def answer(self) -> Any:
        """The reply to the last request; None while it waits."""
        return self.replies.get(self._requests)


class Leader:
    """The queues, and what they use of the machine and the decisions. `logged` has the holders of logged locks."""

    shard_count = 1024

    def __init__(self) -> None:
        self.participants = self.shards = self
        self.samples = KeySamples()
        self.unlocks = 0
        self.logged: dict[bytes, bytes] = {}
        self.hurried: list[bytes] = []
        self.hurry = self.hurried.append
        self.committed: set[bytes] = set()
        """The keys whose new values can be handed over."""
        fake: Any = self
        self.locks = AdvisoryLocks(fake, fake, lambda client, number, keys: client.reply(number, keys))

    def serves(self, shard: int) -> bool:
        return shard != shard_of(X, self.shard_count)

    def writer_blocked_by(self, shard: int, key: bytes) -> bytes | None:
        return self.logged.get(key)

    def join(self, txid: bytes, *keys: bytes) -> Client:
        client = Client(self.locks, txid, list(keys))
        client.ask()
        return client

    def handed_over(self, shard: int, key: bytes) -> Found | None:
        return Found(b"value", 1) if key in self.committed else None


def with_leader(test: Callable[[Leader], Awaitable[None]]) -> Callable[[], None]:
    """Run the test, and check that the queues drain without help afterwards."""

    async def run() -> None:
        leader = Leader()
        await test(leader)
        await asyncio.sleep(5 * HOLD_S_MAX)
        locks = leader.locks
        assert (locks.queues, locks._blocked, locks.waiting, locks._positions, locks._timer) == ({}, {}, 0, 0, None)
        assert not locks._holders

    @functools.wraps(test)
    def wrapper() -> None:
        run_virtual(run())

    del wrapper.__wrapped__  # or pytest takes `leader` for a fixture
    return wrapper


@with_leader
async def test_locks_are_granted_in_the_order_of_arrival(leader: Leader) -> None:
    clients = [leader.join(b"%d" % number, A) for number in (3, 1, 4, 0, 2)]
    for position, client in enumerate(clients):
        assert client.answer == [A]
        assert [later.answer for later in clients[position + 1 :]] == [None] * leader.locks.waiting
        leader.locks.release(client.txid)


@with_leader
async def test_a_waiter_for_several_keys_reserves_them_after_being_overtaken(leader: Leader) -> None:
    leader.join(b"holder", A)
    wide = leader.join(b"wide", A, B)
    for _ in range(OVERTAKEN_MAX):
        assert leader.join(b"overtakes", B).answer == [B]
        leader.locks.release(b"overtakes")
    narrow, apart = leader.join(b"narrow", B), leader.join(b"apart", C)
    assert (wide.answer, narrow.answer, apart.answer) == (None, None, [C])
    leader.locks.release(b"holder")
    assert (wide.answer, narrow.answer) == ([A, B], None)
    leader.locks.release(b"wide")
    assert narrow.answer == [B]


@with_leader
async def test_a_reservation_ends_when_its_waiter_leaves(leader: Leader) -> None:
    leader.join(b"holder", A)
    leader.join(b"wide", A, B)
    for _ in range(OVERTAKEN_MAX):
        leader.join(b"overtakes", B)
        leader.locks.release(b"overtakes")
    narrow = leader.join(b"narrow", B)
    leader.locks.release(b"wide")
    assert narrow.answer == [B]


@with_leader
async def test_a_waiter_does_not_take_a_contended_key_while_its_remote_key_is_held(leader: Leader) -> None:
    leader.join(b"holds a", A)
    leader.join(b"holds b", B)
    first, second, third = leader.join(b"first", B, X), leader.join(b"second", A, X), leader.join(b"third", A, Y)
    leader.locks.release(b"holds b")
    leader.locks.release(b"holds a")
    assert (first.answer, second.answer, third.answer) == ([B], None, [A])
    await asyncio.sleep(LOCK_WAIT_S_MAX)
    assert second.answer == b"third"
    second.ask()
    leader.locks.release(b"third")
    leader.locks.release(b"first")
    assert second.answer == [A]


@with_leader
async def test_remote_keys_are_ignored_if_the_local_keys_are_not_contended(leader: Leader) -> None:
    assert (leader.join(b"first", A, X).answer, leader.join(b"second", B, X).answer) == ([A], [B])
    assert leader.join(b"moved", X).answer == []
    assert X not in leader.locks.queues


@with_leader
async def test_a_holder_with_remote_keys_proceeds_before_the_decision_and_gets_its_values_later(leader: Leader) -> None:
    leader.logged[A] = b"prepared"
    first, second = leader.join(b"first", A, X), leader.join(b"second", A, X)
    assert (first.answer, second.answer) == ([], None)
    first.ask(A, may_join=False)
    assert first.answer is None
    leader.committed.add(A)
    leader.locks.decided(b"prepared")
    assert (first.answer, second.answer) == ([A], None)


@with_leader
async def test_a_request_for_values_does_not_queue_again_after_its_lock_has_expired(leader: Leader) -> None:
    leader.logged[A] = b"prepared"
    slow = leader.join(b"slow", A, X)
    await asyncio.sleep(HOLD_S_MAX + 2 * CHECK_S)
    leader.logged.clear()
    assert leader.join(b"next", A).answer == [A]
    slow.ask(A, may_join=False)
    assert (slow.answer, leader.locks.waiting) == ([], 0)


@with_leader
async def test_waiters_time_out_if_a_logged_lock_is_not_released(leader: Leader) -> None:
    leader.logged[A] = b"explicit"
    first, second = leader.join(b"first", A), leader.join(b"second", A)
    await asyncio.sleep(BLOCKED_S_MAX + 2 * CHECK_S)
    assert (first.answer, second.answer, leader.locks.queues) == ([], [], {})


@with_leader
async def test_a_waiter_keeps_its_position_over_repeated_requests(leader: Leader) -> None:
    leader.logged[A] = b"explicit"
    first, second = leader.join(b"first", A), leader.join(b"second", A)
    for _ in range(5):
        for holder in (b"one", b"two", b"explicit"):
            leader.logged[A] = holder
            leader.unlocks += 1
            leader.locks.applied()
            await asyncio.sleep(LOCK_WAIT_S_MAX / 3 + 0.001)
        assert (first.answer, second.answer) == (b"explicit", b"explicit")
        second.ask()
        first.ask()
    first.ask()  # while its last request still waits, which `Client.reply` sees answered once
    assert list(first.replies) == [1, 2, 3, 4, 5, 6]
    assert len(leader.locks.queues[A]) == 2
    leader.logged.clear()
    leader.unlocks += 1
    leader.locks.applied()
    assert (first.answer, second.answer) == ([A], None)


@with_leader
async def test_a_lock_expires_although_its_holder_asks_again(leader: Leader) -> None:
    holder, waiter = leader.join(b"holder", A), leader.join(b"waiter", A)
    for _ in range(2):
        await asyncio.sleep(0.45 * HOLD_S_MAX)
        holder.ask()
        assert (holder.answer, waiter.answer) == ([A], b"holder")
        waiter.ask()
    await asyncio.sleep(0.1 * HOLD_S_MAX + 2 * CHECK_S)
    assert waiter.answer == [A]


@with_leader
async def test_a_waiter_that_does_not_ask_again_loses_its_position(leader: Leader) -> None:
    leader.logged[A] = b"explicit"
    leader.join(b"silent", A)
    await asyncio.sleep(LOCK_WAIT_S_MAX + HOLD_S_MAX + 2 * CHECK_S)
    assert not leader.locks.queues


@with_leader
async def test_a_disconnect_ends_a_lock_and_a_wait(leader: Leader) -> None:
    holder, gone, waiter = (leader.join(txid, A) for txid in (b"holder", b"gone", b"waiter"))
    holder.closed = gone.closed = True
    await asyncio.sleep(1.5 * CHECK_S)
    assert waiter.answer == [A]


@with_leader
async def test_a_waiter_that_leaves_is_answered_and_frees_its_other_keys(leader: Leader) -> None:
    leader.join(b"holder", A)
    leaving, waiter = leader.join(b"leaving", A, B, B), leader.join(b"waiter", B)
    leader.locks.release(b"leaving")
    leader.locks.release(b"leaving")
    assert (leaving.answer, waiter.answer) == (b"holder", [B])


@with_leader
async def test_the_first_waiter_hurries_a_decision_and_gets_its_values_before_they_are_applied(leader: Leader) -> None:
    leader.logged[A] = b"prepared"
    first = leader.join(b"first", A)
    second = leader.join(b"second", A)
    assert leader.hurried == [b"prepared"]
    leader.unlocks += 1  # of another key
    leader.locks.applied()
    assert first.answer is None
    leader.committed.add(A)
    leader.locks.decided(b"prepared")
    assert (first.answer, second.answer) == ([A], None)


@with_leader
async def test_clear_answers_all_waiters_and_forgets_all_locks(leader: Leader) -> None:
    leader.join(b"holder", A)
    waiter = leader.join(b"waiter", A)
    leader.locks.clear()
    assert waiter.answer == b"holder"
    waiter.ask()
    assert waiter.answer == [A]


@with_leader
async def test_beyond_keys_max_a_transaction_proceeds_without_a_lock(leader: Leader) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(advisory_locks, "KEYS_MAX", 3)
        leader.join(b"holder", A, B)
        assert leader.join(b"too many", A, C).answer == []
        assert C not in leader.locks.queues
        last = leader.join(b"last", A)
        last.ask()  # needs no further position
        assert last.answer is None
        leader.locks.release(b"holder")
        assert last.answer == [A]
        assert leader.join(b"fits again", B, C).answer == [B, C]


@with_leader
async def test_a_request_for_other_keys_gets_no_values_and_leaves_the_lock(leader: Leader) -> None:
    holder, waiter = leader.join(b"holder", A), leader.join(b"waiter", A)
    holder.ask(B)
    assert (holder.answer, waiter.answer) == ([], None)
