"""Finds, for `Status`, the former owners that still hold the data of migrating shards.

A destination group that is down can't report where its shards are, so earlier configurations determine which groups to
query (`raftkv/client/admin/past_owners.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from raftkv.cli.ctl.status.health import MoveHealth
from raftkv.cli.output.forms import ranges
from raftkv.client.admin.past_owners import LOOK_BACK_MAX, Past

if TYPE_CHECKING:
    from raftkv.client.admin.status import Answers
    from raftkv.machines.shard_map import ShardMap
    from raftkv.protocol.replies.status import StatusReply

HOLDING = ("exporting", "serving")
"""The states in which a group has all data of a shard.

If several groups have it, one that is `serving` takes precedence over one that only keeps it for the next owner.
"""

States = Mapping[int, Mapping[int, str]]
"""The state of each shard in each group that holds it: `states[gid][shard]`, such as `serving`."""


def states_of(groups: Mapping[int, Sequence[str]], answers: Answers) -> dict[int, dict[int, str]]:
    """Return the state of each shard in each group that responds.

    The leader's reply is used. Without a leader, the replica with the highest term and applied index is.
    """
    states = {}
    for gid, addresses in groups.items():
        given = [answer for address in addresses if (answer := answers.get(address)) and answer["gid"] == gid]
        if given:
            best = max(given, key=_rank)
            states[gid] = {int(shard): str(state).lower() for shard, state in best["shards"]}
    return states


def _rank(answer: StatusReply) -> tuple[bool, int, int]:
    return answer["state"] == "leader", answer["term"], answer.get("applied_index", -1)


def holder_of(shard: int, past: Past, states: States) -> int | None:
    """Return the former owner that still serves the shard or keeps it for the next owner; None if none reports it."""
    found = [gid for gid in past.owners[shard] if states.get(gid, {}).get(shard) in HOLDING]
    return max(found, key=lambda gid: HOLDING.index(states[gid][shard]), default=None)


def waiting_moves(
    latest: ShardMap,
    past: Past,
    states: States,
    leading: Iterable[int],
    moves: Sequence[MoveHealth],
    problems: list[str],
) -> list[MoveHealth]:
    """Return a migration for each shard that a former owner still holds and the current owner isn't fetching.

    `states` has all groups that respond, and `leading` the gids of those with a leader. These migrations are added to
    `problems`, and so are the shards that no group is known to hold.
    """
    shown = {(move.shard, move.target) for move in moves}
    lacking = [
        shard
        for shard in past.owners
        if (shard, latest.owner(shard)) not in shown and states.get(latest.owner(shard), {}).get(shard) != "serving"
    ]
    waiting = []
    for shard in lacking:
        holder, owner = holder_of(shard, past, states), latest.owner(shard)
        if holder is not None:
            reason = _reason(owner, states, leading)
            waiting.append(MoveHealth(shard, holder, owner, past.since[shard], "waiting", 0, None, reason))
    _report_waiting(latest, waiting, problems)
    unknown = sorted(set(lacking) - {move.shard for move in waiting})
    _report_unlocated(latest, past, states, unknown, problems)
    return waiting


def _reason(owner: int, states: States, leading: Iterable[int]) -> str:
    if owner not in states:
        return f"group {owner} does not answer"
    if owner not in leading:
        return f"group {owner} has no leader"
    return f"group {owner} has not begun to fetch it"


def _report_waiting(latest: ShardMap, waiting: Sequence[MoveHealth], problems: list[str]) -> None:
    """Add the waiting migrations to `problems`: one line for all with the same groups and the same reason."""
    together: dict[tuple[int, int, str | None], list[int]] = {}
    for move in waiting:
        together.setdefault((move.source, move.target, move.waits_for), []).append(move.shard)
    for (source, target, reason), shards in sorted(together.items()):
        left = "" if source in latest.groups else f"; group {source} has left, but holds what it had: don't stop it"
        its, waits = ("its", "waits") if len(shards) == 1 else ("their", "wait")
        way = f"on {its} way from group {source} to group {target}"
        problems.append(f"{_name(shards)}, {way}, {waits}: {reason}{left}")


def _name(shards: Sequence[int]) -> str:
    return f"shard{'' if len(shards) == 1 else 's'} {ranges(shards)}"


def _report_unlocated(
    latest: ShardMap, past: Past, states: States, unknown: Sequence[int], problems: list[str]
) -> None:
    """Add the shards that no responding group holds to `problems`, with the unresponsive groups that may hold them.

    An unresponsive owner is named first, because it most likely has them.
    """
    together: dict[tuple[int, int], list[int]] = {}
    for shard in unknown:
        silent = next((gid for gid in past.owners[shard] if gid not in states), None)
        if silent is not None:
            owner = latest.owner(shard)
            together.setdefault((0 if owner in states else owner, silent), []).append(shard)
    for (owner, gid), shards in sorted(together.items()):
        if owner:
            why = f"group {owner}, the owner, does not answer; nor does group {gid}, an earlier one that may hold them"
        else:
            why = f"group {gid}, an earlier owner, may hold what is missing, and does not answer"
        problems.append(f"{_name(shards)}: {why}")
    if unknown and not past.is_whole:
        problems.append(
            f"{_name(unknown)}: no group is known to hold what is missing; only the owners of the last {LOOK_BACK_MAX} "
            "configurations were asked"
        )
