"""A pytest plugin with which run.sh records each test of redis-py or django-redis, in the format of report.py."""

from __future__ import annotations

import errno
import os
import re
import socket
import sys
from collections.abc import Generator
from typing import Any

import pytest

_reports: list[pytest.TestReport] = []


def _statistics() -> set[str]:
    """Return the lines of Redis' command statistics. Those that change during a test show which commands it uses."""
    with socket.create_connection(("127.0.0.1", int(os.environ["SUITE_PORT"]))) as server:
        server.sendall(b"INFO commandstats\r\nQUIT\r\n")
        return set(re.findall(r"cmdstat_(\S+)", server.makefile().read()))


def _only_our_server(event: str, args: tuple[Any, ...]) -> None:
    """Some tests use a default address, where a developer may have a Redis with data."""
    if event in ("socket.connect", "socket.getaddrinfo"):
        address = args[1] if event == "socket.connect" else args
        if address[0] not in ("127.0.0.1", "localhost") or address[1] != int(os.environ["SUITE_PORT"]):
            raise ConnectionRefusedError(errno.ECONNREFUSED, "only the server under test may be used")


def pytest_configure() -> None:
    sys.addaudithook(_only_our_server)


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    _reports.append(report)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, Any, Any]:
    _reports.clear()
    before = _statistics()
    result = yield
    commands = sorted(line.partition(":")[0] for line in _statistics() - before)
    failures = [report.longreprtext for report in _reports if report.failed]
    outcome = "err" if failures else "skip" if any(report.skipped for report in _reports) else "ok"
    message = " ".join(" ".join(re.findall(r"^(?!Traceback)\S.*", "".join(failures), re.MULTILINE)).split())[:300]
    with open(os.environ["SUITE_RESULTS"], "a") as results:
        print(item.nodeid.partition("::")[2], outcome, " ".join(commands), message, sep="\t", file=results)
    return result
