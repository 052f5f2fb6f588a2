"""The key-value scenarios of the course (2024: appends and puts; 2025: versioned puts) on simulated daemons.

Each of the 17 generic rows runs in both manners. In every run one iteration is short and clerks think much between
their operations; the long runs have the course's three iterations of 5 s (2025: 1 s), and clerks think just so much
that a row has some thousands of operations. All histories are checked; undecided is a failure.
"""

from __future__ import annotations

import pytest

from tests.acceptance.kv_rig import Rig
from tests.acceptance.kv_rows import Appender, Record, Row, Scale, VersionedPutter, run_row, scales
from tests.acceptance.kvraft_scenarios import (
    ROWS,
    no_read_from_the_old_leader,
    one_partition,
    one_partition_versioned,
    snapshot_rpc,
    snapshot_size,
    speed,
    unreliable_one_key,
)
from tests.acceptance.rigs import NO_LIMIT
from tests.seeds import seeds

QUICK = Scale(1, 2.0, 120)
LONG = Scale(3, 5.0, 4000)
QUICK_2025 = Scale(1, 1.0, 120)
LONG_2025 = Scale(3, 1.0, 2400)


rows = pytest.mark.parametrize("row", ROWS, ids=[row.name for row in ROWS])


@rows
@scales(QUICK, LONG)
@seeds(1, 1, quick=False)
def test_kvraft(row: Row, scale: Scale, seed: int, record_property: Record) -> None:
    run_row(row, scale, Appender, seed, record_property)


@rows
@scales(QUICK_2025, LONG_2025)
@seeds(1, 1, quick=False)
def test_kvraft_versioned(row: Row, scale: Scale, seed: int, record_property: Record) -> None:
    run_row(row, scale, VersionedPutter, seed, record_property)


# ---- the others


@pytest.mark.long
@pytest.mark.parametrize("max_raft_state", [NO_LIMIT, 1000], ids=["4a", "4b"])
@pytest.mark.parametrize("versioned", [False, True], ids=["appends", "versioned"])
@pytest.mark.parametrize(
    "operations", [pytest.param(200, id="quick"), pytest.param(1000, id="long", marks=pytest.mark.release)]
)
def test_speed(max_raft_state: int, versioned: bool, operations: int, record_property: Record) -> None:
    with Rig(3, 0, max_raft_state=max_raft_state) as rig:
        speed(rig, operations, versioned, record_property)


@pytest.mark.long
@seeds(3, 20)
def test_unreliable_one_key_4a(seed: int) -> None:
    with Rig(3, seed, unreliable=True) as rig:
        unreliable_one_key(rig)


@pytest.mark.long
@seeds(3, 20)
def test_one_partition_4a(seed: int, record_property: Record) -> None:
    with Rig(5, seed) as rig:
        one_partition(rig, record_property)


@pytest.mark.long
@seeds(3, 20)
def test_one_partition_no_read_from_the_old_leader_4a(seed: int) -> None:
    with Rig(5, seed) as rig:
        no_read_from_the_old_leader(rig)


@pytest.mark.long
@seeds(3, 20)
def test_one_partition_versioned_4b(seed: int) -> None:
    with Rig(5, seed) as rig:
        one_partition_versioned(rig)


@pytest.mark.long
@pytest.mark.parametrize("versioned", [False, True], ids=["puts", "versioned"])
@seeds(2, 10)
def test_snapshot_rpc_4b(seed: int, versioned: bool, record_property: Record) -> None:
    with Rig(3, seed, max_raft_state=1000) as rig:
        snapshot_rpc(rig, versioned, record_property)


@pytest.mark.long
@pytest.mark.parametrize("versioned", [False, True], ids=["puts", "versioned"])
def test_snapshot_size_4b(versioned: bool, record_property: Record) -> None:
    with Rig(3, 0, max_raft_state=1000, shards=1) as rig:
        snapshot_size(rig, versioned, record_property)
