"""A stopped local cluster is reported at once on a terminal, and one that is starting is waited for."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv.cli.tools.local.cluster import locked
from raftkv.cli.tools.local.state import LocalProcess, LocalState, save
from raftkv.cli.tools.local.stopped import STOPPED, is_stopped
from tests.cli.clusters import BIN
from tests.cli.screen import Screen


@pytest.fixture
def port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """The port of a stopped cluster's only controller. It is bound, and refuses connections."""
    monkeypatch.setenv("RAFTKV_DATA_DIR", str(tmp_path))
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        save(tmp_path, LocalState(1, 1, 1, 0, [LocalProcess("controller", None, 0, address_of(bound))]))
        yield bound


def address_of(port: socket.socket) -> str:
    return f"127.0.0.1:{port.getsockname()[1]}"


def test_starting_or_listening_cluster_is_not_stopped(port: socket.socket, tmp_path: Path) -> None:
    controllers = [address_of(port)]
    assert is_stopped(controllers)
    assert not is_stopped([*controllers, "other:1"])
    with locked(tmp_path, 1):
        assert not is_stopped(controllers)
    if sys.platform == "linux":  # an `up` that has no lock yet
        command = [sys.executable, "-c", "print(flush=True); input()", "raftkv", "local", "up", str(tmp_path)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as up:
            assert up.stdout is not None and up.stdout.readline()
            assert not is_stopped(controllers)
            up.communicate(b"\n")
    port.listen()
    assert not is_stopped(controllers)


def test_typed_command_fails_at_once(port: socket.socket, tmp_path: Path) -> None:
    screen = Screen("raftkv-kv", "--timeout", "3600", "put", "k", "v", RAFTKV_DATA_DIR=str(tmp_path))
    assert screen.wait_for_end() == 3
    assert " ".join(screen.text.split()) == f"raftkv-kv: Put k: {STOPPED}"


def test_script_on_a_terminal_keeps_waiting(port: socket.socket, tmp_path: Path) -> None:
    screen = Screen("/bin/sh", "-c", f"{BIN}/raftkv-kv --timeout 0.2 get k; exit $?", RAFTKV_DATA_DIR=str(tmp_path))
    assert screen.wait_for_end() == 3
    assert "waiting for it raftkv-kv: Get k: " in " ".join(screen.text.split())


def test_shell_fails_at_once(port: socket.socket, tmp_path: Path) -> None:
    screen = Screen("raftkv-kv", "--timeout", "3600", RAFTKV_DATA_DIR=str(tmp_path), XDG_STATE_HOME=str(tmp_path))
    screen.wait_for(lambda lines: STOPPED in lines and lines[-1].endswith(">"))
    screen.child.send("get k\r")
    screen.wait_for(lambda lines: f"Get k: {STOPPED}" in lines and lines[-1].endswith(">"))
    screen.child.send("\x04")
    assert screen.wait_for_end() == 0
