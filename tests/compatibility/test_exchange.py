"""Daemons of an earlier release and of the present source, exchanged one at a time under load on the same data; then
either all go back, or an operator raises the cluster's level.

The seed is printed; RAFTKV_CHAOS_SEED repeats one, as far as the machine allows.
"""

from __future__ import annotations

import asyncio
import os
import random
from pathlib import Path
from typing import Literal

import pytest

from tests.chaos.faults import MAP
from tests.chaos.releases import old_release
from tests.chaos.run import Plan, run


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("version", "end", "minutes", "map_changes"),
    [("0.1.0", "back", 0.5, [*MAP]), ("0.1.0", "upgrade", 0.0, []), ("0.2.0", "back", 0.5, [*MAP])],
)
def test_an_exchange_that_ends_with(
    version: str,
    end: Literal["back", "upgrade"],
    minutes: float,
    map_changes: list[str],
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """In an upgrade shards move while the level rises."""
    seed = int(os.environ.get("RAFTKV_CHAOS_SEED") or random.SystemRandom().randrange(1_000_000))
    plan = Plan(
        minutes=minutes,
        seed=seed,
        each=1,
        spares=(),
        network=(),
        map_changes=map_changes,
        old=old_release(version),
        ends=[end],
    )
    lines: list[str] = []
    report = asyncio.run(run(plan, lines.append, tmp_path / "chaos"))
    with capsys.disabled():
        print(f"\n{report}")
    assert not report.problems, "\n".join([*lines, str(report)])
    assert report.operations >= 1_000
    assert report.committed >= 100
    assert report.faults["exchange_stopped"]
    assert report.faults["exchange_killed"]
