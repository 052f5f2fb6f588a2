"""Compare the CPU time of one `raftkv-kv` shell session with that of Python importing asyncio.

    python -m bench.startup

The target ratio is at most 8. Each figure is the minimum of five runs.
"""

from __future__ import annotations

import resource
import subprocess
import sys
from collections.abc import Callable

from bench.common import temporary_cluster
from tests.cli.terminal import Terminal


def cpu_s(act: Callable[[], object]) -> float:
    """Return the CPU time of the processes that `act` starts and waits for."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    act()
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def main() -> None:
    with temporary_cluster(None, replicas=1, controllers=1) as cluster:

        def session() -> None:
            shell = Terminal("raftkv-kv", controllers=cluster.addresses, state_home=cluster.folder)
            shell.ask("get k")
            shell.send("\x04")
            shell.wait_for_end()

        acts = {
            "python": lambda: subprocess.run([sys.executable, "-c", "import asyncio"], check=True),
            "shell session": session,
        }
        costs_s = {name: min(cpu_s(act) for _ in range(5)) for name, act in acts.items()}
    for name, cost_s in costs_s.items():
        print(f"{name:14} {1000 * cost_s:4.0f} ms  × {cost_s / costs_s['python']:.1f}")


if __name__ == "__main__":
    main()
