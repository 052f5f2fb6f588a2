"""Safety rules of the store, each with a way to switch it off in a test.

An ablation patches the product for the time of a test. The simulation must then find a violation, by a checker
that has a name, within a bounded number of seeds of a scenario that puts the rule to the test.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

import pytest

from raftkv.daemons import member
from raftkv.daemons.replica import snapshots
from raftkv.daemons.replica.bootstrap import GroupBootstrap
from raftkv.daemons.replica.peers.hello import OwnHello
from raftkv.daemons.replica.peers.identity import IdentityCheck
from raftkv.daemons.replica.snapshots import SnapshotTransfers
from raftkv.daemons.replica.writes import WriteQueue
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import ShardWrite
from raftkv.machines.rows import Incarnation, ShardMeta
from raftkv.machines.sessions import Session, SessionTable
from raftkv.machines.shard_states import ShardEvent, ShardState
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.messages import Hello
from raftkv.raft.actions import HardState, Send, SnapshotChunkWanted
from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.raft.entry import Entry
from raftkv.raft.membership import Membership
from raftkv.raft.messages import AppendReply
from raftkv.raft.reads import Reads
from raftkv.raft.replication import Replication
from raftkv.sim.scenario import Scenario, load, parse
from raftkv.storage.checkpoint import SNAPSHOT_ID_BYTES, Checkpoint, Manifest, describe
from raftkv.storage.disk import Disk, DiskFile
from raftkv.storage.store import Store
from raftkv.storage.wal import format as wal_format
from raftkv.storage.wal import log as wal
from raftkv.storage.wal import recovery as wal_recovery
from tests.patching import Patch


@dataclass(frozen=True)
class Ablation:
    """`names`: what the violation may be called. `seeds`: within how many it must be found. `beside`: what the patch
    changes that is no rule; in force also when the scenario must pass."""

    patch: Patch
    scenario: Scenario
    names: tuple[str, ...]
    seeds: int = 50
    beside: Patch | None = None


def scenario(name: str, faults: dict[str, float], **settings: Any) -> Scenario:
    document: dict[str, Any] = {
        "virtual_seconds": 30,
        "cluster": {"groups": 1, "snapshot_entries": [5, 60], "snapshot_kib": [0.5, 8], "wal_segment_kib": 32},
        "nemesis": {"every_s": [0.3, 0.9], "faults": faults},
    }
    for key, value in settings.items():
        if isinstance(value, dict):
            document[key] = {**document.get(key, {}), **value}
        else:
            document[key] = value
    return parse(document, name)


# ---- the log and the disk


def vote_not_persisted(patch: pytest.MonkeyPatch) -> None:
    encode = wal_format.encode_hard_state
    patch.setattr(wal, "encode_hard_state", lambda state: encode(HardState(state.term, None)))


def no_fsync_before_ack(patch: pytest.MonkeyPatch) -> None:
    def write_only(self: Disk, file: DiskFile, writes: Sequence[tuple[int, bytes]]) -> None:
        for offset, data in writes:
            file.write(offset, data)

    patch.setattr(Disk, "write_all_and_sync", write_only)


def ack_before_fsync(patch: pytest.MonkeyPatch) -> None:
    take = Raft.take_actions

    def take_actions(self: Raft) -> list[Any]:
        actions = take(self)
        for action in actions:
            if isinstance(action, Send) and isinstance(action.message, AppendReply):
                action.after = 0
        return actions

    patch.setattr(Raft, "take_actions", take_actions)


def leader_counts_itself_at_once(patch: pytest.MonkeyPatch) -> None:
    def maybe_commit(self: Replication) -> None:
        state = self.state
        election = state.election
        index = election.quorum_of([p.match for p in election.counted], state.log.last_index)
        if index > state.commit_index and self.may_commit(index):
            self.commit_to(index)

    patch.setattr(Replication, "maybe_commit", maybe_commit)


def torn_tail_kept(patch: pytest.MonkeyPatch) -> None:
    """A batch counts when its header can be read, whatever the checksums of its records say."""

    def decode_batch(data: bytes, position: int, header: wal_format.SegmentHeader) -> wal_format.Batch:
        durable, length = wal_format.decode_batch_header(data, position, header)
        at = position + wal_format.BATCH_HEADER_BYTES
        end = at + length
        records: list[Any] = []
        while at + wal_format._RECORD.size <= end:
            size, _, kind = wal_format._RECORD.unpack_from(data, at)
            body = data[at + wal_format._RECORD.size : at + 8 + size]
            if size == 0:
                break
            try:
                decoded = Entry.decode(body) if kind == wal_format.ENTRY else wal_format._decode_state(kind, body)
            except (ValueError, struct.error):
                break
            records.append(decoded)
            at += 8 + size
        return wal_format.Batch(position, wal_format.align(end), durable, tuple(records))

    patch.setattr(wal_recovery, "decode_batch", decode_batch)


def writes_share_sectors(patch: pytest.MonkeyPatch) -> None:
    """A batch begins in the sector where the one before it ends."""
    patch.setattr(wal, "SECTOR_BYTES", wal_format.BLOCK_BYTES)
    patch.setattr(wal_recovery, "SECTOR_BYTES", wal_format.BLOCK_BYTES)


# ---- consensus


def older_term_committed_by_count(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Replication, "may_commit", lambda self, index: True)


def read_before_own_term_commit(patch: pytest.MonkeyPatch) -> None:
    flush, began = Reads.flush, Reads.round_began

    def flush_now(self: Reads) -> None:
        if self.queued is not None and self.state.role == "leader":
            self.state.replication.begin_round()
        else:
            flush(self)

    def round_began(self: Reads, round_number: int) -> None:
        replication = self.state.replication
        term_start, replication.term_start = replication.term_start, 0
        began(self, round_number)
        replication.term_start = term_start

    patch.setattr(Reads, "flush", flush_now)
    patch.setattr(Reads, "round_began", round_began)


def any_ack_confirms_a_read(patch: pytest.MonkeyPatch) -> None:
    on_reply = Replication.on_reply

    def count_all(self: Replication, message: AppendReply) -> None:
        on_reply(self, replace(message, round=self.state.round))

    patch.setattr(Replication, "on_reply", count_all)


def read_without_quorum(patch: pytest.MonkeyPatch) -> None:
    began = Reads.round_began

    def confirmed_at_once(self: Reads, round_number: int) -> None:
        began(self, round_number)
        while self.batches:
            self._confirmed(self.batches.popleft())

    patch.setattr(Reads, "round_began", confirmed_at_once)


def wiped_disk_accepted(patch: pytest.MonkeyPatch) -> None:
    """A replica counts by its replica ID, not by its store: an empty disk gets the number of the dead one."""
    heard, for_peer = GroupBootstrap.heard, OwnHello.for_peer

    def whoever_is_there(self: OwnHello, peer: int) -> Hello:
        return replace(for_peer(self, peer), meant=b"")

    def adopt(self: GroupBootstrap, hello: Hello) -> Membership | None:
        if hello.membership is None:
            return heard(self, hello)
        (replica_id, store_id), *_ = self._fresh.items()
        stores = dict(hello.membership.stores) | {replica_id: store_id}
        return replace(hello.membership, stores=tuple(sorted(stores.items())))

    patch.setattr(IdentityCheck, "_number_of", lambda self, hello: hello.replica)
    patch.setattr(OwnHello, "for_peer", whoever_is_there)
    patch.setattr(GroupBootstrap, "heard", adopt)


# ---- applying and sessions


def session_not_in_the_batch(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SessionTable, "flush", lambda self, view: self._changed.clear())


def duplicate_applied(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Session, "recall", lambda self, seq, first_unacked, timestamp_ms, horizon_ms: None)


def waiter_matched_by_index_only(patch: pytest.MonkeyPatch) -> None:
    """A leader that was deposed answers whoever waits for an index with what comes to stand there."""
    answer, fail_logged = WriteQueue.answer, WriteQueue.fail_logged

    def answer_any_term(self: WriteQueue, entry: Entry, results: list[Any]) -> None:
        waiting = self._logged.get(entry.index)
        if waiting is not None:
            waiters = waiting[1][: len(results)]
            ok: list[Any] = [result if result[0] == 0 else [0, 1] for result in results]
            self._logged[entry.index] = (entry.term, waiters)
            results = ok[: len(waiters)]
        answer(self, entry, results)

    def keep_waiters(self: WriteQueue, below_term: int | None) -> None:
        raft = self._raft
        coming = range(raft.applied_index + 1, raft.last_index + 1)  # the others would wait forever
        kept = {index: waiting for index, waiting in self._logged.items() if index in coming}
        self._logged = {index: waiting for index, waiting in self._logged.items() if index not in coming}
        fail_logged(self, below_term)
        self._logged.update(kept)

    patch.setattr(WriteQueue, "answer", answer_any_term)
    patch.setattr(WriteQueue, "fail_logged", keep_waiters)


def ownership_not_checked_at_apply(patch: pytest.MonkeyPatch) -> None:
    """A group executes what is in its log, whoever owns the shard; and nothing is refused before it is logged."""

    def execute(self: KvMachine, view: Any, command: Command) -> Any:
        shards, number = self.shards, cast(ShardWrite, command).shard
        if number not in shards.here:
            meta = ShardMeta(ShardState.SERVING, Incarnation(self.config_num, 0), 0, 0, 0)
            shards.arrive(view, number, ShardEvent.FIRST_ASSIGNED, meta)
        return execute_once(self, view, command)

    execute_once = KvMachine._answer
    patch.setattr(KvMachine, "_answer", execute)
    nothing_refused_before_the_log(patch)


def nothing_refused_before_the_log(patch: pytest.MonkeyPatch) -> None:
    """Not a safety rule: without it, ownership at apply is the only defence."""
    patch.setattr(KvMachine, "serves", lambda self, shard: True)


def snapshot_with_a_remembered_label(patch: pytest.MonkeyPatch) -> None:
    """The label of a snapshot is what was applied when it was ready, not what it holds."""
    patch.setattr(Store, "make_checkpoint", mislabelled_checkpoint)
    patch.setattr(Store, "_open_received", lambda self, directory, manifest: self._engine_factory(directory))


async def mislabelled_checkpoint(self: Store, on_read: object = None) -> Checkpoint:
    self._checkpoints += 1
    directory = f"{self._directory}/checkpoints/{self._checkpoints}"
    await self.flush()
    await self.engine.checkpoint(directory)
    membership = self.engine_membership
    assert membership is not None
    manifest = Manifest(self.applied, membership, await describe(self._disk, directory))
    return Checkpoint(self._disk, directory, self._disk.entropy(SNAPSHOT_ID_BYTES), manifest)


# ---- bugs that the simulation found, put back


def small_chunks_and_short_lived_checkpoints(patch: pytest.MonkeyPatch) -> None:
    """Not a rule: it makes it frequent that a checkpoint is dropped while one read waits for another."""
    patch.setattr(snapshots, "CHECKPOINT_IDLE_S", 0.02)
    patch.setattr(member, "RaftConfig", partial(RaftConfig, snapshot_chunk_bytes=512))


def checkpoint_released_while_it_is_read(patch: pytest.MonkeyPatch) -> None:
    async def read(self: SnapshotTransfers, checkpoint: Checkpoint, action: SnapshotChunkWanted) -> bytes:
        return await checkpoint.read(action.offset, action.length)

    patch.setattr(SnapshotTransfers, "_read", read)
    small_chunks_and_short_lived_checkpoints(patch)


def checkpoints_damaged_after_their_check(patch: pytest.MonkeyPatch) -> None:
    """Not a rule: the faults nearly always strike a checkpoint before its sender has checked it."""
    read = Checkpoint.read

    async def read_damaged(self: Checkpoint, offset: int, length: int) -> bytes:
        chunk = await read(self, offset, length)
        is_damaged = self.id[0] % 2 and offset + len(chunk) == self.total_bytes
        return chunk[:-1] + bytes([chunk[-1] ^ 1]) if is_damaged else chunk

    patch.setattr(Checkpoint, "read", read_damaged)


def damaged_checkpoint_offered_again(patch: pytest.MonkeyPatch) -> None:
    usable = SnapshotTransfers._usable_checkpoint

    async def usable_again(self: SnapshotTransfers, to: int) -> Checkpoint:
        self._released.discard(to)
        return await usable(self, to)

    patch.setattr(SnapshotTransfers, "_usable_checkpoint", usable_again)
    checkpoints_damaged_after_their_check(patch)


CRASHES = {"kill": 4.0, "kill_leader": 4.0, "kill_group": 4.0, "power_loss": 4.0, "power_group": 4.0, "power_all": 1.0}
CUTS = {"isolate": 4.0, "isolate_leader": 6.0, "reset": 4.0, "kill_leader": 3.0, "pause": 4.0, "half_open": 2.0}
NOT_LINEARIZABLE = (
    "not-linearizable", "stale-read", "lost-write", "duplicate", "phantom", "fork", "version-conflict", "version-order",
    "order-against-real-time", "future-read",
)  # fmt: skip
LOG = ("LogMatching", "StateMachineSafety", "LeaderCompleteness", "CommittedOnQuorum", "SafetyViolation")

FORGED_MAPS = scenario("forged maps", {"forged_map": 10, "kill_leader": 2}, cluster={"groups": 2})

ABLATIONS: dict[str, Ablation] = {
    "vote not persisted": Ablation(vote_not_persisted, load("crashes"), ("DurableVoteNeverChanges", "ElectionSafety")),
    "fsync skipped before ack": Ablation(
        no_fsync_before_ack,
        load("crashes"),
        ("DurableTermNeverFalls", "DurableVoteNeverChanges", "DurableEntriesStay", "UnexpectedExit"),
    ),
    "ack before fsync": Ablation(ack_before_fsync, load("crashes"), ("CommittedOnQuorum",)),
    "leader counts itself before its fsync": Ablation(
        leader_counts_itself_at_once, load("crashes"), ("CommittedOnQuorum",)
    ),
    "torn log tail not truncated": Ablation(
        torn_tail_kept,
        scenario(
            "torn values",
            {"power_loss": 8, "power_while_writing": 2},
            workload={"value_bytes": [6000, 12000], "think_s": 0.05},
            disk={"sync_ms": 60},  # so that a write of values is under way whenever the power goes
            cluster={"snapshot_entries": 1000, "snapshot_kib": 4096, "wal_segment_kib": 512},
        ),
        (*LOG, "UnexpectedException", "UnexpectedExit"),
    ),
    "log writes share disk sectors": Ablation(
        writes_share_sectors,
        scenario(
            "torn", {"power_while_writing": 8, "power_group": 2, "slow_disk": 2}, workload={"value_bytes": [1, 100]}
        ),
        ("DurableEntriesStay", "DurableTermNeverFalls", "DurableVoteNeverChanges", *LOG),
    ),
    "older-term entry committed by count": Ablation(
        older_term_committed_by_count, scenario("reigns", CUTS | CRASHES), ("LeaderCommitsOwnTerm", *LOG)
    ),
    "read before the no-op": Ablation(
        read_before_own_term_commit, scenario("reigns", CUTS | CRASHES), NOT_LINEARIZABLE
    ),
    "acks of an earlier round confirm a read": Ablation(
        any_ack_confirms_a_read,
        scenario(
            "late acks",
            {"late_answers": 10},
            workload={"clients": 6, "think_s": 0.05, "follower_reads": 0.0},
            nemesis={"at_once": 1},
        ),
        NOT_LINEARIZABLE,
    ),
    "read without a quorum": Ablation(
        read_without_quorum,
        scenario(
            "late acks and few keys",
            {"late_answers": 10},
            workload={"clients": 8, "think_s": 0.03, "follower_reads": 0.0, "keys": 6},
            nemesis={"at_once": 1},
        ),
        NOT_LINEARIZABLE,
    ),
    "wiped disk accepted as voter": Ablation(
        wiped_disk_accepted,
        scenario(
            "wipes",
            {"wiped_disk": 10, "isolate": 5, "isolate_leader": 3, "kill_leader": 4, "slow_disk": 3},
            nemesis={"at_once": 5},
        ),
        (*LOG, *NOT_LINEARIZABLE, "DurableTermNeverFalls", "DurableVoteNeverChanges", "DurableEntriesStay"),
    ),
    "session not written atomically with its value": Ablation(
        session_not_in_the_batch,
        scenario("lost answers", {**CRASHES, "reset": 10, "clog": 3}),
        ("ReplicasEqual", "RevisionNeverFalls", *NOT_LINEARIZABLE),
    ),
    "duplicate request applied": Ablation(
        duplicate_applied, scenario("lost answers", {"reset": 10, "clog": 3, "kill_leader": 3}), NOT_LINEARIZABLE
    ),
    "ownership not re-checked at apply": Ablation(
        ownership_not_checked_at_apply,
        FORGED_MAPS,
        ("OneGroupServesAShard", "RevisionNeverFalls", "UnexpectedException", *NOT_LINEARIZABLE),
    ),
    "proposal matched by index without its term": Ablation(
        waiter_matched_by_index_only, scenario("reigns", CUTS), (*NOT_LINEARIZABLE, "UnexpectedException")
    ),
    "snapshot labelled with a stale index": Ablation(
        snapshot_with_a_remembered_label,
        scenario("catching up", {"isolate": 6, "power_loss": 4, "kill": 4}),
        ("ReplicasEqual", "RevisionNeverFalls", *LOG, *NOT_LINEARIZABLE),
    ),
    "checkpoint released while it is read": Ablation(
        checkpoint_released_while_it_is_read,
        scenario(
            "slow reading",
            {"isolate": 6, "kill": 4, "stalled_disk": 10, "slow_disk": 4},
            cluster={"snapshot_entries": [5, 60], "snapshot_kib": [0.25, 4]},
        ),
        ("UnexpectedExit",),
        beside=small_chunks_and_short_lived_checkpoints,
    ),
    "damaged checkpoint offered again": Ablation(
        damaged_checkpoint_offered_again,
        scenario(
            "damage on the way",
            {"flipped_snapshot": 6, "isolate": 5, "kill": 4},
            cluster={"snapshot_entries": [5, 60], "snapshot_kib": [0.25, 4]},
        ),
        ("NotWell",),
        beside=checkpoints_damaged_after_their_check,
    ),
}
