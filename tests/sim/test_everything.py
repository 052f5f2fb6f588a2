"""The checks of one feature hold in the rare states that another feature causes in the scenario `everything`."""

from dataclasses import replace

import pytest

from raftkv.sim.process import rows_under
from raftkv.sim.run import run_seed
from raftkv.sim.watch import writers
from raftkv.storage.disk import OsDisk
from raftkv.storage.engine import Overlay
from raftkv.storage.errors import EngineFailed
from raftkv.storage.memory import MemoryEngine
from tests.sim.queue_ablations import BACKED_UP, REQUEUED, WATCHED, WATCHES, many_requeues


def test_checkers_read_a_bad_block_and_leave_it_damaged(tmp_path):
    engine = MemoryEngine(OsDisk(), str(tmp_path))
    engine.write({b"sa": b"1", b"sb": b"2"})
    engine.bad_block = (b"sa", b"sb")
    assert rows_under(engine, b"s") == rows_under(Overlay(engine), b"s") == {b"a": b"1", b"b": b"2"}
    with pytest.raises(EngineFailed):
        engine.get(b"sa")


@pytest.mark.release
def test_watchers_get_each_requeue_of_one_command(monkeypatch):
    many_requeues(monkeypatch)
    report = run_seed(3, replace(REQUEUED, watch=WATCHED.watch))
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
