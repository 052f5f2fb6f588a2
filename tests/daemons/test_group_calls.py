"""What is said of a group that can't be asked."""

from __future__ import annotations

import asyncio
import gc
import weakref

import pytest

from raftkv.daemons.group_calls import GroupCalls
from raftkv.protocol.errors import ConnectFailed, TlsRefused, Unavailable
from raftkv.protocol.messages import Hello, Verb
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
            await calls.ask(2, addresses, Verb.STATUS, [])
        assert str(refusal.value) == f"group 2 can't be asked: {address} requires TLS; specify some"
        server.abort()

    run_virtual(main())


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
            asks = [calls.ask(2, ["127.0.0.1:1"], Verb.STATUS, []) for _ in range(50)]
            assert all(isinstance(each, Unavailable) for each in await asyncio.gather(*asks, return_exceptions=True))
            assert len(dials) == attempt
        gc.collect()
        assert sum(error() is not None for error in dials) == 1, "earlier errors are freed"

    monkeypatch.setattr(Channel, "open", time_out)
    run_virtual(main())
