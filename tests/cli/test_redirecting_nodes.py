"""What clients report when their controller addresses are nodes that run no controller."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.cli.exit_codes import ExitCode, describe, exit_code_of
from raftkv.client.admin.controllers import Controllers
from raftkv.protocol.errors import NotAuthenticated, NotLeader, Timeout, Unavailable
from raftkv.protocol.replies.nodes import NOT_INITIALIZED
from tests.client.fakes import FakeCluster, refusing, with_cluster


@pytest.mark.parametrize("uninitialized", [3, 1])
def test_init_is_advised_only_if_no_node_knows_a_cluster(uninitialized: int) -> None:
    async def test(cluster: FakeCluster) -> None:
        for number, server in enumerate(cluster.controllers):
            server.rules.append(refusing(Unavailable(NOT_INITIALIZED) if number < uninitialized else NotLeader()))
        async with Controllers([server.address for server in cluster.controllers]) as client:
            with pytest.raises(Timeout) as failure:
                await client.query()
        text = describe(failure.value, command="Status")
        assert text.startswith(NOT_INITIALIZED) == (uninitialized == 3)
        assert ("raftkv manual recovery" in text) == (uninitialized == 1)
        assert exit_code_of(failure.value) is ExitCode.UNAVAILABLE

    with_cluster(test)


def test_login_that_the_leader_refuses_is_not_reported_as_a_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(cluster: FakeCluster) -> None:
        leader, node, _ = cluster.controllers
        node.hello = replace(node.hello, store_id=b"")
        async with Controllers([node.address]) as client:
            pool = client._cluster.pool
            get = type(pool).get

            async def refuse_at_leader(self, address: str, **timeouts: float):
                if address == leader.address:
                    raise NotAuthenticated("wrong secret")
                return await get(self, address, **timeouts)

            monkeypatch.setattr(type(pool), "get", refuse_at_leader)
            with pytest.raises(NotAuthenticated, match="wrong secret"):
                await client.query()

    with_cluster(test)
