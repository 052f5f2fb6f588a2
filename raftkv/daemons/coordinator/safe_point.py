"""Advances the safe point, below which groups may discard the outcomes of transactions decided by votes.

Recovery can't distinguish a discarded outcome from a shard that never voted. So a commit's outcome must be kept until
no shard has the transaction prepared. While a group is down, the safe point stalls and outcomes accumulate.
"""

from __future__ import annotations

import asyncio
from functools import partial

from raftkv.daemons.coordinator.broadcasts import Groups, states_of
from raftkv.machines.commands.transactions import TxnSweep

ROUND_S = 20.0
"""The pause between two rounds. Each round delivers the safe point that the one before has found."""


class SafePoint:
    """The rounds of one leader."""

    def __init__(self, groups: Groups) -> None:
        self._groups = groups
        self._is_started = False

    def start(self) -> None:
        """Begin the rounds unless they have begun. The shard map must be known."""
        if not self._is_started:
            self._is_started = True
            self._groups.start(self._advance(), "safe point")

    async def _advance(self) -> None:
        safe_ms = 0
        while True:
            shard_map = self._groups.locations.latest
            assert shard_map is not None
            if shard_map.groups:
                floors = await states_of(self._groups, partial(TxnSweep, safe_ms), b"", range(shard_map.shards))
                safe_ms = min(floors.values())
            await asyncio.sleep(ROUND_S)
