"""The `Inspector` for RocksDB. It runs `table_check` in child processes, because rocksdict holds the GIL.

A request is a msgpack array: a function's name and its arguments. Each reply is [kind, value].
"""

from __future__ import annotations

import asyncio
import socket
import subprocess
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgpack

from raftkv.storage.children import kill_and_reap, lower_priority, spawn_module
from raftkv.storage.engine import TABLE_SUFFIX, Range
from raftkv.storage.errors import CheckFailed
from raftkv.storage.inspection import Damage, OnRead, Section

PROGRESS, RESULT, FAILURE = range(3)
NICENESS = 5
"""Clients come first, but a snapshot must not starve on a busy machine."""
RECEIVE_BYTES = 1 << 16
IDLE_S = 5.0
"""How long a child is kept for the next request. Starting one costs about 0.2 s of CPU time."""
REPLY_TIMEOUT_S = 300.0
"""A child that is silent for so long is killed, because snapshots and backups wait for it."""


class TableFile(NamedTuple):
    """A table in use. Its key range is inclusive."""

    name: str
    size_bytes: int
    first_key: bytes
    last_key: bytes


class Sample(NamedTuple):
    """A stored row, which may be obsolete, and how many bytes it stands for. `checksum` is its value's CRC-32."""

    key: bytes
    checksum: int
    weight_bytes: float


class _Child(NamedTuple):
    process: subprocess.Popen[bytes]
    channel: socket.socket

    async def call(self, function: str, directory: str, arguments: Sequence[object], on_read: OnRead) -> Any:
        loop = asyncio.get_running_loop()
        replies = msgpack.Unpacker(unicode_errors="surrogateescape")
        request = msgpack.packb([function, directory, *arguments], unicode_errors="surrogateescape")
        async with asyncio.timeout(REPLY_TIMEOUT_S) as timeout:
            await loop.sock_sendall(self.channel, request)
            while data := await loop.sock_recv(self.channel, RECEIVE_BYTES):
                timeout.reschedule(loop.time() + REPLY_TIMEOUT_S)
                replies.feed(data)
                for kind, value in replies:
                    if kind == RESULT:
                        return value
                    if kind == FAILURE:
                        raise CheckFailed(directory, value)
                    on_read(value)
        raise CheckFailed(directory, "its child process exited without a result")

    def kill(self) -> None:
        kill_and_reap(self.process)
        self.channel.close()


class RocksInspector:
    """Concurrent calls use separate children, so that a long digest doesn't delay a snapshot."""

    def __init__(self) -> None:
        self._idle: dict[_Child, asyncio.TimerHandle] = {}

    def is_table(self, name: str) -> bool:
        return name.endswith(TABLE_SUFFIX)

    async def check_tables(self, directory: str, names: Sequence[str], scratch: str) -> list[Damage]:
        return [Damage(*each) for each in await self._call("check_tables", directory, names, scratch)]

    async def listed_tables(self, directory: str) -> set[str] | Damage:
        names, damage = await self._call("listed_tables", directory)
        return set(names) if damage is None else Damage(*damage)

    async def digest(self, directory: str, prefix_bytes: Mapping[bytes, int], on_read: OnRead) -> list[Section]:
        return [Section(*each) for each in await self._call("digest", directory, prefix_bytes, on_read=on_read)]

    async def sample_rows(
        self, directory: str, files: Sequence[TableFile], ranges: Sequence[Range], key_offset: int
    ) -> list[list[Sample]]:
        """See `samples.py`."""
        found = await self._call("sample_rows", directory, files, ranges, key_offset)
        return [[Sample(*each) for each in samples] for samples in found]

    def close(self) -> None:
        """End the idle children. This needs no event loop."""
        for child, timer in self._idle.items():
            timer.cancel()
            child.process.kill()
            child.process.wait()
            child.channel.close()
        self._idle.clear()

    async def _call(self, function: str, directory: str, *arguments: object, on_read: OnRead = lambda _: None) -> Any:
        try:
            child = self._take()
            try:
                result = await child.call(function, directory, arguments, on_read)
            except BaseException:
                child.kill()
                raise
        except TimeoutError:
            reason = f"its child process made no progress for {REPLY_TIMEOUT_S:g} s; check the disk"
            raise CheckFailed(directory, reason) from None
        except OSError as error:
            raise CheckFailed(directory, f"its child process failed: {error}") from error
        self._idle[child] = asyncio.get_running_loop().call_later(IDLE_S, self._expire, child)
        return result

    def _take(self) -> _Child:
        while self._idle:
            child, timer = self._idle.popitem()
            timer.cancel()
            if child.process.poll() is None:
                return child
            child.channel.close()
        process, channel = spawn_module("raftkv.storage.rocks.table_check")
        lower_priority(process.pid, NICENESS)  # from here, because the child's imports take a while
        child = _Child(process, channel)
        child.channel.setblocking(False)
        return child

    def _expire(self, child: _Child) -> None:
        del self._idle[child]
        child.kill()
