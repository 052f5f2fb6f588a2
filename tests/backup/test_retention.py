"""Retention rules come back in all shards, and none gets shorter. The cluster is simulated."""

import pytest

from raftkv.backup.retention import reinstate_rules
from raftkv.client.kv import RaftKV
from raftkv.machines.commands.base import NO_SESSION
from raftkv.machines.commands.keys import Retain
from tests.backup.simulated import simulate


@pytest.mark.long
def test_rules_are_added_completed_and_lengthened_but_never_shortened() -> None:
    async def scenario(kv: RaftKV) -> None:
        for prefix in (b"longer", b"shorter", b"own", b"partial"):
            await kv.retain(prefix, 100)
        call = kv._cluster.call("retain", is_write=True)
        await kv._cluster.write(call, 0, Retain(*NO_SESSION, b"partial", 0, False), bool)
        saved = {b"": 30_000, b"longer": 200_000, b"shorter": 50_000}
        assert await reinstate_rules(kv, saved) == {b"": 30_000, b"longer": 200_000, b"partial": 100_000}
        rules = await kv.retention()
        assert [rule.keep_s for rule in rules] == [30, 200, 100, 100, 100]
        assert all(rule.is_uniform and not rule.missing for rule in rules)
        assert await reinstate_rules(kv, saved) == {}

    simulate(scenario)
