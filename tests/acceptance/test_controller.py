"""The controller scenarios of the course, on three simulated controllers through the SDK.

No group runs: the last one leaves by force, because nobody can say that it is empty.
`tests/machines/controller/test_machine.py` has the same scenarios on the machine alone, with many more orders.
"""

from __future__ import annotations

from functools import partial

import pytest

from raftkv.sim.process import DaemonProcess
from tests.acceptance.controller_scenarios import (
    Administered,
    Record,
    agree_config,
    basic_leave_join,
    basic_move,
    concurrent_leave_join,
    historical_queries,
    minimal_again,
    multi_concurrent_leave_join,
    multi_leave_join,
)
from tests.acceptance.kv_rig import Rig
from tests.seeds import seeds


class ControllersRig(Administered[DaemonProcess], Rig):
    """Three controllers, and an administrator."""

    def __init__(self, seed: int, *, shards: int = 10, unreliable: bool = False) -> None:
        super().__init__(1, seed, groups=0, controllers=3, shards=shards, unreliable=unreliable)
        self.await_cluster()


@pytest.mark.long
@seeds(2, 10)
@pytest.mark.parametrize("shards", [10, 12])
def test_basic_leave_join(seed: int, shards: int) -> None:
    with ControllersRig(seed, shards=shards) as rig:
        basic_leave_join(rig)


@seeds(2, 10)
def test_basic_historical_queries(seed: int) -> None:
    with ControllersRig(seed) as rig:
        changes = [(rig.join_gids, 1), (rig.join_gids, 2), (rig.leave, 1), (rig.join_gids, 1), (rig.leave, 2)]
        historical_queries(rig, [partial(change, gid) for change, gid in changes])


@seeds(2, 10)
def test_basic_move(seed: int) -> None:
    with ControllersRig(seed) as rig:
        basic_move(rig)


@pytest.mark.long
@pytest.mark.parametrize("unreliable", [False, True], ids=["reliable", "unreliable"])
@seeds(2, 10)
def test_basic_concurrent_leave_join_and_minimal_transfer(seed: int, unreliable: bool) -> None:
    with ControllersRig(seed, unreliable=unreliable) as rig:
        concurrent_leave_join(rig)


@seeds(2, 10)
def test_minimal_again(seed: int) -> None:
    with ControllersRig(seed) as rig:
        minimal_again(rig)


@pytest.mark.long
@seeds(2, 10)
def test_multi_leave_join(seed: int) -> None:
    with ControllersRig(seed) as rig:
        multi_leave_join(rig)


@pytest.mark.long
@pytest.mark.parametrize("unreliable", [False, True], ids=["reliable", "unreliable"])
@seeds(2, 10)
def test_multi_concurrent_leave_join_and_minimal_transfer(seed: int, unreliable: bool) -> None:
    with ControllersRig(seed, unreliable=unreliable) as rig:
        multi_concurrent_leave_join(rig)


@pytest.mark.parametrize("end", ["stop", "kill", "lose_power", "isolate", "pause"])
@seeds(2, 10)
def test_multi_agree_config(seed: int, end: str, record_property: Record) -> None:
    with ControllersRig(seed) as rig:
        rig.join_gids(1, 2, 3)
        rig.leave(2)
        agree_config(rig, end, [1, 3], 2, record_property)
