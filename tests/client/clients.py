"""Fixtures for the clients of `raftkv_cluster`: the blocking SDK, the asyncio SDK and redis-py."""

import asyncio
import inspect

import pytest
import redis

import raftkv
from tests.waiting import HANG_S


class Awaited:
    """An asyncio client behind the interface of the blocking one."""

    def __init__(self, client, runner):
        self._client, self._runner = client, runner

    def __getattr__(self, name):
        async def call(*arguments, **keywords):
            result = getattr(self._client, name)(*arguments, **keywords)
            return [pair async for pair in result] if inspect.isasyncgen(result) else await result

        return lambda *arguments, **keywords: self._runner.run(call(*arguments, **keywords))


@pytest.fixture
def blocking(raftkv_cluster):
    with raftkv.connect(timeout_s=HANG_S) as client:
        yield client


@pytest.fixture(params=["blocking", "asyncio"])
def kv(request, raftkv_cluster):
    if request.param == "blocking":
        yield request.getfixturevalue("blocking")
        return
    with asyncio.Runner() as runner:
        client = Awaited(raftkv.connect_async(timeout_s=HANG_S), runner)
        yield client
        client.close()
        assert not asyncio.all_tasks(runner.get_loop())


@pytest.fixture
def other(raftkv_cluster):
    with redis.Redis.from_url(f"redis://{raftkv_cluster.redis}", socket_timeout=HANG_S) as client:
        yield client
