"""One queue for all kinds of tests, under xdist's `--dist loadgroup`.

Tests with daemons come first, the longest at the front. The long tests without daemons follow, and the quick ones keep
the cores busy at the end. A test with daemons thus meets CPU-bound neighbours only when the workers change over.

While CI's background job builds the compiled package and tests the containers (see `tests/compiled.py`), the workers
take the tests without daemons first.
"""

from __future__ import annotations

from collections import defaultdict

import pytest
from xdist.scheduler import LoadGroupScheduling
from xdist.workermanage import WorkerController

from tests.compiled import is_builder_running

LONGEST = ("tests/compatibility/", "tests/chaos/", "tests/nodes/")
"""Where the tests with daemons take minutes. `--cpu-times` shows the elapsed times."""
DAEMONS = "<daemons>"
"""Part of the name of each group that starts daemons. The scheduler sees only the names of tests and groups."""
QUICK = (3,)
"""The rank of the quick tests without daemons."""
BATCH_SIZE = 25
"""How many quick tests a worker gets at once. That saves messages, and fills a file's caches in fewer workers."""


def order(items: list[pytest.Item]) -> None:
    """Sort the tests into the queue's order, and label those with daemons. A group keeps its own order."""
    units: dict[object, list[pytest.Item]] = defaultdict(list)
    for item in items:
        units[frozenset(mark.args[0] for mark in item.iter_markers("xdist_group")) or item].append(item)
    items.clear()
    for number, unit in enumerate(sorted(units.values(), key=rank)):
        if has_marker(unit, "cluster"):
            for item in unit:
                item.add_marker(pytest.mark.xdist_group(f"{DAEMONS}{number}"))
        elif unit[0] in units and rank(unit) == QUICK:
            unit[0].add_marker(pytest.mark.xdist_group(f"quick{number // BATCH_SIZE}"))
        items += unit


def rank(unit: list[pytest.Item]) -> tuple[int, ...]:
    """Return the sort key of a group or a single test.

    Groups precede single tests. A worker holds up to three tests in advance, so it would otherwise queue a long group
    behind two long tests.
    """
    if not has_marker(unit, "cluster"):
        return (2,) if has_marker(unit, "long") or has_marker(unit, "release") else QUICK
    if "shared_cluster" in getattr(unit[0], "fixturenames", ()):
        return (0,)
    place = next((place for place, prefix in enumerate(LONGEST) if unit[0].nodeid.startswith(prefix)), len(LONGEST))
    return 1, place, len(unit) == 1


def has_marker(unit: list[pytest.Item], name: str) -> bool:
    return any(item.get_closest_marker(name) for item in unit)


class Scheduler(LoadGroupScheduling):
    _defers_daemons = True

    def _assign_work_unit(self, node: WorkerController) -> None:
        self._defers_daemons = self._defers_daemons and is_builder_running()
        if self._defers_daemons and (other := next((name for name in self.workqueue if DAEMONS not in name), None)):
            self.workqueue.move_to_end(other, last=False)
        # After every test, xdist scans all work that it has ever assigned to the worker, which takes quadratic time.
        assigned = self.assigned_work[node]
        for name in [name for name, is_done in assigned.items() if all(is_done.values())]:
            del assigned[name]
        super()._assign_work_unit(node)


def make_scheduler(config: pytest.Config, log: object) -> Scheduler | None:
    return Scheduler(config, log) if config.getoption("dist") == "loadgroup" else None
