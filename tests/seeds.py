"""How many of their seeds the long tests try: the first eighth, so that CI ends in time, or all with SEEDS=all."""

import os

import pytest

BASE_SEED = int(os.environ.get("RAFTKV_SEED", "0"))
SHARE = 1 if os.environ.get("SEEDS") == "all" else 8


def some(numbers: range) -> range:
    """Return those of the seeds, or of the blocks of seeds, that this run tries: at least one."""
    return numbers[: max(1, len(numbers) // SHARE)]


def seeds(quick: int, long: int) -> pytest.MarkDecorator:
    """So many seeds in every run, and a share of so many more in `make test-all`."""
    first = range(BASE_SEED, BASE_SEED + quick)
    more = range(first.stop, BASE_SEED + max(1, quick + long // SHARE))
    return pytest.mark.parametrize("seed", [*first, *(pytest.param(seed, marks=pytest.mark.long) for seed in more)])
