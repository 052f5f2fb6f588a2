"""`Tree` draws the keys below a prefix.

It reads the keys in pages, so that many small subtrees cost no request each. A subtree that continues beyond the page
needs one seek, to find out whether it has a later sibling.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, NamedTuple

from raftkv.cli.interpreter.command_table import Argument, Call, Command, Option, parse_count
from raftkv.cli.kv.key_hints import hint_at_glob
from raftkv.cli.kv.ls import DELIMITER
from raftkv.cli.output.forms import Forms, json_bytes, printable
from raftkv.cli.output.results import Lines, Result
from raftkv.client.ranges.names import Name, delimiters_of
from raftkv.machines.key_ranges import KeyRange

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.kv import RaftKV

PAGE_KEYS = 4096
SHORT_PAGE_KEYS = 64
"""The size of the page after one that had only one name, because --depth hides large subtrees."""


class Branch(NamedTuple):
    """One line. `label` is the part of the name after its parent's, and `branches` the drawing before it."""

    name: Name
    label: bytes
    depth: int
    branches: str


async def tree(session: Session, call: Call) -> Result:
    """Return the names below PREFIX, depth first."""
    prefix = call.words[0] if call.words else b""

    async def nodes() -> AsyncIterator[Branch]:
        walk = _Walk(session.kv(call.options), prefix, call.get(DELIMITER), call.get(DEPTH))
        is_empty = True
        async for node in walk.nodes():
            is_empty = False
            yield node
        if is_empty:
            hint_at_glob(session, prefix)

    return Lines(nodes())


class _Walk:
    def __init__(self, kv: RaftKV, prefix: bytes, delimiter: bytes | None, depth_max: int | None) -> None:
        self._kv = kv
        self._prefix = prefix
        self._delimiters = delimiters_of(delimiter)
        self._depth_max = depth_max
        self._root = b""
        while (name := Name.of(prefix, self._root, self._delimiters)).is_prefix:
            self._root = name.name
        self._page: list[bytes] = []
        self._is_last_page = False

    async def nodes(self) -> AsyncIterator[Branch]:
        """Yield the root, which is the prefix up to its last delimiter, and all nodes below it."""
        path: list[tuple[bytes, str]] = []  # the open subtrees, each with the drawing before its children
        start: bytes | None = b""
        limit = PAGE_KEYS
        while start is not None and not self._is_last_page:
            self._page = await self._keys(self._prefix, start, limit)
            self._is_last_page, at, names = len(self._page) < limit, 0, 0
            if self._page and not path:
                yield Branch(Name(self._root, True), self._root or b".", 0, "")
                path.append((self._root, ""))
            while start is not None and at < len(self._page):
                key = self._page[at]
                while not key.startswith(path[-1][0]):
                    path.pop()
                parent, drawing = path[-1]
                if key == parent:  # its line is that of the subtree
                    start = key + b"\0"
                else:
                    name = Name.of(key, parent, self._delimiters)
                    after = KeyRange(name.name).end if name.is_prefix else key + b"\0"
                    is_last = after is None or not await self._has_key(max(parent, self._prefix, key=len), after)
                    yield Branch(name, name.name[len(parent) :], len(path), drawing + ("└── " if is_last else "├── "))
                    names += 1
                    if name.is_prefix and len(path) != self._depth_max:
                        path.append((name.name, drawing + ("    " if is_last else "│   ")))
                        continue
                    start = after
                at = bisect_left(self._page, start or b"", at)
            limit = SHORT_PAGE_KEYS if names <= len(path) else PAGE_KEYS

    async def _has_key(self, prefix: bytes, start: bytes) -> bool:
        at = bisect_left(self._page, start)
        if at < len(self._page):
            return self._page[at].startswith(prefix)
        return not self._is_last_page and bool(await self._keys(prefix, start, 1))

    async def _keys(self, prefix: bytes, start: bytes, limit: int) -> list[bytes]:
        scanner = self._kv._scanner(KeyRange(prefix, start), keys_only=True)  # `start` may be longer than any key
        return [key async for batch in scanner.batches(limit) for key, _ in batch]


class _PrefixLine(str):
    """The line of a name with keys below it."""


def _line(node: Branch) -> list[str]:
    return [(_PrefixLine if node.name.is_prefix else str)(node.branches + printable(node.label))]


def _coloured(line: str) -> str:
    branches, branch, label = line.partition("── ") if line.startswith(("│", "├", "└", " ")) else ("", "", line)
    return f"{branches}{branch}\x1b[1;34m{label}\x1b[0m" if isinstance(line, _PrefixLine) else line


DEPTH = Option(("-L", "--depth"), "draw at most N levels", parse_count, "N", variable=False)
TREE = Command(
    "Tree",
    "draw the keys below PREFIX as a tree",
    tree,
    (Argument("PREFIX", required=False, completes="keys"),),
    (DEPTH, DELIMITER),
    "The names are those of Ls. A key that ends with a delimiter shares the line of its subtree. The listing is not\n"
    "atomic. In a transaction, use `Scan --keys` instead.",
    ("Tree", "Tree app/ --depth 2"),
    forms=Forms(
        plain=_line,
        json=lambda node: {"name": json_bytes(node.name.name), "is_prefix": node.name.is_prefix, "depth": node.depth},
        coloured=_coloured,
    ),
    topic="Trees",
)
