import pytest

from tests.buckets import server
from tests.buckets.proxy import proxy_of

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
        yield proxy
