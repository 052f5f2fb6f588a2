"""Groups reach a cluster version one by one. Meanwhile the workers of job queues must get errors that they retry."""

from __future__ import annotations

import pytest

from raftkv.daemons.redis.wire.errors import is_transient
from raftkv.machines.results import raise_if_refused
from raftkv.machines.rules import refuse_parts
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.levels import COLLECTIONS_LEVEL
from raftkv.protocol.limits import ID_BYTES
from raftkv.protocol.parts import Part
from tests.daemons.redis.rig import RedisRig, on_a_leader


def test_a_node_without_a_shard_map_is_loading(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(rig: RedisRig) -> None:
        assert rig.send("LPUSH q a").sent.startswith(b"-ERR LPUSH is not allowed below cluster version 2")
        monkeypatch.setattr(rig.role.machine.shards, "config", None)
        assert rig.send("LPUSH q a").sent.startswith(b"-LOADING ")

    on_a_leader(script)


def test_a_group_that_is_not_upgraded_yet_refuses_operations_transiently() -> None:
    parts = [Part(0, [], [(b"q", [b"operations", bytes(ID_BYTES)])])]
    assert refuse_parts(parts, 1, COLLECTIONS_LEVEL) is None
    with pytest.raises(RaftKVError, match="require cluster version 2") as refused:
        raise_if_refused(refuse_parts(parts, 1, COLLECTIONS_LEVEL - 1))
    assert is_transient(refused.value)
