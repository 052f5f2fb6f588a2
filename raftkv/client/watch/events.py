"""The events that a watch yields. Tokens are encoded on demand, because most are never used."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple

from raftkv.client.watch.cursors import Cursors, Scope, encode_token


class Change(NamedTuple):
    """One change of a key, or one pair of a listing, whose `kind` is "put".

    "ttl" changes only the expiry, and "expire" reports that an expired key was removed. `value` is the resulting value;
    None after a removal and in a watch of keys only. `revision` is the key's new version, and rises within `shard`.
    `ttl_s` is the time to live that this change has set, if any.

    If the key now holds a collection, `type` is "hash", "list", "set", "zset" or "stream", and `value` is None.
    `operations` has the names of Redis' keyspace events for the writes to a collection at this revision, in order.
    """

    kind: Literal["put", "ttl", "delete", "expire"]
    key: bytes
    value: bytes | None
    revision: int
    shard: int
    ttl_s: float | None = None
    type: str | None = None
    operations: tuple[str, ...] = ()


class Event:
    """The base class of all events."""

    __slots__ = ("_cursors", "_scope")

    def __init__(self, scope: Scope, cursors: Cursors) -> None:
        self._scope = scope
        self._cursors = cursors

    @property
    def token(self) -> str:
        """Pass this as `after` to continue after this event. A token from before `Synced` continues with a `Reset`."""
        return encode_token(self._scope, self._cursors)

    def __repr__(self) -> str:
        fields = [repr(getattr(self, name)) for name in self.__match_args__]
        return f"{type(self).__name__}({', '.join(fields)})"

    __match_args__: tuple[str, ...] = ()


class Changes(Event):
    """A non-empty batch of `changes`. All changes that a transaction made in one shard are in the same batch."""

    __slots__ = ("_before", "_gid", "_positions", "changes")
    __match_args__ = ("changes",)

    def __init__(
        self, scope: Scope, cursors: Cursors, changes: list[Change], before: Cursors, gid: int, positions: Sequence[int]
    ) -> None:
        super().__init__(scope, cursors)
        self.changes = changes
        self._before = before
        self._gid = gid
        self._positions = positions

    def __iter__(self) -> Iterator[Change]:
        return iter(self.changes)

    @property
    def gid(self) -> int:
        """The group that committed the changes. Their shards may have moved since."""
        return self._gid

    def token_at(self, index: int) -> str:
        """Return the token that continues after `changes[index]`."""
        index = range(len(self.changes))[index]
        if not self._cursors or index == len(self.changes) - 1:
            return self.token
        cursor = self._before[self._gid].advanced(self._positions[index] + 1, 0)
        return encode_token(self._scope, {**self._before, self._gid: cursor})


class Reset(Event):
    """Changes were missed, for this `reason`: discard what the watch has reported. A listing and `Synced` follow."""

    __slots__ = ("reason",)
    __match_args__ = ("reason",)

    def __init__(self, scope: Scope, reason: str) -> None:
        super().__init__(scope, {})
        self.reason = reason


class Synced(Event):
    """The listing is complete: the changes since the start or the last `Reset` add up to all matching pairs."""

    __slots__ = ()


class Progress(Event):
    """Every write that was acknowledged before `as_of`, a time of `time.monotonic()`, has been delivered."""

    __slots__ = ("as_of",)
    __match_args__ = ("as_of",)

    def __init__(self, scope: Scope, cursors: Cursors, as_of: float) -> None:
        super().__init__(scope, cursors)
        self.as_of = as_of
