"""What a replica counts for its metrics is what is new: neither a restart nor a snapshot adds to it."""

from __future__ import annotations

from zlib import crc32

from raftkv.raft.entry import Entry, EntryKind
from raftkv.raft.messages import AppendEntries, InstallSnapshot
from tests.daemons.rig import Rig
from tests.virtual import run_virtual


def counts(rig: Rig) -> tuple[int, int]:
    return rig.replica.committed_entries, rig.replica.applied_entries


def test_a_restart_counts_nothing_again() -> None:
    async def scenario() -> None:
        rig = await (await Rig().start()).lead()
        for seq in range(1, 51):
            rig.put(seq)
            await rig.until(lambda seq=seq: len(rig.answers) == seq)
        assert counts(rig) == (52, 52), "the leader's no-op and the configuration are entries too"
        rig.replica.stop()
        rig.disk.power_loss()

        again = Rig()
        again.disk = rig.disk
        await again.start()
        raft = again.replica.raft
        assert counts(again) == (0, 0) and raft.last_index == 52
        raft.tick(raft.next_deadline_ms)
        again.replica.wake()
        await again.until(lambda: again.replica.applied_index == raft.last_index and raft.role == "leader")
        assert counts(again) == (1, 1), "its no-op alone is new: the others are replayed"
        again.put(51)
        await again.until(lambda: len(again.answers) == 1)
        assert counts(again) == (2, 2)

    run_virtual(scenario())


def test_a_leader_that_was_there_before_is_no_change() -> None:
    async def scenario() -> None:
        rig = await Rig(3).start()
        rig.replica.step(AppendEntries(1, 1, 0, 0, (), 0, 1))
        await rig.until(lambda: rig.sent)
        assert rig.replica.raft.leader == 1 and rig.replica.elections.leader_changes == 0
        rig.replica.step(AppendEntries(2, 2, 0, 0, (), 0, 1))
        await rig.until(lambda: rig.replica.elections.leader_changes == 1)

    run_virtual(scenario())


def test_a_snapshot_is_no_leap() -> None:
    async def scenario() -> None:
        source = await (await Rig().start()).lead()
        for seq in range(1, 51):
            source.put(seq)
            await source.until(lambda seq=seq: len(source.answers) == seq)
        checkpoint = await source.store.make_checkpoint()
        stream = await checkpoint.read(0, checkpoint.total_bytes)

        rig = await Rig(3).start()
        noops = tuple(Entry.make(1, index, EntryKind.NOOP, 5, b"") for index in (1, 2, 3))
        rig.replica.step(AppendEntries(1, 1, 0, 0, noops, 2, 1))
        await rig.until(lambda: counts(rig) == (2, 2))
        head = (checkpoint.id, checkpoint.index, checkpoint.term, checkpoint.membership, checkpoint.total_bytes)
        rig.replica.step(InstallSnapshot(1, 1, *head, 0, stream, crc32(stream)))
        await rig.until(lambda: rig.replica.applied_index == checkpoint.index == 52)
        assert counts(rig) == (2, 2)
        entry = Entry.make(1, 53, EntryKind.NOOP, 10**9, b"")
        rig.replica.step(AppendEntries(1, 1, 52, 1, (entry,), 53, 2))
        await rig.until(lambda: counts(rig) == (3, 3))

    run_virtual(scenario())
