"""Predicts what commands and requests will read, so that the runtime can prefetch it (`daemons/replica/prefetch.py`).

A wrong prediction only costs time. This module must never write, count a read, or raise on a command that is invalid. A
transaction's decision needs no prediction, because its vote has listed the rows.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final, cast, final

from raftkv.machines import sessions, sweeps
from raftkv.machines.collections.editor import DAMAGED, Editor, generation_of
from raftkv.machines.collections.operations import decode_operations
from raftkv.machines.collections.pages import Budget
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import (
    EXTEND,
    REMOVE,
    SET_TTL,
    Append,
    AppendIf,
    Cas,
    Clear,
    Delete,
    DeleteIf,
    DeleteSlice,
    ExpireIf,
    KeyWrite,
    Operate,
    Overwrite,
    Put,
    RunStep,
    Set,
    ShardWrite,
    WriteRun,
)
from raftkv.machines.commands.maintenance import Purge, Reap, RestoreClear, RestoreRows, Trim
from raftkv.machines.commands.replicated import AdvanceClusterTime
from raftkv.machines.commands.transactions import TxnCommit, TxnLock, TxnPrepare, TxnSweep, TxnVote, WithParts
from raftkv.machines.records import Found, has_operations
from raftkv.machines.rows import (
    KIND_MARKS,
    KIND_OUTCOME,
    KIND_OWNER,
    OUTCOME_CURSOR_KEY,
    SWEEP_CURSOR_KEY,
    expiry_key,
    pack_u64,
    prefix_end,
    split_expiry_key,
)
from raftkv.machines.shardkv.changes.journal_reads import EXAMINED_MAX, unread_rows
from raftkv.machines.shardkv.changes.journals import TRIMMED_BYTES_MAX, TRIMMED_ROWS_MAX, rule_of
from raftkv.machines.shardkv.changes.trail_reads import REPLY_BYTES_MAX, named_rows
from raftkv.machines.shardkv.changes.trails import rows_after
from raftkv.machines.shardkv.changes.watch_reads import LISTED_MAX
from raftkv.machines.shardkv.keys.clearing import FEW_BYTES_MAX, FEW_KEYS_MAX
from raftkv.machines.shardkv.keys.collection_rows import (
    REAPED_BYTES_MAX,
    REAPED_PAGES_MAX,
    key_of_owner,
    page_key,
    unreaped_pages,
)
from raftkv.machines.shardkv.keys.delete_marks import marks_key
from raftkv.machines.shardkv.keys.keyspace import Keyspace, locate, row_range
from raftkv.machines.shardkv.keys.replayed_rows import CLEARED_BYTES_MAX, CLEARED_ROWS_MAX, ReplayedRows
from raftkv.machines.shardkv.shards import Shard, Shards
from raftkv.machines.shardkv.transactions.locks import outcome_key
from raftkv.machines.shardkv.transactions.participants import OUTCOME_LIFETIME_MS
from raftkv.machines.slots import shard_of
from raftkv.protocol.error_texts import IS_DAMAGED
from raftkv.protocol.errors import BadRequest
from raftkv.protocol.limits import SCAN_BYTES_MAX, SCAN_PAIRS_MAX, SLICE_BYTES_MAX, WATCH_REPLY_BYTES_MAX
from raftkv.protocol.parts import Part
from raftkv.protocol.requests.reads import (
    COUNT_ONLY,
    REVERSE,
    TRACED,
    Gets,
    KeyRead,
    KeysRead,
    PageRead,
    Query,
    Range,
    ReadJournal,
    ReadNodes,
    ReadOutcome,
    ReadRequest,
    ReadTrails,
    ScanShards,
)
from raftkv.storage.engine import ScanHint
from raftkv.storage.read_plan import VALUE, NotCached, ReadPlan

if TYPE_CHECKING:
    from raftkv.protocol.replies.watches import PollQuery
    from raftkv.storage.engine import RowSource

SINGLE_PAGES_MAX: Final = 6
"""After so many pages, a missing one is fetched with its siblings. An operation on one element needs fewer."""
MARKS_ROWS_MAX: Final = 4_096
_HEADER_READERS: Final = frozenset((Delete, DeleteIf, TxnLock, TxnCommit, TxnPrepare, TxnVote, WriteRun))


@final
class PageLoader:
    """Loads pages for one dry run of operations on collections."""

    def __init__(self, plan: ReadPlan, rows: RowSource) -> None:
        self._plan = plan
        self._rows = rows
        self._count = 0

    def load(self, shard: Shard, key: bytes, value: bytes, number: int, siblings: list[int]) -> bytes:
        self._count += 1
        try:
            page = self._rows.get(page_key(shard, key, value, number))
        except NotCached:
            if self._count > SINGLE_PAGES_MAX:
                self._plan.rows.extend([page_key(shard, key, value, each) for each in siblings if each != number])
            raise
        if page is None:
            raise BadRequest(IS_DAMAGED)
        self._plan.bytes_left -= len(page)
        return page


def has_pages(found: Found) -> bool:
    return found.kind != 0 and generation_of(found.value or b"") != 0


@final
class ReadPlanner:
    """Makes the plans of one group. A plan leaves out the shards that aren't served here."""

    def __init__(
        self, shards: Shards, keyspace: Keyspace, session_table: sessions.SessionTable, replayed: ReplayedRows
    ) -> None:
        self._replayed = replayed
        self._shards = shards
        self._serving = shards.serving
        self._keyspace = keyspace
        self._sessions = session_table

    def shard_of(self, key: bytes) -> Shard | None:
        return self._serving.get(shard_of(key, self._shards.count or 1))

    def rows_of(self, keys: Sequence[bytes]) -> list[bytes]:
        return [locate(shard, key) for key in keys if (shard := self.shard_of(key)) is not None]

    # ---- requests

    def for_request(self, request: ReadRequest) -> ReadPlan:
        if isinstance(request, KeysRead):
            rows = self.rows_of(request.keys)
            return ReadPlan(rows, VALUE, SCAN_BYTES_MAX) if type(request) is Gets else ReadPlan(rows)
        plan, shard = ReadPlan((), VALUE, SCAN_BYTES_MAX), self._serving.get(request.shard)
        if shard is None:
            return plan
        if isinstance(request, KeyRead):
            plan.rows.append(locate(shard, request.key))
            if request.flags & TRACED:
                self._add_marks(plan, shard, request.key)
            if type(request) is Query:
                plan.steps.append(partial(self._dry_run, plan, shard, request.key, request.operations, Budget()))
            elif type(request) is ReadNodes:
                plan.steps.append(partial(self._add_pages, plan, shard, request))
        elif type(request) is Range:
            ranges = self._ranges(request.shards, request.prefix, request.low, request.high)
            if request.range_flags & COUNT_ONLY:
                plan.scans.append(ScanHint(ranges, request.max_pairs, request.max_bytes))
            else:  # a merge takes about as much from each shard, and looks one row ahead
                rows_max, bytes_max = request.max_pairs // len(ranges) + 2, request.max_bytes // len(ranges) + 1
                is_reverse = request.range_flags & REVERSE != 0
                plan.scans = [ScanHint([each], rows_max, bytes_max, is_reverse) for each in ranges]
        elif isinstance(request, PageRead):
            numbers = request.shards if isinstance(request, ScanShards) else [request.shard]
            ranges = self._ranges(numbers, request.prefix, request.after_key or b"", None)
            plan.scans = [  # the first shards may fill the reply
                ScanHint([each], request.max_pairs, request.max_bytes // rank + 1)
                for rank, each in enumerate(ranges, 1)
            ]
        elif type(request) is ReadOutcome:
            plan.rows.append(outcome_key(shard, request.txid))
        elif type(request) is ReadJournal and (rule := rule_of(shard, request.rule)) is not None:
            plan.scans.append(ScanHint([unread_rows(rule, request)], EXAMINED_MAX, request.max_bytes, True))
        elif type(request) is ReadTrails:
            self._add_trails(plan, request)
        return plan

    def _add_trails(self, plan: ReadPlan, request: ReadTrails) -> None:
        bytes_left, plan.bytes_left = request.trail_bytes_max, REPLY_BYTES_MAX
        for number, position in request.positions:
            shard = self._serving.get(number)
            if shard is not None and position < shard.trail.end and bytes_left > 0:
                plan.scans.append(ScanHint([rows_after(shard, position)], bytes_left, 4 * bytes_left))
                plan.steps.append(partial(_add_named, plan, shard, position, bytes_left))
                bytes_left -= shard.trail.end - position

    def for_listing(self, poll: PollQuery) -> ReadPlan:
        """Plan the next page of a watch's initial listing."""
        prefix, plan = poll.filter.prefix, ReadPlan()
        high = prefix + b"\0" if poll.filter.is_exact else None
        ranges = [
            each for number, after in poll.unlisted for each in self._ranges([number], prefix, after or b"", high)
        ]
        plan.scans.append(ScanHint(ranges, LISTED_MAX, WATCH_REPLY_BYTES_MAX))
        return plan

    def for_orphans(self, shard: Shard, after: bytes, count: int) -> ReadPlan:
        """Plan `CollectionRows.orphans`."""
        plan, start, end = ReadPlan((), VALUE), shard.prefix + KIND_OWNER + after, prefix_end(shard.prefix + KIND_OWNER)

        def add_roots(rows: RowSource) -> None:
            plan.rows.extend([locate(shard, key_of_owner(row)) for _, row in islice(rows.scan(start, end), count + 1)])

        plan.scans.append(ScanHint([(start, end)], count))
        plan.steps.append(add_roots)
        return plan

    def _ranges(self, numbers: list[int], prefix: bytes, low: bytes, high: bytes | None) -> list[tuple[bytes, bytes]]:
        return [row_range(self._serving[number], prefix, low, high) for number in numbers if number in self._serving]

    # ---- commands

    def header_rows(self, commands: Sequence[Command]) -> list[bytes]:
        """Return the value rows whose headers deletes and transactions read. Even from the page cache, that is slow."""
        rows: list[bytes] = []
        for command in commands:
            if type(command) not in _HEADER_READERS:  # msgspec's metaclass makes isinstance slow
                continue
            if type(command) is Delete or type(command) is DeleteIf:
                self._add_row(rows, command.shard, command.key)
            elif type(command) is WriteRun:
                for step in command.steps:
                    if step.action == REMOVE:
                        self._add_row(rows, step.shard, step.key)
            elif type(command) is TxnLock:
                for key in command.keys:
                    self._add_row(rows, command.shard, key)
            else:
                for part in cast(WithParts, command).parts:
                    for key, _ in part.reads:
                        self._add_row(rows, part.shard, key)
                    for key, item in part.writes:
                        if type(item) is not bytes:  # a value without a TTL replaces its row unread
                            self._add_row(rows, part.shard, key)
        return rows

    def _add_row(self, rows: list[bytes], number: int, key: bytes) -> None:
        shard = self._serving.get(number)
        if shard is not None:
            rows.append(locate(shard, key))

    def for_commands(self, commands: Sequence[Command], timestamp_ms: int) -> ReadPlan:
        """Plan an entry with the timestamp `timestamp_ms`."""
        plan, budget = ReadPlan(self.header_rows(commands)), Budget()
        for command in commands:
            if isinstance(command, (ShardWrite, Set, Purge, Reap, Trim)):
                shard = self._serving.get(command.shard)
                if shard is None:
                    continue
                if isinstance(command, ShardWrite):
                    self._add_write(plan, shard, command, budget)
                elif isinstance(command, Set):
                    if not _add_retained(plan, shard, command.key) and (command.ttl_ms or command.expires_ms):
                        plan.rows.append(locate(shard, command.key))
                elif isinstance(command, Trim):
                    _add_trim(plan, shard, command.prefix)
                elif isinstance(command, Purge):
                    self._add_purge(plan, shard, command.rows_max, timestamp_ms)
                else:
                    plan.has_cursor = True
                    plan.steps.append(partial(_add_reap, plan, shard, command.owner))
            elif isinstance(command, WriteRun):
                for step in command.steps:
                    self._add_step(plan, step)
            elif isinstance(command, WithParts):
                for part in command.parts:
                    self._add_part(plan, command.txid, part, budget)
            elif isinstance(command, (AdvanceClusterTime, TxnSweep)):
                plan.has_cursor = True
                plan.steps.append(partial(self._add_sweeps, plan, isinstance(command, AdvanceClusterTime)))
            elif isinstance(command, RestoreRows):
                self._add_replaced(plan, command)
            elif isinstance(command, RestoreClear) and (shard := self._shards.here.get(command.shard)) is not None:
                cleared = row_range(shard, b"", command.low, command.high)
                plan.scans.append(ScanHint([cleared], CLEARED_ROWS_MAX + 1, CLEARED_BYTES_MAX))
        return plan

    def _add_replaced(self, plan: ReadPlan, command: RestoreRows) -> None:
        for key, _, _, _ in command.values if command.step else []:
            shard = self._shards.here.get(shard_of(key, self._shards.count or 1))
            if shard is not None and shard.number not in self._replayed.plain:
                plan.rows.append(locate(shard, key))

    def _add_write(self, plan: ReadPlan, shard: Shard, write: ShardWrite, budget: Budget) -> None:
        session_key = shard.session_prefix + write.client_id
        if not self._sessions.is_cached(session_key):
            plan.rows.append(session_key)
        if shard.retained and isinstance(write, KeyWrite):
            _add_retained(plan, shard, write.key)
        if isinstance(write, (Delete, DeleteIf)):
            self._add_marks(plan, shard, write.key)
        elif isinstance(write, KeyWrite):
            if type(write) is not Put or write.if_version is not None:
                plan.rows.append(locate(shard, write.key))
            if isinstance(write, (Append, AppendIf, Cas, ExpireIf, Overwrite)):
                plan.need = VALUE
            elif isinstance(write, Operate):
                plan.steps.append(partial(self._dry_run, plan, shard, write.key, write.operations, budget))
        elif isinstance(write, (DeleteSlice, Clear)):
            if isinstance(write, DeleteSlice):
                scan = ScanHint(
                    [row_range(shard, write.prefix, write.low, write.high)], write.rows_max, SLICE_BYTES_MAX
                )
            else:
                scan = ScanHint([row_range(shard, write.prefix, b"", None)], FEW_KEYS_MAX, FEW_BYTES_MAX)
            marks = shard.prefix + KIND_MARKS
            plan.scans += [scan, ScanHint([(marks, prefix_end(marks))], MARKS_ROWS_MAX)]

    def _add_step(self, plan: ReadPlan, step: RunStep) -> None:
        shard = self._serving.get(step.shard)
        if shard is None:
            return
        _add_retained(plan, shard, step.key)
        if step.action == REMOVE:
            self._add_marks(plan, shard, step.key)
        elif step.if_version is not None or step.ttl_ms or step.expires_ms:
            plan.rows.append(locate(shard, step.key))
        if step.action in (EXTEND, SET_TTL):
            plan.need = VALUE

    def _add_part(self, plan: ReadPlan, txid: bytes, part: Part, budget: Budget) -> None:
        shard = self._serving.get(part.shard)
        if shard is None:
            return
        plan.rows.append(outcome_key(shard, txid))
        for key, item in part.writes:
            _add_retained(plan, shard, key)
            if item is None:
                self._add_marks(plan, shard, key)
            elif isinstance(item, list) and has_operations(item):
                operations, _ = item
                if isinstance(operations, bytes):
                    plan.steps.append(partial(self._dry_run, plan, shard, key, operations, budget))
        for prefix, low, high, count in part.ranges:
            plan.scans.append(ScanHint([row_range(shard, prefix, low, high)], count + 1, SCAN_BYTES_MAX))

    def _add_marks(self, plan: ReadPlan, shard: Shard, key: bytes) -> None:
        if not shard.has_marks:
            plan.rows.append(shard.prefix + KIND_MARKS)
        plan.rows.append(marks_key(shard, self._shards.count, key))

    def _add_purge(self, plan: ReadPlan, shard: Shard, rows_max: int, timestamp_ms: int) -> None:
        due = self._shards.due.get(shard.number)
        plan.has_cursor = True
        if due is None:
            return
        start = expiry_key(shard.expiry_prefix, *due)
        end = expiry_key(shard.expiry_prefix, max(0, timestamp_ms + shard.clock_ms + 1), b"")

        def add_keys(rows: RowSource) -> None:
            for index_key, _ in islice(rows.scan(start, end), min(rows_max, SCAN_PAIRS_MAX)):
                _, key = split_expiry_key(index_key)
                plan.rows.append(locate(shard, key))
                self._add_marks(plan, shard, key)

        plan.scans.append(ScanHint([(start, end)], rows_max + 1))
        plan.steps.append(add_keys)

    def _add_sweeps(self, plan: ReadPlan, has_sessions: bool, rows: RowSource) -> None:
        shards = [self._serving[number] for number in sorted(self._serving)]
        horizon = pack_u64(max(0, self._shards.cluster_time_ms - OUTCOME_LIFETIME_MS))
        outcomes = [(shard.prefix + KIND_OUTCOME, shard.prefix + KIND_OUTCOME + horizon) for shard in shards]
        scans = [_sweep(outcomes, rows.get(OUTCOME_CURSOR_KEY), sweeps.SWEEP_ROWS_MAX)]
        if has_sessions:
            ranges = [(shard.session_prefix, prefix_end(shard.session_prefix)) for shard in shards]
            scans.append(_sweep(ranges, rows.get(SWEEP_CURSOR_KEY), sessions.SWEEP_ROWS_MAX))
        plan.scans += scans

    # ---- collections

    def _dry_run(
        self, plan: ReadPlan, shard: Shard, key: bytes, operations: bytes, budget: Budget, rows: RowSource
    ) -> None:
        """Apply operations to a working copy, until a page is missing. All runs of a plan share the `budget`."""
        found = self._keyspace.unpurged(rows, shard, key)
        if found.value is not None and has_pages(found):
            with suppress(*DAMAGED):
                editor = Editor(found.kind, found.value, partial(PageLoader(plan, rows).load, shard, key, found.value))
                for operation in decode_operations(operations):
                    editor.apply(operation, budget)

    def _add_pages(self, plan: ReadPlan, shard: Shard, request: ReadNodes, rows: RowSource) -> None:
        found = self._keyspace.unpurged(rows, shard, request.key)
        if found.value is not None and has_pages(found):
            plan.rows.extend([page_key(shard, request.key, found.value, number) for number in request.numbers])


def _add_retained(plan: ReadPlan, shard: Shard, key: bytes) -> bool:
    """Add the value that a journal will keep when the key is written. Return whether there is such a journal."""
    is_retained = key.startswith(shard.retained)
    if is_retained:
        plan.rows.append(locate(shard, key))
        plan.need = VALUE
    return is_retained


def _add_named(plan: ReadPlan, shard: Shard, position: int, trail_bytes_max: int, rows: RowSource) -> None:
    plan.rows.extend(named_rows(rows, shard, position, trail_bytes_max))


def _add_trim(plan: ReadPlan, shard: Shard, prefix: bytes) -> None:
    rule = rule_of(shard, prefix)
    if rule is not None:
        plan.has_cursor = True
        plan.scans.append(ScanHint([(rule.base + rule.cursor, rule.end)], TRIMMED_ROWS_MAX + 1, TRIMMED_BYTES_MAX))


def _add_reap(plan: ReadPlan, shard: Shard, owner: bytes, rows: RowSource) -> None:
    row = rows.get(shard.prefix + KIND_OWNER + owner)
    if row is not None:
        plan.rows.append(locate(shard, key_of_owner(row)))
        plan.scans.append(ScanHint([unreaped_pages(shard, owner, row)], REAPED_PAGES_MAX, REAPED_BYTES_MAX))


def _sweep(ranges: list[tuple[bytes, bytes]], cursor: bytes | None, rows_max: int) -> ScanHint:
    return ScanHint([(max(start, cursor or b""), end) for start, end in ranges if end > (cursor or b"")], rows_max)
