"""Key and row formats: how replicated state is stored in the storage engine.

All integers are big-endian, so that keys sort numerically. docs/decisions/0001-row-formats.md has the full table and
the rationale. A format must never change its meaning: a new format gets a new format number, kind byte or flag. A
migration copies all rows under the shard's prefix (`s`) except the change list (`d`).

    \\x00…                                              the store's own rows
    g r COORDINATOR                                    fence: the term below which this coordinator group can no longer
                                                       prepare transactions here
    g o | g p                                          cursor of the outcome sweep; safe point
    g k                                                the coordinator groups, at the controllers
    g c NUM                                            configuration NUM, encoded
    g h | g n | g s | g t | g i | g f | g d            ownership history, latest configuration number, cursor of the
                                                       session sweep, cluster time, cluster ID and number of shards,
                                                       minimum timestamp, last leave
    g e                                                group time, while the group has expiring keys
    g w                                                Unix time and cluster time minus group time, for journals
    g l GID ROLE                                       a group's initial members and addresses, at the controllers
    g a                                                addresses of the controllers and other groups, at all others
    g x NUM | g y                                      loss record of configuration NUM; the coordinator groups that
                                                       were declared lost
    g b                                                the part of the loss records that a group must keep
    g z                                                the latest restore; at the controllers also the last backup
    g j                                                the continuous backup, at the controllers
    g u NAME | g v                                     a user; the user table's numbers and authentication mode
    g q h | g q n ID | g q g ID | g q a ID             the node table: policy, a node, a group, an assignment
    m SHARD                                            the shard's meta row
    m SHARD i | m SHARD x | m SHARD r CONFIG_NUM       progress of an import, an export's change list, a release that
                                                       the source hasn't acknowledged
    t TXID | u TXID                                    the coordinators' record of a transaction; an empty row until
                                                       all shards have received the decision
    s SHARD CONFIG_NUM ATTEMPT kind …                  a shard's data, under its incarnation:
        k KEY        value row                             c CLIENT     session row
        l KEY        explicit lock                         p TXID       prepared transaction
        o TXID       outcome                               d LIST …     changed keys: index of the last change
        f COORDINATOR                                      as g r, for this shard
        e TIME KEY   empty: when to check whether KEY has expired
        e TIME SUFFIX   \\x01: when to delete the reply or receipt whose key ends like this
        x OWNER NUMBER  page of a collection               y OWNER      how far its pages are reaped, and its key
        r CLIENT SEQ    large reply                        q ID KEY     element of a blocking pop
        t BUCKET        delete marks                       t            the version below which there are no marks
        i            retention rules                       j DIGEST …   the journal of a retained prefix
        w            the trail's chain and floor           w POSITION   the names of changed rows, for the follower
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from hashlib import blake2b
from typing import Final, NamedTuple

from raftkv.machines.shard_states import ShardState

CONFIG_PREFIX: Final = b"gc"
HISTORY_KEY: Final = b"gh"
CONFIG_NUM_KEY: Final = b"gn"
SWEEP_CURSOR_KEY: Final = b"gs"
CLUSTER_TIME_KEY: Final = b"gt"
FLOOR_KEY: Final = b"gf"
CLUSTER_KEY: Final = b"gi"
RECORD_PREFIX: Final = b"t"
OPEN_PREFIX: Final = b"u"
FENCE_PREFIX: Final = b"gr"
OUTCOME_CURSOR_KEY: Final = b"go"
SAFE_POINT_KEY: Final = b"gp"
COORDINATORS_KEY: Final = b"gk"
LAST_LEAVE_KEY: Final = b"gd"
TIME_KEY: Final = b"ge"
CLOCKS_KEY: Final = b"gw"
LISTING_PREFIX: Final = b"gl"
ADDRESSES_KEY: Final = b"ga"
LOSS_PREFIX: Final = b"gx"
LOST_COORDINATORS_KEY: Final = b"gy"
BEGAN_KEY: Final = b"gb"
RESTORE_KEY: Final = b"gz"
FOLLOWER_KEY: Final = b"gj"
USER_PREFIX: Final = b"gu"
AUTH_KEY: Final = b"gv"
NODE_TABLE_PREFIX: Final = b"gq"
META_PREFIX: Final = b"m"
META_END: Final = b"n"
DATA_PREFIX: Final = b"s"
DATA_END: Final = b"t"

KIND_VALUE: Final = b"k"
KIND_SESSION: Final = b"c"
KIND_LOCK: Final = b"l"
KIND_PREPARED: Final = b"p"
KIND_OUTCOME: Final = b"o"
KIND_FENCE: Final = b"f"
KIND_CHANGE_LIST: Final = b"d"
KIND_EXPIRY: Final = b"e"
KIND_PAGE: Final = b"x"
KIND_OWNER: Final = b"y"
KIND_REPLY: Final = b"r"
KIND_RECEIPT: Final = b"q"
KIND_MARKS: Final = b"t"
KIND_RULES: Final = b"i"
KIND_JOURNAL: Final = b"j"
KIND_TRAIL: Final = b"w"
NAMES_OF_KINDS: Final = {
    KIND_VALUE: "values",
    KIND_SESSION: "sessions",
    KIND_REPLY: "sessions",
    KIND_LOCK: "locks",
    KIND_PREPARED: "transactions",
    KIND_OUTCOME: "transactions",
    KIND_FENCE: "transactions",
    KIND_CHANGE_LIST: "change list",
    KIND_EXPIRY: "expiry times",
    KIND_PAGE: "collections",
    KIND_OWNER: "collections",
    KIND_RECEIPT: "receipts",
    KIND_MARKS: "delete marks",
    KIND_RULES: "retention rules",
    KIND_JOURNAL: "journals",
    KIND_TRAIL: "trails",
}
"""What operators call the rows of each kind."""

CONTROLLER_SHARD: Final = 0xFFFF
"""The shard number under which the controllers keep their sessions. Real shards have numbers below 16384."""

FORMAT_OFFSET: Final = 0
"""The offset of the format number, in the rows that have one."""

_U64 = struct.Struct(">Q")
_SHARD_PREFIX = struct.Struct(">cHQI")
SHARD_PREFIX_BYTES: Final = 15
_PAGE_SUFFIX = struct.Struct(">9xQQ")
_META_KEY = struct.Struct(">cH")
_META = struct.Struct(">BBQIQQQ")
_META_FORMAT = 0
_META_CLOCK = struct.Struct(">BBQIQQQq")
_META_CLOCK_FORMAT = 1
_HISTORY = struct.Struct(">IIQ")
_RELEASE = struct.Struct(">cHcQ")
_GID = struct.Struct(">I")
_IMPORT = struct.Struct(">BIQBIQQQQ")
_EXPORT = struct.Struct(">BIQIQQQQ")
_MOVE_FORMAT = 0
from_bytes: Final = int.from_bytes
"""Compiled code would look the method up, and bind it, at each call."""
VALUE_HEADER: Final = struct.Struct(">BQ")
"""The header of a value row: flags u8, version u64. The value's bytes follow."""
VALUE_FLAGS_OFFSET: Final = 0
VALUE_VERSION_OFFSET: Final = 1
VALUE_HEADER_BYTES: Final = VALUE_HEADER.size
VALUE_FLAG_EXPIRES: Final = 0x01
"""The flag of a value that expires. Its row has the time of expiry between version and value, in ms of the shard's
clock, as a u64."""
VALUE_TYPE_SHIFT: Final = 1
"""The bits above that flag are the value's type: 0 for a string (`collections/operations.py`)."""
_FLAGS_MAX: Final = 11
_EXPIRING_HEADER = struct.Struct(">BQQ")


class UnknownRowFormat(Exception):
    """A row was written by a later release of this program."""

    def __init__(self, row: str) -> None:
        super().__init__(f"can't read a stored {row}: run the newer release that wrote it")


class Incarnation(NamedTuple):
    """One copy of a shard in a group: the configuration that assigned it, and the import attempt.

    A shard's rows are stored under its incarnation. A shard that returns gets a new one, so a pending deletion of the
    earlier copy can't affect it.
    """

    config_num: int
    attempt: int


class OwnerHistory(NamedTuple):
    """The last two owners of a shard: `last`, since configuration `since`, and its predecessor `before`.

    A gid of 0 means that there was no such owner.
    """

    last: int
    before: int
    since: int

    def then(self, owner: int, config_num: int) -> OwnerHistory:
        """Return the history after configuration `config_num` assigns the shard to `owner`. 0 leaves it unchanged."""
        return self if owner in (0, self.last) else OwnerHistory(owner, self.last, config_num)


NO_OWNER: Final = OwnerHistory(0, 0, 0)


class ShardMeta(NamedTuple):
    """The content of a shard's meta row.

    `revision` counts the writes that were ever applied to the shard, and `last_delete_revision` is the revision of the
    last delete. Requests that were first sent before `min_timestamp_ms` are expired: a shard that was recreated empty
    has lost the sessions that would recognize them. `clock_ms` is the shard's clock minus group time. While the shard
    is frozen, its clock is stopped, and `clock_ms` is the clock itself.
    """

    state: ShardState
    incarnation: Incarnation
    revision: int
    last_delete_revision: int
    min_timestamp_ms: int
    clock_ms: int = 0


class ImportProgress(NamedTuple):
    """The progress of an import. Group `source_gid` records the keys that change meanwhile in change list `list_id`.

    The copy is made in passes: the first one copies every row, each later one the changes after entry `since` of the
    source's log.

    - `passes` counts the complete passes. `chunks` counts the pages of all passes, plus one for `RequestHandoff`;
      `size_bytes` counts the bytes of these pages.
    - `cursor` is the suffix of the last row received in the current pass; empty before its first row.
    - `next_since` is the log index of the source's state from which the first page of the current pass was read. It
      becomes `since` for the next pass, and is 0 before that page.
    - `handoff_requested` says that this group has logged the handoff request, which is binding. The current pass is
      then the last one.
    """

    source_gid: int
    list_id: int
    handoff_requested: bool
    passes: int
    chunks: int
    since: int
    next_since: int
    size_bytes: int
    cursor: bytes


Claim = tuple[int, int, int, int]
"""Identifies a change list: (destination gid, configuration number, attempt, list ID)."""


class ChangeList(NamedTuple):
    """Describes a change list: the keys of a shard that have changed since entry `list_id`.

    It is kept for attempt (`config_num`, `attempt`) of group `to_gid`. If the shard is frozen, it is frozen for that
    attempt. `rows` and `size_bytes` are the number and total size of the keys. `renewed_ms` is the cluster time of the
    destination's last request for the list.
    """

    to_gid: int
    config_num: int
    attempt: int
    list_id: int
    rows: int
    size_bytes: int
    renewed_ms: int

    def claim(self) -> Claim:
        return self.to_gid, self.config_num, self.attempt, self.list_id

    def is_for(self, to_gid: int, config_num: int) -> bool:
        return self.to_gid == to_gid and self.config_num == config_num


def shard_prefix(shard: int, incarnation: Incarnation) -> bytes:
    """Return the 15-byte prefix of all engine keys of the shard's data; the kind byte follows it."""
    return _SHARD_PREFIX.pack(DATA_PREFIX, shard, incarnation.config_num, incarnation.attempt)


_NEXT_BYTE: Final = [bytes((byte + 1,)) for byte in range(255)]


def prefix_end(prefix: bytes) -> bytes:
    """Return the least key that is greater than all keys with this prefix, which must not be all 0xff."""
    trimmed = prefix.rstrip(b"\xff")
    assert trimmed, prefix
    return trimmed[:-1] + _NEXT_BYTE[trimmed[-1]]


def meta_key(shard: int) -> bytes:
    return _META_KEY.pack(META_PREFIX, shard)


def shard_of_meta_key(key: bytes) -> int:
    _, shard = _META_KEY.unpack(key)
    return int(shard)


def pack_meta(
    state: ShardState,
    incarnation: Incarnation,
    revision: int,
    last_delete_revision: int,
    floor_ms: int,
    clock_ms: int,
) -> bytes:
    """Return the row that stores a `ShardMeta`. The format without a clock is used if `clock_ms` is 0."""
    config_num, attempt = incarnation
    if clock_ms:
        return _META_CLOCK.pack(
            _META_CLOCK_FORMAT, state, config_num, attempt, revision, last_delete_revision, floor_ms, clock_ms
        )
    return _META.pack(_META_FORMAT, state, config_num, attempt, revision, last_delete_revision, floor_ms)


def unpack_meta(row: bytes) -> ShardMeta:
    """Return the content of a shard's meta row. Raise UnknownRowFormat if a later release has written it."""
    clock_ms = 0
    if row[FORMAT_OFFSET] == _META_FORMAT and len(row) == _META.size:
        _, state, config_num, attempt, revision, last_delete_revision, floor_ms = _META.unpack(row)
    elif row[FORMAT_OFFSET] == _META_CLOCK_FORMAT and len(row) == _META_CLOCK.size:
        _, state, config_num, attempt, revision, last_delete_revision, floor_ms, clock_ms = _META_CLOCK.unpack(row)
    else:
        raise UnknownRowFormat(f"shard meta row of format {row[FORMAT_OFFSET]}, {len(row)} bytes")
    incarnation = Incarnation(config_num, attempt)
    return ShardMeta(ShardState(state), incarnation, revision, last_delete_revision, floor_ms, clock_ms)


def expiry_key(expiry_prefix: bytes, at_ms: int, key: bytes) -> bytes:
    """Return the key of the row that makes `Purge` check `key` once the shard's clock has reached `at_ms`."""
    return expiry_prefix + _U64.pack(at_ms) + key


def split_expiry_key(row_key: bytes) -> tuple[int, bytes]:
    """Return the time and the user's key in an `expiry_key`."""
    at = _SHARD_PREFIX.size + len(KIND_EXPIRY)
    return from_bytes(row_key[at : at + _U64.size]), row_key[at + _U64.size :]


def owner_id(key: bytes, generation: int) -> bytes:
    """Return the 16 bytes under which a collection's pages are stored. They don't depend on the key's shard."""
    return blake2b(key, digest_size=8).digest() + _U64.pack(generation)


def split_page_suffix(suffix: bytes) -> tuple[bytes, int, int]:
    """Return the owner ID, the generation and the number in a page's key after the shard's prefix."""
    generation, number = _PAGE_SUFFIX.unpack(suffix)
    return suffix[len(KIND_PAGE) : -_U64.size], generation, number


def import_key(shard: int) -> bytes:
    return meta_key(shard) + b"i"


def export_key(shard: int) -> bytes:
    return meta_key(shard) + b"x"


def release_key(shard: int, config_num: int) -> bytes:
    """Return the key of the row with the gid of a migration's source, kept until it acknowledges the release."""
    return _RELEASE.pack(META_PREFIX, shard, b"r", config_num)


def split_release_key(key: bytes) -> tuple[int, int]:
    """Return the shard and the configuration number in a `release_key`."""
    _, shard, _, config_num = _RELEASE.unpack(key)
    return shard, config_num


def pack_gid(gid: int) -> bytes:
    return _GID.pack(gid)


def unpack_gid(row: bytes) -> int:
    gid: int = _GID.unpack(row)[0]
    return gid


def pack_import(progress: ImportProgress) -> bytes:
    return _IMPORT.pack(_MOVE_FORMAT, *progress[:-1]) + progress.cursor


def unpack_import(row: bytes) -> ImportProgress:
    """Decode the progress of an import. Raise UnknownRowFormat if a later release has written it."""
    if row[FORMAT_OFFSET] != _MOVE_FORMAT:
        raise UnknownRowFormat(f"import row of format {row[FORMAT_OFFSET]}")
    _, source_gid, list_id, handoff_requested, passes, chunks, since, next_since, size_bytes = _IMPORT.unpack_from(row)
    cursor = row[_IMPORT.size :]
    return ImportProgress(
        source_gid, list_id, bool(handoff_requested), passes, chunks, since, next_since, size_bytes, cursor
    )


def pack_export(export: ChangeList) -> bytes:
    return _EXPORT.pack(_MOVE_FORMAT, *export)


def unpack_export(row: bytes) -> ChangeList:
    """Decode the row that describes a change list. Raise UnknownRowFormat if a later release has written it."""
    if row[FORMAT_OFFSET] != _MOVE_FORMAT:
        raise UnknownRowFormat(f"export row of format {row[FORMAT_OFFSET]}")
    return ChangeList(*_EXPORT.unpack(row)[1:])


def config_key(num: int) -> bytes:
    return CONFIG_PREFIX + _U64.pack(num)


def listing_key(role: str, gid: int) -> bytes:
    """Return the key of the controllers' row with a group's initial members and addresses."""
    return LISTING_PREFIX + pack_gid(gid) + role.encode()


def split_listing_key(key: bytes) -> tuple[str, int]:
    """Return the role and the gid in a `listing_key`."""
    at = len(LISTING_PREFIX) + _GID.size
    return key[at:].decode(), unpack_gid(key[len(LISTING_PREFIX) : at])


def loss_key(config_num: int) -> bytes:
    return LOSS_PREFIX + _U64.pack(config_num)


def pack_u64(number: int) -> bytes:
    return _U64.pack(number)


def unpack_u64(row: bytes) -> int:
    number: int = _U64.unpack(row)[0]
    return number


def pack_history(owners: Sequence[OwnerHistory]) -> bytes:
    return b"".join(_HISTORY.pack(*history) for history in owners)


def unpack_history(row: bytes) -> list[OwnerHistory]:
    return [OwnerHistory(*owners) for owners in _HISTORY.iter_unpack(row)]


def pack_value(version: int, value: bytes, expires_ms: int = 0, kind: int = 0) -> bytes:
    """Return the row that stores a value. `expires_ms` is when the value expires by the shard's clock, 0 for never."""
    if expires_ms:
        return _EXPIRING_HEADER.pack(kind << VALUE_TYPE_SHIFT | VALUE_FLAG_EXPIRES, version, expires_ms) + value
    return VALUE_HEADER.pack(kind << VALUE_TYPE_SHIFT, version) + value


def unpack_value(row: bytes) -> tuple[bytes, int]:
    """Return the value and its version, whether it has expired or not.

    Raise UnknownRowFormat if the row has flags that this release doesn't know.
    """
    if row[VALUE_FLAGS_OFFSET] > _FLAGS_MAX:
        raise UnknownRowFormat(f"value row with flags {row[VALUE_FLAGS_OFFSET]:#04x}")
    if row[VALUE_FLAGS_OFFSET] & VALUE_FLAG_EXPIRES:
        return row[_EXPIRING_HEADER.size :], from_bytes(row[VALUE_VERSION_OFFSET:VALUE_HEADER_BYTES])
    return row[VALUE_HEADER_BYTES:], from_bytes(row[VALUE_VERSION_OFFSET:VALUE_HEADER_BYTES])


def expiry_of(row: bytes) -> int:
    """Return when the value in a row expires, in ms of the shard's clock; 0 for never."""
    if row[VALUE_FLAGS_OFFSET] & VALUE_FLAG_EXPIRES:
        return from_bytes(row[VALUE_HEADER_BYTES : _EXPIRING_HEADER.size])
    return 0


def kind_of(row: bytes) -> int:
    """Return the type of the value in a row."""
    return row[VALUE_FLAGS_OFFSET] >> VALUE_TYPE_SHIFT
