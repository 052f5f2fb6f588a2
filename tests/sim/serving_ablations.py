"""Ablations of the rules by which requests avoid failed servers, and of those that keep this safe (decision 53)."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any

import pytest

from raftkv.client.ranges import pins
from raftkv.client.rpc import replicas
from raftkv.client.rpc.calls import Caller
from raftkv.client.rpc.routing import Router
from raftkv.client.txn.coordinators import Driver
from raftkv.daemons.coordinator.cuts import Cuts
from raftkv.daemons.shardkv.transactions.in_doubt import InDoubtTransactions
from raftkv.machines.commands.transactions import TxnDecide
from raftkv.protocol.node_records import COORDINATOR
from raftkv.protocol.requests.coordinators import CoordinateRecover
from raftkv.sim.availability import Availability
from raftkv.sim.outages import Outage
from tests.patching import Patch, both
from tests.sim.ablations import Ablation
from tests.sim.coordinator_ablations import FAILOVERS
from tests.sim.range_ablations import ANOMALIES, RANGES, late_at_group_1, prepared_transaction_pinned
from tests.sim.txn_ablations import WRONG, transacting

OutageKind = Callable[[Outage], Coroutine[Any, Any, None]]

UNSERVED = ("RequestsAreServed",)
OUTAGE = transacting(
    "a lasting outage",
    {},
    cluster={"controllers": 3, "coordinator_groups": 2},
    transactions={"users": 1},
    virtual_seconds=4,
    served_within_s=14,
)


def only(kind: OutageKind) -> Patch:
    """Return a patch that makes every outage one of this kind."""

    def patch_outage(patch: pytest.MonkeyPatch) -> None:
        patch.setattr(Outage, "_silent_leaders", kind)
        patch.setattr(Outage, "_leaderless_destination", kind)
        patch.setattr(Outage, "_removed_group", kind)
        patch.setattr(Outage, "_dead_coordinators", kind)

    patch_outage.__name__ = kind.__name__.strip("_")
    return patch_outage


def during(kind: OutageKind, rule: Patch, names: tuple[str, ...] = UNSERVED) -> Ablation:
    return Ablation(both(only(kind), rule), OUTAGE, names, 30, only(kind))


def cancelled_attempts_forgotten(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Caller, "_await_late_reply", lambda *_: None)


def cancelled_dials_forgotten(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Caller, "_check_dial", lambda *_: None)


def no_search(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Router, "_search", lambda *_, **__: None)


def commit_stays(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Driver, "_commit_route", lambda self, call: self._cluster.router.coordinators_route(call, self.gid))


def snapshot_stays(patch: pytest.MonkeyPatch) -> None:
    live, ask = Router.live_coordinators, pins._ask_coordinators

    class Own(int):
        pass

    patch.setattr(Router, "live_coordinators", lambda self, gid: int(gid) if type(gid) is Own else live(self, gid))
    patch.setattr(pins, "_ask_coordinators", lambda cluster, call, gid: ask(cluster, call, Own(gid)))


def cut_needs_all_coordinators(patch: pytest.MonkeyPatch) -> None:
    async def find_all(self: Cuts) -> dict[int, tuple[str, ...]]:
        await self._all(self._defer_others(self._others(), 0), self._limit_s, COORDINATOR)
        return dict(self._others())

    patch.setattr(Cuts, "_find_coordinators", find_all)


def only_the_driver_recovers(patch: pytest.MonkeyPatch) -> None:
    async def recover(
        self: InDoubtTransactions, registered: Mapping[int, Sequence[str]], driver: int, request: CoordinateRecover
    ) -> None:
        await self._calls.ask(driver, registered[driver], request)

    patch.setattr(InDoubtTransactions, "_recover", recover)


# ---- safety


def groups_are_down_at_once(patch: pytest.MonkeyPatch) -> None:
    """Not a safety rule: any redirect then moves a commit, if it may move."""
    patch.setattr(replicas, "DOWN_AFTER_S", 0.0)


def unknown_commit_moves(patch: pytest.MonkeyPatch) -> None:
    groups_are_down_at_once(patch)
    patch.setattr(Driver, "_commit_route", Driver._live_route)


def other_group_is_asked_for_its_record(patch: pytest.MonkeyPatch) -> None:
    """It has none, and so logs an abort."""
    settle = InDoubtTransactions._settle

    async def settle_elsewhere(self: InDoubtTransactions, coordinators: int, txns: Any, named: Any) -> None:
        others = self._view.coordinators.keys() - {coordinators}
        await settle(self, min(others, default=coordinators), txns, {txid: [] for txid in named})

    patch.setattr(InDoubtTransactions, "_settle", settle_elsewhere)
    patch.setattr(Availability, "start", lambda _: None)  # it would end the run before the outcomes are compared


def other_coordinators_left_out(patch: pytest.MonkeyPatch) -> None:
    """Not a safety rule: it is what a cut does while they are cut off from its group."""

    async def find_none(self: Cuts) -> dict[int, tuple[str, ...]]:
        return {}

    patch.setattr(Cuts, "_find_coordinators", find_none)
    late_at_group_1(TxnDecide)(patch)


def left_out_commit_is_pinned(patch: pytest.MonkeyPatch) -> None:
    other_coordinators_left_out(patch)
    prepared_transaction_pinned(patch)


SERVING_ABLATIONS = {
    "cancelled attempts are forgotten": during(Outage._silent_leaders, cancelled_attempts_forgotten),
    "cancelled dials are forgotten": during(Outage._silent_leaders, cancelled_dials_forgotten),
    "no search at a leaderless destination": during(Outage._leaderless_destination, no_search),
    "no search at a removed group": during(Outage._removed_group, no_search),
    "commit stays with dead coordinators": during(Outage._dead_coordinators, commit_stays),
    "snapshot stays with dead coordinators": during(Outage._dead_coordinators, snapshot_stays),
    "cut needs all coordinator groups": during(Outage._dead_coordinators, cut_needs_all_coordinators),
    "only the driver recovers votes": during(Outage._dead_coordinators, only_the_driver_recovers),
    "commit with an unknown outcome moves": Ablation(
        unknown_commit_moves, FAILOVERS, ("OneGroupDrivesACommit",), 50, groups_are_down_at_once
    ),
    "another group is asked for its record": during(
        Outage._dead_coordinators, other_group_is_asked_for_its_record, WRONG
    ),
    "commit of a left-out group is pinned": Ablation(
        left_out_commit_is_pinned, RANGES, ANOMALIES, 50, other_coordinators_left_out
    ),
}
