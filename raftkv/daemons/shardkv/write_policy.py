"""What the shardkv role decides for its replica's write queue: which commands are logged, and in which entry."""

from __future__ import annotations

from typing import Final, final

from raftkv.daemons.replica.writes import Screen, WritePolicy
from raftkv.daemons.shardkv.entry_budget import EntryBudget
from raftkv.daemons.shardkv.journals import EntryClock
from raftkv.machines.codec import GROUP_COMMANDS
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import DeleteSlice
from raftkv.machines.commands.maintenance import ApplyConfig, Purge, Reap, Trim
from raftkv.machines.commands.migration import MigrationCommand
from raftkv.machines.commands.replicated import AdvanceClusterTime, StoreAddresses
from raftkv.machines.commands.transactions import TxnSweep
from raftkv.protocol.errors import RaftKVError

_BACKGROUND: Final = frozenset(
    kind
    for kind in GROUP_COMMANDS.kinds.values()
    if issubclass(
        kind,
        (MigrationCommand, ApplyConfig, DeleteSlice, AdvanceClusterTime, StoreAddresses, Purge, Reap, Trim, TxnSweep),
    )
)
"""The frequent commands that are background or bulk work. Their latency is not that of clients."""


@final
class ShardKvWritePolicy(WritePolicy):
    """Protects the disk reserve. While the group may have retention rules, it also limits and timestamps each entry.

    `between_terms` screens the commands while no leader term's `DiskReserve` does.
    """

    def __init__(self, clock: EntryClock, budget: EntryBudget, between_terms: Screen) -> None:
        super().__init__(_BACKGROUND, between_terms)
        self._clock = clock
        self._budget = budget
        self._between_terms = between_terms

    def admit(self, commands: list[Command]) -> int | RaftKVError:
        return self._budget.admit(commands) if self._clock.may_have_rules() else len(commands)

    def preface(self) -> Command | None:
        return self._clock.now() if self._clock.may_have_rules() else None

    # ---- for the disk reserve

    def begin_screening(self, screen: Screen) -> None:
        self.screen = screen

    def stop_screening(self) -> None:
        self.screen = None

    def term_ended(self) -> None:
        self.screen = self._between_terms
