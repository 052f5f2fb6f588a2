"""The tests of this folder share the names of the containers, so they run one after the other, and share a cluster.

With RAFTKV_DOCKER=required, a machine on which no engine answers fails them; otherwise it skips them.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator

import pytest

from tests.docker import stack

VARIABLE = "RAFTKV_DOCKER"


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Tests that start their own clusters remove the one that all others share, so they come last."""
    items.sort(key=lambda item: "nothing" in getattr(item, "fixturenames", ()))


@pytest.fixture(scope="session")
def engine() -> Iterator[None]:
    """Something that answers, and has the base image; at the end nothing of ours is left."""
    if reason := stack.why_no_engine():
        if os.environ.get(VARIABLE) == "required":
            pytest.fail(f"{reason} (and {VARIABLE}=required)", pytrace=False)
        pytest.skip(reason)
    made = subprocess.run(["scripts/base-image"], cwd=stack.ROOT, check=False)
    assert made.returncode == 0, "scripts/base-image failed, see above"
    stack.fail_on_containers_of_others()
    yield
    stack.remove()
    stack.remove_image()
    assert stack.ours() == []


@pytest.fixture(scope="session")
def started(engine: None) -> None:
    stack.compose("up", "--build", "-d", timeout_s=stack.BUILD_TIMEOUT_S)
    assert stack.kv("put", "first", "put") == "OK\n"


@pytest.fixture
def cluster(started: None) -> Iterator[None]:
    """The cluster is up and healthy."""
    stack.wait_healthy()
    yield
    stack.mend()


@pytest.fixture
def nothing(engine: None) -> None:
    """Remove what other tests have started, for a test that starts its own cluster."""
    stack.remove()
