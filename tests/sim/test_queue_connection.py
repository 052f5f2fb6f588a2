"""Which replies without a command the simulator's Redis connection accepts."""

import asyncio
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from raftkv.sim.network import SimTransport
from raftkv.sim.queues.connection import Connection

LOGIN_TIMEOUT = b"-NOAUTH Authentication required within 10 s of connecting.\r\n"


@pytest.mark.parametrize(
    ("to_auth", "extra", "is_valid"),
    [(b"-LOADING\r\n", LOGIN_TIMEOUT, True), (b"+OK\r\n", LOGIN_TIMEOUT, False), (b"-LOADING\r\n", b"-ERR\r\n", False)],
)
def test_only_a_client_that_is_not_logged_in_may_get_the_login_timeout(to_auth, extra, is_valid):
    transport = Mock(SimTransport, into=Mock(sender=Mock(has_read_eof=False)), is_closing=lambda: False)
    connection, replies = Connection(), []
    connection.connection_made(transport)
    asyncio.run(connection.ask([[b"AUTH", b"user", b"secret"]], replies.extend, 0))
    transport.into.tap(to_auth)
    with nullcontext() if is_valid else pytest.raises(AssertionError, match="a reply without a command"):
        transport.into.tap(extra)
    assert len(replies) == 1
