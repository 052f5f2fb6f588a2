"""Rules of salvage, each with a way to switch it off."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raftkv.backup.contents import Contents
from raftkv.salvage import holders, survivors, transactions
from raftkv.salvage.copies import Copy
from raftkv.sim.scenario import load
from raftkv.storage.store import Store
from tests.sim.ablations import Ablation

SALVAGE = load("salvage")
PLAIN = replace(SALVAGE, name="salvage, plain keys", transactions=replace(SALVAGE.transactions, users=0))
DEPOSED = replace(
    SALVAGE,
    name="salvage, deposed leaders",
    operations_min=0,
    faults_min=0,
    cluster=replace(SALVAGE.cluster, groups=1),
    workload=replace(SALVAGE.workload, workers=6),
    backups=replace(SALVAGE.backups, salvage_every_s=(0.1, 0.3)),
    nemesis=replace(SALVAGE.nemesis, faults={"isolate_leader": 1.0}),
)


def log_not_replayed(patch: pytest.MonkeyPatch) -> None:
    async def replay(self: Copy, store: Store, machine: Any) -> bool:
        await store.flush()
        return True

    patch.setattr(Copy, "replay", replay)


def longest_log_wins(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(survivors, "_rank", lambda candidate: ((0, candidate.position[1]), True))


def partial_import_counts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(holders, "_defect", lambda held: None)


def votes_not_counted(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Contents, "has_voted", lambda *_: False)


def commits_not_audited(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(transactions.Audit, "_commits", lambda *_: iter(()))


def one_directory_is_a_majority(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(survivors.Survivor, "has_majority", True)


WHOLE = ("MajorityIsComplete", "CompleteHasEveryWrite", "BankKeepsItsMoney", "RingStaysARing")
SALVAGE_ABLATIONS = {
    "salvage doesn't replay the log": Ablation(log_not_replayed, SALVAGE, ("ShardEqualsReplay", "HolderIsNewestCopy")),
    "salvage ranks logs by length": Ablation(longest_log_wins, DEPOSED, ("SurvivorHasNewestLog",)),
    "salvage takes a partial import": Ablation(partial_import_counts, SALVAGE, ("HolderIsNewestCopy",)),
    "salvage doesn't count votes": Ablation(votes_not_counted, SALVAGE, WHOLE),
    "salvage reports only prepared transactions": Ablation(commits_not_audited, SALVAGE, ("TornIsReported",)),
    "salvage calls a stale shard complete": Ablation(one_directory_is_a_majority, PLAIN, ("CompleteHasEveryWrite",)),
}
