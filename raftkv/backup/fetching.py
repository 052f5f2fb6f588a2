"""Downloads the checkpoint files of each group from the replica that created them."""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import AsyncIterator

from raftkv.backup.instant import Copy, Instant
from raftkv.backup.requests import BackupClient
from raftkv.backup.throttle import Throttle
from raftkv.protocol.errors import Expired, Unavailable
from raftkv.protocol.requests.backups import READ_BYTES_MAX, BackupRead
from raftkv.storage.checkpoint import Part

RETRY_S = 0.2
READ_BYTES_FIRST = 32 * 1024
READ_BYTES_MIN = 4 * 1024
READ_SHARE = 0.2
"""Reads are sized to take this share of the client's timeout, so that only a lack of progress exhausts it."""


class Fetcher:
    """Fetches files of the copies of one instant. `sent_bytes` counts what the replicas have sent."""

    def __init__(self, client: BackupClient, instant: Instant, throttle: Throttle) -> None:
        self.manifest = instant.manifest
        self.sent_bytes = 0
        self._client = client
        self._throttle = throttle
        self._read_bytes: dict[str, int] = {}
        """The size of the next read from each replica."""
        self._sources: dict[str, tuple[Copy, Part, int]] = {}
        for copy in instant.copies:
            offset = copy.offset
            for part in copy.files.parts:
                self._sources[copy.files.path_of(part)] = copy, part, offset
                offset += part.size_bytes

    async def chunks(self, path: str) -> AsyncIterator[bytes]:
        """Yield the bytes of a file of the manifest. Raise RaftKVError, also at the end if they are wrong."""
        copy, part, offset = self._sources[path]
        loop, crc, end = asyncio.get_running_loop(), 0, offset + part.size_bytes
        while offset < end:
            length = min(self._read_bytes.setdefault(copy.address, READ_BYTES_FIRST), end - offset)
            await self._throttle.wait(length)
            began_s = loop.time()
            chunk = await self._read(copy, offset, length)
            self._resize(copy.address, length, loop.time() - began_s)
            crc = zlib.crc32(chunk, crc)
            offset += length
            self.sent_bytes += length
            yield chunk
        if crc != part.crc:
            raise Unavailable(f"checksum mismatch in {part.name} received from {copy.address}")

    def _resize(self, address: str, length: int, took_s: float) -> None:
        """Size the next read by the speed of the last one. A file's short end says little, unless it was slow."""
        target_s = READ_SHARE * self._client.timeout_s
        if length == self._read_bytes[address] or took_s > target_s:
            fitting = int(length * target_s / max(took_s, target_s / 2))
            self._read_bytes[address] = min(max(fitting, READ_BYTES_MIN), READ_BYTES_MAX)

    async def _read(self, copy: Copy, offset: int, length: int) -> bytes:
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._client.timeout_s
        while True:
            try:
                answer = await self._client.backup(
                    copy.address, BackupRead(self.manifest.write_barrier, offset, length)
                )
            except Expired as error:
                raise Unavailable(f"{error.reason}; it may have been restarted") from None
            except Unavailable:
                if loop.time() > deadline_s:
                    raise
                await asyncio.sleep(RETRY_S)
            else:
                return bytes(answer[0])
