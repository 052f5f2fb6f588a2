"""Rules that contain the damage to one replica's disk, each with a way to switch it off."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import pytest

from raftkv.backup import instant
from raftkv.client.admin.members import View
from raftkv.daemons.replica.scrub import Scrub
from raftkv.raft import election, quorum
from raftkv.raft.doubt import Doubt
from raftkv.raft.election import Election
from raftkv.raft.following import Following
from raftkv.raft.messages import AppendEntries, VoteReply
from raftkv.raft.transfer import Transfer
from raftkv.sim.scenario import Scenario
from raftkv.storage.checkpoint import SNAPSHOT_ID_BYTES, Checkpoint, Manifest, Receiver, describe
from raftkv.storage.errors import EngineFailed
from raftkv.storage.integrity import Integrity
from raftkv.storage.store import EngineCopy, Store
from raftkv.storage.wal import mark as wal_mark
from raftkv.storage.wal import recovery as wal_recovery
from raftkv.storage.wal.log import Wal
from tests.patching import Patch, setting
from tests.sim.ablations import Ablation, scenario


def damaging(name: str, fault: str, **settings: Any) -> Scenario:
    return scenario(
        name,
        {fault: 1},
        virtual_seconds=15,
        cluster={"controllers": 1, "shards": 2, "snapshot_entries": [4, 20]},
        workload={"clients": 2, "workers": 1, "keys": 8, "think_s": 0.1},
        integrity={"scrub_interval_s": 4},
        **settings,
    )


TAILS = damaging("garbled tails", "garbled_tail")
VOTES = damaging("garbled votes", "garbled_vote")
LOST_ENDS = damaging("lost log ends", "lost_log_end")
ONE_WRITE = damaging(
    "one garbled write", "garbling_power_loss", nemesis={"start_s": [2, 3], "every_s": [100, 100]}
).with_seconds(20)
"""The term lasts, and the group stays undisturbed for longer than a doubt may last."""
POWER = damaging("garbling power failures", "garbling_power_failure")
BLOCKS = damaging("bad blocks", "bad_block")
INCOMING = damaging("garbled snapshots", "garbled_snapshot")
BACKED_UP = damaging("bad blocks, backups", "bad_block", backups={"every_s": 0.3})
FULL = damaging("full disks, backups", "full_disk", backups={"every_s": 0.3})


async def skip(*_: object) -> None:
    pass


def voters_doubt_ignored(patch: pytest.MonkeyPatch) -> None:
    on_reply = Election.on_reply
    patch.setattr(Election, "on_reply", lambda self, m: on_reply(self, VoteReply(m.term, m.source, m.granted, m.pre)))


def own_doubt_ignored(patch: pytest.MonkeyPatch) -> None:
    count = Election._count

    def count_own(self: Election) -> None:
        self.doubtful.discard(self.state.replica)
        count(self)

    patch.setattr(Election, "_count", count_own)


def without_doubtful(
    voters: Collection[int], votes: Mapping[int, bool], doubtful: Collection[int] = ()
) -> quorum.VoteResult:
    ignored = doubtful if len(voters) > 1 else set()
    return quorum.vote_result(voters, {voter: vote for voter, vote in votes.items() if voter not in ignored})


def mark_read_as(change: Callable[[wal_mark.Mark], wal_mark.Mark]) -> Patch:
    return setting(wal_recovery, "read_mark", lambda *where: change(wal_mark.read_mark(*where)))


def doubt_ends_at_first_append(patch: pytest.MonkeyPatch) -> None:
    on_append = Following.on_append

    def end_doubt(self: Following, message: AppendEntries) -> None:
        self.state.end_doubt()
        on_append(self, message)

    patch.setattr(Following, "on_append", end_doubt)


def has_leaders_commit(self: Doubt) -> bool:
    state = self.state
    is_durable = state.commit_index <= state.log.stable_index
    return state.leader is not None and is_durable and state.log.term_at(state.commit_index) == state.term


def checked_before_checksums(patch: pytest.MonkeyPatch) -> None:
    checkpoint_of = Store.checkpoint_of

    async def described_again(self: Store, copy: EngineCopy, on_read: Any = None) -> Checkpoint:
        await checkpoint_of(self, copy, on_read)
        manifest = Manifest(copy.applied, copy.membership, await describe(self._disk, copy.directory))
        return Checkpoint(self._disk, copy.directory, self._disk.entropy(SNAPSHOT_ID_BYTES), manifest)

    patch.setattr(Store, "checkpoint_of", described_again)


def backup_ignores_damage(patch: pytest.MonkeyPatch) -> None:
    able_to_copy = instant._able_to_copy

    def all_intact(view: View, stores: Sequence[str]) -> list[str]:
        answers = {address: answer | {"damaged": None} for address, answer in view.answers.items()}
        return able_to_copy(view._replace(answers=answers), stores)

    patch.setattr(instant, "_able_to_copy", all_intact)


LOST = ("LeaderCompleteness",)
FORGOTTEN = ("DurableTermNeverFalls", "DurableVoteNeverChanges")
SPREAD = ("DamageNeverSpreads",)
INTEGRITY_ABLATIONS = {
    "garbled log tail taken for torn": Ablation(setting(wal_recovery, "is_torn", lambda *_: True), TAILS, LOST),
    "doubtful voter counted": Ablation(voters_doubt_ignored, TAILS, LOST),
    "doubtful candidate counts itself": Ablation(own_doubt_ignored, TAILS, ("DoubtOutlastsLoss",)),
    "unanimous doubtful votes not counted": Ablation(
        setting(election, "vote_result", without_doubtful), POWER, ("DoubtEnds",)
    ),
    "no batch after a vote": Ablation(setting(Wal, "_batch_after", lambda self, batch: batch), VOTES, FORGOTTEN),
    "mark not saved at startup": Ablation(setting(Wal, "save_mark_now", lambda self: None), VOTES, FORGOTTEN),
    "doubt forgotten by a restart": Ablation(mark_read_as(lambda mark: mark._replace(is_doubtful=False)), TAILS, LOST),
    "log truncated before the doubt is durable": Ablation(
        setting(wal_recovery, "_record_doubt", lambda *_: None), TAILS, LOST
    ),
    "doubt ends at the first append": Ablation(doubt_ends_at_first_append, TAILS, ("DoubtOutlastsLoss",)),
    "doubt ends at the leader's commit index": Ablation(
        setting(Doubt, "has_regained_entries", has_leaders_commit), TAILS, ("DoubtOutlastsLoss",)
    ),
    "doubt ends in a later term, without its entry": Ablation(
        setting(Doubt, "has_regained_entries", lambda self: self.state.term > self.term),
        TAILS,
        ("DoubtOutlastsLoss",),
    ),
    "a follower's doubt never ends": Ablation(
        setting(Doubt, "has_regained_entries", lambda self: False), POWER, ("DoubtEnds",)
    ),
    "leader doesn't report its last index": Ablation(
        setting(Doubt, "on_request", lambda *_: None), ONE_WRITE, ("DoubtEnds",)
    ),
    "mark's offset ignored": Ablation(
        mark_read_as(lambda mark: mark._replace(offset=0)), LOST_ENDS, ("DurableEntriesStay", *FORGOTTEN)
    ),
    "snapshot's tables not checked": Ablation(setting(Integrity, "check_copy", skip), BLOCKS, SPREAD),
    "tables checked before their checksums are taken": Ablation(checked_before_checksums, BACKED_UP, SPREAD),
    "received snapshot not read back": Ablation(setting(Receiver, "_read_back", skip), INCOMING, SPREAD),
    "any engine failure counts as damage": Ablation(
        setting(EngineFailed, "is_for_good", property(lambda self: True, lambda self, value: None)),
        FULL,
        ("IntactIsNotCondemned",),
    ),
    "damaged leader keeps leading": Ablation(
        setting(Transfer, "_retire", lambda self: None), BLOCKS, ("DamagedLeaderHandsOver",)
    ),
    "backup chooses a damaged replica": Ablation(backup_ignores_damage, BACKED_UP, ("BackupAvoidsDamage",)),
    "no scrub": Ablation(setting(Scrub, "run", skip), BLOCKS, ("DamageIsReported",)),
}
