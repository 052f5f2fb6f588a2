"""A group sends no DOUBT for a vote, even if the vote is decided while the group waits for other coordinators."""

import asyncio
import random
from types import SimpleNamespace
from unittest.mock import Mock

from raftkv.daemons.context import Context
from raftkv.daemons.shardkv.transactions import in_doubt
from tests.machines.shardkv.participant_rig import ONE, S1, S2, TWO, A, B, group, part
from tests.wire import TXN_DECIDE, TXN_VOTE, CoordinateOp


def test_doubt_is_never_sent_for_a_vote(monkeypatch):
    replica, asked = group(), []
    replica.machine.set_cluster_version(2)
    replica.run_one([TXN_VOTE, A, 7, 1, [S1, 0], [part(ONE, b"a")]])
    replica.run_one([TXN_VOTE, B, 8, 1, [S2, 0], [part(TWO, b"b")]])

    async def ask(gid, addresses, request):
        asked.append(request.op())
        replica.run([TXN_DECIDE, A, True, [S1]], [TXN_DECIDE, B, True, [S2]])
        return []

    async def reach(name):
        pass

    monkeypatch.setattr(in_doubt, "LOOK_S", 0.001)
    monkeypatch.setattr(in_doubt, "IN_DOUBT_AFTER_S", 0)
    monkeypatch.setattr(in_doubt, "named_client", lambda *_: None)
    monkeypatch.setattr(in_doubt, "GroupCalls", lambda *_, **__: SimpleNamespace(ask=ask))
    options, view = SimpleNamespace(name="g", client_ssl=None), SimpleNamespace(coordinators={7: ["a"], 8: ["b"]})
    context = Context(options, Mock(), view, None, random.Random(0), SimpleNamespace(reach=reach))
    doubts = in_doubt.InDoubtTransactions(context, replica.machine)

    async def run():
        task = asyncio.ensure_future(doubts.watch())
        while len(asked) < 2 and not task.done():
            await asyncio.sleep(0.01)
        task.cancel()

    asyncio.run(run())
    assert asked == [CoordinateOp.RECOVER, CoordinateOp.RECOVER]
