"""A B+tree of byte strings with element counts, so that an entry is found by its key or by its rank in O(log n).

In an *ordered* tree the entries ascend, and each begins with its key. An entry may be replaced by one with the same key
if no key is a prefix of another. A list is a tree that isn't ordered: it has no separators, and is only used by rank.

Every access is a point read of a page, so the storage engine's tombstones never slow a collection down.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import Final, final

from raftkv.machines.collections.pages import CHILD_BYTES, ENTRY_BYTES, Pages, TreeNode, empty_node
from raftkv.protocol.runtime.long_work import note_work

# These bounds are part of the state machine, so a change needs a new version (docs/internals/cluster-versions.md).
PAGE_BYTES_MAX: Final = 1_024
"""A larger node is split, unless it is a leaf with one entry, or has fewer than four children."""
HEIGHT_MAX: Final = 64
"""A deeper path means that damaged pages form a cycle."""


@final
class Tree:
    """A tree and a position in it. `seek` and `find` set the position; a change there invalidates it."""

    __slots__ = ("_at", "_indexes", "_is_ordered", "_leaf", "_pages", "_path", "count", "root")

    def __init__(self, pages: Pages, root: TreeNode, is_ordered: bool) -> None:
        self.root = root
        self.count = root.count
        self._pages = pages
        self._is_ordered = is_ordered
        self._path: list[TreeNode] = []
        """The inner nodes above `_leaf`. `_indexes` has the position of the next node in each."""
        self._indexes: list[int] = []
        self._leaf = root
        self._at = 0

    # ---- positions

    def find(self, key: bytes) -> bytes | None:
        """Go to where `key` belongs. Return the next entry of that leaf, which is the key's if it exists."""
        node = self._restart()
        while node.children:
            node = self._descend(node, bisect_right(node.entries, key))
        self._leaf, self._at = node, bisect_left(node.entries, key)
        return node.entries[self._at] if self._at < len(node.entries) else None

    def rank_of(self, key: bytes) -> int:
        """Return the number of entries below `key`."""
        self.find(key)
        rank = self._at
        for depth, node in enumerate(self._path):
            for at in range(self._indexes[depth]):
                rank += node.counts[at]
        return rank

    def seek(self, rank: int) -> None:
        """Go to an entry; with `rank` equal to `count`, behind the last one."""
        node, total = self._restart(), self.count
        while node.children:
            counts = node.counts
            at = len(counts) - 1
            if rank >= total - counts[at]:  # the tail of a queue is as quick to reach as its head
                rank -= total - counts[at]
            else:
                at = 0
                while rank >= counts[at]:
                    rank -= counts[at]
                    at += 1
            total = counts[at]
            node = self._descend(node, at)
        self._leaf, self._at = node, rank

    def _restart(self) -> TreeNode:
        note_work()
        if self._path:
            self._path, self._indexes = [], []
        return self.root

    def _descend(self, node: TreeNode, at: int) -> TreeNode:
        if len(self._path) > HEIGHT_MAX:
            raise ValueError("the pages form a cycle")
        self._path.append(node)
        self._indexes.append(at)
        return self._pages.child(node, at)

    # ---- reads

    def leaf_at(self, rank: int) -> tuple[list[bytes], int]:
        """Return the entries of the leaf that has the entry of this rank, and the entry's index among them."""
        self.seek(rank)
        if self._at >= len(self._leaf.entries):
            raise ValueError("a page has fewer entries than its parent says")
        return self._leaf.entries, self._at

    def slice(self, start: int, end: int, is_sent: bool = True) -> list[bytes]:
        """Return the entries from rank `start` up to, but without, `end`. `is_sent` counts their size as a reply."""
        found: list[bytes] = []
        while start + len(found) < end:
            entries, at = self.leaf_at(start + len(found))
            for index in range(at, min(len(entries), at + end - start - len(found))):
                self._pages.budget.send(entries[index] if is_sent else b"")
                found.append(entries[index])
        return found

    def walk(self, start: int, end: int, is_inside: bool) -> Iterator[tuple[list[bytes], int]]:
        """Visit the nodes that hold a slice, or the entries outside of it, in order and without paying for them.

        Yield those entries of each node, and the node's price.
        """
        stack = [(self.root, -1, 0, 0)]
        while stack:
            parent, at, first, depth = stack.pop()
            if depth > HEIGHT_MAX:
                raise ValueError("the pages form a cycle")
            node = parent if at < 0 else self._pages.peek(parent, at)
            price = 0 if at < 0 else self._pages.price(node)
            if not node.children:
                low, high = max(0, start - first), max(0, end - first)
                yield node.entries[low:high] if is_inside else node.entries[:low] + node.entries[high:], price
                continue
            yield [], price
            last = first + node.count
            for index in range(len(node.children) - 1, -1, -1):
                first = last - node.counts[index]
                if (max(start, first) < min(end, last)) if is_inside else (first < start or last > end):
                    stack.append((node, index, first, depth + 1))
                last = first

    # ---- changes

    def refill(self, entries: list[bytes]) -> None:
        """Replace the tree, after `Pages.restart`. An ordered tree needs ascending entries. The caller has paid."""
        self.root, self.count = empty_node(), 0
        at = 0
        while at < len(entries):
            note_work(PAGE_BYTES_MAX)
            self.seek(self.count)
            leaf, first, size_bytes = self._leaf, at, 0
            while at < len(entries) and (at == first or leaf.size_bytes + size_bytes <= PAGE_BYTES_MAX):
                size_bytes += len(entries[at]) + ENTRY_BYTES
                at += 1
            leaf.entries += entries[first:at]
            self._changed(at - first, size_bytes)
            if leaf.size_bytes > PAGE_BYTES_MAX:
                self._split(len(leaf.entries) - 1)

    def insert(self, entry: bytes) -> None:
        """Insert an entry at the position."""
        leaf, at = self._leaf, self._at
        if at == len(leaf.entries):
            leaf.entries.append(entry)
        else:
            leaf.entries.insert(at, entry)
        self._changed(1, len(entry) + ENTRY_BYTES)
        if leaf.size_bytes > PAGE_BYTES_MAX:
            self._split(at)

    def replace(self, entry: bytes) -> None:
        """Replace the entry at the position."""
        entries = self._leaf.entries
        self._changed(0, len(entry) - len(entries[self._at]))
        entries[self._at] = entry
        if self._leaf.size_bytes > PAGE_BYTES_MAX:
            self._split(-1)

    def remove(self, count: int = 1) -> None:
        """Remove entries from the position on. They must be in one leaf."""
        entries, at = self._leaf.entries, self._at
        size_bytes = 0
        for index in range(at, at + count):
            size_bytes += len(entries[index]) + ENTRY_BYTES
        del entries[at : at + count]
        self._changed(-count, -size_bytes)
        if self._path and self._leaf.size_bytes < PAGE_BYTES_MAX // 4:
            self._shrink()

    def remove_slice(self, start: int, end: int) -> None:
        while start < end:
            entries, at = self.leaf_at(start)
            count = min(end - start, len(entries) - at)
            self.remove(count)
            end -= count

    def _changed(self, count: int, size_bytes: int) -> None:
        self._pages.changes += 1
        self._leaf.size_bytes += size_bytes
        self._leaf.is_dirty = True
        if count:
            self.count += count
            for depth, node in enumerate(self._path):
                node.will_change()
                node.counts[self._indexes[depth]] += count

    def _split(self, inserted_at: int) -> None:
        """Split the leaf, and the nodes above it that become too large. A root that can't be split becomes a page."""
        node = self._leaf
        while node.size_bytes > PAGE_BYTES_MAX:
            if self._path:
                parent, at = self._path.pop(), self._indexes.pop()
                parent.will_change()
            else:
                self._pages.add(node)
                parent = self.root = TreeNode([], [node.number], [self.count], CHILD_BYTES)
                at = 0
            if len(node.children) < 4 if node.children else len(node.entries) < 2:
                return
            right, separator = self._halve_inner(node) if node.children else self._halve_leaf(node, inserted_at)
            self._pages.add(right)
            right.measure()
            node.measure()
            if self._is_ordered:
                parent.entries.insert(at, separator)
                parent.size_bytes += len(separator) + ENTRY_BYTES
            parent.children.insert(at + 1, right.number)
            parent.counts.insert(at + 1, right.count)
            parent.counts[at] -= right.count
            parent.size_bytes += CHILD_BYTES
            node = parent

    def _halve_leaf(self, node: TreeNode, inserted_at: int) -> tuple[TreeNode, bytes]:
        """An entry at either end gets a page of its own, so that queues and streams leave full pages behind."""
        entries = node.entries
        at, left_bytes = 1, len(entries[0]) + ENTRY_BYTES
        if inserted_at == len(entries) - 1:
            at = inserted_at
        while inserted_at and at < len(entries) - 1 and 2 * left_bytes + len(entries[at]) < node.size_bytes:
            left_bytes += len(entries[at]) + ENTRY_BYTES
            at += 1
        node.entries = entries[:at]
        return TreeNode(entries[at:], [], [], 0), _separator(entries[at - 1], entries[at]) if self._is_ordered else b""

    def _halve_inner(self, node: TreeNode) -> tuple[TreeNode, bytes]:
        at = len(node.children) // 2
        right = TreeNode(node.entries[at:], node.children[at:], node.counts[at:], 0)
        separator = node.entries[at - 1] if self._is_ordered else b""
        node.entries, node.children, node.counts = node.entries[: at - 1], node.children[:at], node.counts[:at]
        return right, separator

    def _shrink(self) -> None:
        """Drop the leaf if it is empty, or merge it with a small sibling; and then the same for the nodes above it."""
        node = self._leaf
        while self._path and node.size_bytes < PAGE_BYTES_MAX // 4:
            parent, at = self._path.pop(), self._indexes.pop()
            if parent.counts[at] == 0:
                self._drop(parent, at, node)
            elif not self._merge(parent, at, node):
                break
            node = parent
        while len(self.root.children) == 1:
            child = self._pages.child(self.root, 0)
            if child.size_bytes > PAGE_BYTES_MAX:
                return
            self._pages.free(child)
            self.root = child

    def _merge(self, parent: TreeNode, at: int, node: TreeNode) -> bool:
        other = at - 1 if at else 1
        if other == len(parent.children) or (not node.children and parent.counts[other] > 2 * parent.counts[at]):
            return False  # the counts spare a pop from reading the full page behind the head of its queue
        sibling = self._pages.child(parent, other)
        separators = parent.entries[min(at, other) : min(at, other) + 1] if node.children else []
        if node.size_bytes + sibling.size_bytes + len(b"".join(separators)) > PAGE_BYTES_MAX * 3 // 4:
            return False
        left, right = (node, sibling) if at < other else (sibling, node)
        left.will_change()
        left.entries += separators + right.entries
        left.children += right.children
        left.counts += right.counts
        left.measure()
        parent.counts[min(at, other)] += parent.counts[max(at, other)]
        self._drop(parent, max(at, other), right)
        return True

    def _drop(self, parent: TreeNode, at: int, node: TreeNode) -> None:
        self._pages.free(node)
        del parent.children[at], parent.counts[at]
        if parent.entries:
            del parent.entries[max(at - 1, 0)]
        parent.measure()


def _separator(below: bytes, entry: bytes) -> bytes:
    """Return the shortest prefix of `entry` that is greater than `below`."""
    low, high = 0, min(len(below), len(entry))
    while low < high:  # a binary search, because members may share a prefix of a megabyte
        middle = (low + high + 1) // 2
        if below[low:middle] == entry[low:middle]:
            low = middle
        else:
            high = middle - 1
    return entry[: low + 1]


def ranks(start: int, stop: int, count: int) -> tuple[int, int]:
    """Return the slice of `count` entries from `start` to `stop`, which are inclusive and may count from the end."""
    start = max(0, start + count if start < 0 else start)
    end = min(count, (stop + count if stop < 0 else stop) + 1)
    return (start, end) if start < end else (0, 0)
