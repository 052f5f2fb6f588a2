"""The controllers' record of the latest last leave. `shardkv/last_leave.py` describes the protocol."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgpack

from raftkv.machines.rows import LAST_LEAVE_KEY

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine

LAST_LEAVE_MAX_MS: Final = 10_000
"""The timeout of a last leave, in cluster time. The client that started it may have died."""


class LastLeaveRecord(NamedTuple):
    """The latest last leave. `gids` are all groups of the shard map, and empty once it has ended."""

    num: int
    gids: tuple[int, ...]
    began_ms: int


class LastLeaveBook:
    """Tracks which last leave is active, and which have ended."""

    def __init__(self) -> None:
        self.load(None)

    def load(self, engine: StorageEngine | None) -> None:
        row = None if engine is None else engine.get(LAST_LEAVE_KEY)
        self._last = LastLeaveRecord(0, (), 0)
        if row is not None:
            num, gids, began_ms = msgpack.unpackb(row)
            self._last = LastLeaveRecord(num, tuple(gids), began_ms)

    @property
    def last_ended(self) -> int:
        """The highest number of a leave that has ended. All earlier ones have ended, too."""
        return self._last.num - 1 if self._last.gids else self._last.num

    def begin(self, view: Overlay, gids: tuple[int, ...], cluster_time_ms: int) -> int:
        """Start a last leave of these groups, unless it is already active, and return its number."""
        if self._last.gids != gids:
            self._save(view, LastLeaveRecord(self._last.num + 1, gids, cluster_time_ms))
        return self._last.num

    @property
    def any_is_active(self) -> bool:
        return bool(self._last.gids)

    def is_active(self, num: int) -> bool:
        return self.any_is_active and self._last.num == num

    def end(self, view: Overlay, num: int | None = None) -> None:
        """End leave `num` if it is active, or any active one if `num` is None. It can then no longer be finished."""
        if self._last.gids and num in (None, self._last.num):
            self._save(view, self._last._replace(gids=()))

    def end_if_timed_out(self, view: Overlay, cluster_time_ms: int) -> None:
        if self._last.gids and cluster_time_ms - self._last.began_ms >= LAST_LEAVE_MAX_MS:
            self.end(view)

    def _save(self, view: Overlay, record: LastLeaveRecord) -> None:
        self._last = record
        view.put(LAST_LEAVE_KEY, msgpack.packb(record))
