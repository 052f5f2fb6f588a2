"""The benchmarks' native load builds its requests by hand, so it must keep up with what the daemons accept."""

import pytest

from bench.native import Workload

pytestmark = pytest.mark.cluster


@pytest.mark.release
def test_the_daemons_accept_the_native_puts(shared_cluster):
    for seconds in (0.2, 2, 20):
        result = Workload(shared_cluster, 100).measure("put", 1, seconds, warm_up=False)
        assert not result.errors
        if result.rate:
            return
    pytest.fail("no put was answered")
