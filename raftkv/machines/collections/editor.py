"""`Editor`: applies operations to a working copy of one key's collection.

The *value* of a collection is its generation as a u64 (`collection_rows.py`), followed by the msgpack array [last page
number, table or nil, root node of the tree or nil, last ID of a stream or nil].
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any, Final, final

import msgpack

from raftkv.machines.collections import operations as op
from raftkv.machines.collections.events import DELETED, TRIMMED, event_of
from raftkv.machines.collections.lists import apply_to_list
from raftkv.machines.collections.operations import OPERATIONS, Operation, work_of
from raftkv.machines.collections.pages import Budget, Fetch, Pages, empty_node, node_from_wire
from raftkv.machines.collections.sorted_sets import apply_to_sorted_set
from raftkv.machines.collections.streams import Stream
from raftkv.machines.collections.tables import Table, apply_to_table
from raftkv.machines.collections.tree import Tree
from raftkv.protocol.errors import BadRequest
from raftkv.protocol.limits import ID_BYTES, NUMBER_MAX

ABSENT: Final = -1
"""In place of a type: the key doesn't exist."""
DAMAGED: Final = (ValueError, TypeError, AttributeError, IndexError, KeyError, OverflowError, msgpack.UnpackException)
"""What an editor may raise if it gets a value or page that no editor has written."""
_GENERATION: Final = 8


@final
class Editor:
    """The working copy of a key of type `kind`. `value` is ignored unless that is a collection.

    If a method raises, the editor must be dropped. Nothing has been written by then. `can_rebuild` says whether the
    cluster version allows rebuilds (`trimming.py`).
    """

    def __init__(self, kind: int, value: bytes, fetch: Fetch, can_rebuild: bool = False) -> None:
        self.kind = kind
        self.generation = generation_of(value) if kind > op.STRING else 0
        self.changed_by: list[int] = []
        """The events of the operations that have changed the key, in order (`events.py`)."""
        self.is_replaced = False
        """Whether the stored value was deleted. Its pages and its expiry no longer apply."""
        self.emptied: tuple[int, list[int]] | None = None
        """The stored generation and all its pages, if its last element was removed."""
        self.ttl_ms: int | None = None
        """The TTL that the last EXPIRE operation set."""
        self.receipts: dict[bytes, Operation] = {}
        """For each element that was taken with a receipt, the operation that puts it back."""
        self._fetch = fetch
        self._can_rebuild = can_rebuild
        self._open(kind, msgpack.unpackb(value[_GENERATION:]) if kind > op.STRING else [0, None, None, None])

    def _open(self, kind: int, wire: list[Any]) -> None:
        last_page, table, root, last_id = wire[:4]
        self._pages = pages = Pages(self._fetch, last_page, Budget(), self._can_rebuild)
        self._table = Table(pages, table)
        self._tree = Tree(pages, empty_node() if root is None else node_from_wire(root), kind != op.LIST)
        self._stream = Stream(pages, self._tree, last_id)

    @property
    def count(self) -> int:
        return self._tree.count or self._table.count

    def apply(self, operation: Operation, budget: Budget) -> Any:
        """Execute a well-formed operation, and return its reply. Raise TooLarge if it exceeds the budget."""
        number: int = operation[op.NUMBER]
        kind = OPERATIONS[number].kind
        budget.spend(work_of(operation))
        if kind == op.STRING:
            return self._apply_to_any(number, operation)
        if self.kind == ABSENT:
            self._open(kind, [0, None, None, None])
        elif self.kind != kind:
            return op.WRONG_TYPE
        pages = self._pages
        pages.budget, pages.changes = budget, 0
        length = self._tree.count
        if kind == op.LIST:
            reply = apply_to_list(self._tree, pages, operation)
        elif kind == op.SORTED_SET:
            reply = apply_to_sorted_set(self._table, self._tree, pages, operation)
        elif kind == op.STREAM:
            reply = self._stream.apply(operation)
        else:
            reply = apply_to_table(self._table, pages, operation)
        if pages.is_rebuilt:
            self.generation = 0
        if pages.changes:
            self._changed(operation, kind if self.count or kind == op.STREAM else ABSENT)
            if number == op.LIST_TAKE:
                _, flags, receipt = operation
                self.receipts[receipt] = [op.LIST_PUSH, flags & op.LEFT, reply[0]]
            elif number == op.SORTED_TAKE:
                _, _, receipt = operation
                member, score = reply
                self.receipts[receipt] = [op.SORTED_ADD, op.ONLY_NEW, score, member]
            elif number == op.STREAM_ADD and self._tree.count <= length:
                self.changed_by.append(TRIMMED)
        return reply

    def _apply_to_any(self, number: int, operation: Operation) -> Any:
        if number == op.DELETE:
            if self.kind != ABSENT:
                self._changed(operation, ABSENT)
            return 0
        if number != op.LENGTH and number != op.EXPIRE:
            raise BadRequest("a receipt can't be settled in a transaction")
        if self.kind == ABSENT:
            return 0
        _, kind_or_ttl_ms = operation
        if self.kind == op.STRING or (number == op.LENGTH and self.kind != kind_or_ttl_ms):
            return op.WRONG_TYPE
        if number == op.LENGTH:
            return self.count
        self.ttl_ms = min(kind_or_ttl_ms, NUMBER_MAX)
        self._changed(operation, self.kind)
        return 1

    def _changed(self, operation: Operation, kind: int) -> None:
        self.kind = kind
        if operation[op.NUMBER] != op.DELETE:
            self.changed_by.append(event_of(operation))
        if kind == ABSENT:
            if self.generation and operation[op.NUMBER] != op.DELETE:
                self.emptied = self.generation, list(self._pages.changed())
            self.is_replaced, self.ttl_ms, self.generation = True, None, 0
            self.changed_by.append(DELETED)

    # ---- the result, if the key is a collection

    def value(self) -> bytes:
        table = self._table.to_wire() if self._table.count else None
        tree = self._tree.root.to_wire() if self._tree.count else None
        root: bytes = msgpack.packb([self._pages.last_number, table, tree, self._stream.last_id])
        return self.generation.to_bytes(_GENERATION) + root

    @property
    def has_pages(self) -> bool:
        """Whether the collection has, or has ever had, a page."""
        return self._pages.last_number > 0

    def changed_pages(self) -> dict[int, bytes | None]:
        return self._pages.changed()


def generation_of(value: bytes) -> int:
    return int.from_bytes(value[:_GENERATION])


def digest_of(replies: list[Any]) -> bytes:
    """Return what a transaction sends in place of the replies that it depends on."""
    return blake2b(msgpack.packb(replies), digest_size=ID_BYTES).digest()
