"""`python -m bench.age.fast_clock RATE controller …` runs a controller whose cluster time is RATE times as fast.

Sessions and transaction outcomes then expire during a short run. The other daemons are unmodified.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from raftkv.cli.main import raftkv
from raftkv.raft.replication import Replication
from tests.system.cluster import Process


class FastController(Process):
    """Always interpreted, because a compiled class can't be patched."""

    def __init__(self, original: Process, rate: int) -> None:
        super().__init__(original.name, original.arguments, original.address, original.data_dir.parent)
        self._command = [sys.executable, "-m", __name__, str(rate), *self.arguments, "--data-dir", str(self.data_dir)]

    def start(self, **_: object) -> None:
        self._log_start = len(self.log())
        with self.log_path.open("ab") as log:
            self.popen = subprocess.Popen(self._command, cwd=Path(__file__).parents[2], stdout=log, stderr=log)


def main() -> None:
    rate, timestamp_now = int(sys.argv.pop(1)), Replication.timestamp_now

    def faster(self: Replication) -> int:
        gained_ms = (rate - 1) * (self.state.now_ms - self.base_ms) if self.state.role == "leader" else 0
        return max(timestamp_now(self), self.base_timestamp_ms + gained_ms)

    Replication.timestamp_now = faster
    raftkv()


if __name__ == "__main__":
    main()
