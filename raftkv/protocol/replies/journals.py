"""The replies to `ReadRules` and `ReadJournal`. Times in microseconds are Unix times, by the clocks of leaders."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from raftkv.protocol.fields import Number
from raftkv.protocol.replies.watches import COLLECTION, PUT

WAS_ABSENT: Final = 0
WAS_STRING: Final = 1
WAS_EXPIRED: Final = 2
WAS_COLLECTION: Final = 3
NOT_KEPT: Final = 4
"""What a change replaced. Only WAS_STRING comes with a value. NOT_KEPT is a string that cluster version 5 dropped."""

FIRST_REVISION: Final = 1

UnixUs = Annotated[int, Meta(ge=0, lt=1 << 57)]


class RuleState(Struct, array_like=True, gc=False):
    """A retention rule in one shard. `machines/shardkv/changes/journals.py` describes the fields.

    `now_us` is the time of the read, by the clock that will timestamp the shard's next records. If the journal is
    empty, `unrecorded` is what its only `JournalPage` would have.
    """

    prefix: bytes
    keep_ms: Number
    floor_us: UnixUs
    size_bytes: Number
    trimmed_txn_ms: Number
    now_us: UnixUs
    unrecorded: Number = FIRST_REVISION


class ShardRules(Struct, array_like=True, gc=False):
    shard: Number
    rules: list[RuleState]


class JournalRecord(Struct, array_like=True, gc=False):
    """One change of a key. `event` is a kind of change as in watches, and `was` says what it replaced.

    `version`, `value` and `ttl_ms` are those of the replaced value at `applied_us`. A transaction of several groups
    takes effect at its votes, so `time_us` is then the time of this shard's vote; 0 if that was before the floor.

    `txn` is empty outside transactions. It begins with the txid's timestamp, but doesn't reveal the txid. `shards` is
    the number of the transaction's shards; 0 if that is unknown.
    """

    key: bytes
    revision: Number
    event: Annotated[int, Meta(ge=PUT, le=COLLECTION)]
    time_us: UnixUs
    applied_us: UnixUs
    was: Annotated[int, Meta(ge=WAS_ABSENT, le=NOT_KEPT)]
    version: Number
    value: bytes
    ttl_ms: Number
    txn: bytes
    shards: Number


class JournalPage(Struct, array_like=True, gc=False):
    """Records, newest first. The unread ones are `below` that position, which contains no key.

    `unrecorded` is the lowest revision without a record that a page of a prefix has passed, or 0 if there is none. The
    last page passes those that follow the previous record, or the floor. Daemons of 0.6.0 don't report it, so any of
    their revisions may lack a record.
    """

    records: list[JournalRecord]
    below: tuple[Number, Number]
    has_more: bool
    unrecorded: Number = FIRST_REVISION
