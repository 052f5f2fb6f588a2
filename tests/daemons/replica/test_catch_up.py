"""A leader whose log outruns a snapshot reads the rest of it from its disk."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.daemons.replica import catch_up
from raftkv.raft.messages import AppendEntries, AppendReply, InstallSnapshot, Message, SnapshotReply
from raftkv.storage.wal.kept_log import KeptLog
from tests.daemons.rig import Rig
from tests.virtual import run_virtual

SEGMENT_BYTES = 1 << 16


class SlowPeer:
    """Peer 2 of the rig, played by the test: its log ends at `last`. It counts the snapshots that it gets."""

    def __init__(self, rig: Rig) -> None:
        self.rig = rig
        self.last = rig.replica.raft.last_index
        self.seen = len(rig.sent)
        self.snapshots: dict[bytes, int] = {}
        """For each snapshot the last entry in it."""

    def catch_up(self) -> None:
        """Answer all that has come since the last call."""
        messages = [message for to, message in self.rig.sent[self.seen :] if to == 2]
        self.seen = len(self.rig.sent)
        for message in messages:
            reply = self.answer(message)
            if reply is not None:
                self.rig.replica.step(reply)

    def answer(self, message: Message) -> Message | None:
        term = self.rig.replica.raft.term
        if isinstance(message, InstallSnapshot):
            self.snapshots[message.snapshot_id] = message.index
            end = message.offset + len(message.chunk)
            done = end == message.total_bytes
            if done:
                self.last = max(self.last, message.index)
            return SnapshotReply(term, 2, message.snapshot_id, end, done, False, message.index if done else 0)
        if not isinstance(message, AppendEntries):
            return None
        follows = message.prev_index <= self.last
        if follows and message.entries:
            assert message.entries[0].index == message.prev_index + 1
            self.last = max(self.last, message.entries[-1].index)
        match = (message.entries[-1].index if message.entries else message.prev_index) if follows else 0
        if follows:
            return AppendReply(term, 2, True, match, match, 0, self.last, 0, message.round)
        return AppendReply(term, 2, False, message.prev_index, self.last, term, self.last, 0, message.round)


async def write(rig: Rig, count: int) -> None:
    """Write, with peer 1 to make the quorum, until the log in memory is cut behind all of it."""
    for _ in range(count):
        rig.put(len(rig.answers) + 1, value=bytes(2000))
        await asyncio.sleep(0.001)
        last = rig.replica.raft.last_index
        rig.replica.step(AppendReply(rig.replica.raft.term, 1, True, last, 0, 0, last, 0, 0))
        await asyncio.sleep(0.001)


@pytest.mark.long
@pytest.mark.parametrize("has_room", [True, False])
def test_a_follower_needs_one_snapshot_although_the_log_moves_on(
    has_room: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catch_up, "CHECK_S", 0.01)

    async def room(kept_log: KeptLog) -> bool:
        return has_room

    monkeypatch.setattr(KeptLog, "has_room", room)

    async def main() -> None:
        rig = Rig(3, snapshot_bytes=10_000, pin_log_bytes_max=0, segment_bytes=SEGMENT_BYTES)
        await (await rig.start()).lead()
        replica = rig.replica
        peer = SlowPeer(rig)
        replica.peer_down(2)
        await write(rig, 50)
        assert replica.raft.start_index > peer.last
        replica.peer_up(2)
        await rig.until(lambda: any(isinstance(message, InstallSnapshot) for _, message in rig.sent))
        await write(rig, 150)  # it takes this long to install it
        (index,) = {message.index for _, message in rig.sent if isinstance(message, InstallSnapshot)}
        assert replica.raft.start_index > index + 20

        def has_all() -> bool:
            peer.catch_up()
            return peer.last == replica.raft.last_index

        await rig.until(has_all)
        if has_room:
            assert len(peer.snapshots) == 1 and replica.catch_up.reads > 1
        else:
            assert len(peer.snapshots) > 1 and not replica.catch_up.reads
        await rig.until(lambda: replica.store.kept_log.needed_from is None)
        assert replica.store.kept_log.bytes_on_disk == 0
        replica.stop()

    run_virtual(main())


def test_a_chunk_that_waits_for_its_turn_is_not_queued_again_by_retries() -> None:
    """Otherwise retries fill a throttled transfer faster than it drains, and it slows down without bound."""

    async def main() -> None:
        rig = Rig(3, snapshot_bytes=10_000, pin_log_bytes_max=0, segment_bytes=SEGMENT_BYTES)
        await (await rig.start()).lead()

        def chunks() -> int:
            return sum(isinstance(message, InstallSnapshot) for _, message in rig.sent)

        rig.replica.peer_down(2)
        await write(rig, 50)
        queued = rig.replica.snapshots._queued
        await rig.until(lambda: chunks() and not queued, 60)
        before = chunks()
        for _ in range(10):
            rig.replica.peer_up(2)
        await rig.until(lambda: chunks() > before and not queued, 60)
        await asyncio.sleep(0.1)  # for duplicates, if there are any
        assert chunks() == before + 1
        rig.replica.stop()

    run_virtual(main())
