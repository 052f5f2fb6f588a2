"""Starts daemons as child processes of the node.

A child's standard input is a Unix socket: the child shuts down when it closes, even if the node is killed. Each byte on
it carries the sockets of the node's Redis address, or none to take them back. The child's standard output carries
`ChildMessage`s, one per line, in base64. It shares the node's standard error.
"""

from __future__ import annotations

import base64
import binascii
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import msgpack

from raftkv.daemons.options import DaemonOptions
from raftkv.node.hangs import Activity, activity_of
from raftkv.protocol.errors import Malformed
from raftkv.protocol.node_records import CONTROLLER
from raftkv.protocol.replies.nodes import ChildMessage, Fault, ReplicaStatus
from raftkv.protocol.typed import unpack

SUPERVISION_VARIABLE: Final = "RAFTKV_SUPERVISION"
STATUS_AGE_S_MAX: Final = 4.0
_READ_BYTES: Final = 1 << 20
_INHERITED: Final = ("RAFTKV_FAILPOINTS", "RAFTKV_TRACEBACK")


class Launcher:
    """`shared_arguments` has, for each role, the command-line options that its daemons inherit from the node."""

    def __init__(self, shared_arguments: dict[str, Sequence[str]]) -> None:
        self._shared_arguments = shared_arguments

    def __call__(self, options: DaemonOptions) -> ChildProcess:
        environment = {
            name: value for name, value in os.environ.items() if not name.startswith("RAFTKV_") or name in _INHERITED
        }
        environment.pop("NOTIFY_SOCKET", None)
        environment |= {"RAFTKV_CONFIG": "", SUPERVISION_VARIABLE: msgpack.packb(options.supervision).hex()}
        # -P keeps the working directory out of the import path.
        command = [sys.executable, "-P", "-m", "raftkv", *_arguments(options), *self._shared_arguments[options.role]]
        ours, theirs = socket.socketpair()
        # Ctrl-C reaches the whole process group, and would abort a child that is starting. The child inherits the mask.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
        try:
            process = subprocess.Popen(command, stdin=theirs.fileno(), stdout=subprocess.PIPE, env=environment)
        except OSError:
            ours.close()
            raise
        finally:
            theirs.close()
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return ChildProcess(process, ours)


def _arguments(options: DaemonOptions) -> list[str]:
    is_controller = options.role == CONTROLLER
    values = {
        "--gid": None if is_controller else options.gid,
        "--id": options.replica,
        "--listen": options.listen,
        "--data-dir": options.data_dir,
        "--peers": ",".join(f"{replica}={address}" for replica, address in options.peers.items()),
        "--controllers": None if is_controller else ",".join(options.controllers),
        "--shards": options.shards if is_controller else None,
        "--metrics-listen": options.metrics_listen,
        "--redis-listen": options.redis_listen,
    }
    return [options.role, *(word for name, value in values.items() if value is not None for word in (name, str(value)))]


class ChildProcess:
    """Reads the pipe only when asked, so that an idle node wakes once a second however many children it has."""

    def __init__(self, process: subprocess.Popen[bytes], its_input: socket.socket) -> None:
        assert process.stdout is not None
        self._process, self._input, self._output = process, its_input, process.stdout
        self._input.setblocking(False)
        os.set_blocking(self._output.fileno(), False)
        self._message = ChildMessage(None)
        self._received_s = 0.0

    def status(self) -> ReplicaStatus | None:
        self._read()
        return self._message.status if time.monotonic() - self._received_s < STATUS_AGE_S_MAX else None

    def outcome(self) -> ChildMessage | None:
        code = self._process.poll()
        if code is None:
            return None
        self._read()
        self._input.close()
        self._output.close()
        if self._message.text:
            return self._message
        how = f"exited with status {code}" if code >= 0 else f"was killed ({signal.strsignal(-code)})"
        return ChildMessage(None, Fault.CRASHED, f"process {self._process.pid} {how}")

    def activity(self) -> Activity | None:
        return activity_of(self._process.pid)

    def lend(self, sockets: Sequence[socket.socket]) -> None:
        with suppress(OSError):  # it has exited; otherwise its status shows that this must be repeated
            if sockets:
                socket.send_fds(self._input, [b"R"], [each.fileno() for each in sockets])
            else:
                self._input.send(b"R")

    def stop(self) -> None:
        self._input.close()

    def kill(self) -> None:
        self._process.kill()

    def _read(self) -> None:
        if self._output.closed:
            return
        with suppress(BlockingIOError):
            for line in reversed(os.read(self._output.fileno(), _READ_BYTES).split()):
                with suppress(Malformed, binascii.Error):
                    self._message, self._received_s = unpack(ChildMessage, base64.b64decode(line)), time.monotonic()
                    return
