"""Limits the old values that one log entry adds to journals, so that applying it takes bounded time and memory.

Say that 60 clients each delete a retained value of 1 MiB. The leader reads the sizes, puts 32 deletions into one entry,
and the others into the next. If one transaction deletes them all, no entry can hold it, so the leader refuses it.

Only the leader may do this, because no command's result may depend on a journal. It knows the applied state, but an
entry is applied after those in flight, so it works with upper bounds:

- A value is at most as large as it is now, or as a command in flight makes it.
- While an entry in flight may add a rule, or comes from an earlier leader, any value may be retained and have 1 MiB.

A command that exceeds the budget by such a bound waits until the log is applied. Only then is it refused.
"""

from __future__ import annotations

import sys
from typing import Final, cast, final

from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.shardkv.effects import EFFECTS, Change, Effect, changes_in, changes_of
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import EXTEND, Clear, PrefixWrite
from raftkv.machines.commands.transactions import TxnDecide
from raftkv.machines.shardkv.changes.journals import is_retained
from raftkv.machines.shardkv.keys.keyspace import locate
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.error_texts import CLEARS_RETAINED, REPLACED_RETAINED
from raftkv.protocol.errors import BadRequest, RaftKVError, TooLarge
from raftkv.protocol.limits import SLICE_BYTES_MAX, VALUE_BYTES_MAX
from raftkv.storage.read_plan import VALUE, ReadPlan

_UNBOUNDED: Final = sys.maxsize >> 8


@final
class _Growth:
    """How the entry at `index` may enlarge values: the largest that it stores in each key, and what it appends."""

    def __init__(self, index: int) -> None:
        self.index = index
        self.stored: dict[bytes, int] = {}
        self.appended: dict[bytes, int] = {}

    def add(self, change: Change) -> None:
        if change.action == EXTEND:
            self.appended[change.key] = self.appended.get(change.key, 0) + change.size_bytes
        elif change.size_bytes > self.stored.get(change.key, 0):
            self.stored[change.key] = change.size_bytes


@final
class EntryBudget:
    """The budget at one replica. The write policy asks it only while the group may have retention rules."""

    def __init__(self, replica: Replica, machine: KvMachine) -> None:
        self._replica = replica
        self._machine = machine
        self._journals = machine.shards.journals
        self._serving = machine.shards.serving
        self._in_flight: list[_Growth] = []
        self._term = 0
        self._uncertain_index = 0
        """Until this entry is applied, the applied state doesn't tell what a command replaces."""
        self._is_prefetching = False
        self._prefetched_count = 0

    def admit(self, commands: list[Command]) -> int | RaftKVError:
        """Return how many of these commands form the next entry, 0 if they must wait, or the refusal of the first."""
        raft, applied_index = self._replica.raft, self._replica.applied_index
        if self._term != raft.term or self._uncertain_index > raft.last_index:
            self._term, self._uncertain_index = raft.term, raft.last_index
        self._in_flight = [each for each in self._in_flight if applied_index < each.index <= raft.last_index]
        is_certain = applied_index >= self._uncertain_index
        if is_certain and not self._is_prefetching and not self._prefetched_count:
            self._prefetch(commands)
        if self._is_prefetching:
            return 0
        count, self._prefetched_count = self._prefetched_count, 0
        return self._fill(commands[:count] or commands, is_certain, reads_sizes=count > 0)

    def _prefetch(self, commands: list[Command]) -> None:
        """Load the replaced values, unless the commands fit whatever their sizes are."""
        rows: list[bytes] = []
        ranges_bytes, bytes_max = 0, self._journals.entry_bytes_max
        for command in commands:
            rows += [locate(self._serving[each.shard], each.key) for each in self._changes(command, True) or []]
            ranges_bytes += self._range_bytes(command, True)
        if len(rows) * VALUE_BYTES_MAX + ranges_bytes > bytes_max:
            self._is_prefetching = True
            self._replica.prefetcher.add(ReadPlan(rows, VALUE, bytes_max), None, 0, self._prefetched, len(commands))

    def _prefetched(self, count: int, _: None) -> None:
        self._is_prefetching, self._prefetched_count = False, count
        self._replica.writes.is_waiting = False
        self._replica.wake()

    def _fill(self, commands: list[Command], is_certain: bool, reads_sizes: bool) -> int | RaftKVError:
        last_index, left_bytes = self._replica.raft.last_index, self._journals.entry_bytes_max
        growth = _Growth(last_index + 1)
        self._in_flight.append(growth)
        for count, command in enumerate(commands):
            changes = self._changes(command, is_certain)
            left_bytes -= _UNBOUNDED if changes is None else self._range_bytes(command, is_certain)
            for change in changes or []:
                if left_bytes < 0:
                    break
                left_bytes -= self._bound(change) if is_certain and reads_sizes else VALUE_BYTES_MAX
                growth.add(change)
            if left_bytes < 0:
                if count or self._replica.applied_index < last_index:
                    return count
                self._uncertain_index = growth.index  # if the command is logged, `growth` is incomplete
                return self._refusal(command) or 1
            if EFFECTS[type(command)] is Effect.ADDS_RULES:
                self._uncertain_index, is_certain = growth.index, False
        return len(commands)

    def _changes(self, command: Command, is_certain: bool) -> list[Change] | None:
        """Return the command's changes of keys that may be retained; None if they aren't known yet."""
        changes = changes_of(command)
        if type(command) is TxnDecide and command.commit:
            for number in command.shards:
                shard = self._serving.get(number)
                prepared = None if shard is None else shard.locks.prepared.get(command.txid)
                if prepared is not None:
                    changes += changes_in(number, prepared.writes)
                elif not is_certain:
                    return None
        return [change for change in changes if not is_certain or self._is_retained(change)]

    def _is_retained(self, change: Change) -> bool:
        shard = self._serving.get(change.shard)
        return shard is not None and change.key.startswith(shard.retained)

    def _bound(self, change: Change) -> int:
        """Return the largest size that the key's value can have when the change is applied.

        It is never 0, because version 5 drops even an empty value once its budget is used up.
        """
        key, appended_bytes = change.key, 0
        size_bytes = self._machine.keyspace.string_bytes(self._replica.store.engine, self._serving[change.shard], key)
        for growth in self._in_flight:
            size_bytes = max(size_bytes, growth.stored.get(key, 0))
            appended_bytes += growth.appended.get(key, 0)
        return min(size_bytes + appended_bytes, VALUE_BYTES_MAX) or 1

    def _range_bytes(self, command: Command, is_certain: bool) -> int:
        """Bound what the deletion of a prefix replaces. A `Clear` would empty the journal, so it never fits."""
        effect = EFFECTS[type(command)]
        if effect is not Effect.DELETES_SLICE and effect is not Effect.DELETES_RANGE:
            return 0
        deletion = cast(PrefixWrite, command)
        shard, spared = self._serving.get(deletion.shard), deletion.spared if type(deletion) is Clear else b""
        if is_certain and (shard is None or not is_retained(shard, deletion.prefix, spared)):
            return 0
        return SLICE_BYTES_MAX + VALUE_BYTES_MAX if effect is Effect.DELETES_SLICE else _UNBOUNDED

    def _refusal(self, command: Command) -> RaftKVError | None:
        """Refuse a command that alone exceeds the budget, unless it is a decision or a retry, which must finish."""
        effect = EFFECTS[type(command)]
        if effect is Effect.DECIDES or self._machine.is_repeated(self._replica.store.engine, command):
            return None
        if effect is Effect.DELETES_RANGE:
            return BadRequest(CLEARS_RETAINED)
        return TooLarge(REPLACED_RETAINED, self._journals.entry_bytes_max)
