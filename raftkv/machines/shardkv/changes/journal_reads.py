"""Clients' reads of retention rules and journals. This module must never write.

A reply must not reveal a key outside the request's prefix, because that is all that the user is known to be allowed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftkv.machines.shardkv.changes.journal_rows import POSITION, Rule, header_of, pair_of, txn_of
from raftkv.machines.shardkv.changes.journals import rule_of
from raftkv.protocol.errors import Locked, NotRetained, show
from raftkv.protocol.replies.journals import JournalPage, JournalRecord, RuleState, ShardRules
from raftkv.protocol.requests.reads import ReadJournal, ReadRules

if TYPE_CHECKING:
    from raftkv.machines.shardkv.shards import Shard, Shards
    from raftkv.storage.engine import Range, RowSource

EXAMINED_MAX: Final = 1_024
"""A page ends after so many records, whether they match or not."""
SCANNED_REVISIONS_MAX: Final = 64
"""If a key's previous change is further back, the page ends, and the next one begins there."""


def read_rules(shards: Shards, request: ReadRules, now_us: int) -> list[ShardRules]:
    served = [shards.serving[number] for number in request.shards if number in shards.serving]
    return [
        ShardRules(shard.number, [_state(shard, rule, now_us) for rule in shard.rules if rule.overlaps(request.prefix)])
        for shard in served
    ]


def _state(shard: Shard, rule: Rule, now_us: int) -> RuleState:
    unrecorded = _first_between(rule.floor_revision, shard.revision + 1)
    return RuleState(rule.prefix, rule.keep_ms, rule.floor_us, rule.size_bytes, rule.trimmed_txn_ms, now_us, unrecorded)


def _first_between(low: int, high: int) -> int:
    """Return the lowest revision between these two, or 0 if there is none."""
    return low + 1 if low + 1 < high else 0


def unread_rows(rule: Rule, request: ReadJournal) -> Range:
    start = rule.base + rule.cursor
    return start, max(start, rule.base + POSITION.pack(*request.below))


def read_journal(rows: RowSource, shard: Shard, request: ReadJournal, time_ms: int) -> JournalPage:
    """Return the next page. `time_ms` is group time. Raise NotRetained or Locked."""
    rule = rule_of(shard, request.rule)
    if rule is None or not rule.floor_us:
        raise NotRetained(f"the prefix {show(request.rule)} is no longer retained")
    if 0 < request.since_us < rule.floor_us:
        raise NotRetained(f"changes of {show(request.prefix)} are not retained that far back", rule.floor_us)
    if request.below[0] > shard.revision:
        _wait_for_votes(shard, request, time_ms)
    records: list[JournalRecord] = []
    below, examined, bytes_left = request.below, 0, request.max_bytes
    above, unrecorded = min(below[0], shard.revision + 1), 0
    for row_key, row in rows.scan_back(*unread_rows(rule, request)):
        header = header_of(row)
        revision, ordinal = POSITION.unpack_from(row_key, len(rule.base))
        unrecorded, above = _first_between(max(revision, rule.floor_revision), above) or unrecorded, revision
        is_before = header.applied_us < request.since_us or (request.since_us > 0 and revision <= rule.floor_revision)
        if is_before or header.txn_ms < request.txn_ms:
            return JournalPage(records, below, False, unrecorded)
        below, examined, bytes_left = (revision, ordinal), examined + 1, bytes_left - len(row)
        key, value = pair_of(row, header)
        if _matches(request, key):
            txn, version = txn_of(row, header), header.version
            if request.txn_ms or request.version not in (0, version):
                value = b""
            if not request.txn_ms or txn.shards != 1:
                records.append(
                    JournalRecord(
                        key, revision, header.event, txn.voted_us, header.applied_us, header.was, version, value,
                        header.ttl_ms, txn.name, txn.shards,
                    )
                )  # fmt: skip
            if request.is_key and 0 < version < revision - SCANNED_REVISIONS_MAX:
                return JournalPage(records, (version + 1, 0), True, unrecorded)
        if examined == EXAMINED_MAX or len(records) == request.max_pairs or bytes_left <= 0:
            return JournalPage(records, below, True, unrecorded)
    return JournalPage(records, below, False, _first_between(rule.floor_revision, above) or unrecorded)


def _matches(request: ReadJournal, key: bytes) -> bool:
    return key == request.prefix if request.is_key else key.startswith(request.prefix)


def _wait_for_votes(shard: Shard, request: ReadJournal, time_ms: int) -> None:
    """Raise Locked for a commit that may have been acknowledged before the request. Later ones must not starve it."""
    request.barrier_ms = request.barrier_ms or time_ms + 1
    for key, txid in shard.locks.writers.items():
        if _matches(request, key) and shard.locks.voted_ms.get(txid, 0) < request.barrier_ms:
            raise Locked(txid)
