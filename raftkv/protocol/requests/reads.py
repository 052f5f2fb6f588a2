"""READ requests to a shard group. `daemons/shardkv/reads.py` answers them.

A read fails with `Locked` if its result depends on a prepared, undecided transaction.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Final

from msgspec import Meta

from raftkv.protocol.errors import Malformed
from raftkv.protocol.fields import Bound, Id, Key, Need, Number, Positive, ShardNumber
from raftkv.protocol.item_count import check_item_count
from raftkv.protocol.limits import ADVISORY_KEYS_MAX, PAGES_SHARDS_MAX, SCAN_BYTES_MAX, SCAN_PAIRS_MAX, TXN_KEYS_MAX
from raftkv.protocol.messages import Verb
from raftkv.protocol.requests.base import Request, require_distinct
from raftkv.protocol.users import BACKUP, READ, USER

NO_FLAGS: Final = 0
FOLLOWER_OK: Final = 1
"""A follower may answer, too. It first asks its leader for the read index."""
KEYS_ONLY: Final = 2
"""A scan's values are sent empty."""
UNCONFIRMED: Final = 4
"""The leader may answer without confirming that it still leads. The value may be stale, so the client has to validate
it."""
TELL_CONTENDED: Final = 8
"""A GET or GETS accepts [true, possibly stale answer] for a key that transactions queue for."""
TYPED: Final = 32
"""A GET, GETS or scan accepts a collection, as [value, version, ttl_ms, expires_ms, type]. Without this flag a GET
fails with WrongType, and a scan leaves collections out unless it is KEYS_ONLY."""
TRACED: Final = 64
"""The third item of a GET's reply for an absent key is a tight upper bound of the versions that the key has had."""
PINNED: Final = 128
"""Marks a `PinnedRead` on the wire."""
ALREADY_QUEUED: Final = 256
"""A QUEUE must not add a waiter, because its client now waits at a later group."""
UNPURGED: Final = 512
"""A RANGE also returns expired keys until their purge, with empty values and EXPIRED_MARK in their versions."""

COUNT_ONLY: Final = 1
REVERSE: Final = 2
"""The range flags of a RANGE that counts keys instead of returning them, and of one that descends."""

ShardsOfGroup = Annotated[list[ShardNumber], Meta(min_length=1, max_length=PAGES_SHARDS_MAX)]
TRAIL_PAGE_BYTES_MAX: Final = 32 * 1024
DELIMITERS_MAX: Final = 4
DELIMITER_BYTES_MAX: Final = 64
Delimiter = Annotated[bytes, Meta(min_length=1, max_length=DELIMITER_BYTES_MAX)]


class ReadRequest(Request):
    """The client has found the group by `shard`: that of the first key, or the first of `shards`.

    A server ignores `flags` that it doesn't know.
    """

    verb = Verb.READ
    op_at = 1
    permission = USER

    flags: Number
    shard: ShardNumber


# ---- one key


class KeyRead(ReadRequest):
    key: Key

    def needs(self) -> Iterable[Need]:
        return [(READ, self.key)]


class Get(KeyRead, tag=1):
    """Reply: [value, version], followed by `ttl_ms` and `expires_ms` if the value expires.

    For an absent key the value is nil, and the third item is a number that changes with each deletion of the key.
    """


class Query(KeyRead, tag=10):
    """Read a collection (`machines/collections/operations.py`). Reply: [version, encoded replies]."""

    label = "read"

    operations: bytes

    def validate(self) -> None:
        check_item_count(self.operations)


class ReadNodes(KeyRead, tag=11):
    """Reply: the first few of these pages of a collection, or Conflict if it isn't at `version`."""

    label = "read"

    version: Number
    numbers: Annotated[list[Number], Meta(min_length=1, max_length=SCAN_PAIRS_MAX)]


# ---- several keys


class KeysRead(ReadRequest):
    """The reply has an item for each key. Except for a CHECK, the keys may be in any shards of one group, and the
    reply may end early: at a key that is locked, has migrated, or doesn't fit."""

    keys: Annotated[list[Key], Meta(min_length=1, max_length=TXN_KEYS_MAX)]

    def needs(self) -> Iterable[Need]:
        return [(READ, key) for key in self.keys]


class Gets(KeysRead, tag=6):
    """Reply: the replies of a GET."""

    label = "get"


class Exists(KeysRead, tag=8):
    """Reply: whether each key exists."""


class Check(KeysRead, tag=4):
    """Reply: the versions of keys of one shard."""


class Versions(KeysRead, tag=14):
    """Reply: the versions of the keys."""

    label = "check"


# ---- prefixes and ranges


class PrefixRead(ReadRequest):
    label = "scan"

    prefix: Key

    def needs(self) -> Iterable[Need]:
        return [(READ, self.prefix)]


class PageRead(PrefixRead):
    after_key: Key | None
    max_pairs: Positive
    max_bytes: Positive

    def validate(self) -> None:
        _cap_page(self)


class Scan(PageRead, tag=2):
    """Reply: [[[key, value, version] …], more], where `more` is a bool, or the key after which to resume.

    A pair that expires also has the two times of a GET.
    """


class ScanShards(PageRead, tag=5):
    """PAGES: a SCAN of each of several shards. Reply: [[shard, pairs, more] …], for some or all of them."""

    shards: ShardsOfGroup


class RangeRead(PrefixRead):
    """Concerns the keys of `shards` from `low` up to but excluding `high`."""

    low: Bound
    high: Bound | None
    shards: ShardsOfGroup

    def validate(self) -> None:
        require_distinct(self.shards)
        if self.shards[0] != self.shard:
            raise Malformed("the shards of a range must begin with the request's shard")


class Range(RangeRead, tag=12):
    """Reply: a `RangePage` of the merged keys, or their number. Unknown range flags are refused.

    With `delimiters`, it has only the first key of each name (`machines/key_ranges.py`).
    """

    max_pairs: Positive
    max_bytes: Positive
    range_flags: Annotated[int, Meta(ge=0, le=REVERSE)]
    delimiters: Annotated[tuple[Delimiter, ...], Meta(max_length=DELIMITERS_MAX)] = ()

    def validate(self) -> None:
        super().validate()
        if self.delimiters and self.range_flags:
            raise Malformed("a range with delimiters can't be counted or reversed")
        _cap_page(self)


class CheckRange(RangeRead, tag=13):
    """Validate a RANGE of a read-only transaction. `origin` is from its reply: (gid, configuration, position).

    Reply: the shards that aren't served here, or Conflict if a key in the others may have changed since.
    """

    label = "check"

    origin: Annotated[tuple[Number, ...], Meta(min_length=3, max_length=3)]


def _cap_page(request: PageRead | Range | ReadJournal) -> None:
    request.max_pairs = min(request.max_pairs, SCAN_PAIRS_MAX)
    request.max_bytes = min(request.max_bytes, SCAN_BYTES_MAX)


# ---- journals


class ReadRules(PrefixRead, tag=15):
    """Reply: the `ShardRules` of those of `shards` that are served here, with the rules that overlap the prefix."""

    label = "retain"

    shards: ShardsOfGroup


class ReadJournal(PrefixRead, tag=16):
    """Reply: a `JournalPage` of the journal of `rule`, with the changes of the prefix, or of that key if `is_key`.

    `below` is a position: a revision, and an ordinal within it. The other fields are 0 if they are unused:

    - `since_us`: stop at the first record from before this time. The reply is NotRetained if that is below the floor.
    - `txn_ms`: return only records of transactions with several shards, until no earlier one can be this recent.
    - `version`: return only the value that had this version.
    - `barrier_ms` is for the server: the request waits for the transactions that had voted before this group time.
    """

    label = "changes"

    rule: Key
    is_key: bool
    below: tuple[Number, Annotated[int, Meta(ge=0, lt=1 << 32)]]
    max_pairs: Positive
    max_bytes: Positive
    since_us: Number = 0
    txn_ms: Number = 0
    version: Number = 0
    barrier_ms: Number = 0

    def validate(self) -> None:
        if not self.prefix.startswith(self.rule):
            raise Malformed("the rule of a journal must cover the prefix")
        _cap_page(self)


# ---- the continuous backup


class ReadTrails(ReadRequest, tag=17):
    """Reply: `TrailPages`, with the rows that the trails of `chain` name after each (shard, position).

    The first shards get the budget of `trail_bytes_max`, which counts the trails' items. Followers read a snapshot.
    """

    permission = BACKUP

    chain: Id
    positions: Annotated[list[tuple[ShardNumber, Number]], Meta(min_length=1, max_length=PAGES_SHARDS_MAX)]
    trail_bytes_max: Annotated[int, Meta(ge=1, le=TRAIL_PAGE_BYTES_MAX)]


class ReadUsers(ReadRequest, tag=18):
    """Reply: [the group's user table, with the hashes of secrets, as an encoded `UpdateUsers`]."""

    permission = BACKUP
    is_audited = True


# ---- transactions and shards


class ReadOutcome(ReadRequest, tag=3):
    """Reply: [state, revision] of a transaction in the shard, or nil. No key is needed, because txids are secret.

    The `State` is BEGUN if the transaction holds locks here. The gid of its coordinators then follows.
    """

    label = "txn_status"

    txid: Id


class Queue(ReadRequest, tag=9):
    """Take advisory locks on `keys`, or release those of `txid` if there are none.

    Keys of later groups may follow the group's own. Reply: as to a GETS once the locks are granted. Until then it is
    the txid of a lock holder, and the client retries.
    """

    txid: Id
    keys: Annotated[list[Key], Meta(max_length=ADVISORY_KEYS_MAX)]

    def needs(self) -> Iterable[Need]:
        return [(READ, key) for key in self.keys]


class ReadShards(ReadRequest, tag=7, forbid_unknown_fields=False):
    """Reply: [config_num, [[shard, `ShardState`, gid, since] …]], the shards that the group holds.

    If a shard is migrating, `gid` is the other group and `since` the configuration that started the migration.
    """

    label = "shards"


class PinnedRead(Request):
    """Read from the snapshot that `token` names (`pins.py`), and renew it.

    It is sent as `read` with the flag PINNED, followed by the token.
    """

    verb = Verb.READ
    needs_grant = True

    read: ReadRequest
    token: bytes

    def needs(self) -> Iterable[Need]:
        return self.read.needs()

    def to_fields(self) -> list[object]:
        _, *fields = self.read.to_fields()
        return [self.read.flags | PINNED, self.read.op(), *fields, self.token]
