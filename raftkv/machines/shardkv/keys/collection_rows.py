"""Stores collections: connects an `Editor` to a key's value row and page rows, and deletes orphaned pages.

A collection gets a *generation* with its first page: the shard's revision at that time. Its pages are stored under its
*owner ID*, which is a digest of the key followed by the generation. A command that deletes or overwrites the key only
changes the value row, whatever the collection's size. Its pages are orphans from then on, and the leader has them
deleted with `Reap`. They are deleted row by row, because the change list of a migration can't record range deletes.
A collection whose last element is removed leaves no orphans: a busy queue would outpace `Reap`. The exception is a
large range removal, which abandons the generation (`collections/trimming.py`).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, final

from raftkv.machines.collections.editor import ABSENT, DAMAGED, Editor, generation_of
from raftkv.machines.collections.operations import NUMBER, OPERATIONS, STRING, Operation
from raftkv.machines.collections.pages import PAGE_WORK_BYTES, WORK_BYTES_MAX, Budget
from raftkv.machines.commands.maintenance import Reap
from raftkv.machines.records import Found, Root
from raftkv.machines.results import OK, Result
from raftkv.machines.rows import KIND_OWNER, KIND_PAGE, owner_id, pack_u64, prefix_end
from raftkv.protocol import errors
from raftkv.protocol.cluster_versions import REBUILD_VERSION, WHOLE_TXN_VERSION
from raftkv.protocol.error_texts import IS_DAMAGED
from raftkv.protocol.limits import SCAN_BYTES_MAX

if TYPE_CHECKING:
    from raftkv.machines.shardkv.keys.keyspace import Keyspace
    from raftkv.machines.shardkv.shards import Shard, Shards
    from raftkv.storage.engine import Overlay, RowSource

# These bounds are part of the state machine, so a change needs a new version (docs/internals/cluster-versions.md).
REAPED_PAGES_MAX: Final = 256
REAPED_BYTES_MAX: Final = 4 * 1024 * 1024
"""The maximum number and total size of the pages that one `Reap` deletes."""

_CURSOR: Final = 8


@final
class Draft:
    """The changes to a key that aren't stored yet. `expires_ms` is the key's expiry before them."""

    __slots__ = ("editor", "expires_ms", "key", "replies")

    def __init__(self, key: bytes, editor: Editor, expires_ms: int) -> None:
        self.key = key
        self.editor = editor
        self.expires_ms = expires_ms
        self.replies: list[Any] = []


class CollectionRows:
    """Reads and writes the collections in the shards of one group."""

    def __init__(self, shards: Shards, keyspace: Keyspace) -> None:
        self._shards = shards
        self._keyspace = keyspace
        self.entry_work_bytes = 0
        """The work of the current entry so far; see `Budget`."""

    @property
    def is_entry_full(self) -> bool:
        """Whether the entry has used up its work budget, so that its further commands on collections are refused."""
        return self.entry_work_bytes >= WORK_BYTES_MAX

    def has_room_for(self, budget: Budget) -> bool:
        """Whether a transaction may work on a further collection. `budget` has its work so far.

        A transaction that fills an entry alone isn't refused, or every retry would conflict.
        """
        return not self.is_entry_full or (budget.work_bytes > 0 and self._shards.cluster_version >= WHOLE_TXN_VERSION)

    def run(
        self,
        rows: Overlay | RowSource,
        shard: Shard,
        key: bytes,
        found: Found,
        operations: list[Operation],
        budget: Budget,
    ) -> Draft:
        """Apply operations to a working copy of the key, which holds `found`. Raise TooLarge or BadRequest."""
        kind, value = (ABSENT, b"") if found.value is None else (found.kind, found.value)
        try:
            editor = Editor(
                kind, value, partial(_fetch, rows, shard, key, value), self._shards.cluster_version >= REBUILD_VERSION
            )
            draft = Draft(key, editor, found.expires_ms)
            for operation in operations:
                draft.replies.append(editor.apply(operation, budget))
        except DAMAGED:
            raise errors.BadRequest(IS_DAMAGED) from None
        return draft

    def draft(
        self, view: Overlay, shard: Shard, key: bytes, found: Found, operations: list[Operation], budget: Budget
    ) -> Draft:
        """Like `run`, as part of the current entry's work."""
        spent_bytes = budget.work_bytes
        try:
            return self.run(view, shard, key, found, operations, budget)
        finally:
            self.entry_work_bytes += PAGE_WORK_BYTES + budget.work_bytes - spent_bytes

    def save(self, view: Overlay, shard: Shard, draft: Draft) -> None:
        """Store a draft that has changes, at the shard's current revision."""
        editor, key = draft.editor, draft.key
        if editor.emptied is not None:
            generation, numbers = editor.emptied
            owner = owner_id(key, generation)
            view.delete(shard.prefix + KIND_OWNER + owner)
            for number in numbers:
                view.delete(shard.prefix + KIND_PAGE + owner + pack_u64(number))
        if editor.kind == ABSENT:
            self._keyspace.remove_collection(view, shard, key, bytes([STRING, *editor.changed_by]))
            return
        if editor.has_pages:
            if not editor.generation:
                editor.generation = shard.revision
                view.put(shard.prefix + KIND_OWNER + owner_id(key, editor.generation), bytes(_CURSOR) + key)
                self._shards.paged.add(shard.number)
            prefix = shard.prefix + KIND_PAGE + owner_id(key, editor.generation)
            for number, page in editor.changed_pages().items():
                if page is None:
                    view.delete(prefix + pack_u64(number))
                else:
                    view.put(prefix + pack_u64(number), page)
        expires_ms = draft.expires_ms if editor.ttl_ms is None and not editor.is_replaced else 0
        summary = bytes([editor.kind, *editor.changed_by])
        self._keyspace.put_collection(view, shard, key, summary, editor.value(), editor.ttl_ms or 0, expires_ms)

    # ---- reads

    def query(
        self, engine: Overlay | RowSource, shard: Shard, key: bytes, found: Found, operations: list[Operation]
    ) -> list[Any]:
        """Return the replies to operations that only read. Raise TooLarge or BadRequest."""
        if any(OPERATIONS[operation[NUMBER]].writes for operation in operations):
            raise errors.BadRequest("a read has an operation that writes")
        return self.run(engine, shard, key, found, operations, Budget()).replies

    def pages(self, engine: RowSource, shard: Shard, key: bytes, value: bytes, numbers: list[int]) -> list[bytes]:
        """Return as many of these pages of the collection `value`, in order, as fit into a reply. Raise BadRequest.

        Only the first must exist. The others are empty if they don't: the reader's own writes may have added them.
        """
        pages: list[bytes] = []
        size_bytes = 0
        for number in numbers:
            try:
                pages.append(_fetch(engine, shard, key, value, number, numbers))
            except DAMAGED:
                if not pages:
                    raise errors.BadRequest(IS_DAMAGED) from None
                pages.append(b"")
            size_bytes += len(pages[-1])
            if size_bytes > SCAN_BYTES_MAX:
                break
        return pages

    # ---- orphans

    def orphans(self, engine: RowSource, shard: Shard, after: bytes, count: int) -> tuple[list[bytes], bytes]:
        """Examine `count` owner IDs above `after`. Return the orphaned ones, and the last one; empty at the end."""
        prefix = shard.prefix + KIND_OWNER
        found: list[bytes] = []
        for examined, (row_key, row) in enumerate(engine.scan(prefix + after + b"\x00", prefix_end(prefix))):
            if examined == count:
                return found, after
            after = row_key[len(prefix) :]
            if self._is_orphan(engine, shard, after, row):
                found.append(after)
        return found, b""

    def reap(self, view: Overlay, command: Reap) -> Result:
        """Return [0, whether the collection has more pages to delete]."""
        shard, owner = self._shards.serving.get(command.shard), command.owner
        row = None if shard is None else view.get(shard.prefix + KIND_OWNER + owner)
        if shard is None or row is None or not self._is_orphan(view, shard, owner, row):
            return [OK, False]
        prefix = shard.prefix + KIND_PAGE + owner
        size_bytes = 0
        for count, (row_key, page) in enumerate(view.scan(*unreaped_pages(shard, owner, row))):
            if count == REAPED_PAGES_MAX or size_bytes > REAPED_BYTES_MAX:
                view.put(shard.prefix + KIND_OWNER + owner, row_key[len(prefix) :] + row[_CURSOR:])
                return [OK, True]
            view.head(row_key)  # the engine reclaims only the space of rows whose size it has seen
            view.delete(row_key)
            size_bytes += len(page)
        view.delete(shard.prefix + KIND_OWNER + owner)
        return [OK, False]

    def key_of(self, rows: RowSource, shard: Shard, owner: bytes) -> bytes | None:
        """Return the key of the collection whose pages have this owner ID; None if they are orphans, or gone."""
        row = rows.get(shard.prefix + KIND_OWNER + owner)
        return None if row is None or self._is_orphan(rows, shard, owner, row) else key_of_owner(row)

    def _is_orphan(self, rows: Overlay | RowSource, shard: Shard, owner: bytes, row: bytes) -> bool:
        key = key_of_owner(row)
        found = self._keyspace.unpurged(rows, shard, key)
        return found.value is None or found.kind == STRING or owner_id(key, generation_of(found.value)) != owner


def page_key(shard: Shard, key: bytes, value: bytes, number: int) -> bytes:
    return shard.prefix + KIND_PAGE + owner_id(key, generation_of(value)) + number.to_bytes(8)


def key_of_owner(row: bytes) -> bytes:
    return row[_CURSOR:]


def unreaped_pages(shard: Shard, owner: bytes, row: bytes) -> tuple[bytes, bytes]:
    """Return the range of an owner's pages after its cursor, which spares `Reap` the tombstones of earlier ones."""
    prefix = shard.prefix + KIND_PAGE + owner
    return prefix + row[:_CURSOR], prefix_end(prefix)


def stored_pages(rows: Overlay | RowSource, shard: Shard, root: Root, start: int) -> Iterator[tuple[int, bytes]]:
    """Yield (number, page) of a collection in a backup, ascending from number `start`."""
    prefix = shard.prefix + KIND_PAGE + owner_id(root.key, generation_of(root.value))
    for row_key, page in rows.scan(prefix + pack_u64(start), prefix_end(prefix)):
        yield int.from_bytes(row_key[len(prefix) :]), page


def fill_pages(
    view: Overlay, shard: Shard, key: bytes, generation: int, pages: Sequence[tuple[int, bytes | None]]
) -> None:
    """Store or delete each [number, page] of a restored collection. Its generation is below all new revisions."""
    if generation:
        owner = owner_id(key, generation)
        view.put(shard.prefix + KIND_OWNER + owner, bytes(_CURSOR) + key)
        for number, page in pages:
            if page is None:
                view.delete(shard.prefix + KIND_PAGE + owner + pack_u64(number))
            else:
                view.put(shard.prefix + KIND_PAGE + owner + pack_u64(number), page)


def drop_pages(view: Overlay, shard: Shard) -> None:
    """Delete all pages of a shard that is closed for a restore, and so has no change list."""
    if next(view.scan(shard.prefix + KIND_OWNER, prefix_end(shard.prefix + KIND_OWNER)), None) is not None:
        for kind in (KIND_PAGE, KIND_OWNER):
            view.delete_range(shard.prefix + kind, prefix_end(shard.prefix + kind))


def _fetch(rows: Overlay | RowSource, shard: Shard, key: bytes, value: bytes, number: int, _: list[int]) -> bytes:
    page = rows.get(page_key(shard, key, value, number))
    if page is None:
        raise KeyError(number)
    return page
