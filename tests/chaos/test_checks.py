"""The checks of a run can fail, and its figures say what they should."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import pytest

from raftkv.protocol.errors import NotLeader
from tests.chaos.checks import follower_read
from tests.chaos.nemesis import Event
from tests.chaos.run import stalls
from tests.chaos.workload import Wait

S = 1_000_000_000


def test_the_table_of_stalls() -> None:
    events = [Event("kill", 10 * S, 12 * S, ""), Event("kill", 50 * S, 51 * S, ""), Event("cut", 11 * S, 20 * S, "")]
    waits = [
        Wait(0, 1 * S),  # met nothing
        Wait(9 * S, 14 * S),  # met both
        Wait(50 * S, 53 * S),  # one alone
        Wait(51 * S + S // 2, 53 * S),  # soon after it
        Wait(60 * S, 64 * S),  # too late for it
    ]
    rows = {line.split()[0]: line.split()[1:] for line in stalls(waits, events)[1:]}
    assert rows == {
        "cut": ["1", "9.0", "5.0", "-"],
        "kill": ["2", "2.0", "5.0", "3.0"],
        "(none)": ["4.0", "4.0"],
    }


def test_a_follower_read_that_keeps_timing_out_fails_the_check():
    channel = AsyncMock(**{"request.side_effect": [NotLeader(None), "page", *[NotLeader(None)] * 3, "too late"]})
    with pytest.warns(UserWarning, match="a follower read timed out"):
        assert asyncio.run(follower_read(channel, [])) == "page"
        with pytest.raises(AssertionError, match="timed out 3 times"):
            asyncio.run(follower_read(channel, []))
