"""A worker that waits for a key is not killed: its successor would start too late for the next jobs as well."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftkv.daemons.redis.scripting.runner import STALL_S
from raftkv.protocol.errors import Conflict, Timeout
from tests.daemons.redis.rig import RedisRig, on_a_leader
from tests.virtual import now


@pytest.mark.parametrize("is_late", [False, True], ids=["conflict", "deadline"])
def test_a_failed_read_spares_the_worker(is_late: bool) -> None:
    async def load(keys: list[bytes]) -> Any:
        if not keys:
            return {}
        await asyncio.sleep(STALL_S if is_late else 0)
        raise Timeout("x") if is_late else Conflict(keys)

    async def script(rig: RedisRig) -> None:
        worker = await rig.gateway.pool.borrow()
        rig.gateway.pool.give_back(worker)
        rig.send(["EVAL", "return redis.call('get', 'undeclared')", "0"])
        (batch,) = rig.remote.batches
        await asyncio.sleep(batch.timeout.deadline_s - now() - STALL_S / 2)
        with pytest.raises(Timeout if is_late else Conflict):
            await rig.gateway.runner.run(batch, {}, rig.remote.source._replace(load=load))
        assert worker.is_alive

    on_a_leader(script)
