"""Beyond loopback, `raftkv http` serves only users, and only with HTTPS, unless it has the switch."""

from __future__ import annotations

from itertools import cycle, product
from pathlib import Path

import pytest

from tests.exposure.site import (
    CERTIFICATE,
    EXPOSED,
    KEY_OPTION,
    LOOPBACK,
    SETTINGS,
    SWITCH,
    VALUE,
    Program,
    Setting,
    Site,
    listen,
    new_site,
    table,
)
from tests.exposure.visits import HTTP, Visitor
from tests.waiting import wait_until

pytestmark = pytest.mark.cluster

PORT = 7443
USAGE_ERROR = 2
HTTPS = "--https-cert tls.pem --https-key tls.key"
GATEWAYS = {
    "http": Setting(),
    "http-with-ca": Setting("--tls-ca ca.pem"),
    "http-with-certificate": Setting(CERTIFICATE),
    "daemons-switch": Setting(file="[daemon]\ninsecure = true"),
    "https": Setting(HTTPS),
    "https-with-ca": Setting(f"{HTTPS} --tls-ca ca.pem"),
    "https-with-certificate": Setting(f"{HTTPS} {CERTIFICATE}"),
    "switch-option": Setting("--insecure"),
    "switch-variable": Setting(variables=SWITCH),
    "switch-file": Setting(file="insecure = true"),
    "switch-with-certificate": Setting(f"--insecure {HTTPS} {CERTIFICATE}"),
}
CLUSTERS = SETTINGS | {
    "certificates-and-secrets": Setting(f"{CERTIFICATE} {KEY_OPTION}"),
    "key-auth-off": Setting(KEY_OPTION, {"RAFTKV_AUTH": "off"}),
    "key-auth-trial": SETTINGS["key-only"],
}
"""A cluster is on the gateway's loopback, unless its name in a row begins with `remote-`."""


def rows(*pairs: tuple[str, str]) -> list[tuple[str, str, str]]:
    """The first pair of a gateway and a cluster gets every address. For the others, the addresses take turns."""
    return [(where, *pair) for where, pair in [*product(EXPOSED, pairs[:1]), *zip(cycle(EXPOSED), pairs[1:])]]


def start_gateway(site: Site, where: str, name: str) -> Program:
    command = f"http --listen {listen(where, PORT, site.host)} --controllers {site.controllers} --timeout 60"
    return site.start(command, GATEWAYS[name])


def serve(site: Site, where: str, gateway: str, cluster: str) -> Visitor:
    """Start a cluster and a gateway, and return a caller that is the cluster's administrator."""
    setting = CLUSTERS[cluster.removeprefix("remote-")]
    place, host = ("ipv4", site.network.hosts[1]) if cluster.startswith("remote-") else ("127.0.0.1", site.host)
    site.start_node(place, place, setting, host)
    site.init(setting).succeed()
    user = site.add_user(setting)
    if cluster == "key-auth-trial":
        site.administer("auth trial\n", setting).succeed()
    program = start_gateway(site, where, gateway)
    wait_until(lambda: "serving" in program.log() or program.code is not None, program.log)
    assert program.code is None and PORT in {each.port for each in site.listeners()}
    return user._replace(tls=site.tls() if HTTPS in GATEWAYS[gateway].options else None)


@pytest.mark.parametrize(
    ("where", "gateway", "controllers"),
    table(
        rows(
            *product(["http", "http-with-ca", "http-with-certificate", "daemons-switch"], ["127.0.0.1:7000"]),
            ("https", "10.69.0.2:7000"),
        ),
        quick={":: http 127.0.0.1:7000", "ipv4 http 127.0.0.1:7000"},
    ),
)
def test_gateway_does_not_start_without_encryption(where: str, gateway: str, controllers: str, tmp_path: Path) -> None:
    with new_site(tmp_path, 2) as site:
        site.controllers = controllers
        site.check_refuses(start_gateway(site, where, gateway), USAGE_ERROR, has_tls=False)


@pytest.mark.parametrize(
    ("where", "gateway", "cluster"),
    table(
        rows(
            ("https", "none"),
            ("https", "key-auth-off"),
            ("https", "key-auth-trial"),
            ("https-with-ca", "optional-auth-off"),
            ("https-with-certificate", "certificates"),
            ("https-with-certificate", "remote-certificates"),
            ("switch-with-certificate", "certificates"),
        ),
        quick={"ipv4 https none"},
    ),
)
def test_gateway_serves_nobody_without_authentication(where: str, gateway: str, cluster: str, tmp_path: Path) -> None:
    with new_site(tmp_path, 2) as site:
        user = serve(site, where, gateway, cluster)
        site.check_closed(has_tls=True)
        assert site.sweep(user) == site.captured(user) == set()


@pytest.mark.parametrize(
    ("where", "gateway", "cluster"),
    table(
        rows(
            ("https-with-ca", "remote-secrets"),
            ("https", "key-only"),
            ("https-with-ca", "secrets"),
            ("https-with-certificate", "secrets"),
            ("https-with-certificate", "remote-certificates-and-secrets"),
        ),
        quick={"0.0.0.0 https-with-ca remote-secrets"},
    ),
)
def test_secure_gateway_serves_only_users_and_encrypts_everything(
    where: str, gateway: str, cluster: str, tmp_path: Path
) -> None:
    with new_site(tmp_path, 2) as site:
        user = serve(site, where, gateway, cluster)
        site.wait_serving(user, HTTP)
        site.check_closed(has_tls=True)
        site.check_value(CLUSTERS[cluster.removeprefix("remote-")])
        assert site.captured(user) == set()


@pytest.mark.parametrize(
    ("where", "gateway", "cluster"),
    table(
        rows(
            ("switch-option", "none"),
            ("switch-variable", "none"),
            ("switch-file", "none"),
            ("switch-variable", "key-only"),
            ("switch-file", "remote-switch-and-key"),
        ),
        quick=set(),
    ),
)
def test_switch_opens_the_gateway_and_the_capture_shows_it(
    where: str, gateway: str, cluster: str, tmp_path: Path
) -> None:
    with new_site(tmp_path, 2) as site:
        user = serve(site, where, gateway, cluster)
        assert (user == Visitor(VALUE)) == (cluster == "none")
        site.wait_serving(user, HTTP)
        if user.secret:
            site.check_closed(has_tls=False)
        site.check_readable(user, HTTP)


@pytest.mark.parametrize(("where",), table([(where,) for where in LOOPBACK], quick=set()))
def test_gateway_on_loopback_needs_no_setting_and_is_closed_to_the_network(where: str, tmp_path: Path) -> None:
    with new_site(tmp_path) as site:
        user = serve(site, where, "http", "none")
        site.wait_serving(user, HTTP, port=PORT, is_local=True)
        assert all(each.is_loopback for each in site.listeners())
        assert site.sweep(user) == site.captured(user) == set()


@pytest.mark.release
def test_gateway_on_loopback_sends_no_secret_to_a_remote_cluster_without_tls(tmp_path: Path) -> None:
    with new_site(tmp_path, 2) as site:
        user = serve(site, "127.0.0.1", "http", "remote-switch-and-key")
        assert site.sweep(user, is_local=True) == set()
        assert site.captured(user) == {"hash of secret"}  # from the operator, who has the switch
