"""Callers act only as themselves, and web pages can't act at all."""

import shutil
import ssl
from contextlib import ExitStack
from pathlib import Path

import pytest

import raftkv
from raftkv.protocol.credentials import new_secret
from raftkv.protocol.security.https import Certificate
from tests.cli.clusters import local_up
from tests.http.callers import REFUSED, assert_refuses_all, last_code, user
from tests.http.gateway import Gateway, basic
from tests.protocol.certificates import Authority
from tests.system.cluster import Cluster, running
from tests.waiting import HANG_S, sockets_of, wait_until


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    with local_up(tmp_path_factory.mktemp("secure"), "--secure", "--groups", "1", "--replicas", "1") as cluster:
        yield cluster


@pytest.fixture(scope="module")
def admin(secure):
    files = secure.data_dir / "secure"
    tls, secret = raftkv.client_context(None, None, files / "ca.pem"), (files / "admin.secret").read_text()
    with raftkv.SyncControllers(secure.controllers, ssl=tls, user="admin", password=secret, timeout_s=HANG_S) as client:
        yield client


@pytest.mark.parametrize("source", ["local admin", "variables", "cluster key", "settings file", "context"])
def test_ambient_credentials_are_ignored(secure, tmp_path, source):
    files, settings = secure.data_dir / "secure", tmp_path / "config.toml"
    key = next(files.rglob("cluster.key"))
    table = f'controllers = "{secure.controllers}"\ncluster_key = "{key}"\ntls_ca = "{files}/ca.pem"\n'
    settings.write_text(f"{table}[contexts.prod]\n{table}")
    secret = (files / "admin.secret").read_text().strip()
    environment = {
        "local admin": {"RAFTKV_DATA_DIR": str(secure.data_dir)},
        "variables": {"RAFTKV_DATA_DIR": str(secure.data_dir), "RAFTKV_USER": "admin", "RAFTKV_PASSWORD": secret},
        "cluster key": {"RAFTKV_DATA_DIR": str(secure.data_dir), "RAFTKV_CLUSTER_KEY": str(key)},
        "settings file": {"RAFTKV_CONFIG": str(settings)},
        "context": {"RAFTKV_CONFIG": str(settings), "RAFTKV_CONTEXT": "prod", "RAFTKV_CONTROLLERS": "127.0.0.1:9"},
    }[source]
    with Gateway(tmp_path, environment=environment) as gateway:
        assert gateway.ask("PUT", "/v1/kv/key", b"v", basic("admin", secret)).status == 200
        assert_refuses_all(gateway)
        for headers in (
            *(basic(*pair) for pair in [("admin", ""), ("", ""), ("admin", "wrong"), ("é \n", "x"), ("", secret)]),
            *({"Authorization": text} for text in ("", "Basic", "Basic !", "Basic /w==", f"Bearer {secret}")),
            basic("admin", "x" * 2_000),
        ):
            assert gateway.get("/v1/kv/key", headers).problem == REFUSED
        foreign = gateway.get("/v1/kv/key", {"Authorization": "Bearer token"}).json["detail"]
        assert "only Basic" in foreign and "a proxy" in foreign and "revoked" not in foreign
        assert [gateway.get(path).status for path in ("/livez", "/readyz", "/v1/openapi.json")] == [200] * 3
    assert secret not in gateway.log()


def test_permissions_and_revocations_apply_to_cached_logins(secure, admin, tmp_path):
    ann, bob = user(admin, "ann"), user(admin, "bob")
    with Gateway(tmp_path, environment={"RAFTKV_DATA_DIR": str(secure.data_dir)}) as gateway:
        assert gateway.ask("PUT", "/v1/kv/ann/a", b"v", ann).status == 200
        assert gateway.ask("PUT", "/v1/kv/bob/a", b"v", bob).status == 200
        for target in ("kv/ann/a", "keys", "ls", "count?prefix=ann/", "snapshot?prefix=ann/", "watch?prefix=ann/"):
            assert gateway.get(f"/v1/{target}", bob).problem == (403, "denied")
        probe = {"conditions": [{"key": "ann/a", "value": "guess"}]}
        assert gateway.ask("POST", "/v1/txn", probe, bob).problem == (403, "denied")
        with gateway.watch("prefix=ann/", ann) as anns, gateway.watch("prefix=bob/", bob) as bobs:
            admin.deny("ann", "read,write", "ann/")
            assert gateway.get("/v1/kv/ann/a", ann).problem == (403, "denied")
            new = basic("bob", admin.new_secret("bob").secret)
            assert gateway.get("/v1/kv/bob/a", bob).problem == REFUSED
            assert gateway.ask("PUT", "/v1/kv/bob/a", b"new", new).status == 200
            assert (last_code(anns), last_code(bobs)) == (["denied"], ["not_authenticated"])


def test_logins_are_bounded(secure, admin, tmp_path):
    users = {name: user(admin, name) for name in ("u1", "u2", "u3")}
    gateway = Gateway(tmp_path, environment={"RAFTKV_DATA_DIR": str(secure.data_dir)}, limits={"LOGINS_MAX": 2})
    with gateway, gateway.watch("prefix=u1/", users["u1"]) as events:
        for number in range(20):
            assert gateway.get("/v1/kv/u2/a", basic("u2", f"wrong{number}")).problem == REFUSED
            for name in ("u2", "u3"):
                assert gateway.get(f"/v1/kv/{name}/a", users[name]).status == 404
        wait_until(lambda: len(sockets_of(gateway.popen.pid)) < 15)
        with gateway.watch("prefix=u2/", users["u2"]):
            assert gateway.get("/v1/kv/u3/a", users["u3"]).problem == (503, "busy")
            respelt = {"Authorization": users["u2"]["Authorization"].replace("Basic", "basic  ")}
            assert (gateway.get("/v1/kv/u2/a", respelt).status, gateway.get("/readyz").status) == (404, 200)
        gateway.ask("PUT", "/v1/kv/u1/a", b"v", users["u1"])
        assert any(each["event"] == "changes" for each in events)


def test_certificate_of_the_gateway_is_never_lent(tmp_path):
    authority, key = Authority(tmp_path / "ca"), tmp_path / "key"
    node, own = authority.issue("node"), authority.issue("root")
    key.write_text(new_secret())
    tls, options = raftkv.client_context(*node), [*node.options, "--cluster-key", str(key)]
    with ExitStack() as stack:
        cluster = stack.enter_context(running(Cluster(tmp_path, replicas=1, controllers=1, options=options, ssl=tls)))
        admin = stack.enter_context(
            raftkv.SyncControllers(cluster.addresses, ssl=tls, cluster_key=key, timeout_s=HANG_S)
        )
        arguments = ["--controllers", cluster.addresses, *own.options]
        gateway = stack.enter_context(Gateway(tmp_path, *arguments))
        switched = stack.enter_context(Gateway(tmp_path, *arguments, "--insecure"))
        app = user(admin, "app")
        admin.use_certificate("root")
        admin.allow("root", "admin")
        for mode in ("off", "trial", "on"):
            admin.set_auth(mode)
            with raftkv.connect(cluster.addresses, ssl=raftkv.client_context(*own), timeout_s=HANG_S) as kv:
                kv.put("key", "secret")  # the certificate alone has full access
            for headers in (None, basic("root", ""), basic("root", " \t"), basic("", ""), basic("root", "wrong")):
                assert_refuses_all(gateway, headers)
            assert_refuses_all(switched)
            assert [gateway.get(path, app).status for path in ("/v1/kv/app/a", "/readyz")] == [404, 200]
        assert gateway.get("/v1/kv/key", app).problem == (403, "denied")


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "http://localhost:3000"},
        {"Origin": "null"},
        {"Sec-Fetch-Site": "cross-site"},
        {"Sec-Fetch-Site": "same-origin"},
        {"Host": "rebound.example:7080"},
        {"Host": "127.0.0.1.example"},
        {"Host": "localhost:1@example"},
        {"Host": ""},
    ],
    ids=str,
)
def test_web_page_is_refused(gateway, headers):
    assert_refuses_all(gateway, headers, (403, "unknown_host" if "Host" in headers else "browser_refused"))
    assert gateway.get("/readyz", headers).status == 200


def test_own_names_are_accepted(shared_cluster, tmp_path):
    names = ["--allow-host", "KV.example,kv", "--allow-host", "other."]
    with Gateway(tmp_path, "--controllers", shared_cluster.addresses, *names) as gateway:
        for host in ("localhost", "LOCALHOST.:80", "[::1]:7080", "10.0.0.1", "kv.example:443", "kv", "other"):
            assert gateway.get("/v1/count", {"Host": host, "Sec-Fetch-Site": "none"}).status == 200


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"days": -1}, "has expired"),
        ({"hosts": "DNS:other.example"}, "mismatch"),
        ({"extension": "extendedKeyUsage=clientAuth"}, "purpose"),
    ],
    ids=lambda each: str(each)[:20],
)
def test_certificate_that_callers_would_refuse_replaces_only_another_such(tmp_path, options, reason):
    authority, live = Authority(tmp_path, is_plain=True), tmp_path / "live.pem"
    good, bad, worse = authority.issue("good"), authority.issue("bad", **options), authority.issue("worse", **options)
    foreign = Authority(tmp_path / "other").issue("foreign")

    def replace(old, new):
        live.write_text(Path(old.cert).read_text() + Path(old.key).read_text())
        loaded = Certificate(str(live), str(live), ["127.0.0.1", "never.example", "a..b"])
        live.write_text(Path(new.cert).read_text() + Path(new.key).read_text())
        return loaded.reload(retains=True) is not loaded

    with pytest.raises(raftkv.BadTls, match=f"--https-cert {live} fails verification: .*{reason}"):
        replace(good, bad)
    assert replace(bad, worse) and replace(bad, good) and replace(good, foreign)


def test_expired_certificate_is_logged_and_fails_readiness(shared_cluster, tmp_path):
    authority = Authority(tmp_path / "ca")
    expired, renewed = authority.issue("expired", days=-1), authority.issue("renewed")
    careless = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    careless.check_hostname, careless.verify_mode = False, ssl.CERT_NONE
    files = ["--https-cert", expired.cert, "--https-key", expired.key]
    gateway = Gateway(tmp_path, "--controllers", shared_cluster.addresses, *files, tls=careless)
    gateway.start()
    try:
        assert gateway.get("/readyz").problem == (503, "unavailable")
        wait_until(lambda: f"the certificate in --https-cert {expired.cert} expired on" in gateway.log())
        shutil.copy(renewed.cert, expired.cert)
        shutil.copy(renewed.key, expired.key)
        wait_until(lambda: gateway.get("/readyz").status == 200)
    finally:
        gateway.kill()


def test_https_follows_its_certificate(shared_cluster, tmp_path):
    authority = Authority(tmp_path / "ca")
    first, second = authority.issue("first"), authority.issue("second")
    tls = ssl.create_default_context(cafile=first.ca)

    def common_name():
        with tls.wrap_socket(gateway.socket(), server_hostname="127.0.0.1") as peer:
            return peer.getpeercert()["subject"][0][0][1]

    files = ["--https-cert", first.cert, "--https-key", first.key]
    with Gateway(tmp_path, "--controllers", shared_cluster.addresses, *files, tls=tls) as gateway:
        assert gateway.ask("PUT", "/v1/kv/tls", b"v" * 1_000_000).status == 200
        assert gateway.get("/v1/kv/tls").body == b"v" * 1_000_000
        shutil.copy(second.cert, first.cert)
        wait_until(lambda: common_name() == "first" and "the key does not match" in gateway.log())
        shutil.copy(second.key, first.key)
        wait_until(lambda: common_name() == "second")
        with tls.wrap_socket(gateway.socket(), server_hostname="127.0.0.1"):
            assert gateway.get("/livez").status == 200
            gateway.popen.terminate()
            assert gateway.popen.wait(HANG_S) == 0  # an idle client would delay it by more than the gateway's timeout
