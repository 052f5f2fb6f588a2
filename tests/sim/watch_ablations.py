"""Ablations of watches and named locks: each disables one rule in the real daemons or the SDK."""

from __future__ import annotations

import math
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.client.txn.transaction import Transaction
from raftkv.client.watch import stream
from raftkv.client.watch.polls import Polls, PollState
from raftkv.daemons.shardkv.watches.progress import WatchProgress
from raftkv.daemons.shardkv.watches.requests import Watches
from raftkv.machines.shardkv.changes.history import KIND, LEFT, UNKNOWN, History
from raftkv.machines.shardkv.changes.watch_reads import WatchReads
from raftkv.sim.scenario import Scenario, load
from tests.sim.ablations import Ablation

WATCH = load("watch")
COMPLETE = ("WatchIsComplete",)
PROGRESS = ("ProgressIsTrue",)


def only(name: str, groups: int = 1, **faults: float) -> Scenario:
    """Return a short `watch` with these faults, and with snapshots every few entries."""
    return replace(
        WATCH,
        name=f"watch, {name}",
        virtual_seconds=12,
        operations_min=0,
        faults_min=0,
        cluster=replace(WATCH.cluster, groups=groups, snapshot_entries=(5, 5)),
        watch=replace(WATCH.watch, history_bytes=(1 << 25, 1 << 25), discards=0.0),
        nemesis=replace(WATCH.nemesis, faults=faults, at_once=2, start_s=(2.0, 2.0)),
    )


def history_outlasts_a_snapshot(patch: pytest.MonkeyPatch) -> None:
    clear = History.clear
    patch.setattr(History, "clear", lambda self: clear(self) if getattr(self, "floor", UNKNOWN) == UNKNOWN else None)


def handover_forgotten(patch: pytest.MonkeyPatch) -> None:
    add_marker = WatchReads._add_marker

    def without_departures(self: WatchReads, batch: Any, poll: Any, record: Any) -> None:
        if record[KIND] != LEFT:
            add_marker(self, batch, poll, record)

    patch.setattr(WatchReads, "_add_marker", without_departures)


def progress_without_a_quorum(patch: pytest.MonkeyPatch) -> None:
    tick = Watches._tick

    def without_barrier(self: Watches) -> None:
        self.progress.is_barrier_wanted = False
        self._after_barrier(None, None)
        tick(self)

    patch.setattr(Watches, "_tick", without_barrier)


def prepared_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(WatchProgress, "is_in_doubt", lambda self, ticket, poll: False)


def always_reset(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(WatchReads, "_is_same_log", lambda self, poll: False)


def retry_forgets_interim_replies(patch: pytest.MonkeyPatch) -> None:
    poll = Polls.poll

    def from_the_start(self: Polls, place: PollState, *rest: Any, **options: Any) -> Any:
        return poll(self, SimpleNamespace(gid=place.gid, ticket=place.ticket, cursor=place.cursor), *rest, **options)

    patch.setattr(Polls, "poll", from_the_start)


def stall_not_reported(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(stream, "STALL_S_MIN", math.inf)


def guard_not_validated(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Transaction, "_commit_guarded", Transaction._commit)


CALM = only("calm")
FOLLOWERS = only("followers", isolate_follower=1)
STEPS = only("stalled commits", groups=2, stall_at_step=1)
RESUMING = replace(
    only("resuming after snapshots", isolate_follower=2, pause_client=1, transfer=1),
    cluster=replace(CALM.cluster, controllers=1, coordinators=1),
    watch=replace(CALM.watch, watchers=4, session_s=(0.5, 2.0)),
)

WATCH_ABLATIONS = {
    "no watch reset after a snapshot install": Ablation(history_outlasts_a_snapshot, RESUMING, COMPLETE),
    "watch misses a shard's handover": Ablation(
        handover_forgotten, only("moves", groups=2, move=1), PROGRESS + COMPLETE
    ),
    "watch progress without a quorum": Ablation(progress_without_a_quorum, FOLLOWERS, PROGRESS),
    "watch progress ignores prepared transactions": Ablation(prepared_ignored, STEPS, PROGRESS),
    "watch always resets": Ablation(always_reset, CALM, ("ResetHasACause",)),
    "watch retry forgets interim replies": Ablation(
        retry_forgets_interim_replies, only("new leaders", transfer=1, reset=1), COMPLETE
    ),
    "cut-off watch reports no error": Ablation(
        stall_not_reported, replace(only("stranded", strand_client=1), virtual_seconds=25), ("WatchNeverHangs",)
    ),
    "lock guard not validated": Ablation(guard_not_validated, CALM, ("NoStaleWriteCommits",)),
}
