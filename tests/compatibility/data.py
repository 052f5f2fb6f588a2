"""The recordings, data/RELEASE-KIND.tar.xz: data directories that a release left behind. `make_data.py` records them.

    killed    the directory of `raftkv local`, after SIGKILL
    node      the directory of a `raftkv node` with authentication on, after SIGKILL
    stopped   the directory of `raftkv local`, after `down`

Each has a file with what that release itself reported of its contents. The recorder imports this module with the old
release's package and the tests with today's, so it may use only what all releases have.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from raftkv.client.blocking.clients import SyncControllers, SyncRaftKV
from raftkv.protocol.errors import RaftKVError
from tests.compatibility.archives import unpack_all
from tests.system.resp import Resp
from tests.waiting import HANG_S, wait_until

FOLDER = Path(__file__).parent / "data"
EXPECTED_FILE = "expected.json"
RECORDINGS = sorted(path.name.removesuffix(".tar.xz") for path in FOLDER.glob("*.tar.xz"))
KILLED = [name for name in RECORDINGS if not name.endswith("-stopped")]

BASE_PORT = 32_600
BASE_PORTS = {"0.1.0-stopped": 32_000, "0.1.0-killed": 32_200, "script": 32_400}
"""A cluster's addresses are in its data, or in what a script prints. Recordings that aren't listed share BASE_PORT.
Nothing else takes ports from 32,000 to 32,767: `raftkv local` chooses lower ones, the other tests those below 20,000,
and Linux gives out higher ones."""
_CLAIM_PORT = 9
"""One of the cluster's block that none of its processes has."""
_NODE_PORT = 10
_NODE_REDIS_PORT = 8

SEED = 1
"""Determines the ID of the client of `LAST_WRITE`. A new client with this seed resends that request."""
LAST_WRITE = (b"retried", b"once")
"""The arguments of an append."""


def base_port_of(name: str) -> int:
    return BASE_PORTS.get(name, BASE_PORT)


@contextmanager
def claimed(name: str) -> Iterator[None]:
    """Wait until no other test run on this machine uses these ports. The kernel frees the port in any case."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as claim:
        while True:
            try:
                claim.bind(("127.0.0.1", base_port_of(name) + _CLAIM_PORT))
                break
            except OSError:
                time.sleep(0.2)
        yield


def unpack(name: str, folder: Path) -> dict[str, Any]:
    """Put the recording into `folder`, and return what is expected of it."""
    with tarfile.open(FOLDER / f"{name}.tar.xz") as files:
        unpack_all(files, folder)
    expected: dict[str, Any] = json.loads((folder / EXPECTED_FILE).read_text())
    return expected


def as_json(value: Any) -> Any:
    """Return the value as the expected file stores it. Bytes become text in which each character is a byte."""
    return json.loads(json.dumps(value, default=lambda data: data.decode("latin-1")))


def stored(kv: SyncRaftKV) -> list[list[Any]]:
    """Return [key, value, version] of every key."""
    return as_json([[key, found.value, found.version] for key, found in kv.scan()])


class RecordedCluster:
    """The cluster of a recording, in `folder`. It runs the release that this process's environment selects."""

    def __init__(self, name: str, folder: Path) -> None:
        self.name = name
        self.folder = folder
        self.is_node = name.endswith("-node")
        self.base_port = base_port_of(name)
        ports = [_NODE_PORT] if self.is_node else range(3)
        self.controllers = [f"127.0.0.1:{self.base_port + port}" for port in ports]
        self.login = {"cluster_key": str(folder / "key")} if self.is_node else {}
        settings = {"controllers": ",".join(self.controllers), "timeout": HANG_S, "up_timeout": HANG_S, **self.login}
        self.environment = os.environ | {f"RAFTKV_{name.upper()}": str(value) for name, value in settings.items()}
        self._children: list[subprocess.Popen[bytes]] = []

    def attempt(self, *arguments: str, stdin: str = "", **environment: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "raftkv", *arguments]
        environment = self.environment | environment
        return subprocess.run(command, env=environment, input=stdin, capture_output=True, text=True, check=False)

    def run(self, *arguments: str, stdin: str = "", **environment: str) -> str:
        """Run a `raftkv` command that must succeed, and return its output."""
        ran = self.attempt(*arguments, stdin=stdin, **environment)
        assert ran.returncode == 0, ran
        return ran.stdout

    def start(self, *options: str, **environment: str) -> None:
        if self.is_node:
            [address] = self.controllers
            options += ("--listen", address, "--join", address, "--data-dir", str(self.folder / "node"))
            options += ("--redis-listen", f"127.0.0.1:{self.base_port + _NODE_REDIS_PORT}")
            self.spawn("node", [sys.executable, "-m", "raftkv", "node", *options], **environment)
        else:
            self.run("local", "up", "--data-dir", str(self.folder), *options, **environment)

    def spawn(self, name: str, command: list[str], **environment: str) -> subprocess.Popen[bytes]:
        log_path = self.folder / "logs" / f"{name}.log"
        log_path.parent.mkdir(exist_ok=True)
        with log_path.open("ab") as log:
            environment = self.environment | environment
            child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment)
        self._children.append(child)
        return child

    def processes(self) -> dict[int, list[str]]:
        """Return the arguments of the node and the daemons that have their data in the folder, by PID."""
        found = {}
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with suppress(OSError):
                command = os.fsdecode(path.read_bytes()).replace("=", "\0")
                if f"\0--data-dir\0{self.folder}/" in command:
                    found[int(path.parent.name)] = command.split("\0")
        return found

    def kill(self) -> None:
        """Send SIGKILL to all processes. They are paused first, so that none reacts to the end of another."""

        def is_over() -> bool:
            pids = self.processes()
            for number in (signal.SIGSTOP, signal.SIGKILL):
                for pid in pids:
                    with suppress(ProcessLookupError):
                        os.kill(pid, number)
            return not pids

        wait_until(is_over)
        while self._children:
            child = self._children.pop()
            child.kill()
            child.wait()

    def client(self, **options: Any) -> SyncRaftKV:
        return SyncRaftKV(self.controllers, timeout_s=HANG_S, **self.login, **options)

    def admin(self) -> SyncControllers:
        return SyncControllers(self.controllers, timeout_s=HANG_S, **self.login)

    def reports(self) -> list[dict[str, Any]]:
        """Return the status of every running daemon."""
        daemons = [arguments for arguments in self.processes().values() if "--id" in arguments]
        with self.admin() as admin:

            def status_of(address: str) -> dict[str, Any] | None:
                with suppress(RaftKVError):
                    return admin.status_of(address)

            return [wait_until(partial(status_of, each[each.index("--listen") + 1])) for each in daemons]

    def wait_for_version(self, number: int) -> None:
        """Wait until every running daemon reports this cluster version."""

        def versions() -> set[int]:
            return {report["level"] for report in self.reports()}

        wait_until(lambda: versions() == {number}, versions, pause_s=0.2)

    def redis_port(self) -> int:
        if self.is_node:
            return self.base_port + _NODE_REDIS_PORT
        processes = json.loads((self.folder / "cluster.json").read_text())["processes"]
        return next(int(each["redis"].rpartition(":")[2]) for each in processes if each["redis"])

    def node_table(self) -> dict[str, Any]:
        """Return the policy, and the replicas' directories. A replica that was rebuilt would have another one."""
        report = json.loads(self.run("ctl", "nodes", "-o", "json"))
        directories = sorted(path.name for path in (self.folder / "node").iterdir() if path.is_dir())
        policy = {name: report[name] for name in ("scale", "replicas", "repair", "repair_after_s")}
        return {**policy, "directories": directories}


def ask_all(redis: Resp, commands: list[str]) -> list[list[Any]]:
    """Return [command, reply] for each of the commands."""
    return as_json([[command, redis.ask(*command.split())] for command in commands])
