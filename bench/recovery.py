"""Measure the time and the peak memory of salvage and restore, for several amounts of data.

    python -m bench.recovery [--megabytes 100,1000]

For each size, three groups of one replica, which is what one surviving machine holds, are filled with random 1,000-byte
values and killed. Their directories are salvaged, and the backup is restored into two groups of three replicas.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from bench.common import KEY_BYTES, fill, memory_of, parser_of
from tests.compiled import DAEMONS_ENVIRONMENT
from tests.system.cluster import Cluster, running

VALUE_BYTES = 1_000
POLL_S = 0.02


def measure(keys: int, *arguments: object) -> str:
    """Run `raftkv`, which must report so many keys, and describe its time and memory."""
    began_s, peak_kb = time.monotonic(), 0
    with tempfile.TemporaryFile() as output:
        command = [sys.executable, "-m", "raftkv", *map(str, arguments), "-o", "json"]
        with subprocess.Popen(command, stdout=output, env={**os.environ, **DAEMONS_ENVIRONMENT}) as process:
            while process.poll() is None:  # getrusage would include the memory of this process, before the exec
                with suppress(OSError, IndexError):
                    peak_kb = int(re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{process.pid}/status").read_text())[0])
                time.sleep(POLL_S)
        took_s = time.monotonic() - began_s
        output.seek(0)
        if process.returncode or json.load(output)["keys"] != keys:
            sys.exit(f"{arguments[0]} has failed, or lost keys")
    return f"{took_s:.1f} s, {keys * VALUE_BYTES / took_s / 1e6:.1f} MB/s, peak {peak_kb * 1024 / 1e6:.0f} MB"


def recover(folder: Path, megabytes: int) -> None:
    keys = megabytes * 1_000_000 // VALUE_BYTES
    with running(Cluster(folder / "source", groups=3, replicas=1, controllers=1)) as source:
        fill(source, keys, KEY_BYTES, VALUE_BYTES)
        for process in source.processes:
            process.kill()
    salvaged = measure(keys, "salvage", folder / "source", "--to", folder / "backup")
    print(f"{megabytes} MB salvage: {salvaged}", flush=True)
    with running(Cluster(folder / "target", groups=2, shards=16)) as target:
        restored = measure(keys, "ctl", "--controllers", target.addresses, "restore", folder / "backup")
        daemon_mb = max(memory_of(process).peak_mb for process in target.processes)
    print(f"{megabytes} MB restore: {restored}, largest daemon {daemon_mb:.0f} MB", flush=True)


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--megabytes", default="100,1000", help="total sizes of the values")
    arguments = parser.parse_args()
    for megabytes in arguments.megabytes.split(","):
        with tempfile.TemporaryDirectory(dir=arguments.data_dir) as folder:
            recover(Path(folder), int(megabytes))


if __name__ == "__main__":
    main()
