"""What a view needs for collections: their working copies, and the pages that were fetched for them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, final

from raftkv.machines.collections.editor import Editor, digest_of
from raftkv.machines.collections.operations import Operation, encode_operations
from raftkv.machines.records import Item

SINGLE_FETCHES_MAX: Final = 4
"""After so many pages of one key, each page is fetched with its siblings. A point operation needs fewer."""

FetchPage = Callable[[bytes, int, int, list[int]], bytes]
"""Returns a page, given the key, its version, the page's number, and the numbers of its siblings."""


@final
class CollectionEdit:
    """A collection's working copy, with the writing operations that were applied to it, and their replies."""

    __slots__ = ("editor", "operations", "replies")

    def __init__(self, editor: Editor) -> None:
        self.editor = editor
        self.operations: list[Operation] = []
        self.replies: list[object] = []

    def to_item(self) -> Item:
        return Item(encode_operations(self.operations), 0, 0, digest_of(self.replies))


class PagesMissing(Exception):
    """A run needs a page that hasn't been fetched: the first of `numbers`. The others may be needed next."""

    def __init__(self, key: bytes, version: int, numbers: list[int]) -> None:
        super().__init__(key, version, numbers)
        self.key = key
        self.version = version
        self.numbers = numbers


@final
class PageCache:
    """The pages that were fetched for one attempt at a batch. `get` is a `FetchPage` that raises PagesMissing."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self._pages: dict[bytes, dict[int, bytes]] = {}

    def get(self, key: bytes, version: int, number: int, siblings: list[int]) -> bytes:
        pages = self._pages.setdefault(key, {})
        page = pages.get(number)
        if page is not None:
            return page
        ahead = siblings if len(pages) >= SINGLE_FETCHES_MAX else []
        raise PagesMissing(key, version, [number, *[each for each in ahead if each != number and each not in pages]])

    def add(self, key: bytes, pages: dict[int, bytes]) -> None:
        self._pages[key].update(pages)
        self.size_bytes += sum([len(page) for page in pages.values()])
