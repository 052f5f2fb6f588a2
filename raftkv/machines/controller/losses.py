"""The controllers' records of groups that have lost all their disks and that an operator has declared lost.

A configuration that declares groups lost has a *loss* record, which lists what was lost with them. The record is stored
outside the encoded shard map, whose format is frozen.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgpack

from raftkv.machines.rows import LOSS_PREFIX, LOST_COORDINATORS_KEY, loss_key, prefix_end, unpack_u64
from raftkv.protocol.replies.losses import Loss, Losses, loss_from_wire

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine


class LossBook:
    """All loss records. `groups` and `coordinators` are the fields of `Losses`."""

    def __init__(self) -> None:
        self.load(None)

    def load(self, engine: StorageEngine | None) -> None:
        self._losses: dict[int, Loss] = {}
        self.groups: dict[int, int] = {}
        self.coordinators: dict[int, int] = {}
        if engine is None:
            return
        for key, row in engine.scan(LOSS_PREFIX, prefix_end(LOSS_PREFIX)):
            self._cache(unpack_u64(key[len(LOSS_PREFIX) :]), loss_from_wire(*msgpack.unpackb(row)))
        coordinators = engine.get(LOST_COORDINATORS_KEY)
        self.coordinators = {} if coordinators is None else dict(msgpack.unpackb(coordinators))

    def as_of(self, config_num: int) -> Losses:
        """Return the losses that a group needs to apply this configuration."""
        return Losses(self._losses.get(config_num), self.groups, self.coordinators)

    def record(self, view: Overlay, config_num: int, loss: Loss) -> None:
        """Store what configuration `config_num` declares lost."""
        view.put(loss_key(config_num), msgpack.packb(loss))
        self._cache(config_num, loss)

    def record_coordinators(self, view: Overlay, gids: list[int], cluster_time_ms: int) -> None:
        """Store that these coordinator groups were declared lost at this cluster time."""
        self.coordinators |= dict.fromkeys(gids, cluster_time_ms)
        view.put(LOST_COORDINATORS_KEY, msgpack.packb(list(self.coordinators.items())))

    def _cache(self, config_num: int, loss: Loss) -> None:
        self._losses[config_num] = loss
        self.groups |= dict.fromkeys(loss.gids, config_num)
