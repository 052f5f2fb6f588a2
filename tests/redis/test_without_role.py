"""A gateway whose replica is unformed or below the floor has no role. It forwards every command, and reads no key."""

from __future__ import annotations

import pytest

from raftkv.redis.session.login import LOADING
from raftkv.redis.wire.replies import Refusal
from tests.redis.auth_rig import Client
from tests.redis.rig import RedisRig, on_a_leader


@pytest.mark.parametrize("mode", ["plain", "cluster"])
def test_commands_ignore_the_replicas_keys(mode: str) -> None:
    async def script(rig: RedisRig) -> None:
        client = Client(rig)
        assert await client.call("SET k stale") == [b"OK"]
        await client.call("READONLY")  # in cluster mode, this allows reads at a follower
        rig.gateway.local.role = None
        for command in ("GET k", "SET k v", "INCR k", "MGET k k"):
            client.send(command)
            await rig.rig.commit_all()
            assert client.replies() == []
            rig.remote.answer(Refusal("ERR forwarded"))
            await rig.rig.commit_all()
            assert client.transport.drain() == b"-ERR forwarded\r\n"

    on_a_leader(script, mode)


def test_an_empty_user_table_does_not_open_an_authenticated_cluster() -> None:
    async def script(rig: RedisRig) -> None:
        rig.gateway.local.role = None
        rig.rig.store.require_key(True)
        rig.logins.current.clear()
        for command in ("GET k", "LPUSH q a", "SELECT 1", "SUBSCRIBE c", "FLUSHALL", "EVAL return 0"):
            client = Client(rig)
            client.send(command)
            await rig.rig.until(lambda client=client: client.transport.out)
            assert client.transport.drain() == f"-{LOADING}\r\n".encode()
        assert not rig.remote.waiting

    on_a_leader(script)
