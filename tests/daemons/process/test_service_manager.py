"""What a service manager hears of a daemon, and that no socket of one can hurt it."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable
from pathlib import Path

import pytest

from raftkv.daemons.process import service_manager
from raftkv.daemons.process.service_manager import ServiceManager
from tests.virtual import run_virtual


@pytest.fixture(autouse=True)
def looks_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service_manager, "INTERVAL_S", 0.01)


def listening(address: str | bytes) -> socket.socket:
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    listener.bind(address)
    listener.setblocking(False)
    return listener


async def heard(listener: socket.socket) -> str:
    async with asyncio.timeout(10):
        while True:
            try:
                return listener.recv(4096).decode()
            except BlockingIOError:
                await asyncio.sleep(0.005)


@pytest.mark.parametrize("is_abstract", [False, True])
def test_it_hears_of_states_and_of_every_change_of_the_status(tmp_path: Path, is_abstract: bool) -> None:
    name = f"raftkv-test-{os.getpid()}"
    status = ["waits for 2"]

    async def run() -> None:
        with listening(f"\0{name}" if is_abstract else str(tmp_path / name)) as listener:
            manager = ServiceManager(f"@{name}" if is_abstract else str(tmp_path / name), lambda: status[0])
            manager.tell("READY=1")
            assert await heard(listener) == "READY=1\nSTATUS=waits for 2"
            status[0] = "ready"
            assert await heard(listener) == "READY=1\nSTATUS=ready"
            await asyncio.sleep(0.05)
            manager.tell("STOPPING=1")
            assert await heard(listener) == "STOPPING=1\nSTATUS=ready"

    run_virtual(run())


def test_a_full_socket_gets_the_message_later(tmp_path: Path) -> None:
    async def run() -> None:
        address = str(tmp_path / "s")
        with listening(address) as listener, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as other:
            other.setblocking(False)
            sent = 0
            with pytest.raises(BlockingIOError):
                while True:
                    other.sendto(b"other", address)
                    sent += 1
            ServiceManager(address, lambda: "well").tell("READY=1")
            assert [await heard(listener) for _ in range(sent)] == ["other"] * sent
            assert await heard(listener) == "READY=1\nSTATUS=well"

    run_virtual(run())


@pytest.mark.parametrize(
    "address_in",
    [
        lambda folder: str(folder / "nobody"),
        lambda folder: str(folder),
        lambda folder: str(folder / ("long" * 40)),
        lambda folder: f"@raftkv-test-nobody-{os.getpid()}",
        lambda folder: "no path",
    ],
    ids=["nobody", "no socket", "too long", "abstract", "no path"],
)
def test_a_socket_that_takes_nothing_costs_one_line_of_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, address_in: Callable[[Path], str]
) -> None:
    monkeypatch.chdir(tmp_path)

    async def run() -> None:
        ServiceManager(address_in(tmp_path), lambda: "well").tell("READY=1")
        await asyncio.sleep(0.05)

    run_virtual(run())
    (line,) = caplog.messages
    assert line.startswith("can't send to NOTIFY_SOCKET: ")


def test_without_a_manager_nothing_is_asked() -> None:
    async def run() -> None:
        ServiceManager("", lambda: pytest.fail("the status was asked for")).tell("READY=1")
        await asyncio.sleep(0.03)

    run_virtual(run())


@pytest.mark.parametrize(
    "status", ["x" * 5_000, "€" * 5_000, "a\nSTOPPING=1\0\udcff"], ids=["long", "multibyte", "control characters"]
)
def test_no_status_spoils_the_keep_alive(tmp_path: Path, status: str) -> None:
    async def run() -> None:
        with listening(str(tmp_path / "s")) as listener:
            ServiceManager(str(tmp_path / "s"), lambda: status, is_watched=True).tell("READY=1")
            ready, line, keep_alive = (await heard(listener)).split("\n")  # reads as many bytes as systemd accepts
            assert (ready, keep_alive) == ("READY=1", "WATCHDOG=1")
            assert line.startswith(f"STATUS={status[0]}") and line.isprintable()

    run_virtual(run())
