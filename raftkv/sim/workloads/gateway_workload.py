"""Redis clients that use Pub/Sub, FLUSHDB, SCAN and DBSIZE. They check their own results, which histories omit."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from raftkv.machines.shardkv.keys.clearing import FEW_KEYS_MAX
from raftkv.protocol.errors import RaftKVError
from raftkv.sim.probes import Probes
from raftkv.sim.workloads.redis_user import Gateways

SETTLE_S = 10.0
"""How long after the faults a subscriber may stay connected although it has missed a message."""
SCANNED_KEYS = sorted(b"scanned-%d" % number for number in range(12))


class GatewayUsers:
    """The users of all client processes. Each connection of a publisher is a *series*, whose messages count from 1."""

    def __init__(self, probes: Probes, violate: Callable[[str], None], is_stopping: Callable[[], bool]) -> None:
        self._probes = probes
        self._violate = violate
        self._is_stopping = is_stopping
        self._sent: dict[int, int] = {}
        self._answered: dict[int, int] = {}
        """The number of the last message that was sent, and of the last that was answered, by series."""

    async def publish(self, gateways: Gateways, rng: random.Random) -> None:
        while not self._is_stopping():
            series = len(self._sent)
            self._sent[series] = 0
            with suppress(RaftKVError):
                await gateways.connect()
                while not self._is_stopping() and rng.random() < 0.97:
                    number = self._sent[series] = self._sent[series] + 1
                    await gateways.ask_same(b"PUBLISH", b"news", b"%d %d" % (series, number))
                    self._answered[series] = number
                    await asyncio.sleep(rng.expovariate(5))
            await asyncio.sleep(rng.random())

    async def subscribe(self, gateways: Gateways, rng: random.Random) -> None:
        while not self._is_stopping():
            with suppress(RaftKVError):
                await gateways.connect()
                await self._listen(gateways)
            await asyncio.sleep(rng.random())

    async def _listen(self, gateways: Gateways) -> None:
        """Listen for as long as the connection lasts. Every message published after the confirmation must arrive."""
        await gateways.ask_same(b"SUBSCRIBE", b"news")
        due_after = dict(self._sent)
        got: dict[int, int] = {}

        async def read_after(pause_s: float) -> None:
            await asyncio.sleep(pause_s)
            try:
                await gateways.ask_same(b"PING")
            finally:
                while gateways.client.messages:
                    series, number = map(int, gateways.client.messages.popleft().split())
                    if not got.get(series, 0) < number <= due_after.get(series, 0) + 1:
                        self._violate(f"NoMessageIsMissed: {number} of series {series} came after {got.get(series)}")
                    got[series], due_after[series] = number, max(number, due_after.get(series, 0))
                    self._probes.hit("message received")

        while not self._is_stopping():
            await read_after(1.0)
        answered = dict(self._answered)
        await read_after(SETTLE_S)
        if missed := [series for series, number in answered.items() if number > due_after.get(series, 0)]:
            self._violate(f"NoMessageIsMissed: the last of series {missed} never came, and the subscriber is open")

    async def flush(self, gateways: Gateways, rng: random.Random) -> None:
        """Fill a shard of database 1, and flush it. Flushed keys must not reappear, even after a migration."""
        flushed: list[bytes] = []
        while not self._is_stopping():
            tag = b"{%d}" % rng.getrandbits(32)
            arguments = [
                argument
                for number in range(rng.choice((3, FEW_KEYS_MAX + 1)))
                for argument in (tag + b"%d" % number, b"")
            ]
            with suppress(RaftKVError):
                await gateways.connect()
                await gateways.ask_same(b"SELECT", b"1")
                await gateways.ask_same(b"MSET", *arguments)
                await asyncio.sleep(rng.random() * 3)
                if flushed and await gateways.ask_same(b"EXISTS", *flushed[-3:]):
                    self._violate(f"FlushedKeysStayAway: one of {flushed[-3:]} is back")
                await gateways.ask_same(b"FLUSHDB")
                flushed.append(arguments[0])
                self._probes.hit("database flushed")
            await asyncio.sleep(rng.random())

    async def scan(self, gateways: Gateways, rng: random.Random) -> None:
        """Scan and count database 2, whose keys never change. Like a load balancer, pick any daemon for each step."""

        async def ask(*arguments: bytes) -> Any:
            await gateways.connect()
            await gateways.ask_same(b"SELECT", b"2")
            return await gateways.ask_same(*arguments)

        unwritten = list(SCANNED_KEYS)
        while not self._is_stopping():
            with suppress(RaftKVError):
                while unwritten:
                    await ask(b"SET", unwritten[-1], b"")
                    unwritten.pop()
                if (count := await ask(b"DBSIZE")) != len(SCANNED_KEYS):
                    self._violate(f"ScansFindEveryKey: DBSIZE returned {count} for {len(SCANNED_KEYS)} keys")
                cursor, found = await ask(b"SCAN", b"0", b"COUNT", b"5")
                while cursor != b"0":
                    cursor, keys = await ask(b"SCAN", cursor, b"COUNT", b"5")
                    found += keys
                if sorted(found) != SCANNED_KEYS:
                    self._violate(f"ScansFindEveryKey: a SCAN returned {found}")
                self._probes.hit("database scanned")
            await asyncio.sleep(rng.random() * 3)
