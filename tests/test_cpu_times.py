"""The clock of `--cpu-times` counts the processes that a test starts."""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing

import pytest

from tests import cpu_times

WORK = "import time\nwhile time.process_time() < 0.05: pass\n"
COUNTED_S_MIN = 0.025
"""Half of the work, because the kernel's clocks differ slightly."""


def test_a_detached_process_counts() -> None:
    with closing(cpu_times.Clock()) as clock:
        if not clock.is_complete:
            pytest.skip("perf_event_open(2) is unavailable")
        detach = "import os\nif os.fork(): os._exit(0)\nos.setsid()\n"
        subprocess.check_output([sys.executable, "-S", "-c", detach + WORK])  # until the orphan closes the pipe
        assert clock.lap_s() > COUNTED_S_MIN


def test_a_child_counts_without_the_task_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cpu_times, "open_task_clock", lambda: None)
    with closing(cpu_times.Clock()) as clock:
        subprocess.run([sys.executable, "-S", "-c", WORK], check=True)
        assert clock.lap_s() > COUNTED_S_MIN
