"""The pages of one collection, and the budget that bounds the work of a command.

A page is one node of a tree, and is stored in a row of its own. Pages are decoded on first use, and encoded once after
all operations of a command. So a command that fails halfway has changed nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, final

import msgpack

from raftkv.protocol.errors import TooLarge
from raftkv.protocol.runtime.long_work import note_work

# These bounds are part of the state machine, so a change needs a new version (docs/internals/cluster-versions.md).
WORK_BYTES_MAX: Final = 32 * 1024 * 1024
PAGE_WORK_BYTES: Final = 4 * 1024
ELEMENT_WORK_BYTES: Final = 256
"""The work of a command or transaction is limited. Each stored page that it uses counts once, with its size but at
least PAGE_WORK_BYTES. Each argument and each returned element counts ELEMENT_WORK_BYTES."""
SENT_BYTES_MAX: Final = 8 * 1024 * 1024
"""The size of the elements that a command or transaction returns."""
ENTRY_BYTES: Final = 2
CHILD_BYTES: Final = 24
"""What an entry of a leaf, and a child of an inner node, add to the node's size, besides the entry or separator."""

DECODED_MAX: Final = 8_192
DECODED_BYTES_MAX: Final = 2_048
_decoded: Final[dict[bytes, list[Any]]] = {}
"""Inner pages up to that size, decoded, in at most 30 MB. A page's bytes are its key, so nothing here can be stale."""

Fetch = Callable[[int, list[int]], bytes]
"""Returns a stored page by its number. The second argument has those of its siblings, which may be needed next."""


@final
class Budget:
    """What a command may still do. Replicas must agree on it, so it counts the pages used, not cache misses."""

    __slots__ = ("scale", "sent_bytes", "work_bytes")

    def __init__(self, scale: int = 1) -> None:
        """`scale` multiplies the limits, for work outside of a daemon's event loop."""
        self.scale = scale
        self.work_bytes = 0
        self.sent_bytes = 0

    def spend(self, work_bytes: int) -> None:
        note_work()
        self.work_bytes += work_bytes
        if self.work_bytes > WORK_BYTES_MAX * self.scale:
            raise TooLarge("the work on collections, in bytes of pages,", WORK_BYTES_MAX * self.scale)

    def send(self, element: bytes) -> None:
        self.spend(ELEMENT_WORK_BYTES)
        self.sent_bytes += len(element)
        if self.sent_bytes > SENT_BYTES_MAX * self.scale:
            raise TooLarge("the reply", SENT_BYTES_MAX * self.scale)


@final
class TreeNode:
    """A leaf has `entries`. An inner node has `children`, their `counts` of entries, and the separators in `entries`.

    Separator i is greater than all entries under child i, and not greater than any under child i + 1.
    """

    __slots__ = ("children", "counts", "entries", "is_dirty", "number", "paid_before", "paid_by", "row", "size_bytes")

    def __init__(self, entries: list[bytes], children: list[int], counts: list[int], size_bytes: int) -> None:
        self.entries = entries
        self.children = children
        self.counts = counts
        self.size_bytes = size_bytes
        self.number = 0
        """The page's number; 0 for a root, which is stored in the value row."""
        self.is_dirty = False
        self.row = b""
        """The stored page, as long as this node shares its lists with the cache of decoded pages."""
        self.paid_by: Budget | None = None
        self.paid_before: Budget | None = None
        """A transaction alternates between a budget for reads and one for writes."""

    @property
    def count(self) -> int:
        total = 0
        for count in self.counts:
            total += count
        return total if self.children else len(self.entries)

    def will_change(self) -> None:
        """Call this before changing the node."""
        self.is_dirty = True
        if self.row:
            _decoded.pop(self.row, None)
            self.row = b""
            self.entries, self.children, self.counts = self.entries.copy(), self.children.copy(), self.counts.copy()

    def measure(self) -> None:
        size_bytes = ENTRY_BYTES * len(self.entries) + CHILD_BYTES * len(self.children)
        for entry in self.entries:
            size_bytes += len(entry)
        self.size_bytes = size_bytes

    def to_wire(self) -> list[Any]:
        return [self.entries, self.children, self.counts, self.size_bytes]


def empty_node() -> TreeNode:
    return TreeNode([], [], [], 0)


def node_from_wire(wire: list[Any]) -> TreeNode:
    entries, children, counts, size_bytes = wire[:4]
    return TreeNode(entries, children, counts, size_bytes)


def _decode(row: bytes) -> TreeNode:
    wire = _decoded.get(row)
    node = node_from_wire(msgpack.unpackb(row) if wire is None else wire)
    if node.children and len(row) <= DECODED_BYTES_MAX:
        node.row = row
        if wire is None:
            if len(_decoded) >= DECODED_MAX:
                _decoded.clear()
            _decoded[row] = node.to_wire()
    return node


@final
class Pages:
    """The pages that a command has used. Numbers count from 1, and are never reused within a generation."""

    __slots__ = ("_fetch", "_freed", "_nodes", "budget", "can_rebuild", "changes", "is_rebuilt", "last_number")

    def __init__(self, fetch: Fetch, last_number: int, budget: Budget, can_rebuild: bool) -> None:
        self.can_rebuild = can_rebuild
        self.is_rebuilt = False
        self.last_number = last_number
        self.budget = budget
        self.changes = 0
        """A counter that advances whenever the collection changes."""
        self._fetch = fetch
        self._nodes: dict[int, TreeNode] = {}
        self._freed: list[int] = []

    def peek(self, parent: TreeNode, at: int) -> TreeNode:
        """Return a child without paying for it."""
        number = parent.children[at]
        node = self._nodes.get(number)
        if node is None:
            node = self._nodes[number] = _decode(self._fetch(number, parent.children))
            node.number = number
            note_work(node.size_bytes)
        return node

    def price(self, node: TreeNode) -> int:
        """Return what `child` would spend for a page."""
        is_paid = node.paid_by is self.budget or node.paid_before is self.budget
        return 0 if is_paid else max(node.size_bytes, PAGE_WORK_BYTES)

    def child(self, parent: TreeNode, at: int) -> TreeNode:
        node = self.peek(parent, at)
        if node.paid_by is not self.budget:
            self.budget.spend(self.price(node))
            node.paid_before, node.paid_by = node.paid_by, self.budget
        return node

    def add(self, node: TreeNode) -> None:
        self.last_number += 1
        node.number, node.is_dirty, node.paid_by = self.last_number, True, self.budget
        self._nodes[node.number] = node

    def free(self, node: TreeNode) -> None:
        del self._nodes[node.number]
        self._freed.append(node.number)

    def restart(self) -> None:
        """Abandon all pages, to begin a new generation. The caller must refill the collection's trees."""
        self._nodes, self._freed, self.last_number, self.is_rebuilt = {}, [], 0, True
        self.changes += 1

    def changed(self) -> dict[int, bytes | None]:
        """Return the pages to be written, by number; None for those to be deleted."""
        rows: dict[int, bytes | None] = dict.fromkeys(self._freed)
        pack = msgpack.Packer().pack if self._nodes else None
        for number, node in self._nodes.items():
            if node.is_dirty and pack is not None:
                note_work(node.size_bytes)
                rows[number] = pack(node.to_wire())
        return rows
