"""These tests use real sockets under asyncio and uvloop, so they run in real time."""

import pytest

from raftkv.protocol.transport import connection, peer_link
from raftkv.protocol.transport.channel import Channel
from tests.virtual import NEVER_S


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """No timeout expires unless the test sets a shorter one."""
    monkeypatch.setitem(vars(Channel)["open"].__func__.__kwdefaults__, "timeout_s", NEVER_S)
    monkeypatch.setattr(peer_link, "CONNECT_TIMEOUT_S", NEVER_S)
    monkeypatch.setattr(connection, "CLOSE_TIMEOUT_S", NEVER_S)
