"""Real nodes for tests: start and stop them, run the operator's commands, and wait for the reconciler."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from raftkv.cli.ctl.nodes.report import NodeReport, leaders, members
from raftkv.client.admin import nodes as sdk
from raftkv.client.admin.controllers import Controllers
from raftkv.protocol.replies.nodes import NodeSummary, Overview
from tests.cli.clusters import Ran, clean_environment, run
from tests.compiled import DAEMONS_ENVIRONMENT
from tests.ports import free_base_port
from tests.system.cluster import _DAEMON, Process
from tests.waiting import HANG_S, wait_until

POLL_S = 0.5
LOOPBACK = "127.0.4"
ROLES = {"controller", "coordinator", "shardkv"}


class Node(Process):
    """`raftkv node`, in a process group of its own with its daemons. Its log includes theirs."""

    def __init__(self, address: str, join: Sequence[str], folder: Path, options: Sequence[str] = ()) -> None:
        self.host = address.rpartition(":")[0]
        self.environment: dict[str, str] = {}
        super().__init__(self.host, ["node", "--listen", address, "--join", ",".join(join), *options], address, folder)

    def start(self, *, extra: Sequence[str] = ()) -> None:
        assert not self.running, self.name
        self._log_start = len(self.log())
        with self.log_path.open("ab") as log:
            self.popen = subprocess.Popen(
                [*_DAEMON, "-m", "raftkv", *self.arguments, "--data-dir", str(self.data_dir), *extra],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=clean_environment(**DAEMONS_ENVIRONMENT | self.environment),
                start_new_session=True,
            )

    def recent_log(self) -> str:
        """Return the log since the last start."""
        return self.log()[self._log_start :]

    def wait_ready(self) -> None:
        wait_until(lambda: f"raftkv node {self.address} is ready" in self.recent_log() or not self.running, self.log)
        assert self.running, self.recent_log()

    def processes(self) -> dict[int, list[str]]:
        """Return the command lines of the live processes in its session, by PID. They may have outlived the node."""
        found = {}
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if os.getsid(int(path.name)) == self.pid and (command := (path / "cmdline").read_text()):
                    found[int(path.name)] = command.split("\0")
        return found

    def daemons(self) -> set[int]:
        """Return the PIDs of the node's daemons, without their workers."""
        return {pid for pid, command in self.processes().items() if ROLES.intersection(command)}

    def kill_all(self) -> None:
        """Kill the node and its daemons at once, as a power failure does."""
        if self.popen is not None and self.processes():
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
            wait_until(lambda: not self.processes(), lambda: str(self.processes()))
        self.kill()

    def directories(self) -> set[str]:
        """Return the names of the replicas' directories. A name is never reused."""
        return {path.name for path in self.data_dir.iterdir() if path.is_dir()}


class NodeCluster:
    """One node per address. The first `seeds` are in `--join`.

    `environment` is that of the operator's commands, and `login` has the same credentials as arguments for the SDK.
    """

    def __init__(self, folder: Path, addresses: Sequence[str], options: Sequence[str] = (), seeds: int = 3) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.join = list(addresses[:seeds])
        self.nodes = [Node(address, self.join, folder, options) for address in addresses]
        self.environment = {"RAFTKV_CONTROLLERS": ",".join(self.join), "RAFTKV_TIMEOUT": str(HANG_S)}
        self.login: Mapping[str, Any] = {}

    def run(self, program: str, *arguments: str, stdin: bytes = b"", **environment: str) -> Ran:
        return run(program, *arguments, stdin=stdin, timeout_s=5 * HANG_S, **self.environment | environment)

    def ctl(self, *arguments: str) -> str:
        """Run raftkv-ctl, which must succeed, and return its output."""
        ran = self.run("raftkv-ctl", *arguments)
        assert ran.code == 0, ran
        return ran.out.decode()

    def overview(self) -> Overview:
        async def ask() -> Overview:
            async with Controllers(self.join, timeout_s=HANG_S, **self.login) as client:
                return await sdk.overview(client)

        return asyncio.run(ask())

    def wait_for(self, condition: Callable[[Overview], object]) -> Overview:
        """Wait for as long as the controllers keep making decisions, and return the first overview that qualifies."""
        latest = self.overview()

        def has_progressed(revision: int) -> bool:
            nonlocal latest
            latest = self.overview()
            return bool(condition(latest)) or latest.revision != revision

        while not condition(latest):
            wait_until(lambda was=latest.revision: has_progressed(was), lambda: shown(latest), POLL_S)
        return latest

    def wait_redundant(self) -> Overview:
        return self.wait_for(self.is_redundant)

    def wait_balanced(self) -> Overview:
        """Wait until no work is left, and the running nodes' counts of replicas and leaders differ by at most one."""

        def is_balanced(overview: Overview) -> bool:
            if not self.is_redundant(overview) or overview.waits or not overview.is_scaled:
                return False
            up = [each for each in overview.nodes if each.state == "up"]
            return all(max(map(count, up)) - min(map(count, up)) <= 1 for count in (replicas, leaders))

        return self.wait_for(is_balanced)

    def is_redundant(self, overview: Overview) -> bool:
        """Whether exactly the running nodes are up, and every group has all its replicas on them, and healthy."""
        up = {each.node.address for each in overview.nodes if each.state == "up"}
        return (
            up == {node.address for node in self.nodes if node.running}
            and all(group.healthy == overview.policy.replicas for group in overview.groups)
            and all(each.state in ("leader", "follower") for node in overview.nodes for each in members(node))
        )

    def directories(self) -> dict[str, set[str]]:
        return {node.address: node.directories() for node in self.nodes if node.data_dir.exists()}

    def check_logs(self) -> None:
        for node in self.nodes:
            assert "Traceback" not in node.log() and "bug in raftkv" not in node.log(), f"see {node.log_path}"


def replicas(node: NodeSummary) -> int:
    return len(members(node))


def summary_of(node: Node, overview: Overview) -> NodeSummary:
    """After a disk was replaced, the dead node has the same address; prefer the one that is up."""
    return min(
        (each for each in overview.nodes if each.node.address == node.address), key=lambda each: each.state != "up"
    )


def shown(overview: Overview) -> str:
    return "\n".join(NodeReport(overview).lines())


def loopback_addresses(count: int, first: int = 1) -> list[str]:
    """Each loopback address counts as a host of its own."""
    port = free_base_port()
    return [f"{LOOPBACK}.{number}:{port}" for number in range(first, first + count)]


def start(*nodes: Node) -> None:
    for node in nodes:
        node.start()
    for node in nodes:
        node.wait_ready()


@contextmanager
def supervised(cluster: NodeCluster) -> Iterator[NodeCluster]:
    """Kill all processes at the end. Print the logs after a failure, and fail if one has a traceback."""
    try:
        yield cluster
        cluster.check_logs()
    except BaseException:
        for node in cluster.nodes:
            print(f"--- {node.log_path} (running: {node.running})\n{node.log()[-3000:]}")
        raise
    finally:
        for node in cluster.nodes:
            node.kill_all()
