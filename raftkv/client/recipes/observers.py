"""Reduces the events of a watch of one key to the key's values, or to the leaders of an election."""

from __future__ import annotations

from typing import NamedTuple

from raftkv.client.watch.events import Changes, Event, Reset, Synced
from raftkv.protocol.errors import BadRequest, show
from raftkv.protocol.replies.locks import HOLDER_ID_BYTES, holder_id_of


class Leader(NamedTuple):
    """The current winner of an election: its published `value`, and an ID that differs for each campaign."""

    value: bytes
    holder_id: str


class KeyState:
    """Reduces the events of a watch of one key, with a listing, to the key's value."""

    def __init__(self) -> None:
        self._is_synced = False
        self._value: bytes | None = None

    def take(self, event: Event) -> list[bytes | None]:
        """Return the values that the key has had according to this event; None stands for its absence."""
        if isinstance(event, Reset):
            self._is_synced, self._value = False, None
        elif isinstance(event, Synced):
            self._is_synced = True
            return [self._value]
        elif isinstance(event, Changes):
            self._value = event.changes[-1].value
            return [change.value for change in event.changes] if self._is_synced else []
        return []


class Leaders:
    """Reduces the events of a watch of an election's key to the changes of its leader."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._state = KeyState()
        self._reported: list[Leader | None] = []

    def take(self, event: Event) -> list[Leader | None]:
        for change in event.changes if isinstance(event, Changes) else ():
            if change.type is not None:
                raise BadRequest(f"key {show(self._key)} is not an election; it holds a {change.type}")
        news: list[Leader | None] = []
        for value in self._state.take(event):
            leader = None if value is None else self._leader(value)
            if self._reported != [leader]:
                self._reported = [leader]
                news.append(leader)
        return news

    def _leader(self, value: bytes) -> Leader:
        leader = decode_holder(value)
        if leader is None:
            raise BadRequest(f"key {show(self._key)} is not an election; its value was not written by a campaign")
        return leader


def decode_holder(value: bytes) -> Leader | None:
    """Decode the value of a lock's key. Return None for any other value."""
    holder_id = holder_id_of(value)
    return None if holder_id is None else Leader(value[HOLDER_ID_BYTES + 1 :], holder_id)
