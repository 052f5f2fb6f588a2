"""Writes to keys or to a prefix, outside transactions. `shardkv/keys/writes.py` executes them.

`if_version` is the version that the key must have, 0 if it must be absent, or None for no condition. An expiry is
either a time to live, `ttl_ms`, or a time on the shard's clock, `expires_ms`; the other field is 0.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Final

from msgspec import Meta

from raftkv.machines.commands.base import Command, SessionCommand
from raftkv.machines.counters import COUNTER_MAX, COUNTER_MIN
from raftkv.protocol.fields import Id, Key, Need, Number, Positive, Record, Value, size_limit
from raftkv.protocol.limits import (
    KEY_BYTES_MAX,
    RETAINED_PREFIX_BYTES_MAX,
    RETENTION_MS_MAX,
    SLICE_KEYS_MAX,
    TXN_BYTES_MAX,
    TXN_KEYS_MAX,
    VALUE_BYTES_MAX,
)
from raftkv.protocol.users import ADMIN, BACKUP, USER, WRITE

Prefix = Annotated[bytes, size_limit("the prefix", KEY_BYTES_MAX)]

# The actions of a `RunStep`
CHECK: Final = 0
STORE: Final = 1
REMOVE: Final = 2
EXTEND: Final = 3  # appends `value`
SET_TTL: Final = 4  # to `ttl_ms`, or removes the TTL if that is 0


class ShardWrite(SessionCommand):
    """A command that a client sends in a WRITE request."""

    permission = USER

    @property
    def subject(self) -> bytes:
        """The key or prefix that the command writes."""
        raise NotImplementedError

    def needs(self) -> Iterable[Need]:
        return [(WRITE, self.subject)]


class KeyWrite(ShardWrite):
    key: Key

    @property
    def subject(self) -> bytes:
        return self.key


class Put(KeyWrite, tag=1):
    value: Value
    if_version: Number | None


class Append(KeyWrite, tag=2):
    """Append to the key's value, which keeps its expiry."""

    suffix: Value


class Delete(KeyWrite, tag=3):
    pass


class Cas(KeyWrite, tag=4):
    """Replace the value if it is as expected."""

    expected: Value
    new: Annotated[bytes, size_limit("the new value", VALUE_BYTES_MAX)]


class PutExpiring(KeyWrite, tag=5):
    value: Value
    if_version: Number | None
    ttl_ms: Number
    expires_ms: Number


class AppendIf(KeyWrite, tag=6):
    """Append conditionally. A conditional `Put` would have the same effect, but would log the whole value."""

    since = 1

    suffix: Value
    if_version: Number | None


class ExpireIf(KeyWrite, tag=7):
    """Set the key's time to live, or remove it if `ttl_ms` is 0."""

    since = 1

    if_version: Number | None
    ttl_ms: Number


class Set(Command, tag=8):
    """A put without a session, from the leader's own Redis gateway, which never retries it. Both times may be 0."""

    since = 1

    shard: int
    key: Key
    value: Value
    ttl_ms: Number
    expires_ms: Number


class RunStep(Record):
    """What a `WriteRun` does to one key."""

    shard: int
    key: Key
    if_version: Number | None
    action: Annotated[int, Meta(ge=CHECK, le=SET_TTL)]
    value: Value
    ttl_ms: Number
    expires_ms: Number


class WriteRun(Command, tag=19):
    """A Redis client's pipelined writes. Either all are applied, in order and each at a revision of its own, or none.

    Every `if_version` refers to the state before the run. Like `Set`, the command is never retried, so it needs neither
    a session nor a transaction's outcome.
    """

    since = 6

    steps: Annotated[list[RunStep], Meta(min_length=1, max_length=TXN_KEYS_MAX)]


class DeleteIf(KeyWrite, tag=9):
    since = 1

    if_version: Number


class Incr(KeyWrite, tag=11):
    """Add to the integer in a key, which keeps its expiry."""

    since = 2

    by: Annotated[int, Meta(ge=COUNTER_MIN, le=COUNTER_MAX)]


class IncrExpiring(KeyWrite, tag=14):
    """Like `Incr`, but a key that it creates expires after `ttl_ms`."""

    since = 4

    by: Annotated[int, Meta(ge=COUNTER_MIN, le=COUNTER_MAX)]
    ttl_ms: Positive


class IncrCapped(KeyWrite, tag=16):
    """Like `IncrExpiring`, but `ttl_ms` may be 0. A key that would have no TTL or a longer one gets `ttl_ms_max`."""

    since = 5

    by: Annotated[int, Meta(ge=COUNTER_MIN, le=COUNTER_MAX)]
    ttl_ms: Number
    ttl_ms_max: Positive


class Overwrite(KeyWrite, tag=15):
    """Store a value, and keep the key's expiry. This is a `Put`, or with an `expected` value a `Cas`."""

    since = 4

    value: Value
    if_version: Number | None
    expected: Value | None


class Operate(KeyWrite, tag=12):
    """Apply operations to a collection. They are encoded as `collections/operations.py` describes."""

    since = 2

    operations: Annotated[bytes, size_limit("the command", TXN_BYTES_MAX)]


class PrefixWrite(ShardWrite):
    is_audited = True

    shard: Number
    prefix: Key

    @property
    def subject(self) -> bytes:
        return self.prefix

    def audit(self) -> dict[str, object]:
        return {"shard": self.shard, "prefix": self.prefix}


class Clear(PrefixWrite, tag=10):
    """Delete the shard's keys with `prefix`, except those with the longer prefix `spared`, unless that is empty."""

    since = 1

    prefix: Prefix
    spared: Prefix


class DeleteSlice(PrefixWrite, tag=13):
    """Delete the shard's keys with `prefix`, from `low` up to but excluding `high`. Examine at most `rows_max`."""

    since = 3

    low: Key
    high: Key | None
    rows_max: Annotated[int, Meta(ge=1, le=SLICE_KEYS_MAX)]

    def audit(self) -> dict[str, object]:
        return {**super().audit(), "from": self.low, "to": self.high}


class Retain(PrefixWrite, tag=17):
    """Keep a journal of the prefix for `keep_ms`, or delete it if that is 0.

    `shardkv/changes/journals.py` explains `confirms`.
    """

    since = 5
    permission = ADMIN

    prefix: Annotated[bytes, size_limit("a retained prefix", RETAINED_PREFIX_BYTES_MAX)]
    keep_ms: Annotated[int, Meta(ge=0, le=RETENTION_MS_MAX)]
    confirms: bool

    def audit(self) -> dict[str, object]:
        return {**super().audit(), "keep_ms": self.keep_ms, "confirms": self.confirms}


# ---- trails (`shardkv/changes/trails.py`)


class TrailCommand(ShardWrite):
    """A command of the follower of a continuous backup."""

    since = 6
    permission = BACKUP
    is_audited = True

    chain: Id

    @property
    def subject(self) -> bytes:
        return b""

    def needs(self) -> Iterable[Need]:
        return ()

    def audit(self) -> dict[str, object]:
        return {"shard": self.shard, "chain": self.chain.hex()}


class SetTrail(TrailCommand, tag=112):
    """End the shard's trail, and unless `bytes_max` is 0, begin that of `chain`. It ends if it outgrows that size."""

    bytes_max: Number

    def audit(self) -> dict[str, object]:
        return {**super().audit(), "bytes_max": self.bytes_max}


class TrimTrail(TrailCommand, tag=113):
    """Delete the items before `position`, which the follower has stored."""

    position: Number
