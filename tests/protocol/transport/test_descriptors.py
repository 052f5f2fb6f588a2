"""The file descriptor limit and its reserve."""

from __future__ import annotations

import asyncio
import resource
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from raftkv.protocol.transport.descriptors import WANTED, backlog, raise_limit, shortage


@pytest.fixture(autouse=True)
def hard() -> Iterator[int]:
    """The hard limit; the soft limit is 400 during the test."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (400, before[1]))
    yield before[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


class Accepted(asyncio.BaseTransport):
    """A connection that got this descriptor."""

    def __init__(self, number: int) -> None:
        super().__init__({"socket": SimpleNamespace(fileno=lambda: number)})


def test_clients_are_refused_first_and_files_get_the_last_ones() -> None:
    free = [
        (shortage(Accepted(number), is_client=True) is None, shortage(Accepted(number), is_client=False) is None)
        for number in (299, 300, 349, 350)
    ]
    assert free == [(True, True), (False, True), (False, True), (False, False)]
    assert 3 * backlog() < 400 - 300, "three listeners accept this many in one iteration"


def test_the_soft_limit_is_raised_within_the_hard_limit(hard: int) -> None:
    raise_limit()
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert soft == (WANTED if hard == resource.RLIM_INFINITY else min(hard, WANTED))
