"""Plans the moves that even out the groups' weights, which are bytes or requests (decision 0035). Pure functions.

Shards are swapped, so that each group keeps its number of shards: the next Join or Leave would undo anything else.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

TOLERATED = 1.10
"""Nothing moves while the busiest group has at most this multiple of the mean."""
GAIN_MIN = 0.05
GOAL = 1.15
"""A plan must relieve the busiest group by GAIN_MIN, or bring it down to GOAL times the mean."""
SLACK = 1.02
"""The shortest plan within this factor of the best one is chosen."""
DEVIATIONS = 5
"""A gain in sampled requests must exceed this many standard deviations of a group's count."""
CANDIDATES_MAX = 64
TARGETS_MAX = 8
"""These limits on the shards and groups that one step considers keep the search fast with thousands of shards."""
STALL_STEPS_PER_GROUP = 4
STALL_GAIN = 0.001
"""The search ends if so many steps gain less than this, as they do when one shard exceeds a group's share."""


class Move(NamedTuple):
    shard: int
    source: int
    target: int


class _Swap(NamedTuple):
    """Exchanges shard `given` of group `source` for shard `taken` of group `target`, or for none if that is -1.

    `peak` is the greater of the two groups' weights afterwards.
    """

    peak: float
    source: int
    target: int
    given: int
    taken: int


def totals_of(owners: Sequence[int], gids: Iterable[int], weights: Sequence[float]) -> dict[int, float]:
    """Return the weight of each group."""
    totals = dict.fromkeys(sorted(gids), 0.0)
    for gid, weight in zip(owners, weights, strict=True):
        totals[gid] += weight
    return totals


def plan_moves(
    owners: Sequence[int], gids: Sequence[int], weights: Sequence[float], *, is_sampled: bool = False
) -> list[Move]:
    """Return the moves, in the order in which to make them. Planning again from their result yields none.

    `owners` and `weights` are indexed by shard. If `is_sampled`, the weights are counts of random events.
    """
    planned = list(owners)
    while len(gids) > 1 and (better := _improved(planned, gids, weights, is_sampled)) is not None:
        planned = better
    moves = [Move(shard, old, new) for shard, (old, new) in enumerate(zip(owners, planned, strict=True)) if old != new]
    return _in_cycles(sorted(moves, key=lambda move: -weights[move.shard]))


def _improved(
    owners: Sequence[int], gids: Sequence[int], weights: Sequence[float], is_sampled: bool
) -> list[int] | None:
    """Return better owners, or None if the gain isn't worth the migrations."""
    mean = sum(weights) / len(gids)
    totals = totals_of(owners, gids, weights)
    before = max(totals.values())
    if before <= TOLERATED * mean:
        return None
    swaps, peaks = [], [before]
    window = STALL_STEPS_PER_GROUP * len(gids)
    for swap in _search(owners, totals, weights):
        swaps.append(swap)
        peaks.append(max(totals.values()))
        if peaks[-1] <= SLACK * mean or (len(peaks) > window and peaks[-1] > (1 - STALL_GAIN) * peaks[-1 - window]):
            break
    best = peaks[-1]
    reaches_goal = best <= GOAL * mean < before
    if (before - best < GAIN_MIN * before and not reaches_goal) or (
        is_sampled and before - best < DEVIATIONS * before**0.5
    ):
        return None
    enough = min(SLACK * best, GOAL * mean) if reaches_goal else SLACK * best
    planned = list(owners)
    for swap in swaps[: next(length for length, peak in enumerate(peaks) if peak <= enough)]:
        planned[swap.given] = swap.target
        if swap.taken >= 0:
            planned[swap.taken] = swap.source
    return planned


def _search(owners: Sequence[int], totals: dict[int, float], weights: Sequence[float]) -> Iterator[_Swap]:
    """Yield swaps that each bring two groups closer together, and apply them to `totals`.

    Each relieves the busiest group that can be relieved. Relieving another one can make room for the busiest.
    """
    held: dict[int, list[int]] = {gid: [] for gid in totals}
    for shard in sorted(range(len(owners)), key=weights.__getitem__):
        held[owners[shard]].append(shard)
    for _ in owners:
        busiest_first = sorted(totals, key=lambda gid: -totals[gid])
        best = (min(_swaps(gid, held, totals, weights), default=None) for gid in busiest_first)
        swap = next(filter(None, best), None)
        if swap is None:
            return
        for shard, old, new in (Move(swap.given, swap.source, swap.target), Move(swap.taken, swap.target, swap.source)):
            if shard >= 0:
                held[old].remove(shard)
                held[new].insert(bisect_left(held[new], weights[shard], key=weights.__getitem__), shard)
                totals[old] -= weights[shard]
                totals[new] += weights[shard]
        yield swap


def _swaps(
    source: int, held: Mapping[int, list[int]], totals: Mapping[int, float], weights: Sequence[float]
) -> Iterator[_Swap]:
    """Yield the candidates for relieving `source`. `held` has each group's shards, lightest first."""
    stride = -1 - len(held[source]) // CANDIDATES_MAX
    for target in sorted(totals, key=totals.__getitem__)[:TARGETS_MAX]:
        shards = held[target]
        gap = totals[source] - totals[target]
        if gap <= 0:
            continue
        is_short = len(shards) + 1 < len(held[source])  # after a Move, or an interrupted swap
        for given in held[source][::stride]:
            ideal = bisect_left(shards, weights[given] - gap / 2, key=weights.__getitem__)
            for taken in [*shards[max(0, ideal - 1) : ideal + 1], *([-1] if is_short else [])]:
                shifted = weights[given] - (weights[taken] if taken >= 0 else 0)
                if 0 < shifted < gap:
                    yield _Swap(max(totals[source] - shifted, totals[target] + shifted), source, target, given, taken)


def _in_cycles(moves: list[Move]) -> list[Move]:
    """Order the moves so that a group that has received a shard gives one away next, preferably in return."""
    ordered = moves[:1]
    del moves[:1]
    while moves:
        last = ordered[-1]
        ordered.append(min(moves, key=lambda move: (move.source != last.target, move.target != last.source)))
        moves.remove(ordered[-1])
    return ordered
