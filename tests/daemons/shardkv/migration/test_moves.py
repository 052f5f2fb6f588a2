"""The pacing of a shard's copy, and the cluster version that the destination needs."""

from __future__ import annotations

import pytest

from raftkv.daemons.remote.group_calls import GroupCalls
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.errors import Unavailable
from raftkv.protocol.messages import Hello
from raftkv.protocol.requests.migration import ShardFreeze, ShardList, ShardRequest
from tests.acceptance.kv_rig import Rig


@pytest.mark.long
@pytest.mark.parametrize("cluster_version", range(PRESENT.highest))
def test_a_group_at_a_lower_cluster_version_gets_no_shard(cluster_version: int) -> None:
    """Its replicas may be downgraded to the earlier release, which can't read the shard's rows."""
    with Rig(3, 1) as rig:
        leader = rig.leader().daemon
        assert leader is not None
        rig.wait_until(lambda: leader.store.cluster_version.number == PRESENT.highest, "the group's cluster version")
        addresses = list(rig.group.addresses.values())

        async def ask(request: ShardRequest) -> str:
            calls = GroupCalls(
                lambda: Hello(role="shardkv", gid=2, cluster_version=cluster_version, highest=PRESENT.highest)
            )
            try:
                await calls.ask(1, addresses, request)
            except Unavailable as refusal:
                return str(refusal)
            finally:
                calls.close()
            return "it is answered"

        clerk = rig.clerk()
        refusal = f"group 2 is at level {cluster_version}: the shard waits until it is at {PRESENT.highest}"
        for request in (ShardList(0, 2, 2, 1), ShardFreeze(0, 2, 2, 1, 1, 0)):
            assert refusal in clerk.do(ask(request))
