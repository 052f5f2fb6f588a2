"""A leader's estimates of cluster time."""

import asyncio

import pytest

from raftkv.daemons.remote.controller_view import ControllerView
from tests.virtual import run_virtual


def test_a_delayed_reply_never_makes_the_upper_estimate_too_low():
    async def scenario():
        view, now_s = ControllerView("test"), asyncio.get_running_loop().time
        assert view.time_now_ms_max() == 0
        view.term.cluster_time_ms, view.term.asked_s = 1_000, now_s()
        await asyncio.sleep(4)
        view.term.heard_s = now_s()
        await asyncio.sleep(1)
        assert [view.time_now_ms(), view.time_now_ms_max()] == pytest.approx([2_000, 6_000], abs=5)

    run_virtual(scenario())
