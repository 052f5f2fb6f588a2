"""What each command of a group may do to the stored data, as far as a leader can tell before it logs the command.

The leader needs this to limit the old values of an entry, and to refuse commands on a low disk. A command without an
effect in `EFFECTS` fails the import of this module, so that neither can overlook one.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Any, Final, final

from raftkv.machines.codec import GROUP_COMMANDS
from raftkv.machines.commands import keys, maintenance, migration, replicated, transactions
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import CHECK, EXTEND, REMOVE, SET_TTL, STORE
from raftkv.machines.counters import COUNTER_MIN
from raftkv.machines.records import has_operations, value_of
from raftkv.protocol.parts import Write

EDIT: Final = -1
"""The action of operations on a collection, which may replace a string. The other actions are those of a `RunStep`."""
_COUNTER_BYTES_MAX: Final = len(str(COUNTER_MIN))


class Effect(Enum):
    WRITES = auto()
    """It changes the keys that `changes_of` lists, or votes to change them."""
    DECIDES = auto()
    """It may commit the writes of an earlier vote."""
    DELETES_SLICE = auto()
    DELETES_RANGE = auto()
    LOCKS = auto()
    """It stores its keys until their locks are released."""
    LOADS = auto()
    """It fills a closed shard from a backup."""
    ADDS_RULES = auto()
    """It may start a retention rule, or begin to serve a shard that has one."""
    NOTHING = auto()
    """It replaces no live string, and stores only bookkeeping. Or it belongs to a migration, which checks for room."""


@final
class Change:
    """One `action` on a key. `size_bytes` is that of the stored value, or of the appended suffix."""

    def __init__(self, shard: int, key: bytes, action: int, size_bytes: int = 0) -> None:
        self.shard = shard
        self.key = key
        self.action = action
        self.size_bytes = size_bytes


def changes_in(shard: int, writes: list[Write]) -> list[Change]:
    """Return the changes that a transaction makes in one shard."""
    changes: list[Change] = []
    for key, item in writes:
        if item is None:
            changes.append(Change(shard, key, REMOVE))
        elif has_operations(item):
            changes.append(Change(shard, key, EDIT))
        else:
            changes.append(Change(shard, key, STORE, len(value_of(item) or b"")))
    return changes


def _stores(put: keys.Put | keys.PutExpiring | keys.Set | keys.Overwrite) -> list[Change]:
    return [Change(put.shard, put.key, STORE, len(put.value))]


def _swaps(cas: keys.Cas) -> list[Change]:
    return [Change(cas.shard, cas.key, STORE, len(cas.new))]


def _counts(incr: keys.KeyWrite) -> list[Change]:
    return [Change(incr.shard, incr.key, STORE, _COUNTER_BYTES_MAX)]


def _appends(append: keys.Append | keys.AppendIf) -> list[Change]:
    return [Change(append.shard, append.key, EXTEND, len(append.suffix))]


def _expires(expire: keys.ExpireIf) -> list[Change]:
    return [Change(expire.shard, expire.key, SET_TTL)]


def _removes(delete: keys.KeyWrite) -> list[Change]:
    return [Change(delete.shard, delete.key, REMOVE)]


def _edits(operate: keys.Operate) -> list[Change]:
    return [Change(operate.shard, operate.key, EDIT)]


def _runs(run: keys.WriteRun) -> list[Change]:
    return [Change(step.shard, step.key, step.action, len(step.value)) for step in run.steps if step.action != CHECK]


def _commits(command: transactions.WithParts) -> list[Change]:
    return [change for part in command.parts for change in changes_in(part.shard, part.writes)]


_CHANGES: Final[dict[type[Command], Callable[[Any], list[Change]]]] = {
    keys.Put: _stores, keys.PutExpiring: _stores, keys.Set: _stores, keys.Overwrite: _stores, keys.Cas: _swaps,
    keys.Incr: _counts, keys.IncrExpiring: _counts, keys.IncrCapped: _counts, keys.Append: _appends,
    keys.AppendIf: _appends, keys.ExpireIf: _expires, keys.Delete: _removes, keys.DeleteIf: _removes,
    keys.Operate: _edits, keys.WriteRun: _runs, transactions.TxnCommit: _commits, transactions.TxnVote: _commits,
    transactions.TxnPrepare: _commits,
}  # fmt: skip
_ADDING_RULES: Final[tuple[type[Command], ...]] = (
    keys.Retain, migration.ImportInstall, maintenance.RestoreOpen, maintenance.ServeAgain, maintenance.ApplyConfig,
    maintenance.ApplyConfigWithLoss,
)  # fmt: skip
_BOOKKEEPING: Final[tuple[type[Command], ...]] = (
    transactions.TxnResolve, transactions.TxnHeartbeat, transactions.TxnProbe, transactions.TxnAbort,
    transactions.TxnSweep, maintenance.Purge, maintenance.Reap, maintenance.WallTime, maintenance.Trim,
    maintenance.StopServing, maintenance.RestoreClose, replicated.AdvanceClusterTime, replicated.StoreAddresses,
    replicated.UpdateUsers, migration.ImportStart, migration.ImportChunk, migration.RequestHandoff,
    migration.ImportDrop, migration.ImportReleased, migration.ExportList, migration.FreezeShard,
    migration.ExportRelease, keys.SetTrail, keys.TrimTrail, maintenance.RestoreClear,
)  # fmt: skip

EFFECTS: Final[dict[type[Command], Effect]] = {
    **dict.fromkeys(_CHANGES, Effect.WRITES),
    **dict.fromkeys(_ADDING_RULES, Effect.ADDS_RULES),
    **dict.fromkeys(_BOOKKEEPING, Effect.NOTHING),
    transactions.TxnDecide: Effect.DECIDES,
    transactions.TxnLock: Effect.LOCKS,
    keys.DeleteSlice: Effect.DELETES_SLICE,
    keys.Clear: Effect.DELETES_RANGE,
    maintenance.RestoreFill: Effect.LOADS,
    maintenance.RestorePieces: Effect.LOADS,
    maintenance.RestoreRows: Effect.LOADS,
}
assert EFFECTS.keys() == set(GROUP_COMMANDS.kinds.values()), EFFECTS.keys() ^ set(GROUP_COMMANDS.kinds.values())


def changes_of(command: Command) -> list[Change]:
    """Return the changes of a command that writes or votes, if its conditions hold. Other commands have none."""
    list_changes = _CHANGES.get(type(command))
    return [] if list_changes is None else list_changes(command)
