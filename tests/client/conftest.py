"""A fake cluster for tests that don't run in its loop."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftkv.client.admin.controllers import Controllers
from raftkv.client.blocking.clients import SyncControllers, SyncRaftKV
from raftkv.client.kv import RaftKV
from tests.client.served import Served
from tests.client.txn_fakes import TxnCluster
from tests.virtual import NEVER_S


@pytest.fixture
def long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """For clients in real time: no default timeout expires, so a slow machine causes no retry and no failure."""
    for client in (RaftKV, Controllers, SyncRaftKV, SyncControllers):
        defaults = client.__init__.__kwdefaults__
        assert defaults is not None
        monkeypatch.setitem(defaults, "timeout_s", NEVER_S)
    for name in (
        "rpc.direct.READ_ATTEMPT_S",
        "rpc.direct.WRITE_ATTEMPT_S",
        "rpc.direct.DIAL_TIMEOUT_S",
        "rpc.calls.DIAL_TIMEOUT_S",
        "rpc.calls.CONNECT_TIMEOUT_S",
        "rpc.pool.CONNECT_TIMEOUT_S",
        "txn.locking.RELEASE_S",
        "txn.locking.RELEASE_RETRIES_S",
        "rpc.routing.CLUSTER_TIME_OLD_S",
    ):
        monkeypatch.setattr(f"raftkv.client.{name}", NEVER_S)


@pytest.fixture(params=["direct", "loop"])
def path(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Run the test twice: with first attempts on blocking sockets, and with all requests in the event loop."""
    if request.param == "loop":
        monkeypatch.setattr("raftkv.client.blocking.shortcut.LINKS_MAX", 0)
    return str(request.param)


@pytest.fixture
def served(long_timeouts: None) -> Iterator[Served]:
    made = Served()
    yield made
    made.stop()


@pytest.fixture
def transactions(long_timeouts: None) -> Iterator[Served]:
    made = Served(TxnCluster(shards=4))
    yield made
    made.stop()
