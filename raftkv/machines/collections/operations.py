"""The table of operations on collections: each one's number, type, fields and reply.

An operation is an array of its number followed by its fields. Numbers are stored in logs, so they are never changed or
reused. A reply that is a str is one of the errors below, and the operation has changed nothing.

An absent key is an empty collection of any type, and a collection that becomes empty is deleted. Streams are the
exception: an empty stream remains, with its last ID.

    start, stop    ranks from 0, both inclusive; negative ones count from the end
    by, low, high  a range of a sorted set. BY_RANK: `start` and `stop`. BY_SCORE: results of `score_bound`. BY_LEX:
                   members, of which `high` is excluded. Nil is a bound above all elements.
    count          -1 for no limit, where it may be negative
    cursor         0 to begin a scan; a scan returns 0 at its end
    id             a stream entry's ID: milliseconds and sequence number, as two big-endian u64
    receipt        a unique ID under which the element is kept until it is acknowledged (`receipts.py`)
"""

from __future__ import annotations

import math
import struct
from typing import Any, Final, NamedTuple

import msgpack

from raftkv.machines.collections.pages import ELEMENT_WORK_BYTES, Budget
from raftkv.protocol.errors import BadRequest, TooLarge
from raftkv.protocol.limits import ID_BYTES, VALUE_BYTES_MAX
from raftkv.protocol.runtime.long_work import note_work

Operation = list[Any]

# Positions in an operation
NUMBER: Final = 0
FLAGS: Final = 1  # in those that have flags
STREAM_FIELDS: Final = 6  # in STREAM_ADD: where the entry's fields and values begin

STRING: Final = 0
HASH: Final = 1
LIST: Final = 2
SET: Final = 3
SORTED_SET: Final = 4
STREAM: Final = 5
TYPE_NAMES: Final = ("string", "hash", "list", "set", "zset", "stream")

# Any type
DELETE: Final = 1  # [] → 0
EXPIRE: Final = 2  # [ttl_ms, or 0 for never] → whether the key exists
LENGTH: Final = 3  # [type] → the number of elements
ACKNOWLEDGE: Final = 4  # [receipt] → whether it was still there; only in `Operate`
REQUEUE: Final = 5  # the same, and the element is put back
# Hashes
HASH_PUT: Final = 10  # [only_new, field, value, …] → how many fields are new
HASH_GET: Final = 11  # [field, …] → [value or nil, …]
HASH_HAS: Final = 12  # [field, …] → [0 or 1, …]
HASH_REMOVE: Final = 13  # [field, …] → how many existed
HASH_ALL: Final = 14  # [] → [field, value, …]
HASH_SCAN: Final = 15  # [cursor, count] → [cursor, [field, value, …]]
HASH_SAMPLE: Final = 16  # [seed, count; negative allows repetitions] → [field, value, …]
HASH_INCR: Final = 17  # [field, by] → the sum
HASH_INCR_FLOAT: Final = 18  # [field, by as text] → the sum as text
# Sets
SET_ADD: Final = 20  # [member, …] → how many are new
SET_HAS: Final = 21  # the following are as for hashes, without values
SET_REMOVE: Final = 22
SET_ALL: Final = 23
SET_SCAN: Final = 24
SET_SAMPLE: Final = 25
SET_POP: Final = 26  # [seed, count] → [member, …]
# Lists
LIST_PUSH: Final = 30  # [flags, element, …] → the new length
LIST_POP: Final = 31  # [flags, count] → [element, …]; nil if the key is absent
LIST_TAKE: Final = 32  # [flags, receipt] → as LIST_POP of one element
LIST_RANGE: Final = 33  # [start, stop] → [element, …]
LIST_SET: Final = 34  # [index, element] → 0
LIST_INSERT: Final = 35  # [is_after, pivot, element] → the new length; -1 without the pivot; 0 if the key is absent
LIST_REMOVE: Final = 36  # [count; 0 for all, negative from the end, element] → how many were removed
LIST_TRIM: Final = 37  # [start, stop] → 0
LIST_FIND: Final = 38  # [element, rank from 1 or -1, count or 0, how many to compare or 0] → [index, …]
# Sorted sets
SORTED_ADD: Final = 40  # [flags, score, member, …] → how many are new; with INCREMENT the score, or nil
SORTED_SCORES: Final = 41  # [member, …] → [score or nil, …]
SORTED_REMOVE: Final = 42  # [member, …] → how many existed
SORTED_RANK: Final = 43  # [member, is_reversed] → the rank, or nil
SORTED_RANGE: Final = 44  # [by, low, high, is_reversed, offset, count] → [member, score, …]
SORTED_COUNT: Final = 45  # [by, low, high] → how many
SORTED_REMOVE_RANGE: Final = 46  # [by, low, high] → how many
SORTED_POP: Final = 47  # [flags, count] → [member, score, …]; LEFT pops the lowest
SORTED_TAKE: Final = 48  # [flags, receipt] → as SORTED_POP of one member
SORTED_SCAN: Final = 49  # [cursor, count] → [cursor, [member, score, …]]
SORTED_SAMPLE: Final = 50  # [seed, count] → [member, score, …]
# Streams
STREAM_ADD: Final = 60  # [flags, id, length_max or -1, id_min, limit or 0, field, value, …] → the id; nil if ONLY_OLD
STREAM_RANGE: Final = 61  # [first id, last id, is_reversed, count] → [[id, [field, value, …]], …]
STREAM_REMOVE: Final = 62  # [id, …] → how many existed
STREAM_TRIM: Final = 63  # [length_max or -1, id_min, limit or 0] → how many were removed
STREAM_LAST_ID: Final = 64  # [] → the id; nil if the key is absent
STREAM_SET_ID: Final = 65  # [flags, id] → 0; it creates the stream unless ONLY_OLD is set

# Flags
LEFT: Final = 1
ONLY_OLD: Final = 2
"""Only if the list or stream exists; in a sorted set, only if the member does."""
ONLY_NEW: Final = 4
QUIET: Final = 8
"""The reply is 0, so that a transaction doesn't depend on the length of the list."""
ONLY_GREATER: Final = 16
ONLY_LESS: Final = 32
COUNT_CHANGED: Final = 64
INCREMENT: Final = 128
NEXT_SEQUENCE: Final = 256
"""Only the milliseconds of the ID are given."""
NEXT_ID: Final = 512
"""The ID is raised above the stream's last one, if necessary."""
BY_CONSUMER: Final = 1024
"""The client also pops, so it may push while disks are low. Only leaders read this; the state machine ignores it."""

BY_RANK: Final = 0
BY_SCORE: Final = 1
BY_LEX: Final = 2

# Errors
WRONG_TYPE: Final = "type"
NO_SUCH_KEY: Final = "key"
OUT_OF_RANGE: Final = "index"
NOT_AN_INTEGER: Final = "integer"
NOT_A_FLOAT: Final = "float"
OVERFLOW: Final = "overflow"
NOT_FINITE: Final = "infinite"
NOT_A_NUMBER: Final = "nan"
ID_TOO_SMALL: Final = "id"
IDS_EXHAUSTED: Final = "exhausted"
ID_BELOW_ENTRIES: Final = "last id"


class OperationSpec(NamedTuple):
    """One operation. `kind` is the type that it needs, or STRING for any.

    It has `fields`, and then `repeated` at least once. Each letter is a field: b bytes, d an ID of 16 bytes, f a float,
    i an integer, n one that isn't negative, r a bound of a range.
    """

    name: str
    kind: int
    writes: bool
    fields: str
    repeated: str = ""


OPERATIONS: Final = {
    DELETE: OperationSpec("del", STRING, True, ""),
    EXPIRE: OperationSpec("expire", STRING, True, "n"),
    LENGTH: OperationSpec("length", STRING, False, "n"),
    ACKNOWLEDGE: OperationSpec("acknowledge", STRING, True, "d"),
    REQUEUE: OperationSpec("requeue", STRING, True, "d"),
    HASH_PUT: OperationSpec("hset", HASH, True, "n", "bb"),
    HASH_GET: OperationSpec("hget", HASH, False, "", "b"),
    HASH_HAS: OperationSpec("hexists", HASH, False, "", "b"),
    HASH_REMOVE: OperationSpec("hdel", HASH, True, "", "b"),
    HASH_ALL: OperationSpec("hgetall", HASH, False, ""),
    HASH_SCAN: OperationSpec("hscan", HASH, False, "nn"),
    HASH_SAMPLE: OperationSpec("hrandfield", HASH, False, "ni"),
    HASH_INCR: OperationSpec("hincrby", HASH, True, "bi"),
    HASH_INCR_FLOAT: OperationSpec("hincrbyfloat", HASH, True, "bb"),
    SET_ADD: OperationSpec("sadd", SET, True, "", "b"),
    SET_HAS: OperationSpec("sismember", SET, False, "", "b"),
    SET_REMOVE: OperationSpec("srem", SET, True, "", "b"),
    SET_ALL: OperationSpec("smembers", SET, False, ""),
    SET_SCAN: OperationSpec("sscan", SET, False, "nn"),
    SET_SAMPLE: OperationSpec("srandmember", SET, False, "ni"),
    SET_POP: OperationSpec("spop", SET, True, "nn"),
    LIST_PUSH: OperationSpec("push", LIST, True, "n", "b"),
    LIST_POP: OperationSpec("pop", LIST, True, "nn"),
    LIST_TAKE: OperationSpec("pop", LIST, True, "nd"),
    LIST_RANGE: OperationSpec("lrange", LIST, False, "ii"),
    LIST_SET: OperationSpec("lset", LIST, True, "ib"),
    LIST_INSERT: OperationSpec("linsert", LIST, True, "nbb"),
    LIST_REMOVE: OperationSpec("lrem", LIST, True, "ib"),
    LIST_TRIM: OperationSpec("ltrim", LIST, True, "ii"),
    LIST_FIND: OperationSpec("lpos", LIST, False, "binn"),
    SORTED_ADD: OperationSpec("zadd", SORTED_SET, True, "n", "fb"),
    SORTED_SCORES: OperationSpec("zscore", SORTED_SET, False, "", "b"),
    SORTED_REMOVE: OperationSpec("zrem", SORTED_SET, True, "", "b"),
    SORTED_RANK: OperationSpec("zrank", SORTED_SET, False, "bn"),
    SORTED_RANGE: OperationSpec("zrange", SORTED_SET, False, "nrrnii"),
    SORTED_COUNT: OperationSpec("zcount", SORTED_SET, False, "nrr"),
    SORTED_REMOVE_RANGE: OperationSpec("zremrange", SORTED_SET, True, "nrr"),
    SORTED_POP: OperationSpec("zpop", SORTED_SET, True, "nn"),
    SORTED_TAKE: OperationSpec("zpop", SORTED_SET, True, "nd"),
    SORTED_SCAN: OperationSpec("zscan", SORTED_SET, False, "nn"),
    SORTED_SAMPLE: OperationSpec("zrandmember", SORTED_SET, False, "ni"),
    STREAM_ADD: OperationSpec("xadd", STREAM, True, "ndidn", "bb"),
    STREAM_RANGE: OperationSpec("xrange", STREAM, False, "ddni"),
    STREAM_REMOVE: OperationSpec("xdel", STREAM, True, "", "d"),
    STREAM_TRIM: OperationSpec("xtrim", STREAM, True, "idn"),
    STREAM_LAST_ID: OperationSpec("last id", STREAM, False, ""),
    STREAM_SET_ID: OperationSpec("xsetid", STREAM, True, "nd"),
}

_DOUBLE: Final = struct.Struct(">d")
_SIGN: Final = 1 << 63
_ALL_BITS: Final = (1 << 64) - 1


def pack_score(score: float) -> bytes:
    """Return 8 bytes that sort as the score does. Negative zero becomes zero."""
    bits = int.from_bytes(_DOUBLE.pack(score or 0.0))
    return (bits ^ (_ALL_BITS if bits >= _SIGN else _SIGN)).to_bytes(8)


def unpack_score(packed: bytes) -> float:
    bits = int.from_bytes(packed)
    score: float = _DOUBLE.unpack((bits ^ (_SIGN if bits >= _SIGN else _ALL_BITS)).to_bytes(8))[0]
    return score


def score_bound(score: float, is_above: bool) -> bytes:
    """Return the bound just below the members with this score, or just above them."""
    return (int.from_bytes(pack_score(score)) + is_above).to_bytes(8)


def encode_operations(operations: list[Operation]) -> bytes:
    encoded: bytes = msgpack.packb(operations)
    return encoded


def decode_operations(encoded: bytes) -> list[Operation]:
    """Decode and validate what a client has sent. Raise BadRequest or TooLarge."""
    try:
        operations = msgpack.unpackb(encoded)
    except (ValueError, TypeError, msgpack.UnpackException):
        operations = None
    if type(operations) is not list:
        raise BadRequest("the operations are not a msgpack array")
    decoded: list[Any] = operations
    budget = Budget()  # what could never run isn't validated, which would take seconds
    for operation in decoded:
        if type(operation) is not list or not operation or type(operation[NUMBER]) is not int:
            raise BadRequest("an operation is not an array that begins with its number")
        budget.spend(work_of(operation))
        check_operation(operation)
    return decoded


def work_of(operation: Operation) -> int:
    """Return what an operation's arguments count in a `Budget`."""
    return ELEMENT_WORK_BYTES * max(1, len(operation) - 2)


def check_operation(operation: Operation) -> None:
    """Raise BadRequest if the operation is malformed, or TooLarge if one of its elements is."""
    spec = OPERATIONS.get(operation[NUMBER])
    if spec is None:
        raise BadRequest("unknown operation on a collection")
    fields, repeated = spec.fields, spec.repeated
    rest = len(operation) - 1 - len(fields)
    if (rest <= 0 or rest % len(repeated) != 0) if repeated else rest != 0:
        raise BadRequest(f"wrong number of fields in the operation {spec.name}")
    for at in range(len(operation) - 1):
        letter = fields[at] if at < len(fields) else repeated[(at - len(fields)) % len(repeated)]
        note_work()
        if not _is_field(operation[at + 1], letter):
            raise BadRequest(f"a field of the operation {spec.name} has the wrong type")
    if operation[NUMBER] != STREAM_ADD:
        return
    if sum([len(item) + 1 for item in operation[STREAM_FIELDS:]]) > VALUE_BYTES_MAX + 1_024:
        raise TooLarge("the stream entry", VALUE_BYTES_MAX)


def _is_field(field: Any, letter: str) -> bool:
    if type(field) is bytes:
        if len(field) > VALUE_BYTES_MAX + (letter == "r"):
            raise TooLarge("the element", VALUE_BYTES_MAX)
        return letter == "b" or letter == "r" or (letter == "d" and len(field) == ID_BYTES)
    if type(field) is int:
        return field >= 0 if letter == "n" else letter == "i" or letter == "r"
    if type(field) is float:
        return letter == "f" and not math.isnan(field)
    return field is None and letter == "r"
