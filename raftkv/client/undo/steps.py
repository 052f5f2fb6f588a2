"""What an undo does to one key, and the undo of a single key.

A lock is a key with a TTL. Recreating or deleting one, or taking back its renewal, breaks mutual exclusion, so that
needs consent.
"""

from __future__ import annotations

from typing import NamedTuple

from raftkv.client import writes
from raftkv.client.core import ClientCore
from raftkv.client.undo.changes import Reader, changes_back_to, check_old_version, key_reader, now_us
from raftkv.client.undo.rules import IN_BACKUPS
from raftkv.client.values import Collection, ExpiringValue, Value
from raftkv.protocol.error_details import Remedy
from raftkv.protocol.errors import NotRetained, Obstacle, RaftKVError, UndoConflict, UndoRefused, VersionMismatch, show
from raftkv.protocol.limits import NUMBER_MAX, SCAN_PAIRS_MAX
from raftkv.protocol.replies.journals import (
    NOT_KEPT,
    WAS_ABSENT,
    WAS_COLLECTION,
    WAS_EXPIRED,
    WAS_STRING,
    JournalRecord,
)
from raftkv.protocol.replies.watches import COLLECTION, DELETE, EXPIRE

REMOVALS = (DELETE, EXPIRE)
_ABSENCES = (WAS_ABSENT, WAS_EXPIRED)
SAME_DEADLINE_US = 5_000_000
"""Deadlines this close count as equal. A restored one is never exact, and a repeated undo must recognize it."""


class ReadTime(NamedTuple):
    """One moment by this machine's clock and by that of a shard's leader, so that deadlines ignore their difference."""

    local_us: int
    leader_us: int


class Step(NamedTuple):
    """The write that undoes a key: from `value` at `version`, which is 0 if the key is absent, to `target`.

    None stands for an absent key. The deadlines are Unix times by this machine's clock, or 0 if there is no TTL.
    """

    key: bytes
    version: int
    value: bytes | None
    deadline_us: int
    target: bytes | None
    target_deadline_us: int

    @property
    def is_needed(self) -> bool:
        return self.value != self.target or abs(self.deadline_us - self.target_deadline_us) > SAME_DEADLINE_US

    @property
    def target_ttl_s(self) -> float | None:
        """The original deadline applies. If that has passed since the planning, the key expires at once."""
        return max(0.001, (self.target_deadline_us - now_us()) / 1e6) if self.target_deadline_us else None

    def sides(self) -> tuple[Value | None, Value | None]:
        """Return the current value and the target, as `diff` compares them."""
        return _value(self.value, self.version, self.deadline_us), _value(self.target, 0, self.target_deadline_us)


def _deadline_us(start_us: int, ttl_s: float | None) -> int:
    return min(max(1, start_us + round(ttl_s * 1e6)), NUMBER_MAX) if ttl_s else 0


def _value(value: bytes | None, version: int, deadline_us: int) -> Value | None:
    if value is not None and deadline_us:
        return ExpiringValue(value, version, max(0.001, (deadline_us - now_us()) / 1e6))
    return None if value is None else Value(value, version)


class Span:
    """The changes of one key that are to be undone. Add them in any order."""

    __slots__ = ("first", "has_collection", "last", "was_absent")

    def __init__(self, record: JournalRecord) -> None:
        self.first = self.last = record
        self.has_collection = record.event == COLLECTION or record.was == WAS_COLLECTION
        self.was_absent = record.event in REMOVALS or record.was in _ABSENCES

    def add(self, record: JournalRecord) -> None:
        if record.revision < self.first.revision:
            self.first = record
        elif record.revision > self.last.revision:
            self.last = record
        other = Span(record)
        self.has_collection |= other.has_collection
        self.was_absent |= other.was_absent

    def step(self, found: Value | None, read: ReadTime, with_ttl: bool) -> Step | Obstacle:
        """Return the step from `found`, the key's value at the time `read`, or why there is no safe one."""
        first, read_us = self.first, read.local_us
        if self.has_collection or type(found) is Collection:
            return "collection" if first.applied_us else "edited"
        if found is None and first.was == WAS_STRING and not first.ttl_ms:  # a shortcut for large deletions
            return Step(first.key, 0, None, 0, first.value, 0)
        if first.was == NOT_KEPT:
            return "not_kept"
        target_us = _deadline_us(read_us + first.applied_us - read.leader_us, first.ttl_ms / 1000)
        has_expired = first.was == WAS_EXPIRED or 0 < target_us <= read_us
        target = first.value if first.was == WAS_STRING and not has_expired else None
        value, version = found or (None, 0)
        deadline_us = _deadline_us(read_us, None if found is None else found.ttl_s)
        step = Step(first.key, version, value, deadline_us, target, 0 if has_expired else target_us)
        if with_ttl or not (deadline_us or target_us or has_expired) or not step.is_needed:
            return step
        is_shortened = value == target and 0 < target_us < (deadline_us or NUMBER_MAX)
        return "ttl" if self.was_absent or is_shortened or value is None or target is None else step


async def plan_key(kv: ClientCore, key: bytes, to_version: int | None, with_ttl: bool) -> Step:
    """Plan `RaftKV.undo`. Raise NotRetained, UndoRefused or UndoConflict."""
    if to_version is not None:
        check_old_version(to_version, "to_version")
    found, leader_us, reader = await key_reader(kv, key, version=to_version or 0)
    read_us = now_us()
    if type(found) is Collection:
        raise UndoRefused(1, {"collection": key})
    if found is not None and found.version == to_version:
        deadline_us = _deadline_us(read_us, found.ttl_s)
        return Step(key, found.version, found.value, deadline_us, found.value, deadline_us)
    span: Span | None = None
    if to_version is None:
        reader.request.max_pairs = 1
        span = next(map(Span, await reader.some()), None)
    else:
        async for record in changes_back_to(reader, to_version):
            span = span or Span(record)
            span.add(record)
            span.has_collection = False  # the version is a string, and so is the key now
    if span is None:
        raise NotRetained(f"no change of key {show(key)} is retained, and {IN_BACKUPS}")
    if span.first.event == EXPIRE:
        raise await _expired(reader, key, leader_us)
    if found is None and span.last.event not in REMOVALS and span.last.event != COLLECTION:
        raise UndoConflict([key])  # it was just created, or its expiry is about to be recorded
    step = span.step(found, ReadTime(read_us, leader_us), with_ttl)
    if isinstance(step, str):
        raise UndoRefused(1, {step: key})
    return step


async def _expired(reader: Reader, key: bytes, leader_us: int) -> RaftKVError:
    """Return the error for undoing an expiry. It names the key's last version that wouldn't have expired yet."""
    reader.request.max_pairs = SCAN_PAIRS_MAX
    has_more = True
    while has_more and (records := await reader.some()):
        for record in records:
            if record.event == COLLECTION:
                return UndoRefused(1, {"collection": key})
            if not (has_more := record.was == WAS_STRING):
                break
            if not record.ttl_ms or record.applied_us + 1000 * record.ttl_ms > leader_us:
                options = f"--to-version {record.version}{' --with-ttl' if record.ttl_ms else ''}"
                return NotRetained(f"key {show(key)} has expired; {options} restores its value from before that TTL")
    problem = f"key {show(key)} has expired, and an expiry keeps no value"
    return NotRetained.suggesting(Remedy(problem, "raftkv-kv changes --key", "lists earlier values"))


async def write_key(kv: ClientCore, step: Step) -> Value | None:
    """Apply a step, and return the key's new value. Raise UndoConflict."""
    if not step.is_needed:
        current, _ = step.sides()
        return current
    try:
        if step.target is None:
            await kv._write(*writes.delete(step.key, step.version))
            return None
        version = await kv._write(*writes.put(step.key, step.target, step.version, step.target_ttl_s, None, False))
    except VersionMismatch:
        raise UndoConflict([step.key]) from None
    return _value(step.target, version, step.target_deadline_us)
