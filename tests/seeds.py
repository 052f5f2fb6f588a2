"""Which seeds a test runs with. They are fixed, so a run judges the change alone; RAFTKV_SEED moves them."""

import os

import pytest

BASE_SEED = int(os.environ.get("RAFTKV_SEED", "0"))
SHARE = 1 if os.environ.get("SEEDS") == "all" else 8


def some(numbers: range) -> range:
    """Return the first eighth of the seeds, or of the blocks of seeds, but at least one; all with SEEDS=all."""
    return numbers[: max(1, len(numbers) // SHARE)]


def seeds(ci: int, release: int, *, quick: bool = True) -> pytest.MarkDecorator:
    """Run `ci` seeds in CI, and an eighth of `release` more in `make test-release`. `make test` runs the first one if
    the test is `quick`."""
    marks = [
        () if quick else pytest.mark.long,
        *[pytest.mark.long] * (ci - 1),
        *[pytest.mark.release] * (release // SHARE),
    ]
    return pytest.mark.parametrize("seed", [pytest.param(BASE_SEED + n, marks=mark) for n, mark in enumerate(marks)])
