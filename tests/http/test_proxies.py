"""Conditional writes and watches through nginx and HAProxy, which compress, with the settings of the manual."""

import gzip
import os
import shutil
import subprocess
from contextlib import suppress
from copy import copy

import pytest

from tests.manual import blocks
from tests.ports import free_port
from tests.waiting import wait_until

GZIP = {"Accept-Encoding": "gzip"}
TEXT = b"compressible " * 1_000
NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {}
http {
    access_log off; gzip on; gzip_types *; gzip_proxied any; gzip_min_length 1;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    server {
        listen 127.0.0.1:%d;
        %s
    }
}
"""
HAPROXY = """
frontend callers
    mode http
    bind 127.0.0.1:%d
    timeout client 10m
    compression algo gzip
    default_backend raftkv
%s
"""
STRIPPING_HOP = """
listen strips_no_transform
    mode http
    bind 127.0.0.1:%d
    http-response del-header cache-control
    server gateway 127.0.0.1:%d
"""
COMMANDS = {"nginx": ("-e", "stderr", "-p", ".", "-c", "proxy.conf"), "haproxy": ("-db", "-f", "proxy.conf")}


@pytest.fixture(scope="module", params=["nginx", "haproxy", "haproxy that always compresses"])
def name(request):
    return request.param


@pytest.fixture(scope="module")
def proxied(name, gateway, tmp_path_factory):
    """A client of the gateway that connects to the proxy."""
    kind = name.split()[0]
    if (program := shutil.which(kind, path=f"{os.environ['PATH']}:/usr/sbin")) is None:
        pytest.skip(f"needs {kind}")
    client, folder = copy(gateway), tmp_path_factory.mktemp(kind)
    client.port = free_port()
    (block,) = blocks("docs/using/http.md", kind)
    port = gateway.port if name == kind else free_port()
    settings = block.text.replace(":7080", f":{port}") + ("" if name == kind else STRIPPING_HOP % (port, gateway.port))
    (folder / "proxy.conf").write_text((NGINX if kind == "nginx" else HAPROXY) % (client.port, settings))

    def is_ready():
        assert proxy.poll() is None
        with suppress(ConnectionError):
            return client.get("/readyz").status == 200

    with subprocess.Popen([program, *COMMANDS[kind]], cwd=folder, stdin=subprocess.DEVNULL) as proxy:
        try:
            wait_until(is_ready)
            yield client
        finally:
            proxy.kill()


def test_tag_of_a_compressed_reply_is_a_condition(proxied, name, kv):
    version = kv.put("document", TEXT)
    reply = proxied.get("/v1/kv/document", GZIP)
    is_compressed = reply.headers["content-encoding"] == "gzip"
    assert is_compressed == (name != "haproxy"), "only HAProxy obeys no-transform"
    assert (gzip.decompress(reply.body) if is_compressed else reply.body) == TEXT
    tag = reply.headers["etag"]
    assert (tag, reply.headers["raftkv-version"]) == ("W/" * is_compressed + f'"{version}"', str(version))
    assert proxied.get("/v1/kv/document", {**GZIP, "If-None-Match": tag}).status == 304
    writes = [proxied.ask("PUT", "/v1/kv/document", value, {**GZIP, "If-Match": tag}) for value in (b"new", b"stale")]
    assert ([each.status for each in writes], kv.get("document").value) == ([200, 412], b"new")
    assert proxied.ask("DELETE", "/v1/kv/document", None, {"If-Match": writes[0].headers["etag"]}).status == 204


def test_each_event_arrives_before_the_next_write(proxied, kv):
    def value_in(events):
        return next(each for each in events if each["event"] == "changes")["changes"][0]["value"]

    with proxied.watch("key=watched", GZIP) as events:
        started = next(events)
        for value in ("1", "2", "3"):
            kv.put("watched", value)
            assert value_in(events) == value
    with proxied.watch("key=watched", {**GZIP, "Last-Event-ID": started["id"]}) as events:
        assert value_in(events) == "1"


def test_long_key_and_large_transaction_pass(proxied):
    assert proxied.ask("PUT", "/v1/kv?key=" + "%FF" * 4_000, b"v").status == 200
    operations = [{"op": "put", "key": f"large/{number}", "value": "v" * 1_000_000} for number in range(2)]
    assert proxied.ask("POST", "/v1/txn", {"operations": operations}).status == 200
