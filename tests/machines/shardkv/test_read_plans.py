"""Plans never fail and never change the state, whatever the commands are."""

from contextlib import suppress

import pytest

from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.errors import RaftKVError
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
