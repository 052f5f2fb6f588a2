"""A collection that is saved after each command and reopened for the next. Pages are opaque bytes here."""

from __future__ import annotations

from typing import Any
from zlib import crc32

from raftkv.machines.collections import operations as op
from raftkv.machines.collections.editor import ABSENT, Editor
from raftkv.machines.collections.operations import Operation, check_operation
from raftkv.machines.collections.pages import Budget

FIRST_ID, LAST_ID = bytes(16), b"\xff" * 16
READ_ALL: dict[int, Operation] = {
    op.HASH: [op.HASH_ALL],
    op.SET: [op.SET_ALL],
    op.LIST: [op.LIST_RANGE, 0, -1],
    op.SORTED_SET: [op.SORTED_RANGE, op.BY_RANK, 0, -1, 0, 0, -1],
    op.STREAM: [op.STREAM_RANGE, FIRST_ID, LAST_ID, 0, -1],
}


class Stored:
    """`fetched` and `written` are the pages that the last command has read and changed."""

    def __init__(self, can_rebuild: bool = False) -> None:
        self.can_rebuild = can_rebuild
        self.rebuilds = self.work_bytes = 0
        self.kind, self.value = ABSENT, b""
        self.pages: dict[int, bytes] = {}
        self.fetched: set[int] = set()
        self.written: set[int] = set()

    def _fetch(self, number: int, siblings: list[int]) -> bytes:
        self.fetched.add(number)
        return self.pages[number]

    def run(self, *operations: Operation, scale: int = 1) -> list[Any]:
        self.fetched, self.written = set(), set()
        editor, budget = Editor(self.kind, self.value, self._fetch, self.can_rebuild), Budget(scale)
        for operation in operations:
            check_operation(operation)
        replies = [editor.apply(operation, budget) for operation in operations]
        self.work_bytes = budget.work_bytes
        if not editor.changed_by:
            return replies
        if editor.emptied is not None:
            assert self.pages.keys() <= set(editor.emptied[1]), "an empty collection has left pages behind"
        self.rebuilds += editor._pages.is_rebuilt
        if editor.is_replaced or not editor.generation:
            self.pages = {}
        self.kind, self.value = editor.kind, b""
        if editor.kind != ABSENT:
            editor.generation = int(editor.has_pages)
            self.value = editor.value()
            for number, page in editor.changed_pages().items():
                self.written.add(number)
                if page is None:
                    self.pages.pop(number, None)
                else:
                    self.pages[number] = page
        return replies

    def one(self, *operation: Any) -> Any:
        return self.run(list(operation))[0]

    def contents(self, kind: int) -> list[Any]:
        """Read everything, and check that this has needed every stored page."""
        index = [[op.SORTED_SAMPLE, 0, 1 << 40]] if kind == op.SORTED_SET else []
        length, items, *indexed = self.run([op.LENGTH, kind], READ_ALL[kind], *index, scale=64)
        assert self.fetched == self.pages.keys(), "pages have leaked"
        assert len(items) == length * (2 if kind in (op.HASH, op.SORTED_SET) else 1)
        assert all(sorted(pairs(each)) == sorted(pairs(items)) for each in indexed)
        return items


def pairs(items: list[Any]) -> list[tuple[Any, Any]]:
    return list(zip(items[::2], items[1::2], strict=True))


def with_equal_crcs(number: int) -> bytes:
    """A message that ends with its own CRC has a constant one."""
    message = b"%08d" % number
    return message + crc32(message).to_bytes(4, "little")
