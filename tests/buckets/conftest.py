import os
import re
from contextlib import ExitStack

import pytest

from raftkv.backup import ledger, s3
from tests.buckets import mocks, server
from tests.buckets.proxy import Reply, proxy_of
from tests.waiting import HANG_S

s3_server = server.s3_server


@pytest.fixture(scope="package")
def trap():
    with proxy_of(server.Server(9)) as trap:
        trap.rule = lambda _: Reply(403)
        yield trap


@pytest.fixture(autouse=True)
def only_loopback(trap, monkeypatch):
    """Point every service at loopback. A request for any other host ends at the trap, and fails the test."""
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    proxies = dict.fromkeys(("HTTP_PROXY", "HTTPS_PROXY"), f"http://127.0.0.1:{trap.server_port}")
    for name, value in {**server.NO_SERVICES, **proxies, "NO_PROXY": "127.0.0.1,localhost"}.items():
        monkeypatch.setenv(name, value)
    trap.requests.clear()
    yield
    assert not trap.requests, "a request was meant for another host"


@pytest.fixture
def serve():
    """Start a mock with a rule or a fixed reply, and return its URL."""
    with ExitStack() as stack:
        yield lambda rule, *tls: stack.enter_context(mocks.serving(rule if callable(rule) else lambda _: rule, *tls))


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


@pytest.fixture
def no_timers(monkeypatch):
    monkeypatch.setattr(ledger, "RENEW_S", 1e6)
    monkeypatch.setattr(s3, "SILENCE_S", HANG_S)
    monkeypatch.setattr(s3, "BACKOFF_S", 0.001)


@pytest.fixture
def signers(serve, tmp_path, monkeypatch):
    """The keys and regions that have signed requests to the store. The machine has a role."""
    seen = set()

    def store(request):
        seen.add(re.search(r"Credential=(\w+)/\d+/([\w-]+)", request.headers["authorization"]).groups())
        return mocks.empty_store(request)

    for name, value in {
        "HOME": tmp_path,
        "AWS_CONFIG_FILE": tmp_path / "config",
        "AWS_SHARED_CREDENTIALS_FILE": tmp_path / "credentials",
        "AWS_PROFILE": "offsite",
        "AWS_ENDPOINT_URL": serve(store),
        "AWS_EC2_METADATA_SERVICE_ENDPOINT": serve(mocks.machine_role),
        "AWS_EC2_METADATA_DISABLED": "false",
    }.items():
        monkeypatch.setenv(name, str(value))
    return seen
