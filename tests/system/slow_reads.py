"""A model of a slow disk and a small page cache for real daemons. It needs Linux and a C compiler.

Each daemon has a cache of 32 MiB for its table files. A read that misses it takes a fixed time, however many are in
flight. POSIX_FADV_WILLNEED starts reads; the kernel's own read-ahead is not modelled.
"""

from __future__ import annotations

import mmap
import subprocess
from pathlib import Path

LATENCY_US, HUNG_PID, MISSES, HUNG_READS = range(4)


class SlowReads:
    """Builds the model in `folder`. Daemons get it with `environment`."""

    def __init__(self, folder: Path) -> None:
        library, control = folder / "slow_reads.so", folder / "slow_reads.control"
        source = Path(__file__).with_suffix(".c")
        subprocess.run(["cc", "-O1", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
        control.write_bytes(bytes(mmap.PAGESIZE))
        with control.open("r+b") as file:
            self._control = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
        self.environment = {"LD_PRELOAD": str(library), "SLOW_READS_CONTROL": str(control)}

    def set_latency(self, latency_ms: float) -> None:
        """0 switches the model off."""
        self._control[LATENCY_US] = round(1000 * latency_ms)

    def hang(self, pid: int) -> None:
        """Block all table reads of one process, until the next call. 0 is no process."""
        self._control[HUNG_PID] = pid

    @property
    def misses(self) -> int:
        return self._control[MISSES]

    @property
    def hung_reads(self) -> int:
        return self._control[HUNG_READS]
