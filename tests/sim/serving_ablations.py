"""Ablations of the rules by which requests avoid failed servers, and of those that keep this safe (decision 53)."""

from __future__ import annotations

from dataclasses import replace

from raftkv.client.ranges import pins
from raftkv.client.rpc.calls import Caller
from raftkv.client.rpc.routing import Router
from raftkv.client.txn.coordinators import Driver
from raftkv.daemons.coordinator.cuts import ANSWER_S, Cuts
from raftkv.daemons.shardkv.in_doubt import InDoubtTransactions
from raftkv.machines.commands.transactions import TxnDecide
from raftkv.protocol.node_records import COORDINATOR
from raftkv.sim.outages import Outage
from tests.sim.ablations import Ablation
from tests.sim.coordinator_ablations import FAILOVERS
from tests.sim.range_ablations import ANOMALIES, RANGES, late_at_group_1, prepared_transaction_pinned
from tests.sim.txn_ablations import WRONG, transacting

UNSERVED = ("RequestsAreServed",)
OUTAGE = transacting(
    "a lasting outage",
    {},
    cluster={"controllers": 3, "coordinator_groups": 2},
    transactions={"users": 1},
    virtual_seconds=4,
    served_within_s=14,
)


def only(kind):
    """Return a patch that makes every outage one of this kind."""

    def patch_outage(patch):
        for other in ("_silent_leaders", "_leaderless_destination", "_removed_group", "_dead_coordinators"):
            patch.setattr(Outage, other, getattr(Outage, kind))

    patch_outage.__name__ = kind.strip("_")
    return patch_outage


def during(kind, rule):
    def both(patch):
        only(kind)(patch)
        rule(patch)

    return Ablation(both, OUTAGE, UNSERVED, 20, only(kind))


def cancelled_attempts_forgotten(patch):
    patch.setattr(Caller, "_await_late_reply", lambda *_: None)


def cancelled_dials_forgotten(patch):
    patch.setattr(Caller, "_check_dial", lambda *_: None)


def no_search(patch):
    patch.setattr(Router, "_search", lambda *_, **__: None)


def commit_stays(patch):
    patch.setattr(Driver, "_commit_route", lambda self, call: self._cluster.router.coordinators_route(call, self.gid))


def snapshot_stays(patch):
    live, ask = Router.live_coordinators, pins._ask_coordinators

    class Own(int):
        pass

    patch.setattr(Router, "live_coordinators", lambda self, gid: int(gid) if type(gid) is Own else live(self, gid))
    patch.setattr(pins, "_ask_coordinators", lambda cluster, call, gid: ask(cluster, call, Own(gid)))


def cut_needs_all_coordinators(patch):
    async def find_all(self):
        await self._all(self._defer_others(self._others(), 0), ANSWER_S, COORDINATOR)
        return dict(self._others())

    patch.setattr(Cuts, "_find_coordinators", find_all)


def only_the_driver_recovers(patch):
    async def recover(self, registered, driver, request):
        await self._calls.ask(driver, registered[driver], request)

    patch.setattr(InDoubtTransactions, "_recover", recover)


# ---- safety


def unknown_commit_moves(patch):
    patch.setattr(Driver, "_commit_route", Driver._live_route)


def other_group_is_asked_for_its_record(patch):
    """It has none, and so logs an abort."""
    settle = InDoubtTransactions._settle

    async def settle_elsewhere(self, coordinators, txns, named):
        others = self._polls.coordinators.keys() - {coordinators}
        await settle(self, min(others, default=coordinators), txns, dict.fromkeys(named, ()))

    patch.setattr(InDoubtTransactions, "_settle", settle_elsewhere)


def other_coordinators_left_out(patch):
    """Not a safety rule: it is what a cut does while they are cut off from its group."""

    async def find_none(self):
        return {}

    patch.setattr(Cuts, "_find_coordinators", find_none)
    late_at_group_1(TxnDecide)(patch)


def left_out_commit_is_pinned(patch):
    other_coordinators_left_out(patch)
    prepared_transaction_pinned(patch)


GROUP_OUTAGES = replace(
    FAILOVERS,
    name="coordinator groups that go down during commits",
    virtual_seconds=15,
    nemesis=replace(FAILOVERS.nemesis, every_s=(0.3, 0.9), faults={"crash_at_step": 10.0}),
)

SERVING_ABLATIONS = {
    "cancelled attempts are forgotten": during("_silent_leaders", cancelled_attempts_forgotten),
    "cancelled dials are forgotten": during("_silent_leaders", cancelled_dials_forgotten),
    "no search at a leaderless destination": during("_leaderless_destination", no_search),
    "no search at a removed group": during("_removed_group", no_search),
    "commit stays with dead coordinators": during("_dead_coordinators", commit_stays),
    "snapshot stays with dead coordinators": during("_dead_coordinators", snapshot_stays),
    "cut needs all coordinator groups": during("_dead_coordinators", cut_needs_all_coordinators),
    "only the driver recovers votes": during("_dead_coordinators", only_the_driver_recovers),
    "commit with an unknown outcome moves": Ablation(unknown_commit_moves, GROUP_OUTAGES, ("OneGroupDrivesACommit",)),
    "another group is asked for its record": Ablation(other_group_is_asked_for_its_record, GROUP_OUTAGES, WRONG),
    "commit of a left-out group is pinned": Ablation(
        left_out_commit_is_pinned, RANGES, ANOMALIES, 50, other_coordinators_left_out
    ),
}
