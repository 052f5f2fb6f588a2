"""Runs a chaos plan as a test, which fails on any problem."""

import asyncio
from dataclasses import replace

from tests.chaos.run import run
from tests.seeds import BASE_SEED


def run_clean(plan, folder):
    plan = replace(plan, seed=BASE_SEED, operations_min=1_000, committed_min=100)
    report = asyncio.run(run(plan, print, folder / "chaos"))
    print(report)
    assert not report.problems
    assert report.operations >= 1_000 and report.committed >= 100
    return report
