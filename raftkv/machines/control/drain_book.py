"""The controllers' record of the latest drain. `group/drains.py` describes the protocol."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgpack

from raftkv.machines.rows import DRAIN_KEY

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine

DRAIN_MAX_MS: Final = 10_000
"""The timeout of a drain, in cluster time. It is needed because the client that started the drain may have died."""


class DrainRecord(NamedTuple):
    """The latest drain, which lets all groups of the shard map leave. `gids` are those groups; empty once it ends."""

    num: int
    gids: tuple[int, ...]
    began_ms: int


class DrainBook:
    """Tracks which drain is active, and which have ended."""

    def __init__(self) -> None:
        self.load(None)

    def load(self, engine: StorageEngine | None) -> None:
        row = None if engine is None else engine.get(DRAIN_KEY)
        self._last = DrainRecord(0, (), 0)
        if row is not None:
            num, gids, began_ms = msgpack.unpackb(row)
            self._last = DrainRecord(num, tuple(gids), began_ms)

    @property
    def over(self) -> int:
        """The number of the latest drain that has ended. All earlier drains have ended, too."""
        return self._last.num - 1 if self._last.gids else self._last.num

    def begin(self, view: Overlay, gids: tuple[int, ...], map_time_ms: int) -> int:
        """Start to drain these groups, unless their drain is already active, and return the drain's number."""
        if self._last.gids != gids:
            self._save(view, DrainRecord(self._last.num + 1, gids, map_time_ms))
        return self._last.num

    @property
    def any_is_active(self) -> bool:
        return bool(self._last.gids)

    def is_active(self, num: int) -> bool:
        return self.any_is_active and self._last.num == num

    def end(self, view: Overlay, num: int | None = None) -> None:
        """End drain `num` if it is active, or any active drain if `num` is None. Its groups can no longer leave."""
        if self._last.gids and num in (None, self._last.num):
            self._save(view, self._last._replace(gids=()))

    def end_if_timed_out(self, view: Overlay, map_time_ms: int) -> None:
        if self._last.gids and map_time_ms - self._last.began_ms >= DRAIN_MAX_MS:
            self.end(view)

    def _save(self, view: Overlay, record: DrainRecord) -> None:
        self._last = record
        view.put(DRAIN_KEY, msgpack.packb(record))
