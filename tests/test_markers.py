"""The marker `cluster` can't be forgotten, and a `smoke` test can't start a cluster of its own."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.parametrize("marks", ["none", pytest.param("smoke", marks=[pytest.mark.cluster, pytest.mark.smoke])])
@pytest.mark.parametrize("command", ["local up", "controller --id 0 --listen 127.0.0.1:1 --peers 0=127.0.0.1:1"])
def test_a_quick_test_starts_no_daemon(command: str, marks: str, tmp_path: Path) -> None:
    with pytest.raises(pytest.fail.Exception, match="needs the marker `cluster`"):
        subprocess.run([sys.executable, "-m", "raftkv", *command.split(), "--data-dir", tmp_path], check=True)
    assert list(tmp_path.iterdir()) == []
