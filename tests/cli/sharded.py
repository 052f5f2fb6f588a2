"""A simulated cluster of several groups, and Zipf-distributed hash tags, for the tests of Shards and Balance."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import Any, TypeVar

from raftkv.client.kv import RaftKV
from raftkv.daemons.options import DaemonOptions
from raftkv.protocol.cluster_versions import PRESENT
from tests.cli.secured import CONTROLLERS, WITH_KEY, Login, Simulated
from tests.sim.support import SmallWorld

T = TypeVar("T")


class Sharded(Simulated):
    """One controller, and groups 1, 2, … on hosts named like g1r0."""

    def __init__(self, shards: int, groups: int, replicas: int, has_coordinator: bool = False) -> None:
        self.world, self.daemons, self._cluster_version = SmallWorld(), {}, PRESENT.highest
        peers = {0: CONTROLLERS[0]}
        common = DaemonOptions("controller", 0, peers[0], peers, "data", shards=shards, wal_segment_bytes=1 << 16)
        common = replace(common, **WITH_KEY)
        self.start(common)
        if has_coordinator:
            peers = {0: "t0:7000"}
            self.start(
                replace(common, role="coordinator", gid=1, listen=peers[0], peers=peers, controllers=CONTROLLERS)
            )
        joining = []
        for gid in range(1, groups + 1):
            peers = {number: f"g{gid}r{number}:7000" for number in range(replicas)}
            options = replace(common, role="shardkv", gid=gid, peers=peers, controllers=CONTROLLERS)
            for number, address in peers.items():
                self.start(replace(options, replica=number, listen=address))
            joining.append(f"{gid}:{','.join(peers.values())}")
        self.world.run(1)
        self.ok(f"join {' '.join(joining)}")

    def with_kv(self, main: Callable[[RaftKV], Coroutine[Any, Any, T]]) -> T:
        async def client() -> T:
            async with RaftKV(CONTROLLERS, **WITH_KEY) as kv:
                return await main(kv)

        return self.run(client)

    def fill(self, pairs: Mapping[bytes, bytes]) -> None:
        self.with_kv(lambda kv: kv.put_many(pairs))

    def json(self, line: str, login: Login = WITH_KEY) -> Any:
        return json.loads(self.ok(f"{line} -o json", login))


@contextmanager
def sharded(shards: int = 32, groups: int = 4, replicas: int = 1) -> Iterator[Sharded]:
    with closing(Sharded(shards, groups, replicas)) as cluster:
        yield cluster


async def during(work: Coroutine[Any, Any, T], *others: Coroutine[Any, Any, Any]) -> T:
    """Run `work`, and the `others` until it ends. Their errors are raised."""
    tasks = [asyncio.ensure_future(each) for each in others]
    result = await work
    for task in tasks:
        if not task.cancel():
            task.result()
    await asyncio.wait(tasks)
    return result


def zipf(seed: int, tags: int = 1000, exponent: float = 1.0) -> dict[bytes, float]:
    """Return hash tags in braces, with weights from 1 downwards."""
    return {b"{t%d-%d}" % (seed, rank): rank**-exponent for rank in range(1, tags + 1)}
