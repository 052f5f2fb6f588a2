"""The source group's leader reports the size of the shards that are to leave, for as long as they are there."""

from __future__ import annotations

import pytest

from raftkv.daemons.shardkv.migration.outgoing_sizes import REFRESH_S, RETRY_S
from raftkv.machines.slots import shard_of
from raftkv.storage.errors import CheckFailed
from raftkv.storage.memory import MemoryEngine
from tests.acceptance.kv_rig import Rig

VALUE_BYTES = 10_000
KEYS = [
    next(key for key in (b"%d" % number for number in range(99)) if shard_of(key, 3) == shard) for shard in range(3)
]


@pytest.mark.long
def test_sizes_are_reported_renewed_and_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: object) -> None:
        raise CheckFailed("data", "no child process")

    def sizes() -> dict[int, int]:
        daemon = rig.leader(source).daemon
        assert daemon is not None
        return {shard: size_bytes // VALUE_BYTES for shard, size_bytes in daemon.status(False)["outgoing"]}

    with Rig(1, 1, shards=3, groups=2, join=False) as rig:
        source, destination = rig.cluster.serving_groups
        rig.join({1: list(source.addresses.values())})
        clerk = rig.clerk()
        for shard, key in enumerate(KEYS):
            clerk.do(clerk.put(key, bytes((shard + 1) * VALUE_BYTES)))
        assert sizes() == {}
        rig.crash(destination.processes[0])
        with monkeypatch.context() as patch:
            patch.setattr(MemoryEngine, "estimate_sizes", fail)
            clerk.do(clerk.controllers.join({2: list(destination.addresses.values())}))
            rig.sleep(1)
            assert sizes() == {}
        rig.sleep(RETRY_S)
        assert sizes() == {2: 3}
        clerk.do(clerk.controllers.move(0, 2))
        rig.sleep(1)
        assert sizes() == {0: 1, 2: 3}
        clerk.do(clerk.put(KEYS[0], bytes(5 * VALUE_BYTES)))
        rig.sleep(REFRESH_S)
        assert sizes() == {0: 5, 2: 3}
        rig.start(destination.processes[0])
        rig.wait_until(lambda: not sizes(), "the migrations")
