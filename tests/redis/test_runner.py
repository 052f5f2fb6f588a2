"""Scripts that miss their deadline while they wait for a key or for a worker."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftkv.protocol.errors import Busy, Conflict, Timeout
from raftkv.redis.scripting.pool import WORKERS_MAX
from raftkv.redis.scripting.runner import STALL_S
from tests.redis.rig import RedisRig, on_a_leader
from tests.virtual import now


@pytest.mark.parametrize("is_late", [False, True], ids=["conflict", "deadline"])
def test_a_failed_read_spares_the_worker(is_late: bool) -> None:
    """Its successor would start too late for the next jobs as well."""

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


@pytest.mark.parametrize("fails", [False, True])
def test_the_first_connection_starts_the_worker_of_the_first_script(fails: bool) -> None:
    async def script(rig: RedisRig) -> None:
        pool, launches = rig.gateway.pool, []
        launch = pool._launch

        async def launch_slowly() -> Any:
            launches.append(now())
            await asyncio.sleep(10)
            if fails:
                raise OSError("out of memory")
            return await launch()

        pool._launch, began_s = launch_slowly, now()
        rig.connect()
        await asyncio.sleep(9)
        rig.connect()
        if fails:
            with pytest.raises(Busy, match="can't start a script worker process: out of memory"):
                await pool.borrow()
        else:
            await pool.borrow()
            assert len(launches) == 1 and round(now() - began_s) == 10

    on_a_leader(script)


@pytest.mark.parametrize(("borrowed", "reason"), [(0, "starting"), (1, "starting"), (WORKERS_MAX, "in use")])
def test_a_script_without_a_worker_is_told_why(borrowed: int, reason: str) -> None:
    async def script(rig: RedisRig) -> None:
        pool = rig.gateway.pool
        for _ in range(borrowed):
            await pool.borrow()
        pool._launch = asyncio.Event().wait
        rig.send(["EVAL", "return 1", "0"])
        (batch,) = rig.remote.batches
        with pytest.raises(Busy, match=reason):
            await rig.gateway.runner.run(batch, {}, rig.remote.source)

    on_a_leader(script)
