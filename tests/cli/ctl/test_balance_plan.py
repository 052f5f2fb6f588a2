"""The planner of Balance."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence

import pytest

from raftkv.cli.ctl.shards import balance_plan
from raftkv.cli.ctl.shards.balance_plan import Move, plan_moves, totals_of
from raftkv.machines.controller.balance import rebalance
from raftkv.machines.slots import shard_of
from tests.cli.sharded import zipf

GIDS = (1, 2, 3, 4)
OWNERS = rebalance([0] * 32, GIDS)


def weights_of(seed: int) -> list[float]:
    weights = [0.0] * 32
    for tag, weight in zipf(seed).items():
        weights[shard_of(tag, 32)] += weight
    return weights


def after(moves: Sequence[Move], owners: Sequence[int] = OWNERS) -> list[int]:
    moved = list(owners)
    for shard, source, target in moves:
        assert moved[shard] == source
        moved[shard] = target
    return moved


def busiest(owners: Sequence[int], weights: Sequence[float]) -> float:
    return max(totals_of(owners, GIDS, weights).values()) * len(GIDS) / sum(weights)


@pytest.mark.long
def test_zipf_tags_are_balanced_as_far_as_possible_in_one_run() -> None:
    for seed in range(100):
        weights = weights_of(seed)
        bound = max(1, (max(weights) + sum(sorted(weights)[:7])) * len(GIDS) / sum(weights))
        moves = plan_moves(OWNERS, GIDS, weights)
        owners = after(moves)
        assert busiest(owners, weights) <= (1.15 if bound <= 1.15 else bound / 0.95), seed
        assert plan_moves(owners, GIDS, weights) == []
        assert list(rebalance(owners, GIDS)) == owners, "the next Join or Leave would undo the plan"
        for length in range(len(moves)):
            assert set(Counter(after(moves[:length])).values()) <= {7, 8, 9}


@pytest.mark.long
def test_sampling_noise_causes_no_moves_after_a_first_run() -> None:
    for seed in range(50):
        rng, weights = random.Random(seed), weights_of(seed)
        means = [40_000 * weight / sum(weights) for weight in weights]
        first, second = ([round(rng.gauss(mean, mean**0.5)) for mean in means] for _ in range(2))
        owners = after(plan_moves(OWNERS, GIDS, first, is_sampled=True))
        assert plan_moves(owners, GIDS, second, is_sampled=True) == [], seed


def test_a_small_sample_needs_a_larger_gain() -> None:
    owners, counts = [1, 1, 2, 2], [60, 60, 30, 30]
    assert plan_moves(owners, [1, 2], counts, is_sampled=True) == []
    assert len(plan_moves(owners, [1, 2], [100 * each for each in counts], is_sampled=True)) == 2


def test_two_equally_busy_groups_are_both_relieved() -> None:
    owners, weights = [1, 1, 2, 2, 3, 3, 4, 4], [9, 9, 9, 9, 1, 1, 1, 1]
    assert busiest(after(plan_moves(owners, GIDS, weights), owners), weights) == 1


def test_a_small_gain_moves_nothing() -> None:
    assert plan_moves([1, 1, 2, 2], [1, 2], [100, 3, 1, 1]) == []
    assert plan_moves([1, 1, 2, 2], [1, 2], [54, 54, 46, 46]) == []
    assert plan_moves([1, 1, 2, 2], [1, 2], [0, 0, 0, 0]) == []


def test_the_search_ends_soon_if_one_shard_exceeds_a_groups_share(monkeypatch) -> None:
    rng, gids, steps, swaps = random.Random(1), range(1, 21), [], balance_plan._swaps
    monkeypatch.setattr(balance_plan, "_swaps", lambda *args: (steps.append(1), swaps(*args))[1])
    assert plan_moves(rebalance([0] * 400, gids), gids, [1e6, *(rng.random() for _ in range(399))]) == []
    assert len(steps) < 300


def test_an_interrupted_swap_is_completed_with_one_move() -> None:
    assert plan_moves([2, 1, 2, 2], [1, 2], [9, 9, 4, 4]) == [Move(2, 2, 1)]
