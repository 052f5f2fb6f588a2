"""What is said of a group that can't be asked."""

from __future__ import annotations

import asyncio
import gc
import weakref

import pytest

from raftkv.daemons.remote.group_calls import GroupCalls
from raftkv.protocol.errors import Busy, ConnectFailed, TlsRefused, Unavailable
from raftkv.protocol.messages import (
    KIND_HELLO,
    Hello,
    decode_hello,
    decode_request,
    encode_hello_reply,
    encode_reply,
)
from raftkv.protocol.requests.cluster import GetStatus
from raftkv.protocol.transport.channel import Channel
from raftkv.protocol.transport.connection import Connection, Server
from tests.virtual import run_virtual


def test_tls_that_only_one_end_speaks_is_named() -> None:
    async def main() -> None:
        def refuse(connection: Connection) -> None:
            connection.on_lost = lambda connection, error: None
            connection.refuse(TlsRefused("requires TLS; specify some"))

        server = await Server.listen("127.0.0.1", 0, refuse)
        address = f"127.0.0.1:{server.port}"
        addresses = ["127.0.0.1:1", address]  # the first refuses connections
        calls = GroupCalls(Hello.of_client)
        with pytest.raises(Unavailable) as refusal:
            await calls.ask(2, addresses, GetStatus())
        assert str(refusal.value) == f"group 2 can't be asked: {address} requires TLS; specify some"
        server.abort()

    run_virtual(main())


@pytest.mark.long
def test_concurrent_requests_share_a_failed_dial(monkeypatch: pytest.MonkeyPatch) -> None:
    dials = []

    async def time_out(address: str, *args: object, **options: object) -> Channel:
        await asyncio.sleep(2)
        error = ConnectFailed(address, "timed out")
        dials.append(weakref.ref(error))
        raise error

    async def main() -> None:
        calls = GroupCalls(Hello.of_client)
        for attempt in range(1, 6):
            asks = [calls.ask(2, ["127.0.0.1:1"], GetStatus()) for _ in range(50)]
            assert all(isinstance(each, Unavailable) for each in await asyncio.gather(*asks, return_exceptions=True))
            assert len(dials) == attempt
        gc.collect()
        assert sum(error() is not None for error in dials) == 1, "earlier errors are freed"

    monkeypatch.setattr(Channel, "open", time_out)
    run_virtual(main())


async def serve(on_hello) -> tuple[Server, str]:
    """Return a replica of group 1 that answers each request with the cluster version of its connection's hello."""
    cluster_versions = {}

    def on_frame(connection: Connection, frame: list) -> None:
        if frame[0] == KIND_HELLO:
            cluster_versions[connection] = decode_hello(frame).cluster_version
            delay_s = on_hello(cluster_versions[connection])
            asyncio.get_running_loop().call_later(
                delay_s, connection.send, encode_hello_reply(Hello(role="shardkv", gid=1))
            )
        else:
            connection.send(encode_reply(decode_request(frame)[0], cluster_versions[connection]))

    def accept(connection: Connection) -> None:
        connection.on_frame, connection.on_lost = on_frame, lambda connection, error: None

    server = await Server.listen("127.0.0.1", 0, accept)
    return server, f"127.0.0.1:{server.port}"


def test_nothing_is_kept_for_replicas_that_are_gone() -> None:
    async def main() -> None:
        calls = GroupCalls(Hello.of_client)
        for _ in range(5):
            server, address = await serve(lambda cluster_version: 0)
            await calls.ask(1, [address], GetStatus())
            server.abort()
            for _ in range(2):  # the connection is lost, and then the dial fails
                with pytest.raises(Unavailable):
                    await calls.ask(1, [address], GetStatus())
        assert {name: table for name, table in vars(calls).items() if isinstance(table, dict) and table} == {}

    run_virtual(main())


def test_a_replica_that_refuses_connections_as_busy_is_skipped() -> None:
    def refuse(cluster_version: int) -> float:
        raise Busy("connection limit reached")

    async def main() -> None:
        (_, busy), (_, leader) = await serve(refuse), await serve(lambda cluster_version: 0)
        assert await GroupCalls(lambda: Hello(cluster_version=3, highest=3)).ask(1, [busy, leader], GetStatus()) == 3

    run_virtual(main())


def test_a_dial_from_before_an_upgrade_does_not_replace_the_new_connection() -> None:
    async def main() -> None:
        _, address = await serve(lambda cluster_version: 0.5 if cluster_version == 2 else 0)
        cluster_version = 2
        calls = GroupCalls(lambda: Hello(cluster_version=cluster_version, highest=3))
        earlier = asyncio.create_task(calls.ask(1, [address], GetStatus()))
        await asyncio.sleep(0.1)
        cluster_version = 3
        assert await calls.ask(1, [address], GetStatus()) == 3
        with pytest.raises(Unavailable):
            await earlier
        assert await calls.ask(1, [address], GetStatus()) == 3

    run_virtual(main())
