"""The `Inspector` for RocksDB. Each call runs `table_check` in a child process, because rocksdict holds the GIL.

The request is a msgpack array: a function's name and its arguments. Each reply is [kind, value].
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

import msgpack

from raftkv.storage.children import kill_and_reap, spawn_module
from raftkv.storage.engine import TABLE_SUFFIX
from raftkv.storage.errors import CheckFailed
from raftkv.storage.inspection import Damage, OnRead, Section

PROGRESS, RESULT, FAILURE = range(3)
RECEIVE_BYTES = 1 << 16


class RocksInspector:
    def is_table(self, name: str) -> bool:
        return name.endswith(TABLE_SUFFIX)

    async def check_tables(self, directory: str, names: Sequence[str], scratch: str) -> list[Damage]:
        return [Damage(*each) for each in await _in_child("check_tables", directory, names, scratch)]

    async def listed_tables(self, directory: str) -> set[str] | Damage:
        names, damage = await _in_child("listed_tables", directory)
        return set(names) if damage is None else Damage(*damage)

    async def digest(self, directory: str, prefix_bytes: Mapping[bytes, int], on_read: OnRead) -> list[Section]:
        return [Section(*each) for each in await _in_child("digest", directory, prefix_bytes, on_read=on_read)]


async def _in_child(function: str, directory: str, *arguments: object, on_read: OnRead = lambda _: None) -> Any:
    loop = asyncio.get_running_loop()
    replies = msgpack.Unpacker(unicode_errors="surrogateescape")
    request = msgpack.packb([function, directory, *arguments], unicode_errors="surrogateescape")
    try:
        process, channel = spawn_module("raftkv.storage.table_check")
        try:
            channel.setblocking(False)
            await loop.sock_sendall(channel, request)
            while data := await loop.sock_recv(channel, RECEIVE_BYTES):
                replies.feed(data)
                for kind, value in replies:
                    if kind == RESULT:
                        return value
                    if kind == FAILURE:
                        raise CheckFailed(directory, value)
                    on_read(value)
        finally:
            kill_and_reap(process)
            channel.close()
    except OSError as error:
        raise CheckFailed(directory, f"its child process failed: {error}") from error
    raise CheckFailed(directory, "its child process exited without a result")
