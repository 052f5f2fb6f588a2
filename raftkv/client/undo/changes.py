"""Reads journals: the past changes of a prefix or a key, and a key's old versions."""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Literal, NamedTuple

from msgspec.structs import replace

from raftkv.client.core import ClientCore
from raftkv.client.ranges.groups import REQUESTS_AT_ONCE
from raftkv.client.ranges.scan import check_limit, key_range
from raftkv.client.tasks import gather_ordered
from raftkv.client.undo.rules import IN_BACKUPS, Journal, decoded, read_rules, select
from raftkv.client.values import Collection, Value, as_key, decode_value
from raftkv.machines.slots import shard_of
from raftkv.protocol.error_details import Remedy
from raftkv.protocol.errors import OBSTACLES, BadRequest, NotRetained, WrongType, show
from raftkv.protocol.limits import NUMBER_MAX, SCAN_BYTES_MAX, SCAN_PAIRS_MAX
from raftkv.protocol.replies.journals import (
    NOT_KEPT,
    WAS_COLLECTION,
    WAS_EXPIRED,
    WAS_STRING,
    JournalPage,
    JournalRecord,
)
from raftkv.protocol.requests.reads import NO_FLAGS, TYPED, Get, ReadJournal
from raftkv.protocol.runtime.wall_clock import wall_clock

Time = datetime | timedelta | float
"""A point in time: a `datetime` with a time zone, a `timedelta` that means so long ago, or Unix seconds."""
Kind = Literal["put", "ttl", "delete", "expire", "collection"]
Replaced = Literal["absent", "string", "expired", "collection", "not_kept"]

KINDS: tuple[Kind, ...] = ("put", "ttl", "delete", "expire", "collection")
REPLACED: tuple[Replaced, ...] = ("absent", "string", "expired", "collection", "not_kept")
NEWEST = (NUMBER_MAX, 0)
MERGED_RECORDS = 8 * SCAN_PAIRS_MAX
MERGED_BYTES = 8 * SCAN_BYTES_MAX
"""The pages of all shards share these limits while they are merged."""
_UNIX_S_MIN, _UNIX_S_MAX = 10**9, 10**11
_EPOCH = datetime.fromtimestamp(0, UTC)
_LOST = {
    WAS_EXPIRED: "has expired, and an expiry keeps no value",
    WAS_COLLECTION: "was a collection, and only a backup has its elements",
    NOT_KEPT: OBSTACLES["not_kept"],
}


class PastChange(NamedTuple):
    """A change of `key` at Unix `time`, by the clock of its group's leader, and what it replaced.

    `kind` is as in watches, or "collection" if the key became one or a transaction changed it. `revision` is the key's
    new version. `replaced` says what the key held before, at `old_version`, which is 0 if it was absent. Only a
    "string" has an `old_value`, and an `old_ttl_s` if it would have expired so long after the change.
    """

    time: float
    kind: Kind
    key: bytes
    revision: int
    replaced: Replaced
    old_version: int
    old_value: bytes | None
    old_ttl_s: float | None


def now_us() -> int:
    return round(wall_clock()() * 1e6)


def as_unix_us(moment: Time, name: str) -> int:
    """Convert an argument that is a `Time`. Raise TypeError or BadRequest."""
    if isinstance(moment, timedelta):
        if moment < timedelta(0):
            raise BadRequest(f"{name} must not be a negative timedelta: a positive one means so long ago")
        return max(1, now_us() - moment // timedelta(microseconds=1))
    if isinstance(moment, datetime):
        if moment.utcoffset() is None:
            raise BadRequest(f"{name} must have a time zone; for local time, call its astimezone()")
        return min(max(1, (moment - _EPOCH) // timedelta(microseconds=1)), _UNIX_S_MAX * 10**6)
    if not isinstance(moment, (int, float)):
        raise TypeError(f"{name} must be a datetime, a timedelta or Unix seconds, not {type(moment).__name__}")
    if not _UNIX_S_MIN <= moment <= _UNIX_S_MAX:
        raise BadRequest(f"{name} is not a Unix time in seconds: {moment!r}; for a time ago, pass a timedelta")
    return round(moment * 1e6)


def first_request(shard: int, rule: bytes, prefix: bytes, since_us: int) -> ReadJournal:
    return ReadJournal(NO_FLAGS, shard, prefix, rule, False, NEWEST, SCAN_PAIRS_MAX, SCAN_BYTES_MAX, since_us)


class Reader:
    """Reads one shard's journal, page by page. `request` is that for the next page.

    `unrecorded` is that of `JournalPage`, for all pages so far.
    """

    def __init__(self, kv: ClientCore, request: ReadJournal) -> None:
        self._kv = kv
        self.request = request
        self.has_more = True
        self.unrecorded = 0

    async def page(self) -> list[JournalRecord]:
        """Return the next records. They may be none, although there are more."""
        call = self._kv._cluster.call("changes", self.request.prefix or None)
        page = await self._kv._read(call, self.request, partial(decoded, JournalPage))
        self.request, self.has_more = replace(self.request, below=page.below), page.has_more
        self.unrecorded = page.unrecorded or self.unrecorded
        return page.records

    async def some(self) -> list[JournalRecord]:
        """Return the next records, or none at the end."""
        while self.has_more:
            if records := await self.page():
                return records
        return []


async def shards_of(kv: ClientCore, prefix: bytes) -> Sequence[int]:
    return await kv._scanner(key_range(prefix)).shards()


async def changes(
    kv: ClientCore, prefix: bytes | str, key: bytes | str | None, since: Time | None, limit: int | None
) -> AsyncGenerator[list[PastChange], None]:
    """Yield the results of `RaftKV.changes` in batches."""
    check_limit(limit)
    prefix, since_us = as_key(prefix, "prefix"), 0 if since is None else as_unix_us(since, "since")
    if key is not None and prefix:
        raise BadRequest("specify either a prefix or a key")
    if key is not None:
        *_, reader = await key_reader(kv, as_key(key), since_us=since_us)
        readers = [reader]
    else:
        readers = [Reader(kv, request) for request in await _first_requests(kv, prefix, since_us)]
    left = NUMBER_MAX if limit is None else limit
    for reader in readers:
        reader.request.max_pairs = max(1, min(left, SCAN_PAIRS_MAX, MERGED_RECORDS // len(readers)))
        reader.request.max_bytes = min(SCAN_BYTES_MAX, MERGED_BYTES // len(readers) + 1)
    async with aclosing(_newest_first(readers)) as batches:
        while left and (batch := await anext(batches, None)) is not None:
            batch = [record for record in batch if _time_us(record) >= since_us][:left]  # a vote may be earlier
            yield [_past_change(record) for record in batch]
            left -= len(batch)


async def _first_requests(kv: ClientCore, prefix: bytes, since_us: int) -> list[ReadJournal]:
    """An empty prefix stands for all that is retained."""
    shards = await shards_of(kv, prefix)
    rules = await read_rules(kv, prefix, shards)
    outermost = [rule for rule in rules if not any(rule.startswith(other) for other in rules if other != rule)]
    requests = []
    for each in [prefix] if prefix or not rules else outermost:
        journal = select(rules, each, shards)
        check_floor(journal, each, since_us)
        requests += [first_request(shard, journal.prefix, each, since_us) for shard in shards]
    return requests


def check_floor(journal: Journal, prefix: bytes, since_us: int) -> None:
    if 0 < since_us < journal.floor_us:
        raise NotRetained(f"changes of {show(prefix)} are not retained that far back", journal.floor_us)


async def _newest_first(readers: list[Reader]) -> AsyncGenerator[list[JournalRecord], None]:
    """Merge by time, but keep the order of each shard."""
    pages = [deque(page) for page in await gather_ordered((reader.some() for reader in readers), REQUESTS_AT_ONCE)]
    heap = [(-_time_us(page[0]), at) for at, page in enumerate(pages) if page]
    heapq.heapify(heap)
    batch: list[JournalRecord] = []
    while heap:
        _, at = heapq.heappop(heap)
        page = pages[at]
        batch.append(page.popleft())
        if not page:
            yield batch
            batch = []
            page.extend(await readers[at].some())
        if page:
            heapq.heappush(heap, (-_time_us(page[0]), at))


def _time_us(record: JournalRecord) -> int:
    return record.time_us or record.applied_us


def _past_change(record: JournalRecord) -> PastChange:
    return PastChange(
        _time_us(record) / 1e6, KINDS[record.event], record.key, record.revision, REPLACED[record.was], record.version,
        record.value if record.was == WAS_STRING else None, record.ttl_ms / 1000 or None,
    )  # fmt: skip


# ---- one key


async def _current(kv: ClientCore, key: bytes) -> tuple[int, Value | None]:
    """Return the key's shard, and its value of any type."""
    shard = shard_of(key, await kv.shard_count())
    found, _ = await kv._read(kv._cluster.call("get", key), Get(TYPED, shard, key), decode_value)
    return shard, found


async def key_reader(
    kv: ClientCore, key: bytes, *, since_us: int = 0, version: int = 0
) -> tuple[Value | None, int, Reader]:
    """Return the key's value, its leader's Unix time, and a reader of the changes so far. Raise NotRetained."""
    shard, found = await _current(kv, key)
    rules = {rule: states for rule, states in (await read_rules(kv, key, [shard])).items() if key.startswith(rule)}
    journal = select(rules, key, [shard])
    request = first_request(shard, journal.prefix, key, since_us)
    below = NEWEST if found is None else (found.version + 1, 0)
    return found, journal.states[shard].now_us, Reader(kv, replace(request, is_key=True, below=below, version=version))


async def changes_back_to(reader: Reader, version: int) -> AsyncGenerator[JournalRecord, None]:
    """Yield a key's changes, up to the one that replaced a string at `version`. Raise NotRetained if there is none."""
    subject = f"version {version} of key {show(reader.request.prefix)}"
    while records := await reader.some():
        for record in records:
            if record.version == version and record.was != WAS_STRING:
                raise NotRetained(f"{subject} {_LOST[record.was]}")
            if record.revision <= version or 0 < record.version < version:
                problem = f"there is no {subject}"
                raise NotRetained.suggesting(Remedy(problem, "raftkv-kv changes --key", "lists its versions"))
            yield record
            if record.version == version:
                return
    effect = f"lists the versions that are; {IN_BACKUPS}"
    raise NotRetained.suggesting(Remedy(f"{subject} is not retained", "raftkv-kv changes --key", effect))


async def get_at_version(kv: ClientCore, key: bytes, version: int) -> Value:
    check_old_version(version, "at_version")
    _, found = await _current(kv, key)
    if found is None or found.version != version:
        *_, reader = await key_reader(kv, key, version=version)
        async for record in changes_back_to(reader, version):
            found = Value(record.value, version)
    if type(found) is Collection:
        raise WrongType(found.type_name, key)
    assert found is not None
    return found


def check_old_version(version: int, name: str) -> None:
    if type(version) is not int or not 0 < version < NUMBER_MAX:
        raise BadRequest(f"{name} must be a version, which is a positive number, not {version!r}")
