"""Per-task deadlines: no attempt is sent after the caller has cancelled or timed out."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.client.rpc.deadlines import CancelScope, JointDeadline, set_task_deadline
from raftkv.client.rpc.pool import Pool
from raftkv.protocol import errors
from raftkv.protocol.errors import OutcomeUnknown, RaftKVError, Timeout
from raftkv.protocol.messages import Verb
from raftkv.protocol.transport.channel import Channel
from tests.client.fakes import FakeCluster, Rule, client, drop, key_of, on_verb, refusing, with_cluster


@pytest.mark.parametrize(
    ("rule", "raised"), [(refusing(errors.NotLeader(None)), Timeout), (drop, OutcomeUnknown)], ids=["refused", "silent"]
)
def test_a_write_is_not_retried_after_cancellation(rule: Rule, raised: type[RaftKVError]) -> None:
    async def run(cluster: FakeCluster) -> None:
        scope = CancelScope(float("inf"))
        cluster.everywhere(1, on_verb(Verb.WRITE, rule))
        async with client(cluster) as kv:

            async def put() -> None:
                set_task_deadline(scope)
                await kv.put(key_of(1), b"v")

            task = asyncio.create_task(put())
            while not cluster.asked(Verb.WRITE):
                await asyncio.sleep(0.01)
            scope.cancel()
            count = len(cluster.asked(Verb.WRITE))
            with pytest.raises(raised):
                await task
            assert len(cluster.asked(Verb.WRITE)) <= count + 1, "the attempt that was in flight"
            await kv.put(key_of(2), b"v")  # other tasks are unaffected

    with_cluster(run)


def test_a_command_of_several_requests_has_one_deadline() -> None:
    async def run(cluster: FakeCluster) -> None:
        loop = asyncio.get_running_loop()
        cluster.everywhere(1, on_verb(Verb.WRITE, refusing(errors.NotLeader(None))))
        async with client(cluster, timeout_s=60) as kv:
            set_task_deadline(CancelScope(loop.time() + 0.3))
            for _ in range(3):
                with pytest.raises(Timeout):
                    await kv.put(key_of(1), b"v")

    with_cluster(run)


def test_a_joint_deadline_is_the_latest_of_its_members() -> None:
    members = [CancelScope(3.0), CancelScope(5.0)]
    joint = JointDeadline(members)
    assert joint.deadline_s == 5.0
    members[1].cancel()
    assert joint.deadline_s == 3.0
    members[0].cancel()
    assert joint.deadline_s < 0


def test_nothing_is_sent_after_cancellation_during_the_dial(monkeypatch: pytest.MonkeyPatch) -> None:
    scope, get = CancelScope(float("inf")), Pool.get

    async def dial(pool: Pool, address: str, **timeouts: float) -> Channel:
        channel = await get(pool, address, **timeouts)
        if channel.server_hello.role == "shardkv":
            scope.cancel()
        return channel

    async def run(cluster: FakeCluster) -> None:
        async with client(cluster) as kv:
            set_task_deadline(scope)
            with pytest.raises(Timeout):
                await kv.put(key_of(1), b"v")
            set_task_deadline(None)
        assert not cluster.asked(Verb.WRITE)

    monkeypatch.setattr(Pool, "get", dial)
    with_cluster(run)
