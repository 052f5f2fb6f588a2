"""The checks of one feature hold in the rare states that another feature causes in the scenario `everything`."""

from dataclasses import replace

import pytest

from raftkv.sim.run import run_seed
from raftkv.sim.watch import writers
from tests.sim.queue_ablations import BACKED_UP, REQUEUED, WATCHED, WATCHES, many_requeues


@pytest.mark.release
def test_watchers_get_each_requeue_of_one_command(monkeypatch):
    many_requeues(monkeypatch)
    report = run_seed(1, replace(REQUEUED, watch=WATCHED.watch))
    assert report.passed, report.violations
    assert report.probes["requeue after a timeout"] > 10
    assert report.probes["watch got a collection's operations"] > 10


@pytest.mark.release
def test_a_large_flush_may_abort_an_exec_after_watch(monkeypatch):
    monkeypatch.setattr(writers.Writer, "_put", lambda self, key: self._flush(key))
    scenario = replace(WATCHES, cluster=replace(WATCHES.cluster, shards=1), watch=WATCHED.watch)
    report = run_seed(1, scenario.with_seconds(5))
    assert report.passed, report.violations
    assert report.probes["watch reset by a flush"] > 0


@pytest.mark.release
def test_no_backup_contains_a_corrupt_checkpoint():
    nemesis = replace(BACKED_UP.nemesis, faults={"flipped_snapshot": 1}, every_s=(0.05, 0.05))
    report = run_seed(1, replace(BACKED_UP, nemesis=nemesis))
    assert report.passed, report.violations
    assert report.probes["snapshot damaged"] > 0
    assert report.probes["backup read"] > 0
