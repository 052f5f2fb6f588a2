"""The baseline finds the local cluster that today's `raftkv local` made, and the other way round."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv.cli.ctl.members import ReplicaName
from raftkv.cli.tools.local import notes as local_notes
from raftkv.cli.tools.local.members import new_process
from raftkv.cli.tools.local.state import add_metrics, add_redis, load, new_state, save
from tests.compatibility.old_release import printed_by_baseline

SAVE_AGAIN = """
import sys
from pathlib import Path
from raftkv.cli.tools.local.state import load, save

directory = Path(sys.argv[1])
state = load(directory)
state.processes[0].pid = 42
save(directory, state)
"""


@pytest.mark.long
def test_the_state_file_goes_there_and_back(tmp_path: Path) -> None:
    state = new_state(2, 3, 10, 20_000)
    add_metrics(state)
    add_redis(state)
    new_process(state, ReplicaName("1", 3))
    save(tmp_path, state)
    local_notes.save(tmp_path, {"release": "0.2.0"})
    printed_by_baseline(SAVE_AGAIN, str(tmp_path))
    state.processes[0].pid = 42
    assert load(tmp_path) == state
    assert local_notes.load(tmp_path) == {"release": "0.2.0"}
