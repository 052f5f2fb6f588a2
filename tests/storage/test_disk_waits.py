"""An engine is cold while its reads wait for the disk for more than a share of the time."""

import pytest

from raftkv.storage import disk_waits
from raftkv.storage.disk_waits import BLOCKED_SHARE, WARM_AFTER_READS, DiskWaits


class Loop:
    def __init__(self):
        self.now_s = 0.0
        self.waits = DiskWaits(lambda: self.now_s)

    def run(self, seconds, read_s, every=1):
        """Request a row every 100 µs, of which one in `every` needs the disk. Return the share of blocked time."""
        end_s, blocked_s, count = self.now_s + seconds, 0.0, 0
        while self.now_s < end_s:
            self.now_s, count = self.now_s + 0.0001, count + 1
            if self.waits.may_block() and read_s and not count % every:
                self.now_s, blocked_s = self.now_s + read_s, blocked_s + read_s
                self.waits.note_wait(read_s)
        return blocked_s / seconds


@pytest.mark.parametrize(("read_s", "every"), [(0.0002, 1), (0.001, 1), (0.01, 1), (0.001, 50)])
def test_a_slow_disk_blocks_the_loop_only_for_its_share(read_s, every):
    loop = Loop()
    assert loop.run(10, read_s, every) == pytest.approx(BLOCKED_SHARE, rel=0.15)
    assert loop.waits.is_cold


def test_rare_misses_leave_the_engine_warm():
    loop = Loop()
    assert loop.run(5, 0.001, 1_000) > 0
    assert not loop.waits.is_cold


def test_fast_reads_make_the_engine_warm_again_but_idleness_does_not():
    loop = Loop()
    loop.run(1, 0.01)
    loop.now_s += 3_600
    assert loop.waits.may_block() and loop.waits.is_cold
    loop.run(0.0001 * WARM_AFTER_READS, 0)
    assert not loop.waits.is_cold


@pytest.mark.parametrize("sleeps", [False, True])
def test_a_slow_read_counts_only_if_the_thread_has_slept(sleeps, monkeypatch):
    now_s, slept, waits_s = [0.0], [0], []
    monkeypatch.setattr(disk_waits, "perf_counter", lambda: now_s[0])
    monkeypatch.setattr(disk_waits, "_sleeps", lambda: slept[0])
    waits = DiskWaits()
    waits.on_wait = waits_s.append
    for took_s in [0.0] * 1_000 + [0.5, 0.5]:
        began_s = waits.begin()
        now_s[0] += took_s
        slept[0] += sleeps
        waits.end(began_s)
    assert (waits_s, waits.is_cold) == ([0.5] * sleeps, sleeps), "the first slow read only starts the watch"


def test_preemptions_do_not_prolong_the_watch(monkeypatch):
    now_s, checks = [0.0], []
    monkeypatch.setattr(disk_waits, "perf_counter", lambda: now_s[0])
    monkeypatch.setattr(disk_waits, "_sleeps", lambda: checks.append(1) or 0)
    waits = DiskWaits()
    for took_s in [0.0, 0.5] * (disk_waits.WATCHED_READS // 2) + [0.0] * 100:
        began_s = waits.begin()
        now_s[0] += took_s
        waits.end(began_s)
    assert len(checks) == disk_waits.WATCHED_READS * 3 // 2
