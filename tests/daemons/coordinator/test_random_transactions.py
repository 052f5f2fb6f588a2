"""Clients that read lists, append to them and commit, while processes die, links break and shards move.

At the end, each transaction has one outcome, which matches what its client was told; no lock is left; and the reads and
appends are strictly serializable.
"""

from __future__ import annotations

from collections import Counter

import pytest

from tests.daemons.coordinator.random_transactions import (
    run,
)
from tests.seeds import seeds

NAME_BYTES = 16


@seeds(1, 28, quick=False)
def test_transactions_are_strictly_serializable_under_random_faults(seed: int) -> None:
    hits = run(seed)
    assert hits["several: True"] > 10 and hits["one shard: True"] > 10, hits


@pytest.mark.release
def test_the_workload_reaches_aborts_retries_and_unknown_outcomes() -> None:
    hits: Counter[str] = Counter()
    for seed in range(1_000, 1_010):
        hits += run(seed)
    assert all(hits[name] for name in ("several: False", "again", "resolved", "several: None")), hits
