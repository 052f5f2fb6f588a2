"""A real, disposable cluster for tests of code that uses raftkv.

    with raftkv.testing.cluster() as cluster, raftkv.connect(cluster.controllers) as kv:
        kv.put("k", "v")

    host    the child process that runs all daemons
    plugin  the pytest fixture `raftkv_cluster`

Every pytest run imports this module through the plugin, so it imports only the standard library. It must never change
the caller's process: no threads, signal handlers, event loops, logging configuration or environment variables.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from shutil import rmtree
from typing import Any

__all__ = ["Cluster", "ClusterError", "cluster"]

TIMEOUT_S = 60.0
"""How long to wait for a reply from the child process. Only a hung cluster takes this long."""
LOG_LINES_SHOWN = 20


class ClusterError(RuntimeError):
    """A test cluster failed to start, or crashed. The message has the reason; a note has the end of the log."""


class Cluster:
    """A running test cluster, as returned by `cluster()`."""

    controllers: tuple[str, ...]
    """The controllers' addresses, as HOST:PORT."""
    redis: str | None
    """The HOST:PORT of a Redis gateway that serves every key; None unless the cluster has `redis=True`."""
    cluster_key: str | None
    """The path of the cluster key, with which a client can create users; None unless the cluster has `auth=True`."""
    pid: int
    """The ID of the process that runs the daemons."""

    def __init__(self, process: subprocess.Popen[bytes], host: socket.socket, log_descriptor: int) -> None:
        self._process = process
        self._host = host
        self._log_descriptor = log_descriptor
        self.pid = process.pid
        addresses = self._receive()
        self.controllers = tuple(addresses["controllers"])
        self.redis = addresses["redis"]
        self.cluster_key = addresses["cluster_key"]

    def __repr__(self) -> str:
        return f"<raftkv test cluster at {','.join(self.controllers)}>"

    def check(self) -> None:
        """Raise ClusterError if the cluster has crashed. In a forked process it never raises."""
        if self._process.poll():  # the child never exits with 0, which is what a fork sees
            raise self._failure()

    def reset(self) -> bool:
        """Delete all keys, retention rules and Redis state. Return False if the next test needs a new cluster instead.

        That is the case after a backup, or a change of the shard map, members, users or authentication mode; while a
        client is blocked, subscribed, waits for a lock or has a transaction with locks; and with more than a few
        thousand keys. Versions don't restart. Raises ClusterError after a crash.
        """
        with suppress(OSError):  # `_receive` reports the reason
            self._host.sendall(b"reset\n")
        return bool(self._receive())

    def _receive(self) -> Any:
        """Return the child's next reply. Raises ClusterError."""
        line = b""
        try:
            with self._host.makefile("rb") as replies, suppress(ConnectionError):
                line = replies.readline()
        except TimeoutError:
            raise self._failure(f"no reply after {TIMEOUT_S:g} s") from None
        if not line:
            raise self._failure()
        return json.loads(line)

    def _failure(self, reason: str | None = None) -> ClusterError:
        """Return the error for a cluster that has failed. The reason defaults to the one that the child has logged."""
        log = os.pread(self._log_descriptor, os.fstat(self._log_descriptor).st_size, 0)
        lines = log.decode(errors="replace").splitlines()[-LOG_LINES_SHOWN:]
        if reason is None:  # the last line, unless it is an ordinary log record: those begin with the date
            is_reason = lines and not lines[-1][:1].isdigit()
            reason = lines[-1].removeprefix("raftkv: ") if is_reason else "its process was killed"
        error = ClusterError(f"the test cluster failed: {reason}")
        if len(lines) > 1:
            error.add_note("\n".join(["The end of its log:", *lines]))
        return error


@contextmanager
def cluster(
    *, groups: int = 2, replicas: int = 1, shards: int = 10, redis: bool = False, auth: bool = False
) -> Iterator[Cluster]:
    """Run an empty cluster for the duration of a `with` block. Starting takes about a second, and blocks.

    The cluster has one controller, one coordinator, and `groups` groups of `replicas` replicas, which serve `shards`
    shards. With `redis` it also accepts Redis clients. With `auth`, authentication is on, and there is no user yet.
    The cluster is at the latest cluster version when the block begins.

    The real daemons run in one child process, on free loopback ports and with their data in a temporary directory.
    RAFTKV_* variables and the settings file are ignored. Process and directory are removed when the block ends or the
    calling process dies. A forked process may use the cluster, and doesn't stop it by leaving the block.

    Raises ValueError for a count below 1, and ClusterError if the cluster fails to start or has crashed by the end of
    the block. It can't start on Python 3.15 or later, which only clients support.
    """
    from raftkv.cli.tools.server_packages import missing_packages

    counts = {"groups": groups, "replicas": replicas, "shards": shards}
    for name, count in counts.items():
        if not isinstance(count, int) or count < 1:
            raise ValueError(f"{name} must be an integer of at least 1, not {count!r}")
    if problem := missing_packages("a test cluster"):
        raise ClusterError(problem)
    owner = os.getpid()
    # The child creates the directory, so that it never exists without a process that will remove it.
    directory = Path(tempfile.gettempdir(), f"raftkv-test-{os.urandom(8).hex()}")
    arguments = json.dumps({"directory": str(directory), "owner": owner, "redis": redis, "auth": auth, **counts})
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTKV_")}
    ours, theirs = socket.socketpair()
    with ours, theirs, tempfile.TemporaryFile() as log:
        ours.settimeout(TIMEOUT_S)
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "raftkv.testing.host", arguments],
            stdin=theirs.fileno(),
            stdout=log,
            stderr=log,
            env={**environment, "PYTHONPATH": os.pathsep.join(map(str, sys.path))},
            start_new_session=True,  # Ctrl-C is for the caller, whose cleanup code may still need the cluster
        )
        try:
            theirs.close()
            running = Cluster(process, ours, log.fileno())
            try:
                yield running
            except Exception as error:
                if process.poll() and not isinstance(error, ClusterError):
                    error.add_note(str(running._failure()))
                raise
            running.check()
        finally:
            if os.getpid() == owner:
                process.kill()
                process.wait()
                rmtree(directory, ignore_errors=True)
            else:
                process.poll()  # finds no such child, which avoids a ResourceWarning in the fork
