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


class Fetcher:
    """Fetches files of the copies of one instant. `sent_bytes` counts what the replicas have sent."""

    def __init__(self, client: BackupClient, instant: Instant, throttle: Throttle) -> None:
        self.manifest = instant.manifest
        self.sent_bytes = 0
        self._client = client
        self._throttle = throttle
        self._sources: dict[str, tuple[Copy, Part, int]] = {}
        for copy in instant.copies:
            offset = copy.offset
            for part in copy.files.parts:
                self._sources[copy.files.path_of(part)] = copy, part, offset
                offset += part.size_bytes

    async def chunks(self, path: str) -> AsyncIterator[bytes]:
        """Yield the bytes of a file of the manifest. Raise RaftKVError, also at the end if they are wrong."""
        copy, part, offset = self._sources[path]
        crc = 0
        for start in range(0, part.size_bytes, READ_BYTES_MAX):
            length = min(READ_BYTES_MAX, part.size_bytes - start)
            await self._throttle.wait(length)
            chunk = await self._read(copy, offset + start, length)
            crc = zlib.crc32(chunk, crc)
            self.sent_bytes += length
            yield chunk
        if crc != part.crc:
            raise Unavailable(f"checksum mismatch in {part.name} received from {copy.address}")

    async def _read(self, copy: Copy, offset: int, length: int) -> bytes:
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._client.timeout_s
        while True:
            try:
                answer = await self._client.backup(copy.address, BackupRead(self.manifest.halt, offset, length))
            except Expired as error:
                raise Unavailable(f"{error.reason}; it may have been restarted") from None
            except Unavailable:
                if loop.time() > deadline_s:
                    raise
                await asyncio.sleep(RETRY_S)
            else:
                return bytes(answer[0])
