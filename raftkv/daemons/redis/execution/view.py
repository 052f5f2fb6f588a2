"""`View`: a consistent snapshot of a command's keys, and the writes that the command buffers on top of it.

A command on keys reads and writes only its view. A store then commits `changes`, provided that no loaded key has been
written in the meantime.
"""

from __future__ import annotations

from typing import Final, final

from raftkv.daemons.redis.execution.databases import split
from raftkv.daemons.redis.wire.replies import Refusal
from raftkv.machines.records import Found, Item
from raftkv.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX

TOO_LONG = f"ERR string exceeds maximum allowed size ({VALUE_BYTES_MAX} bytes)"
KEY_TOO_LONG = f"ERR key exceeds maximum allowed size ({KEY_BYTES_MAX} bytes)"

REPLY_BYTES_MAX = 64 * 1024 * 1024
"""How many bytes of values one command, or one EXEC, may reply with."""

NOT_KEPT = bytes(bytearray(b"a value that was not kept"))
"""Placeholder for a value that was loaded and dropped, because earlier values already total REPLY_BYTES_MAX.

It is compared by identity, since a client may store an equal value. The bytearray makes it a distinct object.
"""

Expiry = tuple[int, int]
"""The `ttl_ms` and `expires_ms` of an `Item`."""
NO_EXPIRY: Final[Expiry] = (0, 0)

Edit = bytes | int
"""A change to an existing value: a suffix to append, or its new TTL in ms (0: it doesn't expire)."""

State = tuple[bool, int]
"""Whether a key exists, and a number. If both are unchanged, the key has not been written: WATCH relies on that."""


@final
class Write:
    """A write of one key, which needs no transaction. An `item` of None deletes the key.

    The key must be at `if_version`: 0 means absent, None any version. `edit` has the same effect as `item`, without
    putting the whole value into the log.
    """

    __slots__ = ("edit", "if_version", "item", "key")

    def __init__(self, key: bytes, item: Item | None, if_version: int | None = None, edit: Edit | None = None) -> None:
        self.key = key
        self.item = item
        self.if_version = if_version
        self.edit = edit


@final
class View:
    """The `loaded` keys, and what has been `written` over them. None stands for a deletion."""

    __slots__ = ("edits", "loaded", "sent_bytes", "written")

    def __init__(self, loaded: dict[bytes, Found]) -> None:
        self.loaded = loaded
        self.written: dict[bytes, Item | None] = {}
        self.edits: dict[bytes, Edit] = {}
        self.sent_bytes = 0
        """The bytes of values in the reply so far."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value, or None if the key is absent. Raise Refusal if the value is NOT_KEPT."""
        if key in self.written:
            item = self.written[key]
            return None if item is None else item.value
        value = self.loaded[key].value
        if value is NOT_KEPT:
            raise reply_too_large()
        return value

    def has(self, key: bytes) -> bool:
        return self.written[key] is not None if key in self.written else self.loaded[key].value is not None

    def expiry(self, key: bytes) -> Expiry:
        """When the current value expires. Passed to `put`, it gives the next value the same expiry."""
        if key in self.written:
            item = self.written[key]
            return NO_EXPIRY if item is None else (item.ttl_ms, item.expires_ms)
        return 0, self.loaded[key].expires_ms

    def left_ms(self, key: bytes) -> int | None:
        """The value's TTL; None if it doesn't expire."""
        ttl_ms, expires_ms = self.expiry(key)
        return self.loaded[key].ttl_ms if expires_ms else ttl_ms or None

    def put(self, key: bytes, value: bytes, expiry: Expiry = NO_EXPIRY) -> None:
        self.written[key] = Item(value, expiry[0], expiry[1])
        if self.edits:
            self.edits.pop(key, None)

    def put_for(self, key: bytes, value: bytes, ttl_ms: int) -> None:
        """Write a value that expires after `ttl_ms`. If that isn't positive, delete the key."""
        if ttl_ms > 0:
            self.put(key, value, (ttl_ms, 0))
        else:
            self.delete(key)

    def append(self, key: bytes, suffix: bytes) -> int:
        """Append to the value, or create it, and return its new length. Raise Refusal if it is too long."""
        before = self.get(key)
        value = suffix if before is None else before + suffix
        check_value(value)
        earlier = self.edits.get(key, b"" if before is not None and key not in self.written else None)
        self.put(key, value, self.expiry(key))
        if isinstance(earlier, bytes):
            self.edits[key] = earlier + suffix
        return len(value)

    def expire(self, key: bytes, value: bytes, ttl_ms: int | None) -> None:
        """Set the TTL of `value`, the key's current value, as `put_for` does. None removes the expiry."""
        is_as_read = key not in self.written or isinstance(self.edits.get(key), int)
        if ttl_ms is None:
            self.put(key, value)
        else:
            self.put_for(key, value, ttl_ms)
        if is_as_read and self.written[key] is not None:
            self.edits[key] = ttl_ms or 0

    def copy(self, source: bytes, target: bytes) -> None:
        """Copy `source`, which must exist, with its TTL. Its expiry time is only valid on its own shard's clock."""
        value = self.get(source)
        assert value is not None
        self.put(target, value, (self.left_ms(source) or 0, 0))

    def delete(self, key: bytes) -> None:
        self.written[key] = None
        self.edits.pop(key, None)

    def send(self, key: bytes) -> bytes | None:
        """Return the value like `get`, and count it with `count_sent`."""
        value = self.get(key)
        if value is not None:
            self.count_sent(len(value))
        return value

    def count_sent(self, size_bytes: int) -> None:
        """Count bytes of a value for the reply. Raise Refusal if the reply gets too large."""
        self.sent_bytes += size_bytes
        if self.sent_bytes > REPLY_BYTES_MAX:
            raise reply_too_large()

    def written_bytes(self, key: bytes) -> int:
        item = self.written.get(key)
        return 0 if item is None else len(item.value)

    @property
    def changes(self) -> dict[bytes, Item | None]:
        """What has to be committed: `written`, without deletions of keys that were absent."""
        loaded = self.loaded
        return {
            key: item
            for key, item in self.written.items()
            if item is not None or key not in loaded or loaded[key].value is not None
        }

    def single_write(self) -> Write | None:
        """Return the one write that commits this view; None if it changes nothing, or needs a transaction."""
        if len(self.written) != 1 or len(self.loaded) > 1:
            return None
        for key, item in self.written.items():
            if not self.loaded:
                return Write(key, item)
            found = self.loaded.get(key)
            if found is not None and found.value is not None:
                return Write(key, item, found.version, self.edits.get(key))
            if found is not None and item is not None:
                return Write(key, item, 0)
        return None


def reply_too_large() -> Refusal:
    return Refusal(f"ERR the reply would have more than {REPLY_BYTES_MAX} bytes")


def state_of(found: Found) -> State:
    return (False, found.trace) if found.value is None else (True, found.version)


def check_key(key: bytes) -> None:
    """Raise Refusal if the key is too long."""
    if len(key) > KEY_BYTES_MAX:
        database, name = split(key)
        room = f"; the prefix of database {database} uses {len(key) - len(name)} of those bytes" if database else ""
        raise Refusal(KEY_TOO_LONG + room)


def check_value(value: bytes) -> None:
    """Raise Refusal if the value is too long."""
    if len(value) > VALUE_BYTES_MAX:
        raise Refusal(TOO_LONG)
