"""At level 0 the state machines of release 0.1.0 and today's do the same, row for row: replicas of both stay equal."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.compatibility.old_release import ROOT, old_environment
from tests.machines.streams import state_digest

SEEDS = range(100, 130)


@pytest.mark.long
def test_streams_of_commands_leave_the_same_rows() -> None:
    environment = old_environment()
    environment["PYTHONPATH"] = os.pathsep.join([environment["PYTHONPATH"], str(ROOT)])  # the streams are today's
    command = [sys.executable, "-m", "tests.machines.streams", *map(str, SEEDS)]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert done.stdout.split() == [state_digest(seed) for seed in SEEDS]
