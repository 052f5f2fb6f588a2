"""`run_transaction` may read at a deposed leader, but nothing that it read there reaches the caller."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftkv.client.blocking.clients import SyncRaftKV
from raftkv.client.blocking.transactions import SyncTransaction
from raftkv.client.kv import RaftKV
from raftkv.client.txn.transaction import Transaction
from raftkv.client.values import Value
from raftkv.protocol.errors import CasMismatch, Timeout
from raftkv.protocol.messages import Verb
from raftkv.protocol.requests.reads import UNCONFIRMED
from tests.client.contention import ContentionRig, increment
from tests.client.fakes import Asked, drop, on_verb
from tests.client.served import Served
from tests.client.txn_fakes import TxnCluster, key_at, with_txn_cluster
from tests.waiting import wait_until
from tests.wire import ReadOp

A, B = key_at(0), key_at(2)
ENDS = ["return", "raise", "raise an SDK error", "write and raise", "abort", "abort and raise", "commit", "write"]


def make_stale(cluster: TxnCluster, version: int) -> None:
    """Answer each unconfirmed GET with b"stale", as of `version`."""

    def rule(asked: Asked) -> bool:
        if asked.body[2] != ReadOp.GET or not asked.body[1] & UNCONFIRMED:
            return False
        asked.reply([b"stale", version])
        return True

    cluster.everywhere(1, on_verb(Verb.READ, rule))


def finish(end: str, value: bytes) -> bytes:
    if end == "raise an SDK error":
        raise CasMismatch(value, 1)
    if "raise" in end:
        raise KeyError(value)
    return value


@pytest.mark.parametrize("end", ENDS)
def test_a_stale_value_does_not_escape(end: str) -> None:
    async def run(cluster: TxnCluster) -> None:
        seen: list[bytes] = []

        async def body(txn: Transaction) -> bytes:
            found = await txn.get(A)
            assert found is not None
            seen.append(found.value)
            if "write" in end:
                await txn.put(B, found.value)
            if "abort" in end:
                await txn.abort()
            elif end == "commit":
                await txn.commit()
            return finish(end, found.value)

        async with RaftKV(cluster.addresses) as kv:
            make_stale(cluster, await kv.put(A, b"stale"))
            await kv.put(A, b"current")
            try:
                result = await kv.run_transaction(body)
            except (KeyError, CasMismatch) as error:
                result = error.args[0]
        assert (seen[0], result) == (b"stale", b"current")
        assert cluster.value(B) == (b"current" if end == "write" else None)
        assert "write" in end or len(seen) == 2

    with_txn_cluster(run)


@pytest.mark.parametrize("end", ENDS)
def test_a_stale_value_does_not_escape_without_await(transactions: Served, end: str) -> None:
    cluster = transactions.cluster
    assert isinstance(cluster, TxnCluster)
    seen: list[bytes] = []

    def body(txn: SyncTransaction) -> bytes:
        found = txn.get(A)
        assert found is not None
        seen.append(found.value)
        if "write" in end:
            txn.put(B, found.value)
        if "abort" in end:
            txn.abort()
        elif end == "commit":
            txn.commit()
        return finish(end, found.value)

    with SyncRaftKV(cluster.addresses) as kv:
        version = kv.put(A, b"stale")
        kv.put(A, b"current")
        transactions.do(lambda: make_stale(cluster, version))
        try:
            result = kv.run_transaction(body)
        except (KeyError, CasMismatch) as error:
            result = error.args[0]
        with kv.transaction() as txn:
            assert txn.get(A) == kv.get(A)
    assert (seen[0], result) == (b"stale", b"current")
    assert cluster.value(B) == (b"current" if end == "write" else None)


def test_a_release_is_sent_before_the_loop_of_a_sync_client_stops(transactions: Served) -> None:
    cluster = transactions.cluster
    txids: list[bytes] = []
    with SyncRaftKV(cluster.addresses) as kv:

        def body(txn: SyncTransaction) -> None:
            txids.append(txn.txid)
            if len(txids) == 2:
                raise KeyError
            txn.append(A, b"x")
            kv.put(A, b"conflict")

        with pytest.raises(KeyError):
            kv.run_transaction(body)
        wait_until(lambda: [ReadOp.QUEUE, 0, txids[1], []] in [asked.body[2:] for asked in cluster.asked(Verb.READ)])


@pytest.mark.parametrize("end", ["return", "raise"])
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_without_validation_there_is_no_result(end: str, is_cancelled: bool) -> None:
    async def run(cluster: TxnCluster) -> None:
        runs = 0

        async def body(txn: Transaction) -> bytes:
            nonlocal runs
            runs += 1
            await txn.get(A)
            return finish(end, b"unconfirmed")

        cluster.everywhere(1, on_verb(Verb.READ, lambda asked: asked.body[2] == ReadOp.CHECK and drop(asked)))
        async with RaftKV(cluster.addresses, timeout_s=1.0) as kv:
            with pytest.raises(TimeoutError if is_cancelled else Timeout):
                async with asyncio.timeout(0.3 if is_cancelled else None):
                    await kv.run_transaction(body)
        assert runs == 1

    with_txn_cluster(run)


def test_a_cancellation_is_not_replaced_by_a_retry() -> None:
    async def run(cluster: TxnCluster) -> None:
        async def body(txn: Transaction) -> None:
            await txn.get(A)
            await kv.put(A, b"changed")
            await asyncio.sleep(1)

        async with RaftKV(cluster.addresses) as kv:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.5):
                    await kv.run_transaction(body)
        assert {asked.body[2] for asked in cluster.asked(Verb.READ)} == {ReadOp.GET}

    with_txn_cluster(run)


@pytest.mark.long
def test_at_a_deposed_leader_only_the_bodies_of_run_transaction_see_stale_values() -> None:
    with ContentionRig(servers=3) as rig:
        seen: list[bytes] = []

        async def read(txn: Transaction) -> bytes:
            found = await txn.get(rig.a)
            assert found is not None
            seen.append(found.value)
            return found.value

        async def copy(txn: Transaction) -> bytes:
            await increment(txn, rig.b)
            return await read(txn)

        async def read_in(txn: Transaction) -> bytes:
            return await read(await txn.begin())  # and no commit, which could validate it

        clerks = rig.clerks_of(4)
        for clerk in clerks:
            clerk.do(clerk.kv.get(rig.a))
        rig.make_leader_stale(rig.a, b"current")
        work: list[Any] = [
            clerks[0].kv.run_transaction(read),
            clerks[1].kv.run_transaction(copy),
            read_in(clerks[2].kv.transaction()),
            read_in(clerks[3].kv.attempts().next()),
        ]
        tasks = [clerk.spawn(one) for clerk, one in zip(clerks, work, strict=True)]
        rig.finish_all(tasks, 30)
        assert seen[:2] == [b"0", b"0"]
        assert [task.result for task in tasks] == [b"current"] * 4
        assert rig.value(rig.b) == b"1"


@pytest.mark.long
def test_a_mispredicted_version_does_not_escape() -> None:
    """A commit that isn't applied yet is handed over with the shard's next revision, which another write then takes."""
    with ContentionRig() as rig:
        kv, neighbour = rig.other.kv, b"{%b}neighbour" % rig.a
        seen: list[Value | None] = []

        async def body(txn: Transaction) -> Value | None:
            seen.append(await txn.get(rig.a))
            await kv.put(neighbour, b"")
            return seen[-1]

        async def work() -> None:
            await kv.run_transaction(lambda txn: increment(txn, rig.a, rig.b))
            assert await kv.run_transaction(body) == await kv.get(rig.a)

        rig.other.do(work())
        predicted, applied = seen
        assert predicted is not None and applied == Value(b"1", predicted.version + 1)
