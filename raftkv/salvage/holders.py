"""Selects the *holder* of each shard: the survivor with its newest complete copy.

Survivors stopped at different moments, so two may have a shard, or none. Each migration gives the shard an incarnation
with a higher configuration number. A partial import, or a partial restore, must never be taken for a copy.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import NamedTuple

from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.revisions import revision_after
from raftkv.machines.rows import config_key
from raftkv.machines.shard_map import NO_GROUP, ShardMap
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.shards import Shard
from raftkv.salvage.survivors import Survivor
from raftkv.salvage.uncertainty import ShardDamage, damage_of


class Condition(StrEnum):
    """What is known of the copy of a shard."""

    COMPLETE = "complete"
    """It has every acknowledged write. A shard that was never served is complete, and has no holder."""
    STALE = "stale"
    """It may lack the latest writes."""
    DAMAGED = "damaged"
    """Some of its rows are lost, and it may lack the latest writes."""
    MISSING = "missing"
    OMITTED = "omitted"
    """The operator has selected other shards."""


class Holding(NamedTuple):
    """Where a shard comes from: the survivor of group `gid`, or NO_GROUP. `reason` is set if it isn't complete."""

    condition: Condition
    gid: int = NO_GROUP
    reason: str = ""
    damage: ShardDamage | None = None


class _Held(NamedTuple):
    survivor: Survivor
    machine: KvMachine
    shard: Shard


class _History:
    """The configurations that `survivors` know, and what follows from them."""

    def __init__(self, survivors: Sequence[Survivor]) -> None:
        self.newest = max(survivors, key=lambda survivor: survivor.config_num)
        self.groups = {survivor.gid: survivor for survivor in survivors if survivor.role == "shardkv"}
        self.controllers = next((survivor for survivor in survivors if survivor.role == "controller"), None)

    def config(self, num: int) -> ShardMap:
        encoded = self.newest.engine.get(config_key(num))
        assert encoded is not None, f"configuration {num} is missing"
        return ShardMap.decode(encoded)

    def has_left(self, gid: int, first: int, last: int) -> bool:
        """Whether one of these configurations lacks a group. Only such a configuration can have declared it lost."""
        return any(gid not in self.config(num).groups for num in range(max(1, first), last + 1))


def holders_of(survivors: Sequence[Survivor]) -> list[Holding]:
    """Return the holder of each shard, by its number. The list is empty if no survivor has a shard map."""
    history = _History(survivors)
    if not history.newest.config_num:
        return []
    latest = history.config(history.newest.config_num)
    first = _first_assignments(history, _restarts(survivors))
    copies: list[list[_Held]] = [[] for _ in latest.owners]
    for survivor in survivors:
        if isinstance(survivor.machine, KvMachine):
            for number, shard in survivor.machine.shards.here.items():
                if number in first and shard.incarnation.config_num >= first[number][0]:
                    copies[number].append(_Held(survivor, survivor.machine, shard))
    return [
        _holding(copies[number], history) or _absence(copies[number], history, first.get(number), owner)
        for number, owner in enumerate(latest.owners)
    ]


def _holding(copies: list[_Held], history: _History) -> Holding | None:
    whole = [held for held in copies if _defect(held) is None]
    whole = [held for held in whole if not any(_was_taken_back(held, other) for other in whole)]
    if not whole:
        return None
    survivor, machine, shard = best = max(whole, key=lambda held: held.shard.incarnation)
    if damage := damage_of(shard, survivor.candidate.copy.holes):
        # Without its metadata, this copy may be a partial import, which its source still has in full.
        other = _holding([held for held in whole if held is not best], history) if damage.metadata else None
        reason = f"the newer copy in group {survivor.gid} is damaged"
        if other and not other.damage:
            return Holding(Condition.STALE, other.gid, reason)
        return Holding(Condition.DAMAGED, survivor.gid, "some rows can't be read", damage)
    if survivor.candidate.copy.is_unordered:
        return Holding(Condition.STALE, survivor.gid, "without a MANIFEST, any value may be an older one")
    if shard.state == ShardState.EXPORTING:
        export = machine.exports.change_lists[shard.number]
        is_waiting = any(
            held.survivor.gid == export.to_gid
            and held.shard.state == ShardState.IMPORTING
            and held.shard.incarnation.config_num == export.config_num
            for held in copies
        )
        if not (is_waiting and history.groups[export.to_gid].has_majority):
            return Holding(Condition.STALE, survivor.gid, f"copy from its handoff to group {export.to_gid}")
    if not survivor.has_majority:
        return Holding(Condition.STALE, survivor.gid, "no majority of the group's directories")
    if _may_be_taken_back(best, history):
        return Holding(Condition.STALE, survivor.gid, "the group has left, and may have been declared lost")
    return Holding(Condition.COMPLETE, survivor.gid)


def _defect(held: _Held) -> str | None:
    gid = held.survivor.gid
    if held.shard.number in held.survivor.unreadable:
        return f"damaged in group {gid}"
    if held.shard.state == ShardState.IMPORTING:
        return f"only partly migrated to group {gid}"
    if held.shard.state == ShardState.RESTORING:
        return f"group {gid} was being restored; use that backup"
    return None


def _was_taken_back(held: _Held, source: _Held) -> bool:
    """Whether `source` has served its older incarnation again, because the group of `held` was declared lost.

    That raises its revision above all earlier ones. Survivors may show this although none has a record of the loss.
    """
    return (
        source.shard.incarnation < held.shard.incarnation
        and source.machine.shards.owner(held.shard.number).since > held.shard.incarnation.config_num
        and source.shard.revision > held.shard.revision
        and source.shard.revision >= revision_after(max(1, held.survivor.cluster_time_ms))
    )


def _may_be_taken_back(held: _Held, history: _History) -> bool:
    """Whether the shard's source may have served its frozen copy again, after a loss that no survivor records."""
    if (held.shard.number, held.shard.incarnation.config_num) not in held.machine.imports.releases:
        return False
    known = max(held.survivor.config_num, history.controllers.config_num if history.controllers else 0)
    return history.has_left(held.survivor.gid, known + 1, history.newest.config_num)


def _absence(copies: list[_Held], history: _History, first: tuple[int, int] | None, owner: int) -> Holding:
    """Explain why a shard has no usable copy."""
    if first is None:
        if history.controllers and history.controllers.has_majority:
            return Holding(Condition.COMPLETE)
        return Holding(Condition.MISSING, reason="all groups had left; no directory of a group that joined later")
    config_num, gid = first
    groups = history.groups
    is_unserved = gid in groups and groups[gid].has_majority and groups[gid].config_num < config_num
    # A group that had left may have been bootstrapped again, and have served the shard from other directories.
    if is_unserved and not history.has_left(gid, groups[gid].config_num, config_num):
        return Holding(Condition.COMPLETE)
    defects = [defect for held in copies if (defect := _defect(held))]
    reason = f"not in the survivor of group {owner}" if owner in groups else f"no directory of group {owner}"
    return Holding(Condition.MISSING, reason="; ".join(defects) or reason)


def _restarts(survivors: Sequence[Survivor]) -> dict[int, int]:
    """Return the configuration that last restarted each shard empty, for the shards that were declared lost."""
    restarts: list[tuple[int, int]] = []
    for survivor in survivors:
        if isinstance(survivor.machine, KvMachine):
            restarts += survivor.machine.shards.began.items()
        elif isinstance(survivor.machine, ShardMapMachine):
            for num in range(1, survivor.config_num + 1):
                loss = survivor.machine.losses(num).loss
                restarts += [(number, num) for number in (loss.shards if loss else ())]
    return dict(sorted(restarts))


def _first_assignments(history: _History, restarts: Mapping[int, int]) -> dict[int, tuple[int, int]]:
    """Return (configuration, gid) of each shard's first owner since its data was discarded. Older copies are void."""
    first = {}
    for num in range(history.newest.config_num, 0, -1):
        config = history.config(num)
        if config.given_up_ms:
            break
        for number, gid in enumerate(config.owners):
            if gid and num >= restarts.get(number, 0):
                first[number] = num, gid
    return first
