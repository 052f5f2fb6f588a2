"""The rows of retention rules and journals, below a shard's prefix.

    i                              format, then each rule's stored fields, as msgpack
    j DIGEST REVISION ORDINAL      a record: its header, `Txn.encode` in a transaction, the key and the replaced value
    j DIGEST \\xff TXID             the Unix time of the vote of a prepared transaction that writes below the prefix

DIGEST identifies the rule's prefix. ORDINAL counts the changes within a log entry.
"""

from __future__ import annotations

import struct
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final, NamedTuple, final

import msgpack

from raftkv.machines.rows import FORMAT_OFFSET, KIND_JOURNAL, KIND_RULES, UnknownRowFormat
from raftkv.protocol.limits import ID_BYTES

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, RowSource

_FORMAT: Final = 0
POSITION: Final = struct.Struct(">QI")
_HEADER: Final = struct.Struct(">BBBBHQQQQQQ")
_TXN: Final = struct.Struct(f">{ID_BYTES}sHQ")
_TIMESTAMP_BYTES: Final = 8
_new_tuple: Final = tuple.__new__
_pack_header: Final = _HEADER.pack


class Header(NamedTuple):
    """The start of a record. `replies.journals.JournalRecord` describes the fields that clients see.

    The record ages from cluster time `cluster_ms`, which is 0 if the leader didn't know it. `txn_ms` and `total_bytes`
    are those of its rule, after this record.
    """

    format: int
    event: int
    was: int
    txn_bytes: int
    key_bytes: int
    applied_us: int
    cluster_ms: int
    txn_ms: int
    total_bytes: int
    version: int
    ttl_ms: int


class Txn(NamedTuple):
    """The transaction of a record. `voted_us` is 0 if its vote was before the rule's floor."""

    name: bytes
    shards: int
    voted_us: int

    def encode(self) -> bytes:
        return _TXN.pack(*self)


@final
class Rule:
    """A retention rule in one shard, and the state of its journal, whose rows are in [`base` + `cursor`, `end`).

    - The journal is complete above `floor_revision`, and from `floor_us` on, which is 0 until the rule is confirmed.
    - `txn_ms` is the latest txid timestamp of all transactions with several shards that the journal has ever had.
    - `total_bytes` is the size of all records that it has ever had.
    - `trimmed_txn_ms` and `trimmed_bytes` are these two numbers for the records that have been deleted.
    - No `Trim` is due before the retention time has passed since cluster time `oldest_ms`.
    - Records without a cluster time age from `dated_ms`, up to `dated_revision`. A `Trim` dates the later ones.

    The last record stores `txn_ms` and `total_bytes`, so that a change writes no other row.
    """

    def __init__(self, shard_prefix: bytes, prefix: bytes) -> None:
        self.prefix = prefix
        self.base = shard_prefix + KIND_JOURNAL + blake2b(prefix, digest_size=8).digest()
        self.end = self.base + b"\xff"
        self.keep_ms = 0
        self.cursor = b""
        self.floor_us = 0
        self.floor_revision = 0
        self.oldest_ms = 0
        self.dated_revision = self.dated_ms = 0
        self.txn_ms = self.trimmed_txn_ms = 0
        self.total_bytes = self.trimmed_bytes = 0
        self.txn = b""
        """The encoded `Txn` of the commit that is being applied."""

    @property
    def size_bytes(self) -> int:
        return self.total_bytes - self.trimmed_bytes

    def overlaps(self, prefix: bytes, spared: bytes = b"") -> bool:
        """Whether a retained key may begin with `prefix`, but not with `spared`, unless that is empty."""
        is_spared = spared != b"" and self.prefix.startswith(spared)
        return not is_spared and (prefix.startswith(self.prefix) or self.prefix.startswith(prefix))

    def stored(self) -> list[bytes | int]:
        floor: list[bytes | int] = [self.floor_us, self.floor_revision, self.trimmed_txn_ms, self.trimmed_bytes]
        return [self.prefix, self.keep_ms, self.cursor, self.oldest_ms, self.dated_revision, self.dated_ms, *floor]

    def copy(self, shard_prefix: bytes) -> Rule:
        rule = _restored(shard_prefix, self.stored())
        rule.txn_ms, rule.total_bytes = self.txn_ms, self.total_bytes
        return rule


def _restored(shard_prefix: bytes, fields: list[Any]) -> Rule:
    prefix, *rest = fields
    rule = Rule(shard_prefix, prefix)
    rule.keep_ms, rule.cursor, rule.oldest_ms, rule.dated_revision, rule.dated_ms, *floor = rest
    rule.floor_us, rule.floor_revision, rule.trimmed_txn_ms, rule.trimmed_bytes = floor
    rule.txn_ms, rule.total_bytes = rule.trimmed_txn_ms, rule.trimmed_bytes
    return rule


def load_rules(rows: Overlay | RowSource, shard_prefix: bytes) -> list[Rule]:
    """Return a shard's rules. Raise UnknownRowFormat if a later release has written them."""
    row = rows.get(shard_prefix + KIND_RULES)
    if row is None:
        return []
    if row[FORMAT_OFFSET] != _FORMAT:
        raise UnknownRowFormat(f"row of retention rules of format {row[FORMAT_OFFSET]}")
    rules = [_restored(shard_prefix, fields) for fields in msgpack.unpackb(row[1:])]
    for rule in rules:
        last = next(rows.scan_back(rule.base + rule.cursor, rule.end), None)
        if last is not None:
            _, record = last
            header = header_of(record)
            rule.txn_ms, rule.total_bytes = header.txn_ms, header.total_bytes
    return rules


def save_rules(view: Overlay, shard_prefix: bytes, rules: list[Rule]) -> None:
    if rules:
        view.put(shard_prefix + KIND_RULES, bytes((_FORMAT,)) + msgpack.packb([rule.stored() for rule in rules]))
    else:
        view.delete(shard_prefix + KIND_RULES)


def next_record(
    rule: Rule, event: int, key: bytes, now_us: int, cluster_ms: int, was: int, version: int, value: bytes, ttl_ms: int
) -> bytes:
    """Return the row of a rule's next record, and count its size."""
    txn = rule.txn
    rule.total_bytes += _HEADER.size + POSITION.size + len(txn) + len(key) + len(value)
    header: bytes = _pack_header(
        _FORMAT, event, was, len(txn), len(key), now_us, cluster_ms, rule.txn_ms, rule.total_bytes, version, ttl_ms
    )
    return b"".join((header, txn, key, value))


def header_of(row: bytes) -> Header:
    """Raise UnknownRowFormat if a later release has written the record."""
    if row[FORMAT_OFFSET] != _FORMAT:
        raise UnknownRowFormat(f"journal record of format {row[FORMAT_OFFSET]}")
    return _new_tuple(Header, _HEADER.unpack_from(row))  # the constructor of a NamedTuple isn't compiled


def txn_of(row: bytes, header: Header) -> Txn:
    """Return a record's transaction. Other changes count as one without a name, which voted when it was applied."""
    return _new_tuple(Txn, _TXN.unpack_from(row, _HEADER.size) if header.txn_bytes else (b"", 1, header.applied_us))


def pair_of(row: bytes, header: Header) -> tuple[bytes, bytes]:
    """Return a record's key, and the value that was replaced."""
    key_at = _HEADER.size + header.txn_bytes
    return row[key_at : key_at + header.key_bytes], row[key_at + header.key_bytes :]


def name_of(txid: bytes) -> bytes:
    """Return a transaction's name in journals: its timestamp, and a hash, because other users' txids are secret."""
    return txid[:_TIMESTAMP_BYTES] + blake2b(txid, digest_size=ID_BYTES - _TIMESTAMP_BYTES).digest()
