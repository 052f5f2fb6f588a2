"""An open release of the previous chart is secured in place, under load. Each test continues the previous one."""

import json

import pytest

from tests.kubernetes import users as applications
from tests.kubernetes.cluster import DRILL, INSTALL, OLD, THREE, UPGRADE
from tests.kubernetes.users import Users

pytestmark = DRILL


@pytest.fixture(scope="module")
def anonymous(cluster):
    return Users(cluster, "anonymous")


def mode(cluster):
    return json.loads(cluster.kubectl("exec raftkv-0 -- raftkv-ctl -o json auth"))["mode"]


def test_install_the_old_chart_with_its_defaults(cluster, anonymous):
    cluster.add_trial_values()
    cluster.values["http"] = {"enabled": True, "replicas": 1}
    cluster.install_old_chart()
    applications.start_client(cluster, "anonymous", secret=None)
    anonymous.kv("put greeting hello")
    anonymous.data = anonymous.scan()


@pytest.mark.parametrize("options", ["", "--reuse-values", "--reset-then-reuse-values", "--set tls.stage=require"])
def test_upgrade_stops_and_names_both_ways_on(cluster, options):
    output = cluster.refusal(options)
    assert "tls.stage=accept" in output
    assert "tls.enabled=false" in output


def test_accept_serves_clients_with_and_without_credentials(cluster, anonymous, users):
    cluster.add_values("stage: accept")
    with anonymous.load(f"from the open {OLD} chart to tls.stage=accept"):
        cluster.run(UPGRADE)
        cluster.follow("secret app")
        applications.start_client(cluster)
    assert mode(cluster) == "trial"
    users.data = users.scan()
    assert users.data == anonymous.data
    cluster.follow("https-ca.pem")
    assert anonymous.http_get("greeting", "http", 7080) == users.http_get("greeting", "https", 7443) == "hello"
    assert '"result": "trial"' in cluster.follow("grep trial")
    assert "finish with tls.stage=require" in cluster.refusal("--set tls.stage=")


def test_require_refuses_only_the_clients_without_credentials(cluster, anonymous, users):
    cluster.kubectl("exec raftkv-0 -- raftkv-ctl upgrade")  # from now on, a node that lacks the switch would exit
    cluster.add_values("stage: require")
    with users.load("to tls.stage=require"):
        cluster.run(UPGRADE)
    assert mode(cluster) == "on"
    for pod in THREE:
        variables = cluster.kubectl(f"exec {pod} -- env")
        assert "RAFTKV_INSECURE" not in variables
        assert "RAFTKV_TLS_MODE" not in variables
    status, output = cluster.attempt("kubectl -n raftkv exec anonymous -- raftkv-kv get greeting")
    assert status != 0
    assert "requires TLS" in output
    assert users.http_get("greeting", "https", 7443) == "hello"
    assert anonymous.http_get("greeting", "https", 7443) == "401"
    assert anonymous.http_get("greeting", "http", 7080) == "no reply"
    cluster.run(INSTALL.splitlines()[1])


def test_secured_release_can_not_be_opened_again(cluster):
    before = cluster.uids()
    assert "which is permanent" in cluster.refusal("--set tls.stage=accept")
    assert "which is permanent" in cluster.refusal("--set tls.enabled=false,tls.stage=")
    assert "keep tls.stage=require" in cluster.refusal("--set tls.stage=")
    for revision in (1, 2):
        status, output = cluster.attempt(f"helm rollback raftkv {revision} -n raftkv")
        assert status != 0
        assert "is permanent" in output
        cluster.follow("pending-rollback")
    cluster.run(UPGRADE)
    assert cluster.uids() == before
