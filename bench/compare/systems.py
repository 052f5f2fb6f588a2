"""The compared systems: each can be started, paused, resumed, and sent a load at its leader.

All processes listen on loopback. Each server keeps its data in its own subfolder of a common folder.
"""

from __future__ import annotations

import json
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar, cast

from bench.compare.loads import VALUE_BYTES, compile_set_and_wait, h2load, redis_test, set_and_wait
from bench.compare.measurements import Cell, CompareError, Figures, Load, children_cpu_s, cpu_s
from raftkv.protocol.errors import RaftKVError
from tests.ports import free_port
from tests.system.cluster import Cluster
from tests.system.resp import Resp, packed

SETTLE_TIMEOUT_S = 90.0
CALM_S = 1.0
"""So long the same leader must have answered writes before a load begins."""
LOOK_S = 0.1
FILL_BATCH = 500
SAMPLED_KEYS = 20
PROBE_KEY = "probe"


class NotYet(Exception):
    """No leader, or it doesn't answer."""


class System(ABC):
    """Servers, and how to load them. Methods raise CompareError."""

    name: ClassVar[str]
    title: ClassVar[str]
    operations: ClassVar[tuple[str, ...]] = ("put", "get")
    needs: ClassVar[tuple[tuple[str, str], ...]] = ()
    """Programs, and the Debian package that each is in."""

    def __init__(self, folder: Path, keys: int) -> None:
        self.folder = folder
        self.keys = keys
        self._popens: list[subprocess.Popen[bytes]] = []

    @classmethod
    def check(cls) -> None:
        """Raise CompareError if something that must be installed isn't."""
        for program, package in cls.needs:
            if shutil.which(program) is None:
                raise CompareError(f"{program} not found; on Debian and Ubuntu: apt-get install {package}")

    def runs(self, cell: Cell) -> bool:
        return cell.operation in self.operations

    @property
    def pids(self) -> list[int]:
        """All server processes."""
        return [popen.pid for popen in self._popens]

    @abstractmethod
    def start(self) -> None: ...

    def spawn(self, name: str, command: Sequence[str]) -> None:
        """Start a server in a process group of its own."""
        with (self.folder / f"{name}.log").open("wb") as log:
            self._popens.append(
                subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
            )

    def stop(self) -> None:
        """Kill the servers, even if they are paused."""
        for popen in self._popens:
            with suppress(ProcessLookupError):
                os.killpg(popen.pid, signal.SIGKILL)  # also the children that it forked to write a dump
            popen.wait()

    @abstractmethod
    def probe(self) -> str:
        """Write something at the leader and return which one that is. Raise NotYet or OSError."""

    @abstractmethod
    def fill(self) -> None:
        """Give every key that loads read a value."""

    @abstractmethod
    def run(self, leader: str, operation: str, connections: int, requests: int) -> Load:
        """Load the leader, and see that its answers were what they should be."""

    def load(self, leader: str, operation: str, connections: int, requests: int) -> Load:
        try:
            return self.run(leader, operation, connections, requests)
        except subprocess.TimeoutExpired:
            raise CompareError(f"{self.title}: the load generator timed out") from None
        except (OSError, NotYet) as error:
            raise CompareError(f"{self.title}: {error}") from error

    def measured(self, loading: Callable[[], Figures]) -> Load:
        before_s, load_before_s = cpu_s(self.pids), children_cpu_s()
        figures = loading()
        return Load(figures, cpu_s(self.pids) - before_s, children_cpu_s() - load_before_s)

    def signal(self, number: signal.Signals) -> None:
        for pid in self.pids:
            os.kill(pid, number)

    def pause(self) -> None:
        self.signal(signal.SIGSTOP)

    def resume(self) -> None:
        self.signal(signal.SIGCONT)

    def leader(self) -> str:
        """Who leads and takes writes; nothing if nobody does now."""
        try:
            return self.probe()
        except (NotYet, OSError, subprocess.TimeoutExpired):
            return ""

    def settle(self) -> str:
        """Wait until the same leader has answered for some time; return it."""
        deadline_s = time.monotonic() + SETTLE_TIMEOUT_S
        leader, since_s = "", 0.0
        while (now_s := time.monotonic()) < deadline_s:
            found = self.leader()
            if not found or found != leader:
                leader, since_s = found, now_s
            elif now_s >= since_s + CALM_S:
                return leader
            time.sleep(LOOK_S)
        raise CompareError(f"{self.title} has no stable leader after {SETTLE_TIMEOUT_S:g} s{self.last_words()}")

    def last_words(self) -> str:
        """The end of the newest log."""
        logs = sorted(self.folder.rglob("*.log"), key=lambda path: path.stat().st_mtime)
        lines = logs[-1].read_text(errors="replace").splitlines() if logs else []
        return f"; last in {logs[-1].name}: {lines[-1][:300]}" if lines else ""


# ---- those that speak RESP


class RespSystem(System):
    """Loaded by redis-benchmark, over all keys."""

    needs: ClassVar[tuple[tuple[str, str], ...]] = (("redis-benchmark", "redis-tools"),)
    leads: ClassVar[tuple[str, str]] = ("role", "master")
    """What a leader says of itself in INFO."""

    ports: Sequence[int] = ()

    def probe(self) -> str:
        for port in self.ports:
            with suppress(OSError):
                if info_of(port).get(self.leads[0]) == self.leads[1]:
                    (reply,) = resp(port, [("SET", PROBE_KEY, "x")])
                    if reply == b"OK":
                        return str(port)
        raise NotYet("no leader is responding")

    def fill(self) -> None:
        port = int(self.settle())
        for start in range(0, self.keys, FILL_BATCH):
            numbers = range(start, min(self.keys, start + FILL_BATCH))
            commands = [("SET", key_name(number), "f" * VALUE_BYTES) for number in numbers]
            if any(reply != b"OK" for reply in resp(port, commands)):
                raise CompareError(f"{self.title} did not accept the initial values")

    def run(self, leader: str, operation: str, connections: int, requests: int) -> Load:
        port = int(leader)
        before = int(info_of(port)["total_commands_processed"])
        load = self.measured(partial(self.figures, port, operation, connections, requests))
        done = int(info_of(port)["total_commands_processed"]) - before
        if done < requests:
            raise CompareError(f"{self.title} counted {done} commands, expected {requests}")
        some = [("GET", key_name(number)) for number in random.sample(range(self.keys), min(self.keys, SAMPLED_KEYS))]
        if any(not isinstance(value, bytes) or len(value) != VALUE_BYTES for value in resp(port, some)):
            raise CompareError(f"{self.title} does not have the values that were written")
        return load

    def figures(self, port: int, operation: str, connections: int, requests: int) -> Figures:
        return redis_test(port, "set" if operation == "put" else operation, connections, requests, self.keys)


def key_name(number: int) -> str:
    """As redis-benchmark names its keys."""
    return f"key:{number:012}"


def resp(port: int, commands: Sequence[tuple[str, ...]], timeout_s: float = 15.0) -> list[Any]:
    """Send the commands as one pipeline, and return the replies. Raise OSError."""
    with Resp(port, timeout_s) as connection:
        connection.send(b"".join(packed(*command) for command in commands))
        try:
            return [connection.reply() for _ in commands]
        except EOFError:
            raise OSError(f"the server on port {port} closed the connection") from None


def info_of(port: int) -> dict[str, str]:
    """What the server tells of itself. Raise OSError."""
    (reply,) = resp(port, [("INFO",)], timeout_s=3.0)
    if not isinstance(reply, bytes):
        raise OSError(f"unexpected reply to INFO: {reply}")
    return dict(line.split(":", 1) for line in reply.decode().splitlines() if ":" in line)


class RaftKV(RespSystem):
    """One group of three replicas, and its controllers, whose CPU counts too."""

    name = "raftkv"
    title = "RaftKV"
    leads = ("raftkv_state", "leader")

    def __init__(self, folder: Path, keys: int) -> None:
        super().__init__(folder, keys)
        self.cluster = Cluster(folder, groups=1, redis="plain")
        self.ports = [process.redis_port for process in self.cluster.groups[1]]

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self.cluster.processes if process.popen is not None]

    def start(self) -> None:
        try:
            self.cluster.start()
        except (AssertionError, RaftKVError) as error:
            raise CompareError(f"{self.title} failed to start: {error}") from error

    def stop(self) -> None:
        self.cluster.stop()


class Redis(RespSystem):
    """One node that syncs its log before it answers."""

    name = "redis"
    title = "Redis"
    needs = (("redis-server", "redis-server"), *RespSystem.needs)

    def __init__(self, folder: Path, keys: int) -> None:
        super().__init__(folder, keys)
        self.ports = [free_port()]

    def start(self) -> None:
        self.start_node("redis", self.ports[0])

    def start_node(self, name: str, port: int, *options: str) -> None:
        (self.folder / name).mkdir()
        command = [
            "redis-server", "--port", str(port), "--bind", "127.0.0.1", "--dir", str(self.folder / name),
            "--appendonly", "yes", "--appendfsync", "always", "--save", "", "--repl-diskless-sync-delay", "0", *options,
        ]  # fmt: skip
        self.spawn(name, command)


class ReplicatedRedis(Redis):
    """Two such nodes. A put is a SET at the primary, and a WAIT for the replica."""

    name = "redis-wait"
    title = "Redis, WAIT 1"
    needs = (("cc", "gcc"), *Redis.needs)

    def start(self) -> None:
        compile_set_and_wait(self.folder / "set_and_wait")
        super().start()
        self.start_node("replica", free_port(), "--replicaof", "127.0.0.1", str(self.ports[0]))

    def probe(self) -> str:
        if resp(self.ports[0], [("SET", PROBE_KEY, "x"), ("WAIT", "1", "1000")]) != [b"OK", 1]:
            raise NotYet("the replica is not replicating yet")
        return str(self.ports[0])

    def figures(self, port: int, operation: str, connections: int, requests: int) -> Figures:
        if operation == "put":
            return set_and_wait(self.folder / "set_and_wait", port, connections, requests, self.keys)
        return super().figures(port, operation, connections, requests)


class PySyncObj(RespSystem):
    """Three nodes with a synced journal, behind our own small server."""

    name = "pysyncobj"
    title = "PySyncObj"
    options: Sequence[str] = ()

    def __init__(self, folder: Path, keys: int) -> None:
        super().__init__(folder, keys)
        self.ports = [free_port() for _ in range(3)]

    @classmethod
    def check(cls) -> None:
        super().check()
        if find_spec("pysyncobj") is None:
            raise CompareError("PySyncObj is not installed; run pip install 'raftkv[compare]'")

    def start(self) -> None:
        addresses = [f"127.0.0.1:{free_port()}" for _ in self.ports]
        for number, (address, redis_port) in enumerate(zip(addresses, self.ports, strict=True)):
            peers = ",".join(other for other in addresses if other != address)
            folder = self.folder / f"node-{number}"
            folder.mkdir()
            arguments = [address, peers, str(folder), str(redis_port), *self.options]
            self.spawn(f"node-{number}", [sys.executable, "-m", "bench.compare.pysyncobj_node", *arguments])


# ---- etcd


class Etcd(System):
    """Three members, as Debian has them but for addresses and folders; loaded by h2load, each of which has one key."""

    name = "etcd"
    title = "etcd"
    needs: ClassVar[tuple[tuple[str, str], ...]] = (
        ("etcd", "etcd-server"),
        ("etcdctl", "etcd-client"),
        ("h2load", "nghttp2-client"),
    )
    scheme = "http"
    member_options: Sequence[str] = ()
    etcdctl_options: Sequence[str] = ()

    def __init__(self, folder: Path, keys: int) -> None:
        super().__init__(folder, keys)
        self.addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]

    def start(self) -> None:
        peers = {f"member-{number}": f"{self.scheme}://127.0.0.1:{free_port()}" for number in range(3)}
        for (name, peer), address in zip(peers.items(), self.addresses, strict=True):
            command = [
                "etcd", "--name", name, "--data-dir", str(self.folder / name), "--logger", "zap",
                "--log-outputs", "stderr", "--listen-client-urls", f"{self.scheme}://{address}",
                "--advertise-client-urls", f"{self.scheme}://{address}", "--listen-peer-urls", peer,
                "--initial-advertise-peer-urls", peer, "--initial-cluster",
                ",".join(f"{one}={url}" for one, url in peers.items()), *self.member_options,
            ]  # fmt: skip
            if self.scheme == "https":  # or gRPC would go through Go's slower HTTP/2 server
                command += ["--listen-client-http-urls", f"https://127.0.0.1:{free_port()}"]
            self.spawn(name, command)

    def probe(self) -> str:
        for status in self.status():
            header = status["Status"]["header"]
            if header["member_id"] == status["Status"]["leader"]:
                address = str(status["Endpoint"]).removeprefix(f"{self.scheme}://")
                self.etcdctl([address], "put", PROBE_KEY, "x")
                return address
        raise NotYet("etcd has no leader")

    def status(self) -> list[dict[str, Any]]:
        return cast(list[dict[str, Any]], self.etcdctl(self.addresses, "endpoint", "status"))

    def etcdctl(self, addresses: Sequence[str], *arguments: str) -> Any:
        """Return etcdctl's JSON output. Raise NotYet."""
        printed = self.run_etcdctl(addresses, *arguments)
        try:
            return json.loads(printed)
        except ValueError:
            raise NotYet(f"etcdctl printed unexpected output: {printed[-300:]!r}") from None

    def run_etcdctl(self, addresses: Sequence[str], *arguments: str) -> str:
        """Return etcdctl's output. Raise NotYet if it fails."""
        endpoints = ",".join(f"{self.scheme}://{address}" for address in addresses)
        ran = subprocess.run(
            ["etcdctl", "--endpoints", endpoints, "--dial-timeout", "2s", "--command-timeout", "3s", "-w", "json",
             *self.etcdctl_options, *arguments],
            stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=15, check=False,
            env={**os.environ, "ETCDCTL_API": "3"},
        )  # fmt: skip
        if ran.returncode != 0:
            raise NotYet(f"etcdctl: {ran.stderr.strip()[-300:]}")
        return ran.stdout

    def key_names(self) -> list[bytes]:
        return [key_name(number).encode() for number in range(self.keys)]

    def fill(self) -> None:
        leader = self.settle()
        self.load(leader, "put", self.keys, self.keys)

    def run(self, leader: str, operation: str, connections: int, requests: int) -> Load:
        before = self.revision(leader)
        loading = partial(h2load, self.folder, leader, operation, connections, requests, self.key_names())
        load = self.measured(loading)
        written = self.revision(leader) - before
        if written != (requests if operation == "put" else 0):
            raise CompareError(f"etcd's revision increased by {written} after {requests} {operation} requests")
        found = self.etcdctl([leader], "get", key_name(0))
        if len(found.get("kvs", ())) != 1 or len(found["kvs"][0]["value"]) != (VALUE_BYTES + 2) // 3 * 4:  # base64
            raise CompareError("etcd does not have the value that was written")
        return load

    def revision(self, leader: str) -> int:
        (status,) = self.etcdctl([leader], "endpoint", "status")
        return int(status["Status"]["header"]["revision"])


ALL: Sequence[type[System]] = (RaftKV, Etcd, Redis, ReplicatedRedis, PySyncObj)
