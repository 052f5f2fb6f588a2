"""What a Redis command sees of its keys, and what it wants to write to them: a `View`.

Whoever carries a command out reads the keys at one instant and makes a view of them. The command, a function in
`strings.py` or `expiry.py`, reads and writes only this view. Its `changes` are then written to the store, under the
condition that nobody has written the keys meanwhile.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from raftkv.daemons.redis.databases import split
from raftkv.daemons.redis.replies import Refusal
from raftkv.machines.txn_commands import value_of
from raftkv.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX

TOO_LONG = f"ERR string exceeds maximum allowed size ({VALUE_BYTES_MAX} bytes)"
KEY_TOO_LONG = f"ERR key exceeds maximum allowed size ({KEY_BYTES_MAX} bytes)"

REPLY_BYTES_MAX = 64 * 1024 * 1024
"""How many bytes of values one command, or one EXEC, may answer with."""

NOT_KEPT = bytes(bytearray(b"a value that nobody has kept"))
"""Placeholder for a value that was read and dropped, because those before it have REPLY_BYTES_MAX together already.

It is recognised by identity: a client may store a value that is equal to it. The bytearray makes a new object of it.
"""

Found = tuple[Any, ...]

Term = tuple[int, int]
"""When a value expires, in ms: (its remaining time at the moment of the write, 0) or (0, its expiry by the shard's
clock). (0, 0) is for a value that doesn't expire."""
FOR_EVER: Final[Term] = (0, 0)

Item = bytes | list[Any] | None
"""What is written to a key: a value that doesn't expire, [value, *Term] for one that does, or None to delete it."""

Edit = bytes | int
"""A change to an existing value: a suffix to append, or its new remaining time in ms (0: it doesn't expire)."""

State = tuple[bool, int]
"""Whether a key exists, and a number. If both are the same as before, nobody has written the key: WATCH relies on
that."""


class View:
    """Some keys as they were read at one instant, and what the command has written over them since."""

    __slots__ = ("edits", "loaded", "sent_bytes", "states", "written")

    def __init__(self, loaded: Mapping[bytes, Found]) -> None:
        self.loaded = loaded
        self.written: dict[bytes, Item] = {}
        self.edits: dict[bytes, Edit] = {}
        """How existing values were changed, by key, where the log needs only the change and not the whole value."""
        self.states: dict[bytes, State] = {}
        """The states of watched keys that were looked up separately: `loaded` doesn't tell whether an absent key was
        written and deleted meanwhile. They take precedence over `loaded`."""
        self.sent_bytes = 0
        """How many bytes of values the replies have so far. At most REPLY_BYTES_MAX are allowed."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value, or None if there is no such key. Raise Refusal if the value wasn't kept (NOT_KEPT)."""
        if key in self.written:
            return value_of(self.written[key])
        value: bytes | None = self.loaded[key][0]
        if value is NOT_KEPT:
            raise too_much()
        return value

    def has(self, key: bytes) -> bool:
        """Whether the key exists. Unlike `get` this works for a value that wasn't kept, too (NOT_KEPT)."""
        return (self.written[key] if key in self.written else self.loaded[key][0]) is not None

    def term(self, key: bytes) -> Term:
        """When the present value expires. Passed to `put`, it gives the next value the same expiry."""
        if key in self.written:
            item = self.written[key]
            return (item[1], item[2]) if isinstance(item, list) else FOR_EVER
        loaded = self.loaded[key]
        return FOR_EVER if len(loaded) < 4 else (0, loaded[3])

    def left_ms(self, key: bytes) -> int | None:
        """The remaining time of the value; None if it doesn't expire."""
        ttl_ms, expires_ms = self.term(key)
        return self.loaded[key][2] if expires_ms else ttl_ms or None

    def put(self, key: bytes, value: bytes, term: Term = FOR_EVER) -> None:
        self.written[key] = value if term == FOR_EVER else [value, *term]
        if self.edits:
            self.edits.pop(key, None)

    def append(self, key: bytes, suffix: bytes) -> int:
        """Add to the end of the value, or create it, and return its new length. Raise Refusal if it is too long."""
        before = self.get(key)
        value = suffix if before is None else before + suffix
        check_value(value)
        earlier = self.edits.get(key, b"" if before is not None and key not in self.written else None)
        self.put(key, value, self.term(key))
        if isinstance(earlier, bytes):
            self.edits[key] = earlier + suffix
        return len(value)

    def expire(self, key: bytes, value: bytes, ttl_ms: int | None) -> None:
        """Let `value`, the key's present value, expire after `ttl_ms`, or never if that is None.

        If `ttl_ms` isn't positive, the key is deleted.
        """
        is_as_read = key not in self.written or isinstance(self.edits.get(key), int)
        if ttl_ms is None:
            self.put(key, value)
        else:
            self.put_for(key, value, ttl_ms)
        if is_as_read and self.written[key] is not None:
            self.edits[key] = ttl_ms or 0

    def put_for(self, key: bytes, value: bytes, ttl_ms: int) -> None:
        """Write a value that expires after `ttl_ms`. If that isn't positive, the key is deleted."""
        self.written[key] = [value, ttl_ms, 0] if ttl_ms > 0 else None
        self.edits.pop(key, None)

    def copy(self, source: bytes, target: bytes) -> None:
        """Let `target` hold all that `source` holds, which must exist.

        It gets the remaining time, and not the `term`: that is a time by the clock of the source's shard.
        """
        value = self.get(source)
        assert value is not None
        self.put(target, value, (self.left_ms(source) or 0, 0))

    def delete(self, key: bytes) -> None:
        self.written[key] = None
        self.edits.pop(key, None)

    def send(self, key: bytes) -> bytes | None:
        """Return the value like `get`, and count its bytes for the reply. Raise Refusal if the reply gets too large."""
        value = self.get(key)
        if value is not None:
            self.count_sent(len(value))
        return value

    def count_sent(self, size_bytes: int) -> None:
        """Count bytes of a value for the reply. Raise Refusal if the reply gets too large."""
        self.sent_bytes += size_bytes
        if self.sent_bytes > REPLY_BYTES_MAX:
            raise too_much()

    def state(self, key: bytes) -> State:
        """Return the key's `State` as it was read, whatever the command has written since: WATCH compares it."""
        known = self.states.get(key)
        if known is not None:
            return known
        return state_of(self.loaded[key])

    @property
    def changes(self) -> dict[bytes, Item]:
        """What has to be written to the store, by key. Deletions of keys that didn't exist are left out."""
        loaded = self.loaded
        return {
            key: value
            for key, value in self.written.items()
            if value is not None or key not in loaded or loaded[key][0] is not None
        }


def too_much() -> Refusal:
    return Refusal(f"ERR the reply would have more than {REPLY_BYTES_MAX} bytes")


def state_of(found: Found) -> State:
    """Return the `State` of a key that was read. That of an absent key has another number if the key has existed in
    between."""
    return (False, found[-1]) if found[0] is None else (True, found[1])


def check_key(key: bytes) -> None:
    """Raise Refusal if the key is too long."""
    if len(key) > KEY_BYTES_MAX:
        database, name = split(key)
        room = f": database {database} takes {len(key) - len(name)} of them for its prefix" if database else ""
        raise Refusal(KEY_TOO_LONG + room)


def check_value(value: bytes) -> None:
    """Raise Refusal if the value is too long."""
    if len(value) > VALUE_BYTES_MAX:
        raise Refusal(TOO_LONG)
