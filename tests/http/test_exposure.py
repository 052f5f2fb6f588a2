"""Beyond loopback, a gateway needs HTTPS and a cluster with authentication. All requests here use loopback."""

import socket
import ssl
from contextlib import ExitStack

import pytest

import raftkv
from raftkv.protocol.credentials import new_secret
from tests.cli.clusters import run
from tests.http.callers import assert_refuses_all, last_code, user
from tests.http.gateway import Gateway, basic
from tests.ports import free_port
from tests.protocol.certificates import Authority
from tests.system.cluster import Cluster, running
from tests.waiting import HANG_S, wait_until

UNAVAILABLE = (503, "unavailable")


@pytest.fixture
def files(tmp_path):
    return Authority(tmp_path / "ca").issue("gateway")


def exposed(folder, files, controllers):
    arguments = ["--controllers", controllers, "--https-cert", files.cert, "--https-key", files.key]
    return Gateway(folder, *arguments, host="0.0.0.0", tls=ssl.create_default_context(cafile=files.ca))


def has_ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


@pytest.mark.parametrize(
    "host", ["0.0.0.0", "0", pytest.param("[::]", marks=pytest.mark.skipif(not has_ipv6(), reason="needs IPv6"))]
)
def test_plain_http_beyond_loopback_is_refused(host):
    ran = run("raftkv", "http", "--controllers", "127.0.0.1:9", "--listen", f"{host}:{free_port()}")
    assert ran.code == 2 and "needs HTTPS; add --https-cert" in ran.err and "--insecure" in ran.err


def test_gateway_that_could_send_no_secret_is_refused(files):
    https = ["--https-cert", files.cert, "--https-key", files.key, "--listen", f"0.0.0.0:{free_port()}"]
    ran = run("raftkv", "http", "--controllers", "192.0.2.1:7000", *https)
    assert ran.code == 2 and "without TLS; add --tls-ca" in ran.err


@pytest.mark.parametrize("source", ["option", "variable", "file", "name of loopback"])
def test_switch_or_loopback_allows_anonymous_callers(shared_cluster, tmp_path, source):
    settings = tmp_path / "config.toml"
    settings.write_text(f'controllers = "{shared_cluster.addresses}"\n' + "insecure = true\n" * (source == "file"))
    environment = {"RAFTKV_CONFIG": str(settings), **({"RAFTKV_INSECURE": "1"} if source == "variable" else {})}
    host = "localhost" if source == "name of loopback" else "0.0.0.0"
    with Gateway(tmp_path, *["--insecure"] * (source == "option"), environment=environment, host=host) as gateway:
        assert [gateway.get(path).status for path in ("/v1/count", "/readyz")] == [200, 200]


def test_callers_are_served_only_while_authentication_is_on(tmp_path, files):
    key = tmp_path / "key"
    key.write_text(new_secret())
    cluster = Cluster(tmp_path, replicas=1, controllers=1, options=["--cluster-key", str(key)])
    cluster.controllers[0].arguments += ["--auth", "off"]
    with ExitStack() as stack:
        gateway = stack.enter_context(exposed(tmp_path, files, cluster.addresses))
        assert gateway.get("/livez").status == 200
        assert_refuses_all(gateway)
        stack.enter_context(running(cluster))
        admin = stack.enter_context(raftkv.SyncControllers(cluster.addresses, cluster_key=key, timeout_s=HANG_S))
        app = user(admin, "app")
        admin.new_secret("root")
        admin.allow("root", "admin")
        assert_refuses_all(gateway, app, UNAVAILABLE)
        for mode in ("off", "trial"):
            admin.set_auth("on")
            assert gateway.ask("PUT", "/v1/kv/app/a", b"v", app).status == 200
            assert gateway.get("/readyz").status == 200
            assert_refuses_all(gateway)
            with gateway.watch("prefix=app/", app) as events:
                admin.set_auth(mode)
                for headers in (None, basic("nobody", new_secret()), basic("app", "wrong")):
                    assert_refuses_all(gateway, headers)
                assert last_code(events) == ["unavailable"]
            assert_refuses_all(gateway, app, UNAVAILABLE)
            assert (gateway.get("/livez").status, gateway.get("/readyz").problem) == (200, UNAVAILABLE)
            for text in (gateway.get("/v1/count").json["detail"], gateway.get("/v1/count", app).json["detail"]):
                assert f"authentication is {mode!r}" in text and "--insecure" in text
            wait_until(lambda mode=mode: f"authentication is {mode!r}" in gateway.log())
