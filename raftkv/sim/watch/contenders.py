"""Users who contend for one named lock, and write their fencing token to other keys in guarded transactions.

FencesRise            each holder's token exceeds those of the holders that acquired the lock before it
NoStaleWriteCommits   a guarded write never commits after its holder has lost the lock, or after a later holder's write
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from itertools import count, pairwise
from typing import TYPE_CHECKING, Final

from raftkv.client.kv import RaftKV
from raftkv.client.recipes.lock import Lock
from raftkv.client.watch.events import Change
from raftkv.protocol.errors import Conflict, LockLost, LockTimeout
from raftkv.protocol.replies.locks import Process
from raftkv.sim.scenario import draw
from raftkv.sim.watch.oracle import Oracle

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster

LOCK: Final = b"l/{l}"
BESIDE_LOCK: Final = b"l/{l}/guarded"
GUARDED: Final = (BESIDE_LOCK, b"l/guarded1", b"l/guarded2")
TTL_S: Final = (0.5, 3.0)
HOLD_S: Final = (0.01, 1.0)
WAIT_S: Final = 3.0


class Contenders:
    def __init__(self, cluster: Cluster, oracle: Oracle) -> None:
        self._oracle = oracle
        self._probes = cluster.probes
        self._violate = cluster.violate
        self._numbers = count()
        self._fences: dict[bytes, list[int]] = {}
        """By holder, in the order in which the lock's key got their values: the token, once the holder knows it."""
        self._writes: dict[bytes, tuple[bytes, int, bool]] = {}
        """By value: the holder, its token, and whether it had lost the lock before it asked to commit."""
        self._highest = dict.fromkeys(GUARDED, 0)
        self._holder: bytes | None = None
        oracle.on_change = self._committed

    async def hold(self, kv: RaftKV, rng: random.Random) -> None:
        """Acquire the lock, write, and release it. At times delete it meanwhile, as an operator may."""
        lock = kv.lock(LOCK, ttl_s=draw(rng, TTL_S), wait_s=WAIT_S)
        lock._process = Process("simulator", 1, "contender", "nobody")  # the real one would change the run's digest
        with suppress(LockLost, LockTimeout):
            async with lock as held:
                self._acquired(held)
                for _ in range(rng.randint(1, 2)):
                    await asyncio.sleep(draw(rng, HOLD_S))
                    await self._write(kv, held, rng)

    def _acquired(self, held: Lock) -> None:
        change = self._oracle.changes.get((LOCK, held.fence))
        if change is None or change.value != held._value:
            self._violate(f"FencesRise: token {held.fence} is not a version of the lock that its holder wrote")
            return
        self._fences[held._value].append(held.fence)
        fences = [fence for own in self._fences.values() for fence in own]
        if any(earlier >= later for earlier, later in pairwise(fences)):
            self._violate(f"FencesRise: the last holders had the tokens {fences[-5:]}")

    async def _write(self, kv: RaftKV, held: Lock, rng: random.Random) -> None:
        key, value, is_stale = rng.choice(GUARDED), b"%d" % next(self._numbers), False
        try:
            async with kv.transaction() as txn:
                txn.guard(held)
                await txn.put(key, value)
                if rng.random() < 0.15:
                    await kv.delete(LOCK)
                is_stale = self._oracle.value(LOCK) != held._value
                self._writes[value] = held._value, held.fence, is_stale
        except (Conflict, LockLost):
            if is_stale:
                self._probes.hit("stale holder's write refused")
        else:
            self._oracle.transaction_acknowledged({key: value})
            self._probes.hit("guarded write committed")

    def _committed(self, change: Change) -> None:
        if change.key == LOCK:
            if change.kind == "expire" or (change.kind == "put" and self._holder is not None):
                self._probes.hit("lock taken over from an expired holder")
            self._holder = change.value
            if change.kind == "put" and change.value is not None:
                self._fences.pop(change.value, None)  # an earlier attempt of this holder, which it never learned of
                self._fences[change.value] = []
        elif change.key in GUARDED and change.value is not None:
            holder, fence, was_stale = self._writes[change.value]
            if was_stale or fence < self._highest[change.key] or (change.key == BESIDE_LOCK and holder != self._holder):
                self._violate(f"NoStaleWriteCommits: the holder of token {fence} wrote {change.key!r} without the lock")
            self._highest[change.key] = fence
