"""The field positions and the validation of a shard group's transaction commands, and transaction IDs.

`commands.py` describes the commands and their fields; `group/participants.py` executes them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from raftkv.machines.commands import GROUP_COMMANDS
from raftkv.machines.commands import TXN_ABORT as TXN_ABORT
from raftkv.machines.commands import TXN_BEAT as TXN_BEAT
from raftkv.machines.commands import TXN_COMMIT as TXN_COMMIT
from raftkv.machines.commands import TXN_DECIDE as TXN_DECIDE
from raftkv.machines.commands import TXN_LOCK as TXN_LOCK
from raftkv.machines.commands import TXN_PREPARE as TXN_PREPARE
from raftkv.machines.commands import TXN_PROBE as TXN_PROBE
from raftkv.machines.commands import TXN_RESOLVE as TXN_RESOLVE
from raftkv.machines.commands import TXN_SWEEP as TXN_SWEEP
from raftkv.machines.commands import TXN_VOTE as TXN_VOTE
from raftkv.machines.header import NUMBER
from raftkv.machines.key_ranges import KeyRange
from raftkv.machines.results import BUSY, TOO_LARGE, Result, bad_request
from raftkv.machines.slots import shard_of
from raftkv.protocol.item_count import check_total_item_count
from raftkv.protocol.levels import COLLECTIONS_LEVEL, RANGES_LEVEL
from raftkv.protocol.limits import (
    GID_MAX,
    ID_BYTES,
    KEY_BYTES_MAX,
    NUMBER_MAX,
    SHARDS_MAX,
    TXN_BYTES_MAX,
    TXN_KEYS_MAX,
    TXN_RANGES_MAX,
    VALUE_BYTES_MAX,
)
from raftkv.protocol.long_work import note_work
from raftkv.protocol.messages import is_bound

TXN_OPS: Final = frozenset(
    (TXN_COMMIT, TXN_PREPARE, TXN_DECIDE, TXN_RESOLVE, TXN_LOCK, TXN_BEAT, TXN_VOTE, TXN_PROBE, TXN_ABORT, TXN_SWEEP)
)

# Positions in the commands
TXID: Final = 1  # all but TXN_RESOLVE and TXN_SWEEP
COORDINATOR: Final = 2  # TXN_PREPARE, TXN_VOTE and TXN_PROBE
TERM: Final = 3  # the same three
VOTERS: Final = 4  # TXN_VOTE: all shards of the transaction
IS_COMMIT: Final = 2  # TXN_DECIDE
LOCK_AGE: Final = 2  # TXN_LOCK, as are the next two
LOCK_SHARD: Final = 3
LOCK_KEYS: Final = 4
PARTS: Final = -1  # TXN_COMMIT, TXN_PREPARE and TXN_VOTE
SHARDS: Final = -1  # TXN_DECIDE, TXN_BEAT, TXN_PROBE, TXN_ABORT and TXN_SWEEP

# Positions in a part: [shard, reads, writes], and optionally its ranges
PART_SHARD: Final = 0
PART_READS: Final = 1
PART_WRITES: Final = 2
PART_RANGES: Final = 3

# Positions in a read, [key, version], and in a write, [key, item]
PAIR_KEY: Final = 0
PAIR_ITEM: Final = 1

# Positions in a write's item if it is an array: [value, ttl_ms, expires_ms] or [operations, digest]
ITEM_VALUE: Final = 0
ITEM_OPERATIONS: Final = 0

ABSENT_MARK: Final = 1 << 60
EXPIRED_MARK: Final = 1 << 61
"""Two bits that mark versions. `ABSENT_MARK` marks those of absent keys, once any key can expire in the group, and
`EXPIRED_MARK` those of keys that have expired. Both are higher than any revision, and a marked version still fits into
a message."""

_MALFORMED_RANGE: Final = "the ranges are not an array of [prefix, low, high or nil, count]"


def is_as_read(version: int, found: int) -> bool:
    """Whether a key that a transaction read at `version`, and that is at `found` now, counts as unchanged.

    A key that was absent and is absent again counts as unchanged, whatever it was in between. That is enough for a
    commit, since everything is as it was read at the instant of the commit. A transaction that only reads isn't logged
    and has no such instant, so there the versions themselves have to be equal.
    """
    return found == version or (found >= ABSENT_MARK and version >= ABSENT_MARK)


def txid_ms(txid: bytes) -> int:
    """Return the map time, in ms, at which a transaction's id was made."""
    return int.from_bytes(txid[:8])


def make_txid(map_time_ms: int, entropy: bytes) -> bytes:
    """Return a transaction's id; `entropy` is 8 random bytes."""
    return map_time_ms.to_bytes(8) + entropy


def refuse_txn_shape(command: list[Any], shards: int, level: int) -> Result | None:
    """Return what is wrong with the shape of a command whose number is one of TXN_OPS, or None.

    `shards` is the cluster's number of shards, 0 if it isn't known yet. `level` is that of the group.
    """
    number = command[NUMBER]
    if len(command) != GROUP_COMMANDS[number].items:
        return bad_request("wrong number of items in the command")
    if number == TXN_RESOLVE:
        _, coordinator, term = command
        return (
            None
            if _are_gid_and_term(coordinator, term)
            else bad_request("malformed transaction command: invalid coordinator group ID or Raft term")
        )
    if number == TXN_SWEEP:
        _, safe_ms, swept = command
        good = is_number(safe_ms) and (swept == [] or are_shards(swept))
        return None if good else bad_request("malformed transaction cleanup command: invalid safe point or shard list")
    if not is_txid(command[TXID]):
        return bad_request("the transaction ID is not 16 bytes that begin with a timestamp")
    if number in (TXN_PREPARE, TXN_VOTE, TXN_PROBE) and not _are_gid_and_term(command[COORDINATOR], command[TERM]):
        return bad_request("malformed transaction command: invalid coordinator group ID or Raft term")
    if number in (TXN_COMMIT, TXN_PREPARE):
        return refuse_parts(command[PARTS], shards, level)
    if number == TXN_VOTE:
        return refuse_parts(command[PARTS], shards, level) or _refuse_voters(command[VOTERS], command[PARTS], shards)
    if number == TXN_LOCK:
        if not is_txid(command[LOCK_AGE]):
            return bad_request("malformed lock request: its age field is not a transaction ID")
        return _refuse_lock(command[LOCK_SHARD], command[LOCK_KEYS], shards)
    if number == TXN_DECIDE and type(command[IS_COMMIT]) is not bool:
        return bad_request("malformed transaction decision: the outcome must be true or false")
    return (
        None
        if are_shards(command[SHARDS])
        else bad_request("malformed transaction command: expected a list of distinct shard numbers")
    )


def refuse_parts(parts: Any, shards: int, level: int) -> Result | None:
    """Return what is wrong with the parts of a transaction, which say what it reads and writes; None if nothing is.

    At level 0 a key that is both read and written counts twice towards `TXN_KEYS_MAX`.
    """
    if type(parts) is not list or not parts or not all(_is_part(part) for part in parts):
        return bad_request("malformed transaction: expected a list of [shard, reads, writes]")
    if not are_shards([part[PART_SHARD] for part in parts]):
        return bad_request("malformed transaction command: expected a list of distinct shard numbers")
    keys_left, bytes_left = TXN_KEYS_MAX, TXN_BYTES_MAX
    scanned: list[Any] = []
    for part in parts:
        shard, writes = part[PART_SHARD], part[PART_WRITES]
        if len(part) > PART_RANGES:
            scanned += part[PART_RANGES]
        read = _as_dict(part[PART_READS])
        if read is None or not all(is_number(version) for version in read.values()):
            return bad_request("the reads are not an array of [key, version] with distinct keys")
        written = _as_dict(writes)
        if written is None or not all(_is_write(item) for item in written.values()):
            return bad_request("the writes are not an array of [key, value or nil] with distinct keys")
        for key, item in written.items():
            if level < COLLECTIONS_LEVEL and has_operations(item):  # the gateway's group has been upgraded first
                return [BUSY, f"collections require cluster version {COLLECTIONS_LEVEL}; this group is at {level}"]
            size_bytes = len(value_of(item) or b"")
            if size_bytes > VALUE_BYTES_MAX and not has_operations(item):
                return [TOO_LARGE, "the value", VALUE_BYTES_MAX]
            bytes_left -= len(key) + size_bytes
        keys = list(read | written)
        refusal = _refuse_keys(keys, shard, shards)
        if refusal is not None:
            return refusal
        keys_left -= len(keys) if level else len(read) + len(written)
        bytes_left -= sum(len(key) for key in read)
    if keys_left < 0:
        return [TOO_LARGE, "the number of the transaction's keys", TXN_KEYS_MAX]
    if bytes_left < 0:
        return [TOO_LARGE, "the transaction", TXN_BYTES_MAX]
    return _refuse_ranges(scanned, bytes_left, level) if scanned else None


def _is_part(part: Any) -> bool:
    if type(part) is not list:
        return False
    return len(part) == 3 or (len(part) == 4 and type(part[PART_RANGES]) is list and len(part[PART_RANGES]) > 0)


def _refuse_ranges(ranges: list[Any], bytes_left: int, level: int) -> Result | None:
    if level < RANGES_LEVEL:  # the controllers have been upgraded first
        return [BUSY, f"scans in transactions require cluster version {RANGES_LEVEL}; this group is at {level}"]
    if len(ranges) > TXN_RANGES_MAX:
        return [TOO_LARGE, "the number of the transaction's ranges", TXN_RANGES_MAX]
    keys_left = TXN_KEYS_MAX
    for each in ranges:
        if type(each) is not list or len(each) != 4:
            return bad_request(_MALFORMED_RANGE)
        prefix, low, high, count = each
        if not (is_bound(prefix) and is_bound(low) and (high is None or is_bound(high)) and is_number(count)):
            return bad_request(_MALFORMED_RANGE)
        keys_left -= count
        bytes_left -= len(prefix) + len(low) + len(high or b"")
    if keys_left < 0:
        return [TOO_LARGE, "the number of the transaction's keys", TXN_KEYS_MAX]
    return [TOO_LARGE, "the transaction", TXN_BYTES_MAX] if bytes_left < 0 else None


def ranges_of(part: list[Any]) -> tuple[KeyRange, ...]:
    """Return the ranges that a valid part has scanned."""
    if len(part) <= PART_RANGES:
        return ()
    return tuple(KeyRange(prefix, low, high) for prefix, low, high, _ in part[PART_RANGES])


def check_item_counts(parts: list[Any]) -> None:
    """Raise BadRequest if valid parts have operations that would be too expensive to decode once they are logged."""
    items = [item for part in parts for _, item in part[PART_WRITES] if has_operations(item)]
    check_total_item_count([item[ITEM_OPERATIONS] for item in items])


def are_shards(value: Any) -> bool:
    """Whether the value is an array of shards' numbers, not empty, each number once."""
    if type(value) is not list or not value or len(value) > SHARDS_MAX:
        return False
    return all(type(n) is int and 0 <= n < SHARDS_MAX for n in value) and len(set(value)) == len(value)


def _refuse_voters(voters: Any, parts: list[Any], shards: int) -> Result | None:
    if not are_shards(voters) or 0 < shards <= max(voters) or not {part[PART_SHARD] for part in parts} <= set(voters):
        return bad_request("malformed transaction command: the voters must list each of its shards once")
    return None


def _refuse_lock(shard: Any, keys: Any, shards: int) -> Result | None:
    if not are_shards([shard]):
        return bad_request("the shard is not a number")
    if type(keys) is not list or not keys or not all(type(key) is bytes for key in keys) or len(set(keys)) < len(keys):
        return bad_request("malformed lock request: expected a list of distinct keys")
    if len(keys) > TXN_KEYS_MAX:
        return [TOO_LARGE, "the number of the transaction's keys", TXN_KEYS_MAX]
    return _refuse_keys(keys, shard, shards)


def _refuse_keys(keys: Iterable[bytes], shard: int, shards: int) -> Result | None:
    for key in keys:
        note_work()
        if len(key) > KEY_BYTES_MAX:
            return [TOO_LARGE, "the key", KEY_BYTES_MAX]
        if shards and shard_of(key, shards) != shard:
            return bad_request("a key does not belong to the specified shard")
    return None


def is_txid(value: Any) -> bool:
    """Whether the value can be a transaction's id: 16 bytes that begin with a time."""
    return type(value) is bytes and len(value) == ID_BYTES and txid_ms(value) <= NUMBER_MAX


def _are_gid_and_term(gid: Any, term: Any) -> bool:
    return type(gid) is int and 0 < gid <= GID_MAX and type(term) is int and 0 < term <= NUMBER_MAX


def value_of(item: bytes | list[Any] | None) -> bytes | None:
    """Return the value that a transaction's write leaves behind, None if it deletes the key.

    `item` is what stands behind the key in `parts`: the value, [value, ttl_ms, expires_ms], or None.
    """
    return item[ITEM_VALUE] if type(item) is list else item  # type: ignore[return-value]


def is_term(ttl_ms: Any, expires_ms: Any) -> bool:
    """Whether `ttl_ms` and `expires_ms` say when a value expires: one of them has to be a time, and the other 0."""
    good = type(ttl_ms) is int and type(expires_ms) is int
    return good and 0 <= ttl_ms <= NUMBER_MAX and 0 <= expires_ms <= NUMBER_MAX and (ttl_ms == 0) != (expires_ms == 0)


def has_operations(item: Any) -> bool:
    """Whether a transaction's write is [operations, digest]. `value_of` then returns the operations."""
    return type(item) is list and len(item) == 2


def _is_write(item: Any) -> bool:
    if has_operations(item):
        operations, digest = item
        return type(operations) is bytes and type(digest) is bytes and len(digest) == ID_BYTES
    if type(item) is list:
        return len(item) == 3 and type(item[ITEM_VALUE]) is bytes and is_term(*item[1:])
    return item is None or type(item) is bytes


def is_number(value: Any) -> bool:
    return type(value) is int and 0 <= value <= NUMBER_MAX


def _as_dict(pairs: Any) -> dict[bytes, Any] | None:
    """Return an array of [key, item] as a dict; None if it has another shape, or a key twice."""
    if type(pairs) is not list:
        return None
    items: dict[bytes, Any] = {}
    for pair in pairs:
        if type(pair) is not list or len(pair) != 2 or type(pair[PAIR_KEY]) is not bytes:
            return None
        items[pair[PAIR_KEY]] = pair[PAIR_ITEM]
    return items if len(items) == len(pairs) else None
