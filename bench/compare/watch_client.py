"""RaftKV's clients for the workloads `watch`, `idle` and `lock`. `etcd_watch_client.go` is the same for etcd.

    python watch_client.py PLAN      # a `Plan` of watch_loads.py, as JSON

It connects, prints the time at which its work starts, and records rows of three 64-bit integers. Once the work is done
and standard input is closed, it writes them to standard output. Times are nanoseconds since the epoch.

    put     (number of the put, sent, acknowledged), at a fixed rate. A value begins with the number of its put.
    watch   (watcher, number of the put or RESET, received). Both numbers, mod `prefixes`, select the prefix.
    lock    (contender, requested, acquired). A holder releases the lock immediately.

It uses only the public SDK and imports nothing else of the repository, so that it can run with a compiled package.
"""

from __future__ import annotations

import asyncio
import json
import sys
from array import array
from contextlib import AsyncExitStack
from time import time_ns
from types import SimpleNamespace

import uvloop

import raftkv

RESET = -1
LOOK_S = 0.05


class Client:
    """One role. The first error ends the program."""

    def __init__(self, plan: SimpleNamespace, clients: list[raftkv.RaftKV], stdin: asyncio.StreamReader) -> None:
        self.plan = plan
        self.clients = clients
        self.stdin = stdin
        self.rows = array("q")

    def prefix(self, number: int) -> bytes:
        return b"watch/%03d/" % (number % self.plan.prefixes)

    def start(self) -> int:
        start_ns = time_ns()
        print(start_ns, flush=True)
        return start_ns

    async def put(self) -> None:
        plan, kv, padding = self.plan, self.clients[0], bytes(self.plan.value_bytes - 8)

        async def one(number: int) -> None:
            key, value = b"%b%010d" % (self.prefix(number), number % plan.keys), number.to_bytes(8) + padding
            sent_ns = time_ns()
            await kv.put(key, value)
            self.rows.extend((number, sent_ns, time_ns()))

        start_ns = self.start()
        async with asyncio.TaskGroup() as puts:
            for number in range(plan.puts):
                while (early_ns := start_ns + number * 10**9 // plan.rate - time_ns()) > 0:  # noqa: ASYNC110
                    await asyncio.sleep(max(0.001, early_ns / 1e9))  # uvloop would round a shorter sleep to none
                puts.create_task(one(number))

    async def watch(self) -> None:
        async def follow(watcher: int, watch: raftkv.Watch) -> None:
            record, number_of, changes, is_listing = self.rows.extend, int.from_bytes, raftkv.Changes, False
            async for event in watch:
                if type(event) is changes and not is_listing:
                    now_ns = time_ns()
                    for change in event.changes:
                        record((watcher, number_of(change.value[:8]), now_ns))  # type: ignore[index]
                elif type(event) is raftkv.Reset:
                    is_listing = True
                    record((watcher, RESET, time_ns()))
                elif type(event) is raftkv.Synced:
                    is_listing = False

        async with asyncio.TaskGroup() as following, AsyncExitStack() as watches:
            for watcher in range(self.plan.watchers):
                kv = self.clients[watcher % len(self.clients)]
                following.create_task(
                    follow(watcher, await watches.enter_async_context(kv.watch(self.prefix(watcher))))
                )
            self.start()
            await self.stdin.read()
            deadline_ns = time_ns() + self.plan.drain_s * 1e9
            while len(self.rows) < 3 * self.plan.events and time_ns() < deadline_ns:  # noqa: ASYNC110
                await asyncio.sleep(LOOK_S)

    async def lock(self) -> None:
        async def contend(contender: int, kv: raftkv.RaftKV) -> None:
            while (requested_ns := time_ns()) < end_ns:
                async with kv.lock("lock", ttl_s=self.plan.lock_ttl_s):
                    self.rows.extend((contender, requested_ns, time_ns()))

        end_ns = self.start() + self.plan.seconds * 1e9
        await asyncio.gather(*(contend(*each) for each in enumerate(self.clients)))


async def main(plan: SimpleNamespace) -> None:
    stdin = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(stdin), sys.stdin)
    async with AsyncExitStack() as stack:
        clients = []
        for _ in range(plan.clients):
            clients.append(
                await stack.enter_async_context(raftkv.connect_async(plan.addresses, timeout_s=plan.drain_s))
            )
            await clients[-1].get("connect")
        client = Client(plan, clients, stdin)
        await getattr(client, plan.role)()
        await stdin.read()
        sys.stdout.buffer.write(client.rows)


if __name__ == "__main__":
    try:
        uvloop.run(main(SimpleNamespace(**json.loads(sys.argv[1]))))
    except* raftkv.RaftKVError as errors:
        sys.exit(repr(errors.exceptions[0]))
