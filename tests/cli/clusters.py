"""Real clusters for the tests, through `raftkv local` as a user would have them."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.ports import free_base_port
from tests.waiting import HANG_S, wait_until

BIN = Path(sys.executable).parent


def clean_environment(**more: str | None) -> dict[str, str]:
    """The environment without settings of raftkv from outside. None unsets a variable."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("RAFTKV_")}
    return {name: value for name, value in {**kept, **more}.items() if value is not None}


@dataclass
class Ran:
    """A finished command."""

    code: int
    out: bytes
    err: str


def run(*arguments: str | bytes, stdin: bytes = b"", timeout_s: float = HANG_S, **environment: str) -> Ran:
    """Run a binary of the venv."""
    program, *rest = arguments
    done = subprocess.run(
        [os.fsencode(BIN / os.fsdecode(program)), *(os.fsencode(argument) for argument in rest)],
        input=stdin,
        capture_output=True,
        env=clean_environment(**environment),
        timeout=timeout_s,
        check=False,
    )
    return Ran(done.returncode, done.stdout, done.stderr.decode())


def until_measured(bench, is_complete=lambda ran: True) -> Ran:
    """Call `bench("--duration", seconds)` with growing durations, because a stall can take up all of a short run.

    Return the first run that is complete or that failed for another reason, or else the last one.
    """
    for duration in ("0.3", "3", "30"):
        ran = bench("--duration", duration)
        if "no request succeeded" not in ran.err and (ran.code or is_complete(ran)):
            break
    return ran


def until_it_works(script: str, environment: dict[str, str]) -> str:
    """Type a command again until it succeeds, as its user would while daemons start; what it prints then."""
    deadline_s = time.monotonic() + HANG_S
    while True:
        done = subprocess.run(["bash", "-c", script], env=environment, capture_output=True, text=True, timeout=HANG_S)
        if done.returncode == 0:
            return done.stdout
        assert time.monotonic() < deadline_s, f"{script}: {done.stdout}{done.stderr}"
        time.sleep(0.5)


@dataclass
class LocalCluster:
    """A cluster in a directory."""

    data_dir: Path
    shape: tuple[str, ...]
    controllers: str = ""

    def up(self) -> Ran:
        """Start it, or what is dead of it."""
        has_ports = "--base-port" in self.shape or any(self.data_dir.glob("*"))
        ports = () if has_ports else ("--base-port", str(free_base_port()))
        ran = run("raftkv", "local", "up", "--data-dir", str(self.data_dir), *self.shape, *ports)
        assert ran.code == 0, ran.err
        self.controllers = ran.out.decode().split()[-1]
        return ran

    def down(self, *options: str) -> Ran:
        """Stop it."""
        return run("raftkv", "local", "down", "--data-dir", str(self.data_dir), *options)

    def status(self) -> dict[str, Any]:
        """The object of `status -o json`."""
        ran = run("raftkv", "local", "status", "--data-dir", str(self.data_dir), "-o", "json")
        assert ran.code == 0, ran.err
        shown: dict[str, Any] = json.loads(ran.out)
        return shown

    def kv(self, *arguments: str | bytes, stdin: bytes = b"") -> Ran:
        """Run raftkv-kv."""
        return run("raftkv-kv", *arguments, stdin=stdin, RAFTKV_CONTROLLERS=self.controllers)

    def ctl(self, *arguments: str | bytes, stdin: bytes = b"") -> Ran:
        """Run raftkv-ctl."""
        return run("raftkv-ctl", *arguments, stdin=stdin, RAFTKV_CONTROLLERS=self.controllers)

    def processes(self, **wanted: Any) -> list[dict[str, Any]]:
        """The processes of `status` with these fields."""
        return [row for row in self.status()["processes"] if wanted.items() <= row.items()]

    def leader(self, **wanted: Any) -> dict[str, Any]:
        """Wait until a process with these fields leads, and return it."""
        return wait_until(lambda: self.processes(state="leader", **wanted))[0]

    def wait_healthy(self) -> None:
        wait_until(lambda: self.ctl("status").code == 0, lambda: self.ctl("status").out.decode())

    def kill(self, process: dict[str, Any], number: signal.Signals = signal.SIGKILL) -> None:
        """Signal one process of this cluster."""
        os.kill(process["pid"], number)


@contextmanager
def local_up(data_dir: Path, *shape: str) -> Iterator[LocalCluster]:
    """Start a cluster with these options of `raftkv local up`, and remove it at the end."""
    cluster = LocalCluster(data_dir, shape)
    try:
        cluster.up()
        yield cluster
    finally:
        cluster.down("--wipe")
