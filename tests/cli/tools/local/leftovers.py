"""Stand-ins for the processes and logs that a local cluster leaves behind."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from raftkv.cli.tools.local.state import LocalProcess


def sleeper(*words: str) -> subprocess.Popen[bytes]:
    """A process that sleeps under this command line, which it has from the moment that it has run `exec`."""
    process = subprocess.Popen(
        [sys.executable, "-c", "import time; print(flush=True); time.sleep(60)", *words], stdout=subprocess.PIPE
    )
    assert process.stdout is not None
    process.stdout.readline()
    process.stdout.close()
    return process


def leave_log(data_dir: Path, process: LocalProcess) -> None:
    (data_dir / "logs").mkdir(exist_ok=True)
    (data_dir / process.name).mkdir()
    torn = "raftkv x is ready on 127.0.0.1:12026-12-22T19:47:39.671 INFO x: the group is formed, voters [0, 1, 2]"
    lines = ["raftkv x is ready on 127.0.0.1:1", "stopped", f"raftkv x is ready on {process.addr}", "stopped", torn]
    (data_dir / "logs" / f"{process.name}.log").write_text("\n".join(lines))
