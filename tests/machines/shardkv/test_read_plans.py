"""Plans never fail and never change the state, and those of a continuous backup name the rows that are read."""

from contextlib import suppress
from functools import partial

import pytest

from raftkv.machines.collections.operations import LIST_PUSH, LIST_TAKE
from raftkv.machines.shardkv.changes.trail_reads import read_trails
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.requests.reads import ReadTrails
from tests import wire
from tests.machines.collections.group import KEY, MANY, OTHER, Kv
from tests.machines.shardkv.move_rig import SHARD
from tests.machines.streams import known_commands, kv_entries, new_kv


@pytest.mark.parametrize("seed", range(4))
def test_planning_has_no_effect(seed):
    planned, plain, rows = new_kv(), new_kv(), 0
    for replica in (planned, plain):
        replica.machine.set_cluster_version(PRESENT.highest)
    for entry in kv_entries(seed, 150, PRESENT.highest):
        commands = known_commands(planned.machine, entry)
        plan = planned.machine.plan_reads(commands, entry.timestamp_ms)
        for step in plan.steps:
            with suppress(RaftKVError):
                step(planned.engine)
        rows += len(plan.rows)
        assert planned.apply(entry, commands) == plain.apply(entry, known_commands(plain.machine, entry))
    assert rows > 100 and planned.engine.rows == plain.engine.rows


def unplanned_reads(kv, plan, action, monkeypatch):
    """Return the keys of the shard's rows that `action` reads, and that a cold engine wouldn't have fetched."""
    engine, read = kv.group.engine, []
    for step in plan.steps:
        step(engine)
    get, scan = engine.get, engine.scan
    monkeypatch.setattr(engine, "get", lambda key: read.append(key) or get(key))
    monkeypatch.setattr(engine, "scan", lambda *span: (read.append(row[0]) or row for row in scan(*span)))
    fetched = set(plan.rows)
    for hint in plan.scans:
        fetched.update([key for span in hint.ranges for key, _ in scan(*span)][: hint.rows_max])
    action()
    read = {key for key in read if key.startswith(kv.shard.prefix)}
    assert read
    return read - fetched


@pytest.mark.parametrize("trail_bytes_max", [20, 10_000])
def test_the_plan_of_a_read_of_trails_has_all_its_rows(trail_bytes_max, monkeypatch):
    kv, request = Kv(PRESENT.highest), ReadTrails(0, SHARD, bytes(16), [(SHARD, 1)], trail_bytes_max)
    kv.run(wire.SET_TRAIL, request.chain, 1 << 20, shard=SHARD)
    kv.operate(KEY, [LIST_PUSH, 0, *MANY], [LIST_TAKE, 0, bytes(16)])
    kv.run(wire.PUT, OTHER, b"v", None)
    read = partial(read_trails, kv.machine.shards, kv.machine.collections, kv.group.engine, request)
    assert unplanned_reads(kv, kv.machine.planner.for_request(request), read, monkeypatch) == set()


@pytest.mark.parametrize(
    "command",
    [
        [wire.RESTORE_ROWS, 1, 1, 9, 9, [[KEY, b"w", 0, 0], [OTHER, None, 0, 0]], [], []],
        [wire.RESTORE_CLEAR, 1, 1, SHARD, b"", None, 1, [0]],
    ],
)
def test_the_plan_of_a_step_has_the_rows_that_it_replaces(command, monkeypatch):
    kv = Kv(PRESENT.highest)
    kv.group.run([wire.RESTORE_CLOSE, 1, 1, 9], [wire.RESTORE_ROWS, 1, 0, 9, 9, [[KEY, b"v", 0, 99]], [], []])
    plan = kv.machine.plan_reads([kv.group.decode(command)], 0)
    assert unplanned_reads(kv, plan, partial(kv.group.run, command), monkeypatch) == set()
