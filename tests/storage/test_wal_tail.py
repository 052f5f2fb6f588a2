"""The end of the log: recovery tells a torn write from a doubtful or corrupt one, and remembers a doubt."""

import contextlib
import random

import pytest

from raftkv.raft.actions import HardState
from raftkv.storage.errors import Corruption
from raftkv.storage.wal.mark import Mark, read_mark
from tests.storage.fake_disk import FakeDisk, PowerLost
from tests.storage.helpers import DIRECTORY, MEMBERS, append, entries, entry, open_wal, reset, run, settle
from tests.storage.wal_files import FIRST, SECOND, batch_positions, written

MARK = f"{DIRECTORY}/MARK"


def log_ending_with(data, seed=1):
    """Return a disk whose log has entry 1, and a last batch with entries 2 and 3; and that batch's extent."""
    disk = FakeDisk(random.Random(seed))
    written(disk, [1])
    run(append(open_wal(disk)[0], None, [entry(2, data=data), entry(3)]))
    return disk, *batch_positions(disk.read(FIRST))[-1]


def reopened(disk, image):
    disk.remove_tree(MARK)
    disk.write_durably(FIRST, bytes(image))
    wal, state = open_wal(disk)
    return wal.is_doubtful, [each.index for each in state.entries]


@pytest.mark.long
@pytest.mark.parametrize("data", [b"value" * 250, bytes(1250)], ids=["text", "zeros"])
def test_a_flipped_bit_in_the_last_batch_is_doubtful(data):
    disk, start, end = log_ending_with(data)
    image = disk.read(FIRST)
    for bit in (*range(8 * start, 8 * (start + 40)), *range(8 * (start + 40), 8 * end, 43)):
        damaged = bytearray(image)
        damaged[bit // 8] ^= 1 << bit % 8
        assert reopened(disk, damaged) == (True, [1]), bit


def test_a_write_that_misses_any_of_its_blocks_is_torn(caplog):
    disk, start, end = log_ending_with(random.Random(1).randbytes(2500))
    image, blocks = disk.read(FIRST), range(start, end, 512)
    for missing in range(1, 1 << len(blocks)):
        torn = bytearray(image)
        for number, at in enumerate(blocks):
            if missing >> number & 1:
                torn[at : at + 512] = bytes(512)
        caplog.clear()
        assert reopened(disk, torn) == (False, [1]), missing
        assert f"{FIRST}: truncating the log at byte {start}" in caplog.text and "a crash tore" in caplog.text


def test_an_intact_log_opens_silently(caplog):
    disk, _, _ = log_ending_with(b"x")
    assert reopened(disk, disk.read(FIRST)) == (False, [1, 2, 3])
    assert not caplog.text


def test_a_shortened_segment_is_doubtful(caplog):
    disk, start, end = log_ending_with(b"x" * 2000)
    image = disk.read(FIRST)
    for size in (start, start + 10, start + 512, end - 1):
        assert reopened(disk, image[:size]) == (True, [1]), size
    assert caplog.text.count("may have been acknowledged") == 4


def test_a_zeroed_first_batch_of_a_segment_is_doubtful():
    disk = FakeDisk(random.Random(1))
    written(disk, *[[index] for index in range(1, 9)])
    image = disk.read(SECOND)
    disk.write_durably(SECOND, image[:512] + bytes(512) + image[1024:])
    wal, state = open_wal(disk)
    assert (wal.is_doubtful, state.entries) == (True, entries(1, 7))


def test_the_doubt_survives_a_power_failure_at_any_step_of_recovery():
    for steps in range(20):
        disk, _, end = log_ending_with(b"x", seed=steps)
        disk.flip(FIRST, end - 1)
        disk.lose_power_after(steps)
        with contextlib.suppress(PowerLost):
            open_wal(disk)
        disk.power_loss()
        assert open_wal(disk)[0].is_doubtful, steps


def test_an_ended_doubt_does_not_return():
    disk, _, end = log_ending_with(b"x")
    disk.flip(FIRST, end - 1)

    async def scenario():
        open_wal(disk)[0].end_doubt()
        await settle()

    run(scenario())
    disk.power_loss()
    assert not open_wal(disk)[0].is_doubtful


def test_a_zeroed_batch_below_the_mark_is_corrupt():
    disk, start, _ = log_ending_with(b"x")
    open_wal(disk)[0].save_mark_now()
    image = disk.read(FIRST)
    disk.write_durably(FIRST, image[:start].ljust(len(image), b"\0"))
    with pytest.raises(Corruption, match="4096 more durable bytes"):
        open_wal(disk)


@pytest.mark.parametrize(("lost", "reason"), [(FIRST, "entries 2 to 7 are missing"), (SECOND, "more durable bytes")])
def test_the_mark_reveals_a_deleted_segment(lost, reason):
    disk = FakeDisk(random.Random(1))
    written(disk, *[[index] for index in range(1, 8)])

    async def scenario():
        wal, _ = open_wal(disk)
        wal.compact(1, 1, MEMBERS)  # begins the second segment, which has no entry
        await settle()
        wal.save_mark()
        await settle()

    run(scenario())
    disk.remove(lost)
    with pytest.raises(Corruption, match=reason):
        open_wal(disk)


@pytest.mark.parametrize("write", [lambda wal, vote: append(wal, vote, []), lambda wal, vote: reset(wal, vote, 9, 1)])
def test_an_acknowledged_vote_is_never_truncated(write):
    disk, _, _ = log_ending_with(b"x")
    run(write(open_wal(disk)[0], HardState(5, 2)))
    disk.power_loss()
    disk.flip(FIRST, batch_positions(disk.read(FIRST))[-1][1] - 1)
    with pytest.raises(Corruption):
        open_wal(disk)


def test_the_format_of_the_mark():
    disk, _, _ = log_ending_with(b"x")
    mark = Mark(4096, 7, False)
    assert mark.encode()[4:].hex() == "0000000000001000" + "0000000000000007" + "00"
    disk.write_durably(MARK, mark.encode())
    assert read_mark(disk, DIRECTORY) == mark
    for damaged in (b"", bytes(21), mark.encode()[:-1], mark.encode()[:-2] + b"\x06\x00"):
        disk.write_durably(MARK, damaged)
        assert open_wal(disk)[0].is_doubtful
