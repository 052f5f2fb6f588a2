"""`PinnedClient`: a client core that reads from one snapshot. `snapshots.py` adds the public API."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Self, TypeVar

from raftkv.client.core import ClientCore
from raftkv.client.ranges.pins import Pins, pin
from raftkv.client.rpc.retry import Call
from raftkv.protocol.errors import BadRequest, SnapshotLost
from raftkv.protocol.requests.reads import ReadRequest

T = TypeVar("T")


class PinnedClient(ClientCore):
    """A client whose reads go to `pins`. It shares the connections of `kv`, and must not write."""

    def __init__(self, kv: ClientCore, pins: Pins) -> None:
        ClientCore.__init__(self, kv._cluster)  # not super(), which may be `RaftKV`
        self.pins = pins
        self._is_released = False

    @classmethod
    async def take(cls, kv: ClientCore) -> Self:
        """Take a new snapshot. The caller must `release` it."""
        with kv._cluster.span("snapshot"):
            return cls(kv, await pin(kv._cluster))

    async def release(self) -> None:
        """Free the snapshot on the servers. Reads in flight raise BadRequest."""
        self._is_released = True
        await self.pins.release()

    async def _read(self, call: Call, request: ReadRequest, decode: Callable[[Any], T]) -> T:
        try:
            return await self.pins.read(call, request, decode)
        except SnapshotLost:
            if self._is_released:
                raise BadRequest("the snapshot was closed during the read") from None
            raise
