"""Record types for read results and written values.

Replies, commands and rows encode these as arrays whose meaning depends on their length or type. Only the conversions
here and `rules.py` may distinguish those forms.

`Found` and `Item` are on the request path, so they are slotted classes, immutable by convention.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast, final

if TYPE_CHECKING:
    from raftkv.protocol.parts import WireItem

# Positions in the array of a `Found`
_VALUE: Final = 0
_VERSION: Final = 1
_TTL: Final = 2
_EXPIRES: Final = 3
_KIND: Final = 4
_TRACE: Final = -1


@final
class Found:
    """The result of reading a key. `value` is None if the key is absent.

    `ttl_ms` is the value's remaining time and `expires_ms` its expiry by the shard's clock; both are 0 if it doesn't
    expire.

    `trace` is set for an absent key. If a later read finds the key absent with the same trace, the key has been absent
    all the time. A different trace proves nothing.

    `kind` is the value's type (`collections/operations.py`). The value of a collection is only of use to an `Editor`.
    """

    __slots__ = ("expires_ms", "kind", "trace", "ttl_ms", "value", "version")

    def __init__(
        self, value: bytes | None, version: int, ttl_ms: int = 0, expires_ms: int = 0, trace: int = 0, kind: int = 0
    ) -> None:
        self.value = value
        self.version = version
        self.ttl_ms = ttl_ms
        self.expires_ms = expires_ms
        self.trace = trace
        self.kind = kind

    def to_wire(self) -> list[Any]:
        """Return the array for a reply: [None, version, trace], [value, version], or that with the two times.

        A collection has the two times, and then its type.
        """
        if self.value is None:
            return [None, self.version, self.trace]
        if self.kind:
            return [self.value, self.version, self.ttl_ms, self.expires_ms, self.kind]
        if self.ttl_ms or self.expires_ms:
            return [self.value, self.version, self.ttl_ms, self.expires_ms]
        return [self.value, self.version]

    @staticmethod
    def from_wire(array: Sequence[Any]) -> Found:
        """Parse the array of a reply."""
        if array[_VALUE] is None:
            return Found(None, array[_VERSION], 0, 0, array[_TRACE])
        if len(array) == 2:
            return Found(array[_VALUE], array[_VERSION])
        kind = array[_KIND] if len(array) > _KIND else 0
        return Found(array[_VALUE], array[_VERSION], array[_TTL], array[_EXPIRES], 0, kind)

    def _fields(self) -> tuple[bytes | None, int, int, int, int, int]:
        return self.value, self.version, self.ttl_ms, self.expires_ms, self.trace, self.kind

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Found) and self._fields() == other._fields()

    def __repr__(self) -> str:
        return f"Found{self._fields()!r}"

    def __reduce__(self) -> tuple[Any, ...]:
        """Support pickle, which can't create an instance of a compiled class without its arguments."""
        return Found, self._fields()


@final
class Item:
    """A value to write. A deletion is None instead of an Item.

    The value expires `ttl_ms` after the write, or when the shard's clock reaches `expires_ms`. At most one of the two
    is set; if both are 0, it doesn't expire.

    With a `digest`, this is a change to a collection: `value` has the encoded operations, and `digest` is that of the
    replies that the transaction expects.
    """

    __slots__ = ("digest", "expires_ms", "ttl_ms", "value")

    def __init__(self, value: bytes, ttl_ms: int = 0, expires_ms: int = 0, digest: bytes = b"") -> None:
        self.value = value
        self.digest = digest
        self.ttl_ms = ttl_ms
        self.expires_ms = expires_ms

    def _fields(self) -> tuple[bytes, int, int, bytes]:
        return self.value, self.ttl_ms, self.expires_ms, self.digest

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Item) and self._fields() == other._fields()

    def __repr__(self) -> str:
        return f"Item{self._fields()!r}"

    def __reduce__(self) -> tuple[Any, ...]:
        return Item, self._fields()


def item_to_wire(item: Item | None) -> WireItem:
    if item is None:
        return None
    if item.digest:
        return [item.value, item.digest]
    return [item.value, item.ttl_ms, item.expires_ms] if item.ttl_ms or item.expires_ms else item.value


def item_from_wire(wire: WireItem) -> Item | None:
    """Parse a valid write; the inverse of `item_to_wire`."""
    if wire is None:
        return None
    if isinstance(wire, bytes):
        return Item(wire)
    if len(wire) == 2:
        operations, digest = wire
        return Item(cast(bytes, operations), 0, 0, cast(bytes, digest))
    value, ttl_ms, expires_ms = wire
    return Item(cast(bytes, value), cast(int, ttl_ms), cast(int, expires_ms))


def has_operations(wire: WireItem) -> bool:
    """Whether a write changes a collection."""
    return isinstance(wire, list) and len(wire) == 2


def value_of(wire: WireItem) -> bytes | None:
    """Return the value or the operations of a valid write; None if it deletes the key."""
    return cast(bytes, wire[_VALUE]) if isinstance(wire, list) else wire


class Pair(NamedTuple):
    """A key and its value in a backup. `left_ms` is its remaining time, 0 if it doesn't expire."""

    key: bytes
    value: bytes
    left_ms: int


class Root(NamedTuple):
    """Like `Pair`, for a collection of type `kind`. Its pages, if it has any, are not part of `value`."""

    key: bytes
    value: bytes
    left_ms: int
    kind: int


class RangePage:
    """The reply to a RANGE: `count` keys, in order, with their `values` and `versions`. A count omits the lists.

    `details` has [index, ttl_ms, expires_ms] for each value that expires, and also the type for a collection. The next
    page has `resume` as its `low`, or in reverse as its `high`; None means the end. The page says nothing about the
    shards in `unserved`. `origin` is [gid, config_num, history position] of the state that was read.

    A count visits the shards in the order of the request. Its `resume` applies only to the last shard that it has
    served; the others are complete.

    `is_plain` says that a scan has met only strings without an expiry. It isn't sent.
    """

    __slots__ = ("count", "details", "is_plain", "keys", "origin", "resume", "unserved", "values", "versions")

    def __init__(self) -> None:
        self.resume: bytes | None = None
        self.unserved: list[int] = []
        self.count = 0
        self.keys: list[bytes] = []
        self.values: list[bytes] = []
        self.versions: list[int] = []
        self.details: list[list[int]] = []
        self.origin: list[int] = []
        self.is_plain = True

    def to_wire(self) -> list[Any]:
        pairs: list[Any] = [self.keys, self.values, self.versions, self.details]
        return [self.resume, self.unserved, self.count, *pairs, self.origin]
