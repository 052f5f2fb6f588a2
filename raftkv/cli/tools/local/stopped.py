"""Detects that the local cluster is stopped, so that a user on a terminal needn't wait for the timeout.

In any doubt the cluster counts as running, and the client waits as usual.
"""

from __future__ import annotations

import fcntl
import os
import socket
from collections.abc import Sequence
from pathlib import Path

from raftkv.cli.exit_codes import ExitCode, LocalFailure
from raftkv.cli.output.printers import note
from raftkv.cli.tools.local.state import LOCK_FILE, command_line, is_running, load
from raftkv.client.settings import local_data_dir
from raftkv.protocol.addresses import split_address

STOPPED = "the local cluster is stopped; start it with `raftkv local up`"
_DIRECTORY_VARIABLES = (b"RAFTKV_DATA_DIR", b"XDG_DATA_HOME", b"HOME")


def refuse_if_stopped(controllers: Sequence[str]) -> None:
    """Raise LocalFailure if these are controllers of the local cluster, and it is stopped."""
    if is_stopped(controllers):
        raise LocalFailure(STOPPED, ExitCode.UNAVAILABLE)


def check_one_shot(program: str, controllers: Sequence[str]) -> None:
    """Like `refuse_if_stopped` for a command that was typed. In a script, which may start the cluster, only warn."""
    try:
        is_typed = os.getpgrp() != os.getpgid(os.getppid())  # only an interactive shell makes a group for each job
    except OSError:
        is_typed = False
    if is_typed:
        refuse_if_stopped(controllers)
    elif is_stopped(controllers):
        note(f"{program}: {STOPPED}; waiting for it")


def is_stopped(controllers: Sequence[str]) -> bool:
    """Whether these are controllers of the local cluster, none of its daemons runs, and nothing is starting them."""
    try:
        data_dir = Path(os.path.realpath(Path(local_data_dir()).expanduser()))
        state = load(data_dir)
        if state is None or not controllers or not set(controllers) <= set(state.controllers):
            return False
        if any(is_running(data_dir, process) for process in state.processes) or _is_starting(data_dir):
            return False
        return all(map(_is_refused, controllers))  # the pids mean nothing if the daemons are in another container
    except (OSError, ValueError, RuntimeError):
        return False


def _is_starting(data_dir: Path) -> bool:
    """Whether a `raftkv local` command works on the directory, or is about to, as after `raftkv local up &`."""
    for process in Path("/proc").glob("[0-9]*"):
        words = command_line(int(process.name))
        is_local = "local" in words and Path(words[words.index("local") - 1]).name == "raftkv"
        if is_local and (_has_same_directory(process) or any(word.endswith(str(data_dir)) for word in words)):
            return True
    try:
        with (data_dir / LOCK_FILE).open() as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return not isinstance(error, FileNotFoundError)
    return False


def _has_same_directory(process: Path) -> bool:
    try:
        variables = dict(each.partition(b"=")[::2] for each in (process / "environ").read_bytes().split(b"\0"))
    except OSError:  # it has ended, or belongs to another user
        return False
    return all(variables.get(name) == os.environb.get(name) for name in _DIRECTORY_VARIABLES)


def _is_refused(address: str) -> bool:
    try:
        socket.create_connection(split_address(address), timeout=1).close()
    except ConnectionRefusedError:
        return True
    return False
