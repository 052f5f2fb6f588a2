"""Cancels a commit at each of its await points, and checks that the transaction's phase matches the real outcome.

The chaos tests found this bug: if the caller cancelled after the commit's reply, while the heartbeat was being stopped,
a committed transaction was reported as timed out.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Generator
from typing import Any

import pytest

from raftkv.client.kv import RaftKV
from raftkv.client.txn.core import TxnPhase
from raftkv.client.txn.status import TxnStatus
from raftkv.client.txn.transaction import Transaction
from raftkv.machines.shardkv.transactions.locks import LOCK_MS
from raftkv.protocol.messages import Verb
from tests.client.fakes import apply_and_reset, first, on_verb
from tests.client.txn_fakes import COORDINATORS, TxnCluster, key_at, with_txn_cluster

A, B, C = key_at(0), key_at(2), key_at(1)
"""A and B are at group 1, C is at group 2."""
STEPS_MAX = 200


class CancelledAt:
    """Awaits `inner`, and cancels it at its `at`-th wait: immediately or, if `late`, when it would resume.

    `reached` says whether it waited that many times.
    """

    def __init__(self, inner: Awaitable[None], at: int, *, late: bool) -> None:
        self._inner = inner
        self._at = at
        self._late = late
        self.reached = False

    def __await__(self) -> Generator[Any, Any, None]:
        steps = self._inner.__await__()
        waits = 0
        error: BaseException | None = None
        while True:
            try:
                waited_for = next(steps) if error is None else steps.throw(error)
            except StopIteration:
                return
            error = None
            waits += 1
            if waits == self._at:
                self.reached = True
                error = asyncio.CancelledError()
                if not self._late:
                    if waited_for is not None:
                        waited_for._asyncio_future_blocking = False
                        waited_for.cancel()
                    continue
            try:
                yield waited_for
            except BaseException as thrown:
                error = thrown


def drop_first_reply(cluster: TxnCluster) -> None:
    """Drop the first reply to a commit, so that the client must determine the outcome."""
    for verb, gids in ((Verb.TXN, cluster.gids), (Verb.COORDINATE, (COORDINATORS,))):
        for gid in gids:
            cluster.everywhere(gid, first(1, on_verb(verb, apply_and_reset)))


async def cancelled(cluster: TxnCluster, at: int, keys: list[bytes], locks: bool, late: bool, lossy: bool) -> bool:
    """Cancel a commit at its `at`-th wait, and check it. Return whether it waited that many times."""
    async with RaftKV(cluster.addresses, timeout_s=4.0, rng=random.Random(at)) as kv:
        txn: Transaction = await kv.transaction().begin()
        if locks:
            await txn.lock(*keys)
        for key in keys:
            await txn.put(key, b"%d" % at)
        if lossy:
            drop_first_reply(cluster)
        committing = CancelledAt(txn.commit(), at, late=late)
        try:
            await committing
            assert txn.phase is TxnPhase.COMMITTED
        except asyncio.CancelledError:
            assert committing.reached
            assert txn.phase in (TxnPhase.ABORTED, TxnPhase.UNKNOWN)
        for server in cluster.servers:
            server.rules.clear()
        cluster.tick(2 * LOCK_MS)  # lets abandoned locks expire
        if txn.phase is not TxnPhase.UNKNOWN:
            committed = await kv.txn_status(txn.txid) is TxnStatus.COMMITTED
            assert committed == (txn.phase is TxnPhase.COMMITTED)
            for key in keys:
                assert (cluster.value(key) == b"%d" % at) == committed
        return committing.reached


@pytest.mark.long
@pytest.mark.parametrize("lossy", [False, True], ids=["", "a reply is lost"])
@pytest.mark.parametrize("late", [False, True], ids=["immediately", "when it would resume"])
@pytest.mark.parametrize("locks", [False, True], ids=["", "with locks"])
@pytest.mark.parametrize("keys", [[A, B], [A, C]], ids=["one group", "two groups"])
def test_the_phase_of_a_cancelled_commit_matches_its_outcome(
    keys: list[bytes], locks: bool, late: bool, lossy: bool
) -> None:
    async def run(cluster: TxnCluster) -> None:
        at = 1
        while await cancelled(cluster, at, keys, locks, late, lossy):
            at += 1
            assert at < STEPS_MAX
        assert at > 1

    with_txn_cluster(run)
