"""Elements of several shapes, and the operations that add them to each kind of collection."""

from __future__ import annotations

from collections.abc import Callable

from raftkv.machines.collections import operations as op
from raftkv.machines.collections.copying import operations_adding
from raftkv.machines.collections.operations import Operation
from tests.machines.collections.stored import FIRST_ID, with_equal_crcs

SHAPES: dict[str, Callable[[int], bytes]] = {
    "short": lambda n: b"%d" % n if n else b"",
    "mixed": lambda n: (b"%d" % n).ljust([1, 30, 300, 5_000][n % 4], b"."),
    "common prefix": lambda n: b"p" * 1_500 + b"%d" % n,
    "prefixes of each other": lambda n: b"\x00" * n,
    "equal CRCs": with_equal_crcs,
}


def adding(kind: int, elements: list[bytes]) -> list[Operation]:
    if kind == op.STREAM:
        return [[op.STREAM_ADD, op.NEXT_ID, FIRST_ID, -1, FIRST_ID, 0, b"", element] for element in elements]
    second = {op.HASH: [b"v"], op.SORTED_SET: [1.0]}.get(kind, [])
    return operations_adding(kind, [item for element in elements for item in (element, *second)])
