"""The bytes, rate and time left of migrations claim no more than the groups have reported."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from raftkv.cli.ctl.status.health import MoveHealth
from raftkv.cli.ctl.status.migration_progress import progress_of, shard_lines, summary_lines

MB = 1_000_000
COPYING = MoveHealth(3, 1, 2, 7, "copy", 10 * MB, 2.0, None, bytes_per_s=5 * MB, estimated_bytes=60 * MB)
QUEUED = replace(COPYING, shard=4, phase="search", size_bytes=0, bytes_per_s=0)


@pytest.mark.parametrize(
    ("moves", "text"),
    [
        ([COPYING], "10.0 MB of about 60.0 MB, 5.0 MB/s, about 10 s left"),
        ([COPYING, QUEUED], "10.0 MB of about 120.0 MB, 5.0 MB/s, about 22 s left"),
        ([COPYING, replace(COPYING, target=3, bytes_per_s=MB)], "20.0 MB of about 120.0 MB, 6.0 MB/s, about 50 s left"),
        ([COPYING, replace(QUEUED, target=3)], "10.0 MB of about 120.0 MB, 5.0 MB/s, time left unknown"),
        ([COPYING, replace(QUEUED, estimated_bytes=None)], "10.0 MB copied, 5.0 MB/s, time left unknown"),
        ([COPYING, replace(QUEUED, waits_for="disk")], "10.0 MB of about 120.0 MB, 5.0 MB/s, partly blocked"),
        ([replace(COPYING, waits_for="disk")], "10.0 MB of about 60.0 MB, blocked"),
        ([replace(COPYING, bytes_per_s=None)], "10.0 MB of about 60.0 MB, time left unknown"),
        ([replace(COPYING, estimated_bytes=MB)], "10.0 MB of about 10.0 MB, 5.0 MB/s, time left unknown"),
        ([replace(COPYING, phase="changes")], "10.0 MB of about 10.0 MB, 5.0 MB/s, finishing"),
        ([replace(COPYING, estimated_bytes=910 * MB)], "10.0 MB of about 910.0 MB, 5.0 MB/s, about 3 min left"),
        ([replace(COPYING, estimated_bytes=40_000 * MB)], "10.0 MB of about 40.00 GB, 5.0 MB/s, about 2 h 13 min left"),
    ],
)
def test_progress_text(moves: list[MoveHealth], text: str) -> None:
    assert str(progress_of(moves)) == text


def test_only_shards_in_flight_are_listed() -> None:
    released = replace(COPYING, shard=1, phase="release", size_bytes=0)
    assert summary_lines([released]) == []
    assert summary_lines([released, COPYING, QUEUED]) == [f"migrating 2 shards: {progress_of([COPYING, QUEUED])}"]
    assert shard_lines([released, COPYING, QUEUED], None) == [f"  shard 3: {progress_of([COPYING])}"]


def test_no_shard_takes_longer_than_all_together() -> None:
    assert shard_lines([COPYING], 4.0)[0].endswith("about 4 s left")
