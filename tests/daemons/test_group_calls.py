"""What is said of a group that can't be asked."""

from __future__ import annotations

import pytest

from raftkv.daemons.group_calls import GroupCalls
from raftkv.protocol.errors import TlsRefused, Unavailable
from raftkv.protocol.messages import Hello, Verb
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
