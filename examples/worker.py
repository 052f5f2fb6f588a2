#!/usr/bin/env python3
"""An asyncio worker that books pending payments. Each is booked exactly once, even if workers race or crash.

raftkv local up
raftkv-kv put payment:1 '{"from": "ann", "to": "bob", "cents": 250}'
examples/worker.py
raftkv-kv scan balance:
"""

import asyncio
import json

import raftkv

AT_ONCE = 8


async def book(kv: raftkv.RaftKV, key: bytes) -> bool:
    """Transfer the money and delete the payment, atomically. Return False if another worker has booked it."""

    async def transfer(txn: raftkv.Transaction) -> bool:  # retried on conflict, so it has no other side effects
        found = await txn.get(key)
        if found is None:
            return False
        payment = json.loads(found.text)
        await txn.incr(f"balance:{payment['from']}", -payment["cents"])
        await txn.incr(f"balance:{payment['to']}", payment["cents"])
        await txn.delete(key)
        return True

    return await kv.run_transaction(transfer)


async def main() -> None:
    booked = 0
    async with raftkv.connect_async() as kv:  # one client serves all tasks
        while pending := [key async for key, _ in kv.scan("payment:", limit=AT_ONCE)]:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(book(kv, key)) for key in pending]
            booked += sum(task.result() for task in tasks)
    print(f"booked {booked} payments")


if __name__ == "__main__":
    asyncio.run(main())
