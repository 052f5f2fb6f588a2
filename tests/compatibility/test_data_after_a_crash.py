"""What each release had stored when it was killed, amid two transactions and a migration, opens whole.

That holds even if the new daemons are killed while they raise their groups to the floor, or if some start late.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Container, Iterable

import pytest

from raftkv.cli.tools.local.cluster import daemon_arguments, require_state
from raftkv.cli.tools.local.state import LocalProcess
from raftkv.daemons.failpoints import FLOOR_NAMES
from raftkv.protocol.cluster_versions import FLOOR, PRESENT
from tests.compatibility.data import KILLED
from tests.compatibility.opened import OpenedCluster, check_upgrade, check_whole, opened, shares_ports
from tests.waiting import wait_until

pytestmark = shares_ports

BELOW_FLOOR = [name for name in KILLED if PRESENT.first.index(name.partition("-")[0]) < FLOOR.number]
CRASHED_IN_CI = ["0.1.0-killed", "0.5.0-node"]
LATE_IN_CI = ["0.3.0-killed"]
"""CI opens each recording once: these in the harder ways, and the others plainly."""


def each_of(names: Iterable[str], *, in_ci: Container[str]) -> pytest.MarkDecorator:
    cases = [pytest.param(name, marks=() if name in in_ci else pytest.mark.release) for name in names]
    return pytest.mark.parametrize("name", cases)


def start_daemons(cluster: OpenedCluster, is_wanted: Callable[[LocalProcess], bool], **environment: str) -> None:
    """Unlike `raftkv local up`, this can omit daemons, and doesn't wait for them."""
    state = require_state(cluster.folder)
    for process in filter(is_wanted, state.processes):
        cluster.spawn(process.name, daemon_arguments(cluster.folder, state, process), **environment)


def crash_at(cluster: OpenedCluster, step: str) -> None:
    """Run the cluster until the step has killed a majority of each group. Then kill the rest."""
    failpoint = {"RAFTKV_FAILPOINTS": f"{step}=crash"}
    if cluster.is_node:
        cluster.start(**failpoint)
        log, daemons = cluster.folder / "logs" / "node.log", len(cluster.expected["nodes"]["directories"])
        last_words = re.compile(rf"^raftkv: .*: failpoint: {step}$", re.MULTILINE)
        wait_until(lambda: len(set(last_words.findall(log.read_text()))) == daemons, pause_s=0.2)
    else:
        start_daemons(cluster, lambda _: True, **failpoint)

        def is_over() -> bool:
            margins: Counter[str] = Counter()
            for log in cluster.folder.glob("logs/*.log"):
                margins[log.stem.rpartition("-")[0]] += 1 if f"failpoint: {step}" in log.read_text() else -1
            return min(margins.values()) > 0

        wait_until(is_over, pause_s=0.2)
    cluster.kill()


@each_of(KILLED, in_ci={*KILLED} - {*CRASHED_IN_CI, *LATE_IN_CI})
def test_directory_opens_whole_at_the_floor_and_can_be_upgraded(name: str) -> None:
    with opened(name) as cluster:
        cluster.start()
        check_whole(cluster)
        check_upgrade(cluster)


@each_of(BELOW_FLOOR, in_ci=CRASHED_IN_CI)
def test_kill_at_each_step_of_the_raise_loses_nothing(name: str) -> None:
    with opened(name) as cluster:
        for step in FLOOR_NAMES:
            crash_at(cluster, step)
        cluster.start()
        check_whole(cluster)
        check_upgrade(cluster)


@each_of([name for name in BELOW_FLOOR if name.endswith("-killed")], in_ci=LATE_IN_CI)
def test_replicas_that_were_dead_during_the_raise_catch_up(name: str) -> None:
    with opened(name) as cluster:
        start_daemons(cluster, lambda process: process.id != 1, RAFTKV_SNAPSHOT_ENTRIES="20")
        check_whole(cluster)
        start_daemons(cluster, lambda process: process.id == 1)
        cluster.wait_for_version(FLOOR.number)
        cluster.run_when_ready("ctl", "verify")
        check_upgrade(cluster)
