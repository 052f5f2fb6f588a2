"""A restore's checks, marks and load. The client is real, the servers are fakes, and time is virtual."""

from __future__ import annotations

import asyncio
import random
from unittest.mock import AsyncMock, Mock

import msgpack
import pytest

from raftkv.backup import restoring
from raftkv.backup.errors import BackupError
from raftkv.backup.instant import take
from raftkv.backup.requests import BackupClient
from raftkv.backup.restoring import BATCH_BYTES, Mark, Restoring, check_target
from raftkv.backup.throttle import Throttle
from raftkv.machines.records import Pair
from raftkv.machines.results import OK
from raftkv.protocol.cluster_versions import FLOOR, PRESENT
from raftkv.protocol.messages import Verb
from raftkv.protocol.replies.restores import NO_RESTORE
from tests.client.fakes import Asked, FakeCluster
from tests.virtual import run_virtual

BATCHES = 30


def test_a_restore_resumes_at_a_mark_of_an_earlier_release() -> None:
    restore = NO_RESTORE._replace(mark=msgpack.packb([3, b"key", 70]))
    assert Restoring(Mock(), Mock(), restore).mark == Mark(shard=3, key=b"key", pairs=70, page=0)


def test_backup_and_restore_are_refused_below_the_floor() -> None:
    client = Mock(
        ["standing"], standing=AsyncMock(return_value=Mock(cluster_version=PRESENT.cluster_version(FLOOR.number - 1)))
    )
    for start in (take(client).__aenter__(), check_target(client, Mock([]))):
        with pytest.raises(BackupError, match="has version 4, and this client requires version 5: run `raftkv-ctl upg"):
            asyncio.run(start)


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
