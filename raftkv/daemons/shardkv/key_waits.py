"""Parks requests until a key holds a collection at another version. Gateways use this to wake blocking commands.

The requests are kept at the leader and are not replicated. An answer is only a hint, and has no effect on safety.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.machines.collections.editor import DAMAGED, Editor
from raftkv.machines.records import Found
from raftkv.protocol.errors import RaftKVError

_ENDED: Final = [0, 0, 0]


class KeyWait:
    """A parked request. `version` is the key's version that the client knows, and `deadline_s` is in loop time."""

    __slots__ = ("client", "deadline_s", "request_id", "shard", "version")

    def __init__(self, client: ClientConnection, request_id: int, shard: int, version: int, deadline_s: float) -> None:
        self.client = client
        self.request_id = request_id
        self.shard = shard
        self.version = version
        self.deadline_s = deadline_s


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
        try:
            found = self._read(wait.shard, key)
        except RaftKVError as error:
            wait.client.refuse(wait.request_id, error)
            return
        if found.value is not None and found.kind and found.version != wait.version:
            wait.client.reply(wait.request_id, [found.version, found.kind, _length_of(found.kind, found.value)])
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
        for key in [key for key, waits in self.by_key.items() if min([wait.deadline_s for wait in waits]) <= now_s]:
            for wait in self._take(key):
                if wait.deadline_s <= now_s:
                    wait.client.reply(wait.request_id, _ENDED)
                else:
                    self.add(key, wait)

    def refuse_all(self, error: RaftKVError) -> None:
        for key in list(self.by_key):
            for wait in self._take(key):
                wait.client.refuse(wait.request_id, error)

    def _take(self, key: bytes) -> list[KeyWait]:
        waits = self.by_key.pop(key, [])
        self._count -= len(waits)
        return waits


def _length_of(kind: int, value: bytes) -> int:
    try:
        return Editor(kind, value, lambda number, siblings: b"").count
    except DAMAGED:
        return 1  # the waiter's pop reports it
