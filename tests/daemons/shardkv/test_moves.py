"""The pacing of a shard's copy, and the cluster version that the destination needs."""

from __future__ import annotations

import pytest

from raftkv.daemons.group_calls import GroupCalls
from raftkv.daemons.shardkv.moves import REST_S_MAX, rest_s
from raftkv.protocol.errors import Unavailable
from raftkv.protocol.levels import PRESENT
from raftkv.protocol.messages import Hello, Verb
from raftkv.protocol.move_messages import ShardOp
from tests.acceptance.kv_rig import Rig


def test_a_copy_rests_half_of_the_time_and_longer_when_pages_are_slow() -> None:
    assert rest_s(0.004, 0.004) == pytest.approx(0.004)
    assert rest_s(0.008, 0.004) == pytest.approx(0.016)
    assert rest_s(0.002, 0.004) == pytest.approx(0.002)
    assert rest_s(0.004, float("inf")) == pytest.approx(0.004)  # nothing is known yet
    assert rest_s(10.0, 0.004) == REST_S_MAX  # the copy always makes progress


def test_a_page_that_took_no_time_by_the_loops_clock_sets_no_pace() -> None:
    assert rest_s(0.0, 0.0) == 0.0
    assert rest_s(0.002, 0.0) == rest_s(0.002, 0.001) == pytest.approx(0.004)


@pytest.mark.parametrize("level", range(PRESENT.highest))
def test_a_group_at_a_lower_cluster_version_gets_no_shard(level: int) -> None:
    """Its replicas may be downgraded to the earlier release, which can't read the shard's rows."""
    with Rig(3, 1) as rig:
        leader = rig.leader().daemon
        assert leader is not None
        rig.wait_until(lambda: leader.store.level.number == PRESENT.highest, "the group's level")
        addresses = list(rig.group.addresses.values())

        async def ask(op: ShardOp, *fields: int) -> str:
            calls = GroupCalls(lambda: Hello(role="shardkv", gid=2, level=level, highest=PRESENT.highest))
            try:
                await calls.ask(1, addresses, Verb.SHARD, [op, 0, 2, 2, *fields])
            except Unavailable as refusal:
                return str(refusal)
            finally:
                calls.close()
            return "it is answered"

        clerk = rig.clerk()
        refusal = f"group 2 is at level {level}: the shard waits until it is at {PRESENT.highest}"
        for request in ((ShardOp.LIST, 1), (ShardOp.ASK, 1, 1, 0)):
            assert refusal in clerk.do(ask(*request))
