"""The demo's temporary directory, and the commands that run in it. It must never touch another cluster.

A separate process cleans up when its input closes, so nothing is left even if the demo is killed. The commands that
start daemons keep that pipe open until they exit.
"""

from __future__ import annotations

import asyncio
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from asyncio.subprocess import PIPE, Process
from contextlib import suppress
from pathlib import Path

from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.tools.local.cluster import kill_processes
from raftkv.cli.tools.local.traces import find_processes

TIMEOUT_S = 120
"""For each command and each wait. Only a cluster that is broken takes this long."""
_SETTLE_S = 0.1
"""A daemon that has just been forked doesn't have its command line yet."""


class Sandbox:
    """`data_dir` is for the cluster. Call `close` at the end, outside the event loop."""

    def __init__(self) -> None:
        self.data_dir = Path(tempfile.mkdtemp(prefix="raftkv-demo-")).resolve()
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTKV_")}
        self._environment |= {"RAFTKV_CONFIG": "", "RAFTKV_DATA_DIR": str(self.data_dir), "RAFTKV_OUTPUT": "table"}
        self._environment |= dict.fromkeys(("RAFTKV_TIMEOUT", "RAFTKV_UP_TIMEOUT"), str(TIMEOUT_S))
        self._children: list[Process] = []
        self._cleaner = subprocess.Popen(
            [sys.executable, "-P", "-m", __name__, self.data_dir],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        )

    async def spawn(self, command: str) -> Process:
        """Start `raftkv`, `raftkv-kv` or `raftkv-ctl` from this installation, with pipes for all three streams."""
        program, *arguments = shlex.split(command)
        assert self._cleaner.stdin is not None
        child = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", *program.split("-"), *arguments),
            stdin=PIPE,
            stdout=PIPE,
            stderr=PIPE,
            env=self._environment,
            start_new_session=True,  # Ctrl-C is for the demo
            pass_fds=[self._cleaner.stdin.fileno()] if program == "raftkv" else [],
        )
        self._children.append(child)
        return child

    async def stop_commands(self) -> None:
        for child in self._children:
            with suppress(ProcessLookupError):
                child.kill()
        for child in self._children:
            await child.wait()

    def close(self) -> None:
        """Wait until the daemons and the directory are gone. Raises LocalFailure."""
        self._cleaner.communicate()
        if self.data_dir.exists():
            advice = f"run `raftkv local down --wipe --data-dir {shlex.quote(str(self.data_dir))}`"
            raise LocalFailure(f"demo: the cluster could not be removed; {advice}")


def _clean_up(data_dir: Path) -> None:
    sys.stdin.buffer.read()
    time.sleep(_SETTLE_S)
    with suppress(LocalFailure, OSError):  # `close` reports it
        kill_processes(data_dir, find_processes(data_dir))
        shutil.rmtree(data_dir)


if __name__ == "__main__":
    _clean_up(Path(sys.argv[1]))
