"""The controllers' record of the latest drain. `group/drains.py` describes the protocol."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgpack

from raftkv.machines.rows import DRAIN_KEY

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine

DRAIN_MAX_MS: Final = 10_000
"""How long the last groups may take to leave, which is called a drain, in map time. There is a limit because the client
that began the drain may have gone."""


class DrainRecord(NamedTuple):
    """The latest drain that the controllers began, which lets all groups of the map leave.

    `gids` are these groups, or empty once the drain is over.
    """

    num: int
    gids: tuple[int, ...]
    began_ms: int


class DrainBook:
    """What the controllers know of drains, by which the last groups leave: which is going on, and which are over."""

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
        """The number of the latest drain that is over. All earlier drains are over, too."""
        return self._last.num - 1 if self._last.gids else self._last.num

    def begin(self, view: Overlay, gids: tuple[int, ...], map_time_ms: int) -> int:
        """Begin to drain these groups, unless a drain of them is going on already, and return the drain's number."""
        if self._last.gids != gids:
            self._keep(view, DrainRecord(self._last.num + 1, gids, map_time_ms))
        return self._last.num

    @property
    def any_is_on(self) -> bool:
        return bool(self._last.gids)

    def is_on(self, num: int) -> bool:
        return self.any_is_on and self._last.num == num

    def end(self, view: Overlay, num: int | None = None) -> None:
        """End drain `num`, or the one that is going on if `num` is None: its groups can't leave by it any more.

        Do nothing if that drain is over already.
        """
        if self._last.gids and num in (None, self._last.num):
            self._keep(view, self._last._replace(gids=()))

    def end_forgotten(self, view: Overlay, map_time_ms: int) -> None:
        if self._last.gids and map_time_ms - self._last.began_ms >= DRAIN_MAX_MS:
            self.end(view)

    def _keep(self, view: Overlay, intent: DrainRecord) -> None:
        self._last = intent
        view.put(DRAIN_KEY, msgpack.packb(intent))
