"""The pytest plugin, which provides the fixture `raftkv_cluster`.

pytest loads it in every run, through an entry point. It must do nothing until a test requests the fixture.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress

import pytest

from raftkv.testing import Cluster, ClusterError, cluster

CONNECTION_VARIABLES = tuple(
    f"RAFTKV_{name}" for name in ("TLS_", "USER", "PASSWORD", "CLUSTER_KEY", "DATA_DIR", "CONTEXT")
)
"""Prefixes of the variables that say how to connect to the developer's own cluster."""
CREATED_EARLIER = (
    "this client was created before the fixture raftkv_cluster, so it would reach {controllers} instead of the test "
    "cluster; call raftkv.connect() inside the test, or in a fixture that requests raftkv_cluster"
)


@pytest.fixture(scope="session")
def _raftkv_empty_cluster() -> Iterator[Callable[[], Cluster]]:
    """A function that returns an empty cluster: the previous one if it can be reset, which is much faster."""
    from raftkv.cli.tools.server_packages import missing_packages

    if problem := missing_packages("the fixture raftkv_cluster"):
        pytest.fail(problem, pytrace=False)
    current: Cluster | None = None

    def empty_cluster() -> Cluster:
        nonlocal current
        previous, current = current, None  # a cluster whose reset is interrupted isn't reused
        with suppress(ClusterError):  # a crash during one test must not fail the following ones
            if previous is not None and previous.reset():
                current = previous
                return current
        with suppress(ClusterError):
            stack.close()
        current = stack.enter_context(cluster(redis=True))
        return current

    with suppress(ClusterError), ExitStack() as stack:  # `raftkv_cluster` has reported the crash
        yield empty_cluster


@pytest.fixture
def raftkv_cluster(_raftkv_empty_cluster: Callable[[], Cluster], monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """An empty raftkv cluster, with the addresses `.controllers` and `.redis`.

    During the test, RAFTKV_CONTROLLERS names it, and the settings file, TLS settings and credentials are ignored. So
    `raftkv.connect()` and `raftkv-kv` reach this cluster. Tests share it, and it is reset or replaced for each.

    A client that was created earlier without a target raises BadRequest during the test, if it has found another
    cluster: that may be the developer's own.
    """
    from raftkv.client.connecting import untargeted

    running = _raftkv_empty_cluster()
    for client in list(untargeted):
        if set(client.addresses) != set(running.controllers):
            monkeypatch.setattr(client, "refusal", CREATED_EARLIER.format(controllers=",".join(client.addresses)))
    for name in list(os.environ):
        if name.startswith(CONNECTION_VARIABLES):
            monkeypatch.delenv(name)
    monkeypatch.setenv("RAFTKV_CONFIG", "")
    monkeypatch.setenv("RAFTKV_CONTROLLERS", ",".join(running.controllers))
    yield running
    running.check()
