"""`raftkv local up` and `raftkv.testing` listen only on loopback, whatever the variables and the settings file say."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import pytest

import raftkv.testing
from tests.cli.clusters import run
from tests.exposure.site import SWITCH, VALUE, Site, new_site, table
from tests.exposure.visits import NATIVE, REDIS, Visitor

pytestmark = pytest.mark.cluster

LISTENERS = {
    "listen": "0.0.0.0:7000",
    "advertise": "10.69.0.1:7000",
    "redis_listen": "[::]:6379",
    "metrics_listen": "0.0.0.0:9100",
}
"""The options of a daemon that name an address. `local up` and `raftkv.testing` have none of their own."""


def ask_for_the_network(folder: Path) -> dict[str, str]:
    lines = [f'{name} = "{address}"' for name, address in LISTENERS.items()]
    (folder / "config.toml").write_text("\n".join(["[daemon]", "insecure = true", *lines]))
    variables = {f"RAFTKV_{name.upper()}": address for name, address in LISTENERS.items()}
    return variables | SWITCH | {"RAFTKV_CONFIG": str(folder / "config.toml")}


def check_only_loopback(site: Site, listeners_min: int) -> None:
    found = site.listeners()
    assert len(found) >= listeners_min and all(each.is_loopback for each in found), found
    assert site.sweep(Visitor(VALUE)) == site.captured(Visitor(VALUE)) == set()


@pytest.mark.parametrize(("options",), table([("--redis --metrics",), ("--redis --metrics --secure",)], quick=set()))
def test_local_cluster_listens_only_on_loopback(options: str, tmp_path: Path) -> None:
    variables = ask_for_the_network(tmp_path) | {"RAFTKV_DATA_DIR": str(tmp_path / "local")}
    with new_site(tmp_path) as site:
        try:
            with site.network.on(site.host):
                shape = f"--groups 1 --replicas 1 --coordinators 1 --timeout 600 {options}"
                ran = run("raftkv", "local", "up", *shape.split(), timeout_s=700, **variables)
            assert ran.code == 0, ran
            check_only_loopback(site, listeners_min=11)  # five daemons with metrics, and one Redis port
            assert (site.sweep(Visitor(VALUE), is_local=True) >= REDIS) == ("--secure" not in options)
        finally:
            with site.network.on(site.host):
                run("raftkv", "local", "down", **variables)


def test_testing_cluster_listens_only_on_loopback(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with new_site(tmp_path) as site, ExitStack() as stack:
        for name, value in ask_for_the_network(tmp_path).items():
            monkeypatch.setenv(name, value)
        with site.network.on(site.host):
            stack.enter_context(raftkv.testing.cluster(groups=1, shards=1, redis=True))
        check_only_loopback(site, listeners_min=4)
        assert site.sweep(Visitor(VALUE), is_local=True) == NATIVE | REDIS
