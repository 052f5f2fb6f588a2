"""An operator follows the manual from an open cluster of the baseline to a secure one of this release, under load.

`pytest -s` shows the longest request of each client in each step. test_exchange.py adds crashes and shard migrations.
"""

import re

import pytest
import redis

import raftkv
from raftkv.protocol.cluster_versions import PRESENT
from tests import manual
from tests.compatibility.old_release import CLUSTER_VERSIONS, VERSION
from tests.compatibility.procedure import (
    DATA,
    DAY_S,
    HOST,
    NEW,
    ExpiringKeys,
    Load,
    Operator,
    certificate_in,
    check_data,
    logs_of,
    release,
    settings_in,
)
from tests.system.cluster import Cluster, running
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.release, pytest.mark.timeout(2400)]


def upgrade(operator):
    """docs/operating/upgrades.md, "Upgrades"."""
    cluster = operator.cluster
    operator.wait_until_healthy(VERSION)
    with operator.step("rolling upgrade"):
        for machine in operator.machines:
            operator.restart(machine)
    with operator.step("rollback"):
        leader = cluster.leader(1)
        operator.restart([leader], VERSION)
        operator.type(f"raftkv-ctl lead 1/{cluster.groups[1].index(leader)}")
        refused = operator.attempt("raftkv-ctl upgrade")
        assert refused.code == 1 and f"runs release {VERSION}" in refused.err, refused
    with operator.step("forward again"):
        operator.restart([leader])
    with operator.step("raftkv-ctl upgrade"):
        assert {daemon.status()["level"] for daemon in cluster.processes} == {CLUSTER_VERSIONS[VERSION]}
        [screen] = manual.blocks("docs/operating/upgrades.md", "text", "Upgrades")
        for command, shown in manual.steps(screen):
            last = " ".join(shown.rpartition("…")[2].split())  # the manual shows a terminal, and this is a pipe
            expected = last.replace(
                f"from cluster version {PRESENT.highest - 1} ", f"from level {CLUSTER_VERSIONS[VERSION]} "
            )
            assert operator.type(command).splitlines()[-1] == expected
        assert {daemon.status()["level"] for daemon in cluster.processes} == {PRESENT.highest}


def secure(operator, pki):
    """docs/operating/security.md, "Secure a running cluster"."""
    operator.type(f"raftkv secure {pki} --hosts {HOST} --clients legacy")
    operator.restart_all(pki, "--tls-mode", "accept")
    with operator.step("users, auth trial"):
        operator.settings = settings_in(pki / "admin.env")
        root, app = (operator.type(f"raftkv-ctl secret {name}") for name in ("root", "app"))
        operator.type("raftkv-ctl secret legacy --certificate")
        for grant in ("root admin", "app write app/", "legacy write app/"):
            operator.type(f"raftkv-ctl allow {grant}")
        operator.type("raftkv-ctl auth trial")
        operator.load.goes_on()
        wait_until(lambda: '"result": "trial"' in logs_of(operator.cluster))
    with operator.step("clients log in"):
        operator.load.settings[VERSION] = certificate_in(pki)
        operator.load.settings[NEW] = {"ca": str(pki / "ca.pem"), "user": "app", "password": app}
    operator.restart_all(pki, "--tls-mode", "dial")
    with operator.step("auth on"):
        assert "legacy" in operator.type("raftkv-ctl users")
        operator.type("raftkv-ctl auth on")
    operator.restart_all(pki, "--tls-mode", "require")
    operator.settings = {"RAFTKV_TLS_CA": str(pki / "ca.pem"), "RAFTKV_USER": "root", "RAFTKV_PASSWORD": root}


def rotate(operator, pki, pki2):
    """docs/operating/security.md, "Rotation"."""
    load = operator.load
    with operator.step("new secret"):
        load.settings[NEW]["password"] = operator.type("raftkv-ctl secret app --keep-old")
        load.goes_on()
        operator.type("raftkv-ctl secret app --drop-old")
    operator.type(f"raftkv secure {pki2} --rotate {pki}")
    for folder in (pki2 / "step-1", pki2 / "step-2", pki2):
        operator.restart_all(folder)
        load.settings[VERSION] = certificate_in(folder)
        load.settings[NEW]["ca"] = operator.settings["RAFTKV_TLS_CA"] = str(folder / "ca.pem")
        load.goes_on()


def check_watches_locks_and_queues(cluster, load):
    settings = load.settings[NEW]
    url = f"rediss://app:{settings['password']}@{HOST}:{cluster.groups[1][0].redis_port}"
    node = redis.from_url(url, ssl_ca_certs=settings["ca"], socket_timeout=HANG_S)
    with node, load.client() as kv, kv.watch("app/new/") as watch:
        changed = (change.key for event in watch if isinstance(event, raftkv.Changes) for change in event.changes)
        with kv.lock("app/lock", ttl_s=DAY_S) as held:
            kv.run_transaction(lambda txn: [txn.guard(held), txn.incr("app/new/guarded")])
        assert next(changed) == b"app/new/guarded"
        assert node.rpush("app/new/jobs", "a", "b") == 2 and node.blpop(["app/new/jobs"])[1] == b"a"
        assert next(changed) == b"app/new/jobs"


def check_refusals(operator, old_pki, old_secret):
    for changes, error in [
        ({}, raftkv.Denied),
        ({"password": old_secret}, raftkv.NotAuthenticated),
        ({"user": None, "password": None}, raftkv.NotAuthenticated),
        ({"ca": str(old_pki / "ca.pem")}, raftkv.TlsRefused),
        ({"ca": None}, raftkv.TlsRefused),
    ]:
        with operator.load.client(**changes) as kv, pytest.raises(error):
            kv.get("other")
    operator.settings = {f"RAFTKV_TLS_{name.upper()}": file for name, file in operator.load.settings[VERSION].items()}
    for version in (VERSION, NEW):
        assert operator.type("raftkv-kv get app/data/007", version) == DATA["app/data/007"]
        refused = operator.attempt("raftkv-kv put other v", version)
        assert refused.code == 1 and "'legacy' has no write permission" in refused.err, refused
    refused = operator.attempt(f"raftkv-ctl users --cluster-key {old_pki}/cluster.key")
    assert refused.code == 1 and "cluster key" in refused.err, refused


def test_no_request_fails_from_an_open_cluster_of_the_baseline_to_a_secure_one(tmp_path):
    pki, pki2, backups = tmp_path / "pki", tmp_path / "pki2", tmp_path / "backups"
    cluster = Cluster(tmp_path / "cluster", groups=2, coordinators=3, redis="plain")
    load = Load(cluster)
    with running(cluster, environment=release(VERSION)):
        with cluster.client() as kv:
            kv.put_many(DATA)
            operator = Operator(cluster, load, ExpiringKeys(kv))
        with load.running():
            with operator.step("backup"):
                operator.type(f"raftkv-ctl backup {backups} --keep 7", VERSION)
            upgrade(operator)
            secure(operator, pki)
            with operator.step("other features, restore"):
                check_watches_locks_and_queues(cluster, load)
                operator.type(f"raftkv-ctl restore {backups} --only app/ --into app/restored/app/")
                operator.type(f"raftkv-ctl backup {backups} --keep 7")
            old_secret = load.settings[NEW]["password"]
            rotate(operator, pki, pki2)
        load.check_history()
        with load.client() as kv:
            check_data(kv)
            check_data(kv, "app/restored/")
            wait_until(lambda: kv.count("app/ttl/") == kv.count(f"app/ttl/{DAY_S}/"))
        assert not re.findall(r'.*"result": "refused".*', logs_of(cluster))
        check_refusals(operator, pki, old_secret)
        assert not re.findall(r".*(?:rkv_|Traceback).*", logs_of(cluster))
    with running(Cluster(tmp_path / "restored", replicas=1, controllers=1)) as restored, restored.client() as kv:
        ran = restored.ctl("restore", str(min(backups.glob("backup-*.json"))))
        assert ran.code == 0, ran
        check_data(kv)
    assert not load.redis_failures
