"""`raftkv http` without a cluster."""

import socket
import subprocess
import sys

import pytest

from tests.cli.clusters import run
from tests.http.gateway import Gateway
from tests.ports import free_port

NOWHERE = ("--controllers", "127.0.0.1:9")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((), "no controllers"),
        (("--listen", "7080"), "--listen: address '7080' is not HOST:PORT"),
        (("--allow-host", "https://kv"), "'https://kv' is not a host name"),
        (("--allow-host", "*"), "'*' is not a host name"),
        (("--https-cert", "a.pem"), "must be given together"),
        (("--https-cert", "", "--https-key", ""), "--https-cert is empty"),
        (("--https-cert", __file__, "--https-key", __file__), f"--https-cert {__file__}: the file contains no PEM"),
        (("--user", "admin"), "No such option"),
    ],
    ids=lambda each: str(each)[:20],
)
def test_usage_error(arguments, message):
    ran = run("raftkv", "http", *arguments)
    assert ran.code == 2 and message in ran.err and len(ran.err.splitlines()) == 1


def test_address_in_use_is_reported():
    with socket.create_server(("127.0.0.1", free_port())) as taken:
        ran = run("raftkv", "http", *NOWHERE, "--listen", f"127.0.0.1:{taken.getsockname()[1]}")
    assert ran.code == 1 and "Address already in use; choose another --listen" in ran.err


def test_missing_extra_is_named():
    program = "import sys; sys.modules['httptools'] = None; from raftkv.cli.main import raftkv; raftkv()"
    ran = subprocess.run([sys.executable, "-c", program, "http"], capture_output=True, text=True, check=False)
    assert (
        ran.returncode == 1 and "needs httptools, which this installation lacks; install `raftkv[http]`" in ran.stderr
    )


def test_default_address_is_loopback_even_in_the_image():
    assert "RAFTKV_HTTP_LISTEN; default: 127.0.0.1:7080" in " ".join(run("raftkv", "http", "-h").out.decode().split())


def test_gateway_without_a_cluster_is_live_but_not_ready(tmp_path):
    with Gateway(tmp_path, *NOWHERE, "--timeout", "0.2") as gateway:
        assert gateway.get("/livez").json == {"ok": True}
        assert gateway.get("/readyz").problem == (503, "unavailable")
        reply = gateway.ask("PUT", "/v1/kv/private", b"v")
        assert reply.problem == (503, "unavailable") and "127.0.0.1:9" in reply.json["detail"]
    assert "private" not in gateway.log()
