"""A restore adapts its load to the cluster. The client is real, the servers are fakes, and time is virtual."""

from __future__ import annotations

import asyncio
import random

import pytest

from raftkv.backup import restoring
from raftkv.backup.requests import BackupClient
from raftkv.backup.restoring import BATCH_BYTES, Restoring
from raftkv.backup.throttle import Throttle
from raftkv.machines.records import Pair
from raftkv.machines.results import OK
from raftkv.protocol.messages import Verb
from raftkv.protocol.replies.restores import NO_RESTORE
from tests.client.fakes import Asked, FakeCluster
from tests.virtual import run_virtual

BATCHES = 30


@pytest.mark.long
@pytest.mark.parametrize(("busy_s", "latency_s"), [(0.02, 0.2), (0.1, 0.0), (0.3, 0.0), (0.45, 0.0), (0.9, 0.0)])
def test_a_slow_cluster_is_kept_busy_but_gets_no_batch_twice(
    busy_s: float, latency_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The group stores one batch in `busy_s`, and its answer takes `latency_s` more."""
    free_s = 0.0

    def store(asked: Asked) -> bool:
        nonlocal free_s
        loop = asyncio.get_running_loop()
        free_s = max(free_s, loop.time()) + busy_s
        loop.call_at(free_s + latency_s, asked.reply, [OK, 1])
        return True

    async def scenario() -> None:
        cluster = FakeCluster(gids=(1,))
        await cluster.start()
        cluster.everywhere(1, store)
        pairs = [(0, Pair(b"%02d" % number, bytes(BATCH_BYTES), 0)) for number in range(BATCHES)]
        began_s = asyncio.get_running_loop().time()
        async with BackupClient(cluster.addresses, rng=random.Random(1)) as client:
            await Restoring(client, cluster.shard_map, NO_RESTORE).fill(pairs, Throttle(), lambda _: None)
        assert len(cluster.asked(Verb.RESTORE)) == BATCHES
        assert asyncio.get_running_loop().time() - began_s < BATCHES * busy_s + 1
        cluster.stop()

    monkeypatch.setattr(restoring, "MARK_S", float("inf"))
    run_virtual(scenario())
