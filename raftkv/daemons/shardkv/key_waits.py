"""Parks requests until a key holds a collection at another version. Gateways use this to wake blocking commands.

The requests are kept at the leader and are not replicated. An answer is only a hint, and has no effect on safety.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv.daemons.client_connection import ClientConnection
from raftkv.machines.collections.editor import DAMAGED, Editor
from raftkv.machines.records import Found
from raftkv.protocol.errors import RaftKVError

KeyWait = tuple[ClientConnection, int, int, int, float]
"""(client, request id, shard, the version that the client knows, deadline in loop time)."""

_ENDED: Final = [0, 0, 0]


class KeyWaits:
    """The parked requests by key. `read(shard, key)` reads the applied state, or raises RaftKVError."""

    def __init__(self, read: Callable[[int, bytes], Found]) -> None:
        self._read = read
        self.by_key: dict[bytes, list[KeyWait]] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, key: bytes, wait: KeyWait) -> None:
        """Answer the request, or park it."""
        client, request_id, shard, version, _ = wait
        try:
            found = self._read(shard, key)
        except RaftKVError as error:
            client.refuse(request_id, error)
            return
        if found.value is not None and found.kind and found.version != version:
            client.reply(request_id, [found.version, found.kind, _length_of(found.kind, found.value)])
        else:
            self.by_key.setdefault(key, []).append(wait)
            self._count += 1

    def changed(self, key: bytes) -> None:
        for wait in self._take(key):
            self.add(key, wait)

    def all_changed(self) -> None:
        for key in list(self.by_key):
            self.changed(key)

    def tick(self, now_s: float) -> None:
        for key in [key for key, waits in self.by_key.items() if min([wait[4] for wait in waits]) <= now_s]:
            for wait in self._take(key):
                if wait[4] <= now_s:
                    wait[0].reply(wait[1], _ENDED)
                else:
                    self.add(key, wait)

    def refuse_all(self, error: RaftKVError) -> None:
        for key in list(self.by_key):
            for wait in self._take(key):
                wait[0].refuse(wait[1], error)

    def _take(self, key: bytes) -> list[KeyWait]:
        waits = self.by_key.pop(key, [])
        self._count -= len(waits)
        return waits


def _length_of(kind: int, value: bytes) -> int:
    try:
        return Editor(kind, value, lambda number, siblings: b"").count
    except DAMAGED:
        return 1  # the waiter's pop reports it
