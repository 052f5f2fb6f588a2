"""`ReadPlan`: a prediction of what a request will read, so that the runtime can fetch it from the disk in advance.

A plan must never affect a result. A wrong prediction only costs time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final, final

from raftkv.storage.engine import UNLIMITED, RowSource, ScanHint

HEAD: Final = 0
VALUE: Final = 1
BLOCK: Final = 2
"""What must be cached of a row: its header, its value, or its block, for a pin, which bypasses the row cache."""
MISS: Final = -1


class NotCached(Exception):
    """A step of a plan needs a row from the disk. The step runs again once the row has been fetched."""


@final
class ReadPlan:
    """The `rows` and `scans` to fetch. Rows are fetched in order. The plan ends once it has read `bytes_left`.

    The `steps` run after that, and may add to the plan: they find reads that depend on earlier ones. A step must have
    no other effect. Its `RowSource` raises NotCached from `get`.
    """

    def __init__(self, rows: Iterable[bytes] = (), need: int = HEAD, bytes_left: int = UNLIMITED) -> None:
        self.rows = deque(rows)
        self.need = need
        self.bytes_left = bytes_left
        self.scans: list[ScanHint] = []
        self.steps: list[Callable[[RowSource], None]] = []
        self.has_cursor = False
        """Whether the plan continues where an earlier log entry ends, and so is wrong until that is applied."""
