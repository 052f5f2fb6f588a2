import pytest

from tests.buckets import server
from tests.buckets.proxy import proxy_of
from tests.waiting import HANG_S

s3_server = server.s3_server


@pytest.fixture
def url():
    return server.new_url()


@pytest.fixture
def proxy(s3_server, monkeypatch):
    """A proxy that this process and its children use."""
    with proxy_of(s3_server) as proxy:
        for name, value in proxy.environment.items():
            monkeypatch.setenv(name, value)
        for name in ("ledger.RELEASE_S", "bucket.READER_WAIT_S"):
            monkeypatch.setattr(f"raftkv.backup.{name}", HANG_S)
        yield proxy
