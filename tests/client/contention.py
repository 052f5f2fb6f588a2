"""A simulated cluster for tests of contended keys and stale leaders."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from raftkv.client.txn.transaction import Transaction
from raftkv.daemons.shardkv.transactions.advisory_locks import AdvisoryLocks
from raftkv.machines.slots import shard_of
from raftkv.sim.process import DaemonProcess
from tests.acceptance.kv_rig import Clerk
from tests.acceptance.rigs import Task
from tests.daemons.coordinator.rig import TxnRig

Body = Callable[[Transaction], Awaitable[Any]]


async def increment(txn: Transaction, *keys: bytes) -> int:
    """Add 1 to each key, and return the last sum."""
    for key in keys:
        found = await txn.get(key)
        total = 1 if found is None else int(found.value) + 1
        await txn.put(key, b"%d" % total)
    return total


class ContentionRig(TxnRig):
    """Keys `a` and `b` are at different groups. `other` is a client for plain reads and writes."""

    def __init__(self, servers: int = 1, **options: Any) -> None:
        super().__init__(servers=servers, **options)
        self.a, self.b = self.keys(2)
        self.other = self.clerk()
        for key in (self.a, self.b):
            self.other.do(self.other.kv.put(key, b"0"))

    def value(self, key: bytes) -> bytes | None:
        found = self.other.do(self.other.kv.get(key))
        return None if found is None else found.value

    def leader_of(self, key: bytes) -> DaemonProcess:
        return self.leader(self.group_of_shard(shard_of(key, self.shards)))

    def advisory(self, process: DaemonProcess) -> AdvisoryLocks:
        daemon: Any = process.daemon
        locks: AdvisoryLocks = daemon.role._advisory
        return locks

    def queued(self, key: bytes) -> int:
        """How many transactions hold or wait for the key's advisory lock."""
        return len(self.advisory(self.leader_of(key)).queues.get(key, ()))

    async def after_a_conflict(self, clerk: Clerk, keys: list[bytes], body: Body) -> Any:
        """Run a transaction whose first attempt writes `keys` and conflicts, and whose later attempts run `body`."""
        is_first = True

        async def attempt(txn: Transaction) -> Any:
            nonlocal is_first
            if not is_first:
                return await body(txn)
            is_first = False
            await increment(txn, *keys)
            await clerk.kv.append(keys[0], b"")
            return None

        return await clerk.kv.run_transaction(attempt)

    def hold(self, keys: list[bytes], then: Body, for_s: float, clerk: Clerk | None = None) -> Task[Any]:
        """Return once a transaction has advisory locks on `keys`. It runs `then` after `for_s`."""
        clerk = clerk or self.clerk()
        granted: list[bytes] = []

        async def body(txn: Transaction) -> Any:
            granted.append(txn.txid)
            if len(granted) == 1:
                await asyncio.sleep(for_s)
            return await then(txn)

        task = clerk.spawn(self.after_a_conflict(clerk, keys, body))
        self.wait_until(lambda: bool(granted), "grant")
        return task

    def enqueue(self, key: bytes) -> Task[int]:
        """Return once a transaction that increments the contended `key` has joined its queue."""
        clerk, before = self.clerk(), self.queued(key)
        task = clerk.spawn(clerk.kv.run_transaction(lambda txn: increment(txn, key)))
        self.wait_until(lambda: self.queued(key) > before, "waiter", 0.2)
        return task

    def make_leader_stale(self, key: bytes, value: bytes) -> None:
        """Write `value` at a new leader, while the old one still believes that it leads. It needs three servers."""
        old = self.leader_of(key)
        group = self.cluster.group_of(old)
        old.set_clock_rate(0.001)
        self.cut([old.host], [*(host for host in group.hosts if host != old.host), self.other.host])
        self.wait_until(lambda: group.leader() not in (None, old), "new leader")
        self.other.do(self.other.kv.put(key, value))
