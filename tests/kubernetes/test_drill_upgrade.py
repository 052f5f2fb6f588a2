"""An upgrade from the previous release's chart, on a real Kubernetes. Each test continues the previous one."""

import json
import os
import signal
import subprocess
from contextlib import contextmanager

import pytest

from tests.compatibility.old_release import archive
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
    if cluster.old_image is None:
        pytest.skip("set RAFTKV_TEST_OLD_IMAGE")
    (cluster.folder / "old").mkdir()
    chart = archive(OLD, "deploy/helm")
    subprocess.run(["tar", "-x", "--strip-components=2", "-C", cluster.folder / "old"], input=chart, check=True)
    cluster.add_trial_values()
    cluster.use_image(cluster.old_image)
    cluster.run(INSTALL.splitlines()[0].replace("deploy/helm/raftkv", "old/raftkv"))
    cluster.follow("secret app")
    applications.start_client(cluster)
    users.kv("put greeting hello")
    users.data = users.scan()
    assert releases(cluster) == [OLD] * 3


def test_roll_back_an_unfinished_upgrade(cluster):
    before = cluster.uids()
    cluster.use_image(cluster.image)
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
