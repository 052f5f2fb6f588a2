"""Selects the *holder* of each shard: the survivor with its newest complete copy.

Survivors stopped at different moments, so two may have a shard, or none. Each migration gives the shard an incarnation
with a higher configuration number. A partial import, or a partial restore, must never be taken for a copy.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import NamedTuple

from raftkv.machines.controller import ShardMapMachine
from raftkv.machines.kv import KvMachine
from raftkv.machines.losses import revision_after
from raftkv.machines.rows import config_key
from raftkv.machines.shard_map import NO_GROUP, ShardMap
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shards import Shard
from raftkv.salvage.survivors import Survivor


class Condition(StrEnum):
    """What is known of the copy of a shard."""

    COMPLETE = "complete"
    """It has every acknowledged write. A shard that was never served is complete, and has no holder."""
    STALE = "stale"
    """It may lack the latest writes."""
    MISSING = "missing"
    OMITTED = "omitted"
    """The operator has selected other shards."""


class Holding(NamedTuple):
    """Where a shard comes from: the survivor of group `gid`, or NO_GROUP. `reason` is set if it isn't complete."""

    condition: Condition
    gid: int = NO_GROUP
    reason: str = ""


class _Held(NamedTuple):
    survivor: Survivor
    machine: KvMachine
    shard: Shard


def holders_of(survivors: Sequence[Survivor]) -> list[Holding]:
    """Return the holder of each shard, by its number. The list is empty if no survivor has a shard map."""
    newest = max(survivors, key=lambda survivor: survivor.config_num)
    if not newest.config_num:
        return []
    latest = _config(newest, newest.config_num)
    groups = {survivor.gid: survivor for survivor in survivors if survivor.role == "shardkv"}
    first = _first_assignments(newest, _restarts(survivors))
    copies: list[list[_Held]] = [[] for _ in latest.owners]
    for survivor in survivors:
        if isinstance(survivor.machine, KvMachine):
            for number, shard in survivor.machine.shards.here.items():
                if number in first and shard.incarnation.config_num >= first[number][0]:
                    copies[number].append(_Held(survivor, survivor.machine, shard))
    return [
        _holding(copies[number], groups) or _absence(copies[number], groups, first.get(number), owner)
        for number, owner in enumerate(latest.owners)
    ]


def _holding(copies: list[_Held], groups: Mapping[int, Survivor]) -> Holding | None:
    whole = [held for held in copies if _defect(held) is None]
    whole = [held for held in whole if not any(_was_taken_back(held, other) for other in whole)]
    if not whole:
        return None
    survivor, machine, shard = max(whole, key=lambda held: held.shard.incarnation)
    if shard.state == ShardState.EXPORTING:
        export = machine.exports.lists[shard.number]
        is_waiting = any(
            held.survivor.gid == export.to_gid
            and held.shard.state == ShardState.IMPORTING
            and held.shard.incarnation.config_num == export.config_num
            for held in copies
        )
        if not (is_waiting and groups[export.to_gid].has_majority):
            return Holding(Condition.STALE, survivor.gid, f"copy from its handoff to group {export.to_gid}")
    if not survivor.has_majority:
        return Holding(Condition.STALE, survivor.gid, "no majority of the group's directories")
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
        and source.shard.revision >= revision_after(held.survivor.map_time_ms)
    )


def _absence(copies: list[_Held], groups: Mapping[int, Survivor], first: tuple[int, int] | None, owner: int) -> Holding:
    """Explain why a shard has no usable copy."""
    if first is None:
        return Holding(Condition.COMPLETE)
    config_num, gid = first
    if gid in groups and groups[gid].has_majority and groups[gid].config_num < config_num:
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


def _first_assignments(newest: Survivor, restarts: Mapping[int, int]) -> dict[int, tuple[int, int]]:
    """Return (configuration, gid) of each shard's first owner since its data was discarded. Older copies are void."""
    first = {}
    for num in range(newest.config_num, 0, -1):
        config = _config(newest, num)
        if config.given_up_ms:
            break
        for number, gid in enumerate(config.owners):
            if gid and num >= restarts.get(number, 0):
                first[number] = num, gid
    return first


def _config(survivor: Survivor, num: int) -> ShardMap:
    encoded = survivor.engine.get(config_key(num))
    assert encoded is not None, f"configuration {num} is missing"
    return ShardMap.decode(encoded)
