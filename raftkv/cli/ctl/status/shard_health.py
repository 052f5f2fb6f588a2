"""The shard and migration rows of `Status`, from the replies of the groups' leaders."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from raftkv.cli.ctl.status.health import MoveHealth, ShardHealth
from raftkv.protocol.replies.restores import CLOSED

if TYPE_CHECKING:
    from raftkv.client.admin.status import Answers
    from raftkv.machines.shard_map import ShardMap
    from raftkv.protocol.replies.status import MoveStatus, StatusReply

RESTORING = f"{CLOSED}: after a break the same `raftkv-ctl Restore` goes on, and `Restore --cancel` gives it up"


def move_of(row: MoveStatus) -> MoveHealth:
    """Return a migration as its destination reports it."""
    return MoveHealth(
        int(row["shard"]),
        int(row["from"]),
        int(row["to"]),
        int(row["config_num"]),
        str(row["phase"]),
        int(row["bytes"]),
        float(row["age_s"]),
        None if row["waits_for"] is None else str(row["waits_for"]),
        None if row["slowed_by"] is None else str(row["slowed_by"]),
        int(row["bytes_per_s"]),
    )


def estimates_of(answers: Answers) -> dict[int, int]:
    """Return the size of each migrating shard whose source reports an estimate."""
    return {
        int(shard): int(size_bytes)
        for answer in answers.values()
        if answer is not None
        for shard, size_bytes in answer.get("outgoing", ())
    }


def moves_of(leaders: Mapping[int, StatusReply], problems: list[str]) -> list[MoveHealth]:
    """Return the migrations that the leaders report, sorted by shard. Blocked ones are added to `problems`."""
    moves = [move_of(row) for answer in leaders.values() for row in answer.get("migrations", ())]
    moves.sort(key=lambda move: (move.shard, move.config_number))
    for move in moves:
        if move.waits_for is not None:
            what = "the release of shard" if move.phase == "release" else "shard"
            source = "" if move.source < 0 else f"from group {move.source} "
            problems.append(f"{what} {move.shard}, on its way {source}to group {move.target}, waits: {move.waits_for}")
    return moves


def shards_of(
    shard_map: ShardMap, leaders: Mapping[int, StatusReply], moves: Sequence[MoveHealth], problems: list[str]
) -> list[ShardHealth]:
    """Return each shard's owner and its state there, and add unhealthy shards to `problems`.

    A shard that is being copied is healthy, because its source serves it. `moves_of` reports blocked migrations.
    """
    moving = {(move.shard, move.target): move.phase for move in moves if move.phase != "release"}
    states = {gid: {int(shard): str(state).lower() for shard, state in each["shards"]} for gid, each in leaders.items()}
    shards = []
    for shard, gid in enumerate(shard_map.owners):
        if gid == 0:
            state = "no owner"
            if shard_map.groups:
                problems.append(f"shard {shard} has no owner")
        elif (shard, gid) in moving:
            state = "waiting" if moving[shard, gid] == "waiting" else "arriving"
        elif gid not in states:
            state = "unknown"
        else:
            state = states[gid].get(shard, "absent")
            if state != "serving" and not (state == "restoring" and RESTORING in problems):
                problems.append(f"shard {shard} is {state} at its owner, group {gid}")
        shards.append(ShardHealth(shard, gid, state))
    return shards
