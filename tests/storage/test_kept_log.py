"""What the log has dropped is read back as it was, and costs a restart nothing."""

from __future__ import annotations

import random

import pytest

from raftkv.raft.actions import HardState
from raftkv.raft.entry import Entry
from raftkv.storage.errors import Corruption
from raftkv.storage.wal.kept_log import FREE_BYTES_MIN, KeptLog
from raftkv.storage.wal.log import Wal
from tests.seeds import seeds
from tests.storage.fake_disk import FakeDisk
from tests.storage.helpers import DIRECTORY, MEMBERS, append, entries, entry, open_wal, reset, run, settle

FOLDER = "data/checkpoints/log"


def open_kept(disk: FakeDisk) -> tuple[Wal, KeptLog]:
    wal, _ = open_wal(disk)
    return wal, KeptLog(disk, wal, FOLDER)


async def read_all(kept: KeptLog, first: int, last: int) -> list[Entry]:
    """As a follower gets them: call after call."""
    found: list[Entry] = []
    while first <= last and (more := await kept.read(first, last)):
        found += more
        first = more[-1].index + 1
    return found


async def compact(wal: Wal, index: int, term: int = 1) -> None:
    wal.compact(index, term, MEMBERS)
    await append(wal, None, [])
    await settle()


def test_dropped_segments_are_kept_in_a_folder_of_their_own_from_the_entry_needed_on() -> None:
    disk = FakeDisk(random.Random(1))

    async def scenario() -> None:
        wal, kept = open_kept(disk)
        for index in range(1, 61):
            await append(wal, None, entries(index, index))
        before = wal.bytes_on_disk
        kept.keep_from(20)
        end = wal.sealed_index
        await compact(wal, end)
        names = disk.list(FOLDER)
        assert names and not set(names) & set(disk.list(DIRECTORY))
        assert kept.bytes_on_disk == sum(disk.size(f"{FOLDER}/{name}") for name in names) < before
        assert await read_all(kept, 20, end) == entries(20, end)
        assert await kept.read(1, end) == [], "its segment went"
        assert await kept.read(end + 1, end + 1) == [], "it is in the segment that is being written"
        kept.keep_from(40)
        await settle()
        assert 0 < len(disk.list(FOLDER)) < len(names)
        assert await read_all(kept, 40, end) == entries(40, end)
        kept.release()
        await settle()
        assert not disk.exists(FOLDER) and kept.bytes_on_disk == 0
        assert await kept.read(40, end) == []

    run(scenario())


def test_a_batch_longer_than_a_piece_is_read_whole() -> None:
    disk = FakeDisk(random.Random(1))
    big = [entry(1), entry(2, 1, bytes(700_000)), entry(3)]

    async def scenario() -> None:
        wal, kept = open_kept(disk)
        for new in big:
            await append(wal, None, [new])
        for index in range(4, 30):
            await append(wal, None, entries(index, index))
        assert await read_all(kept, 1, 5) == [*big, *entries(4, 5)]

    run(scenario())


def test_a_segment_that_cannot_be_read_to_its_end_is_not_read_at_all() -> None:
    """What is damaged might replace what isn't."""
    disk = FakeDisk(random.Random(1))

    async def scenario() -> None:
        wal, kept = open_kept(disk)
        while wal.segments < 3:
            await append(wal, None, entries(wal.last_index + 1, wal.last_index + 1))
        first = wal.sealed[0]
        at = disk.read(first.path).rindex(entry(first.last_index).encoded)
        disk.flip(first.path, at)
        with pytest.raises(Corruption):
            await kept.read(1, 1)

    run(scenario())


def test_nothing_more_is_kept_when_less_room_is_left_than_the_kept_log_takes() -> None:
    disk = FakeDisk(random.Random(1))

    async def scenario() -> None:
        _, kept = open_kept(disk)
        assert await kept.has_room()
        disk.media.capacity_bytes = FREE_BYTES_MIN
        assert not await kept.has_room()

    run(scenario())


@pytest.mark.long
@seeds(60, 0)
def test_whatever_the_log_went_through_committed_entries_are_read_back(seed: int) -> None:
    """Entries are replaced, the log restarts behind a snapshot, the process restarts, and at last the power fails."""
    rng = random.Random(seed)
    disk = FakeDisk(rng)
    log: dict[int, Entry] = {}
    state = {"start": 0, "committed": 0, "last": 0, "term": 1}

    async def live(turns: int) -> int:
        wal, kept = open_kept(disk)
        reads = 0
        for _ in range(turns):
            choice = rng.random()
            if choice < 0.75:
                first = state["last"] + 1
                if state["last"] > state["committed"] and rng.random() < 0.3:
                    first = rng.randint(state["committed"] + 1, state["last"])
                    state["term"] += 1
                last = first + rng.randint(0, 3)
                new = [entry(i, state["term"], rng.randbytes(rng.choice((10, 900)))) for i in range(first, last + 1)]
                log.update((e.index, e) for e in new)
                state["last"] = last
                await append(wal, HardState(state["term"]), new)
            elif choice < 0.9:
                state["committed"] = rng.randint(state["committed"], state["last"])
            elif choice < 0.98:
                index = min(state["committed"], wal.sealed_index)
                if kept.needed_from is None or rng.random() < 0.2:
                    kept.keep_from(state["start"])
                if index > state["start"]:
                    state["start"] = index
                    await compact(wal, index, log[index].term)
                needed_from = kept.needed_from
                assert needed_from is not None
                assert await kept.read(needed_from, needed_from) in ([], [log.get(needed_from)]), "it may be gone"
                if needed_from < state["start"]:
                    begin = rng.randint(needed_from + 1, state["start"])
                    wanted = [log[i] for i in range(begin, state["start"] + 1)]
                    assert await read_all(kept, begin, state["start"]) == wanted
                    reads += 1
            elif choice > 0.99:
                kept.release()
                state["term"] += 1
                index = state["last"] + rng.randint(0, 3)
                state.update(start=index, committed=index, last=index)
                log.clear()
                await reset(wal, HardState(state["term"]), index, state["term"])
                if rng.random() < 0.5:
                    break  # before the segments that the log has dropped are removed
        wal.close()
        disk.kill()
        return reads

    reads = [run(live(120)) for _ in range(3)]
    assert sum(reads) > 0
    disk.power_loss()
    _, recovered = open_wal(disk)
    assert recovered.start_index == state["start"]
    assert recovered.entries == [log[i] for i in range(state["start"] + 1, state["last"] + 1)]
