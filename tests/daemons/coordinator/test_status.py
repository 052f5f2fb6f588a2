"""`txn status` beside a resolver, whose fence leaves tombstones in shards that a commit doesn't involve."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.client.txn import status as txn_status
from raftkv.protocol.replies.transactions import State
from tests.daemons.coordinator.rig import TxnClient, TxnRig

pytestmark = pytest.mark.long


@pytest.mark.parametrize("is_ablated", [False, True])
def test_commit_that_is_resolved_between_two_reads_is_not_reported_as_aborted(monkeypatch, is_ablated):
    with TxnRig(servers=1) as rig:
        client = TxnClient(rig)
        txid, parts = client.txid(), rig.part(dict.fromkeys(rig.keys(), b"new"))
        voters, resolved, ask_shards = [shard for shard, _, _ in parts], asyncio.Event(), txn_status._ask_shards

        async def ask_voters_first(cluster, read, *args):
            async def delayed(call, request, decode):
                if request.shard not in voters:
                    await resolved.wait()
                return await read(call, request, decode)

            if is_ablated:  # the coordinators aren't asked again
                monkeypatch.setattr(txn_status, "_ask_coordinators", lambda *_: asyncio.sleep(0))
            return await ask_shards(cluster, delayed, *args)

        async def commit_and_resolve():
            assert await client.commit(txid, parts) is State.COMMITTED
            await asyncio.sleep(0.5)
            assert await client.resolve(txid, list(range(rig.shards))) is State.COMMITTED
            resolved.set()

        monkeypatch.setattr(txn_status, "_ask_shards", ask_voters_first)
        status = client.clerk.spawn(client.outcome(txid))
        rig.sleep(1.0)
        client.do(commit_and_resolve())
        rig.finish(status, 10.0)
        assert status.result is (State.ABORTED if is_ablated else State.COMMITTED)
