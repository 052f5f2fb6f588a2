"""An upgrade from the previous release's chart, on a real Kubernetes. Each test continues the previous one."""

import json
import os
import signal
from contextlib import contextmanager

from tests.kubernetes import users as applications
from tests.kubernetes.cluster import DRILL, INSTALL, OLD, THREE, UPGRADE, interrupt, served_by

pytestmark = DRILL


@contextmanager
def service_never_empty(cluster):
    select = "-l kubernetes.io/service-name=raftkv"
    watch = cluster.start(
        f"kubectl -n raftkv get endpointslices {select} --watch -o jsonpath='{{@}}{{\"\\n\"}}' > slices"
    )
    try:
        yield
        assert watch.poll() is None
    finally:
        os.killpg(watch.pid, signal.SIGKILL)
        watch.communicate()
    states = [served_by(json.loads(line)) for line in (cluster.folder / "slices").read_text().splitlines()]
    assert len(states) > 2
    assert all(states), states


def releases(cluster):
    return sorted(each["release"] for each in cluster.overview()["nodes"])


def test_install_the_old_chart(cluster, users):
    cluster.add_trial_values()
    cluster.values |= {"tls": {"enabled": True}, "http": {"enabled": True, "replicas": 1}}
    cluster.install_old_chart()
    cluster.follow("secret app")
    applications.start_client(cluster)
    users.kv("put greeting hello")
    users.data = users.scan()
    assert releases(cluster) == [OLD] * 3


def test_upgrade_that_would_cut_off_the_gateways_callers_is_refused(cluster):
    assert "Set http.insecure=true" in cluster.refusal()
    assert "Set http.insecure=true" in cluster.refusal("--reuse-values")


def test_roll_back_an_unfinished_upgrade(cluster):
    before = cluster.uids()
    cluster.values["http"]["insecure"] = True
    with service_never_empty(cluster):
        upgrade = cluster.start(UPGRADE)
        cluster.wait_until(lambda: cluster.uids().get("raftkv-2") not in (None, before["raftkv-2"]))
        interrupt(upgrade)
        cluster.follow("helm rollback")
    assert releases(cluster) == [OLD] * 3
    assert cluster.served("raftkv") == THREE
    cluster.wait_until(lambda: not cluster.get("pods,jobs", "app.kubernetes.io/component=hook"))


def test_upgrade_with_the_released_values(cluster, users):
    """`--reuse-values` keeps the old chart's defaults, so that all later values are missing."""
    with service_never_empty(cluster), users.load(f"upgrade from the {OLD} chart"):
        cluster.run(f"{UPGRADE.strip()} --reuse-values")
    assert OLD not in releases(cluster)
    assert cluster.served("raftkv") == cluster.served("raftkv-redis") == THREE
    cluster.run(INSTALL.splitlines()[1])


def test_callers_of_the_gateway_move_to_https(cluster, users):
    before = cluster.uids()
    cluster.follow("https-ca.pem")
    assert users.http_get("greeting", "http", 7080) == users.http_get("greeting", "https", 7443) == "hello"
    del cluster.values["http"]["insecure"]
    cluster.run(UPGRADE)
    cluster.wait_for_gateways()
    assert users.http_get("greeting", "https", 7080) == users.http_get("greeting", "https", 7443) == "hello"
    assert users.http_get("greeting", "http", 7080) == "no reply"
    assert "raftkv-https is not valid for kv.example.com" in cluster.refusal("--set http.allowedHosts={kv.example.com}")
    assert cluster.uids() == before
