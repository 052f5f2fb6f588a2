import asyncio
import sys
import time

import pytest

from raftkv.daemons.process import stalls
from raftkv.daemons.process.stalls import PROBE_S, Times, describe, thread_times, watch
from tests.virtual import run_virtual


def test_only_a_late_probe_is_logged_with_its_causes(caplog):
    samples = iter([Times(0, 0, 0), Times(1.4, 1, 0), Times(5.4, 1.2, 3), Times(5.9, 1.3, 3)])

    async def main():
        watch("replica 0", lambda: next(samples))
        await asyncio.sleep(3.5 * PROBE_S)

    run_virtual(main())
    assert caplog.messages == [
        "replica 0: the event loop stalled for up to 4.0 s: "
        "0.2 s running, 3.0 s waiting for a CPU, 0.8 s blocked or paused"
    ]


def test_without_scheduler_statistics_the_wait_for_a_cpu_is_not_told_apart(monkeypatch, tmp_path):
    monkeypatch.setattr(stalls, "_SCHEDSTAT", tmp_path / "absent")
    before = thread_times()
    after = Times(before.now_s + 3, before.running_s + 1, before.queued_s)
    assert describe(before, after) == "1.0 s running, 2.0 s blocked, paused or waiting for a CPU"


@pytest.mark.skipif(sys.platform != "linux" or not stalls._SCHEDSTAT.exists(), reason="needs scheduler statistics")
def test_sleep_counts_neither_as_running_nor_as_waiting_for_a_cpu():
    before = thread_times()
    time.sleep(0.05)
    after = thread_times()
    took_s, running_s, queued_s = (new - old for new, old in zip(after, before, strict=True))
    assert took_s - running_s - queued_s > 0.02
