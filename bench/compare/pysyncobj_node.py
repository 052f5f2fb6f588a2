"""A PySyncObj node that replicates a dictionary and accepts requests from redis-benchmark.

    python -m bench.compare.pysyncobj_node HOST:PORT PEER,PEER FOLDER REDIS_PORT [--unbatched]

PySyncObj writes its journal to a memory-mapped file and never syncs it. To make acknowledged writes durable, this node
syncs the journal before each message that announces newly added entries: once per batch, as late as possible. The
library still writes term and vote without a sync. Reads go through the log, because PySyncObj has no other linearizable
read. `--unbatched` sets appendEntriesUseBatch to False: each entry is sent immediately, instead of in batches ten times
a second.

The node supports the RESP commands SET, GET, INFO and redis-benchmark's CONFIG queries, and replies in request order.
"""

from __future__ import annotations

import argparse
import asyncio
from collections import deque
from functools import partial
from pathlib import Path
from typing import Any, cast

import hiredis
import uvloop
from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated
from pysyncobj.transport import TCPTransport

RETRY_S = 0.5
"""How soon a lost connection is tried again; five seconds by default, which only makes the start slow."""


class SyncingTransport(TCPTransport):  # type: ignore[misc]
    """Has the journal on the disk before a message leaves."""

    synced: tuple[int, int] | None = None

    def send(self, node: Any, message: Any) -> Any:
        journal = self._syncObj._SyncObj__raftLog
        _, index, term = journal[-1]
        if self.synced != (index, term):
            journal.flush()
            self.synced = (index, term)
        return super().send(node, message)


class Store(SyncObj):  # type: ignore[misc]
    """A replicated dictionary."""

    def __init__(self, address: str, peers: list[str], folder: Path, unbatched: bool) -> None:
        configuration = SyncObjConf(
            journalFile=str(folder / "journal"),
            fullDumpFile=str(folder / "dump"),
            appendEntriesUseBatch=not unbatched,
            connectionRetryTime=RETRY_S,
        )
        super().__init__(address, peers, configuration, transportClass=SyncingTransport)
        self.values: dict[bytes, bytes] = {}  # what is set after super().__init__ is in the library's dump

    @replicated  # type: ignore[untyped-decorator]
    def put(self, key: bytes, value: bytes) -> None:
        self.values[key] = value

    @replicated  # type: ignore[untyped-decorator]
    def read(self, key: bytes) -> bytes | None:
        return self.values.get(key)


class Front:
    """What the connections share."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.loop = asyncio.get_running_loop()
        self.commands = 0

    def info(self) -> bytes:
        role = "master" if self.store._isLeader() else "slave"
        return f"role:{role}\r\ntotal_commands_processed:{self.commands}\r\n".encode()


class RedisConnection(asyncio.Protocol):
    """A client; each request has a slot in `waiting`, which its answer fills."""

    def __init__(self, front: Front) -> None:
        self.front = front
        self.reader = hiredis.Reader()
        self.waiting: deque[list[bytes]] = deque()
        self.transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)  # uvloop's are not of that class

    def data_received(self, data: bytes) -> None:
        self.reader.feed(data)
        while (command := self.reader.gets()) is not False:
            self.front.commands += 1
            slot: list[bytes] = []
            self.waiting.append(slot)
            self.begin(command, slot)

    def begin(self, command: list[bytes], slot: list[bytes]) -> None:
        match command[0].upper(), command[1:]:
            case b"SET", [key, value]:
                self.front.store.put(key, value, callback=partial(self.applied, slot, b"+OK\r\n"))
            case b"GET", [key]:
                self.front.store.read(key, callback=partial(self.applied, slot, None))
            case b"INFO", _:
                self.answer(slot, bulk(self.front.info()))
            case b"CONFIG", [_, name]:
                self.answer(slot, b"*2\r\n" + bulk(name) + bulk(b""))
            case _:
                self.answer(slot, b"-ERR unknown command\r\n")

    def applied(self, slot: list[bytes], done: bytes | None, result: bytes | None, error: int) -> None:
        """Called by the library's thread."""
        if error != FAIL_REASON.SUCCESS:
            reply = b"-ERR reason %d\r\n" % error
        else:
            reply = done or bulk(result)
        self.front.loop.call_soon_threadsafe(self.answer, slot, reply)

    def answer(self, slot: list[bytes], reply: bytes) -> None:
        slot.append(reply)
        ready = []
        while self.waiting and self.waiting[0]:
            ready += self.waiting.popleft()
        if ready and self.transport is not None:
            self.transport.write(b"".join(ready))


def bulk(content: bytes | None) -> bytes:
    return b"$-1\r\n" if content is None else b"$%d\r\n%s\r\n" % (len(content), content)


async def serve(arguments: argparse.Namespace) -> None:
    peers = arguments.peers.split(",")
    front = Front(Store(arguments.address, peers, arguments.folder, arguments.unbatched))
    server = await front.loop.create_server(partial(RedisConnection, front), "127.0.0.1", arguments.redis_port)
    await server.serve_forever()


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("address")
    parser.add_argument("peers")
    parser.add_argument("folder", type=Path)
    parser.add_argument("redis_port", type=int)
    parser.add_argument("--unbatched", action="store_true")
    uvloop.run(serve(parser.parse_args()))


if __name__ == "__main__":
    main()
