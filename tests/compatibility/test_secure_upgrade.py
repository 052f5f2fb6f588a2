"""An operator upgrades a secure cluster of the baseline, rolls it back and upgrades it again, under load.

The load of secure_application.py uses permissions, a watch, a lock and collections, on the SDKs of both releases.

Don't run it beside other clusters. A gateway that is starved of CPU misses the deadline of Redis commands.
"""

import json
import os
import re
from collections import Counter
from contextlib import contextmanager

import pytest
import redis

import raftkv
from raftkv.machines.slots import shard_of
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.tls import client_context
from tests.cli.clusters import run
from tests.compatibility import secure_application
from tests.compatibility.application import connect, connect_redis
from tests.compatibility.old_release import CLUSTER_VERSIONS, VERSION
from tests.compatibility.procedure import (
    DATA,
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
    status_of,
    version_number,
)
from tests.compatibility.secure_application import BACKLOG, GUARDED, INDEX, JOBS, REVOKED_KEY, WATCHED
from tests.system.cluster import Cluster, running
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.release, pytest.mark.timeout(2400)]

HASH = "app/hash"
OLD_JOBS = [f"old-{number:060}" for number in range(2_000)]
"""About 128 kB, in collections whose pages have 1 KiB."""


class SecureOperator(Operator):
    """Manages users, and checks after each machine's restart that revoked secrets are still refused."""

    def __init__(self, cluster, load, expiring, pki):
        super().__init__(cluster, load, expiring)
        self.settings = security_settings(cluster, pki / "admin.env")
        self.daemon_settings = security_settings(cluster, pki / "hosts" / HOST / "daemon.env")
        self.revoked = []

    @contextmanager
    def step(self, name):
        with super().step(name):
            yield
        assert not self.load.redis_failures, name

    def add_user(self, name, version):
        """Return the connection settings of a new user who may write app/."""
        secret = self.type(f"raftkv-ctl secret {name}", version)
        self.type(f"raftkv-ctl allow {name} write app/", version)
        return {"ca": self.settings.get("RAFTKV_TLS_CA"), "user": name, "password": secret}

    def revoke(self, login, version):
        with self.load.client(**login) as kv:
            assert kv.get("app/data/007")
        self.type(f"raftkv-ctl deny {login['user']} --all", version)
        self.revoked.append(login)

    def roll(self, name, version):
        with self.step(name):
            for machine in self.machines:
                self.restart(machine, version, self.daemon_settings)
                for login in self.revoked:
                    check_refused(self.cluster, login)
        assert self.daemons() == {(version_number(version), CLUSTER_VERSIONS[VERSION])}

    def daemons(self):
        """Return the releases and cluster versions of the daemons."""
        cluster, key = self.cluster, self.settings["RAFTKV_CLUSTER_KEY"]
        with raftkv.SyncControllers(
            cluster.controller_addresses, timeout_s=HANG_S, ssl=cluster.ssl, cluster_key=key
        ) as admin:
            reports = [status_of(admin, daemon.address) for daemon in cluster.processes]
        return {(report["version"], report["level"]) for report in reports}


def security_settings(cluster, file):
    return {name: value for name, value in settings_in(file).items() if cluster.ssl or "_TLS_" not in name}


def check_refused(cluster, login):
    with connect(cluster.controller_addresses, **login) as kv, pytest.raises(raftkv.NotAuthenticated):
        kv.get("app/data/007")
    for port in filter(None, (daemon.redis_port for daemon in cluster.processes)):
        with pytest.raises(redis.AuthenticationError):
            connect_redis(port, **login)


def redis_of(cluster, login):
    return connect_redis(cluster.groups[1][0].redis_port, **login)


def texts(elements):
    return [element.decode() for element in elements]


def set_up_users_and_collections(operator, app):
    operator.type(f"raftkv-ctl allow app write {REVOKED_KEY}", VERSION)
    operator.type("raftkv-ctl secret root", VERSION)
    operator.type("raftkv-ctl allow root admin", VERSION)
    operator.type("raftkv-ctl auth on", VERSION)
    with redis_of(operator.cluster, app) as node:
        node.set(REVOKED_KEY, "allowed")
        node.hset(HASH, mapping=DATA)
        node.rpush(BACKLOG, *OLD_JOBS)
        node.zadd(INDEX, {job: number % 1000 for number, job in enumerate(OLD_JOBS)})
    operator.type(f"raftkv-ctl deny app write {REVOKED_KEY}", VERSION)


def check_old_release_refuses(operator):
    machine = operator.machines[0]
    operator.stop(machine)
    for daemon in machine:
        daemon.start(environment=release(VERSION) | operator.daemon_settings)
    for daemon in machine:
        assert daemon.wait() == os.EX_CONFIG
        assert f"cluster version {PRESENT.highest}, which this release, {VERSION}, doesn't support" in daemon.log()
    operator.start(machine, NEW, operator.daemon_settings)


def check_consistent_reads(operator):
    """The lock holders change all GUARDED keys in one transaction, so a consistent read finds them equal."""

    def check_ranges(reader):
        assert {key.decode(): found.text for key, found in reader.scan("app/data/")} == DATA
        counts = [found.text for _, found in reader.scan(f"{WATCHED}guarded-")]
        assert counts == counts[:1] * len(GUARDED)

    with operator.load.client() as kv:
        with kv.snapshot() as snapshot:
            before = list(snapshot.scan(WATCHED))
            operator.load.goes_on()
            check_ranges(snapshot)
            assert list(snapshot.scan(WATCHED)) == before != list(kv.scan(WATCHED))
        kv.run_transaction(check_ranges)
        kv.run_transaction(lambda txn: txn.put("app/count", str(len(list(txn.scan("app/data/"))))))
        assert kv.get("app/count").text == str(len(DATA))
    wait_until(lambda: verifies(operator), pause_s=2)


def verifies(operator):
    """Return whether all replicas were compared. A slow replica is `unverified`; any other finding is a failure."""
    ran = operator.attempt("raftkv-ctl verify")
    print(ran.out.decode(), ran.err)
    assert ran.code == 0 or set(re.findall(rb"^[A-Z]+(?=:)", ran.out, re.MULTILINE)) == {b"UNVERIFIED"}, ran
    return ran.code == 0


def check_reports(cluster, load):
    reports = {version: json.loads((cluster.folder / f"{version}.json").read_text()) for version in load.settings}
    for version, report in reports.items():
        print(version, {name: value if name == "watched" else len(value) for name, value in report.items()})
        assert all(report[name] for name in ("pushed", "indexed", "popped", "fences"))
        assert all(report["watched"][kind] for kind in ("put", "list", "zset"))

    def total(name):
        return Counter(item for report in reports.values() for item in report[name])

    with load.client() as kv, redis_of(cluster, load.settings[NEW]) as node:
        assert {int(kv.get(key).value) for key in GUARDED} == {total("fences").total()} == {len(total("fences"))}
        assert set(texts(node.zrange(INDEX, 0, -1))) >= {*OLD_JOBS, *total("indexed")}

        def jobs():
            return total("popped") + Counter(texts(node.lrange(JOBS, 0, -1) + node.lrange(BACKLOG, 0, -1)))

        def lost():
            return {*OLD_JOBS, *total("pushed")} - set(jobs())

        wait_until(lambda: not lost(), lost, pause_s=1)  # an interrupted pop is undone after 10 s
        repeated = jobs() - Counter(set(jobs()))
        print("repeated jobs:", repeated.total())
        assert repeated <= total("unconfirmed")


def check_old_data(cluster, login):
    with connect(cluster.controller_addresses, **login) as kv, redis_of(cluster, login) as node:
        check_data(kv)
        assert {field.decode(): value.decode() for field, value in node.hgetall(HASH).items()} == DATA
        assert set(texts(node.zrange(INDEX, 0, -1))) >= set(OLD_JOBS)
        with pytest.raises(raftkv.Denied):
            kv.put(REVOKED_KEY, "v")


def check_restore(folder, backups, app, revoked):
    folder.mkdir()
    (key := folder / "key").write_text(os.urandom(32).hex())
    cluster = Cluster(
        folder, replicas=1, controllers=1, coordinators=1, redis="plain", options=["--cluster-key", str(key)]
    )
    with running(cluster):
        operator = Operator(cluster, None, None)
        operator.settings = {"RAFTKV_CLUSTER_KEY": str(key)}
        operator.type(f"raftkv-ctl restore {backups} --users")
        operator.type("raftkv-ctl auth on")
        check_old_data(cluster, app | {"ca": None})
        check_refused(cluster, revoked | {"ca": None})
        with redis_of(cluster, app | {"ca": None}) as node:
            assert OLD_JOBS[-1] in texts(node.lrange(BACKLOG, 0, -1))


@pytest.mark.parametrize("transport", ["tcp", "tls"])
def test_no_request_fails_in_an_upgrade_a_rollback_and_a_second_upgrade(transport, tmp_path):
    pki, backups = tmp_path / "pki", tmp_path / "backups"
    assert run("raftkv", "secure", str(pki), "--hosts", HOST, "--clients", "legacy", **release(VERSION)).code == 0
    ssl = client_context(**certificate_in(pki)) if transport == "tls" else None
    cluster = Cluster(tmp_path / "cluster", groups=2, coordinators=3, redis="plain", ssl=ssl)
    load = Load(cluster, secure_application)
    settings = security_settings(cluster, pki / "hosts" / HOST / "daemon.env") | {"RAFTKV_AUTH": "off"}
    with running(cluster, environment=release(VERSION) | settings):
        with cluster.client() as kv, cluster.admin() as admin:
            kv.put_many(DATA)
            operator = SecureOperator(cluster, load, ExpiringKeys(kv), pki)
            owners = admin.query().owners
        assert {owners[shard_of(key.encode(), len(owners))] for key in GUARDED} == {1, 2}
        app, early, late = (operator.add_user(name, VERSION) for name in ("app", "early", "late"))
        load.settings = {VERSION: app, NEW: app}
        set_up_users_and_collections(operator, app)
        operator.revoke(early, VERSION)
        with load.running():
            with operator.step("backup"):
                operator.type(f"raftkv-ctl backup {backups}", VERSION)
            operator.wait_until_healthy(VERSION)
            operator.roll("rolling upgrade", NEW)
            operator.revoke(late, NEW)
            operator.roll("rollback", VERSION)
            check_old_data(cluster, app)
            operator.roll("forward again", NEW)
            with operator.step("raftkv-ctl upgrade"):
                operator.type("raftkv-ctl upgrade")
                assert operator.daemons() == {(raftkv.__version__, PRESENT.highest)}
            with operator.step(f"{VERSION} refuses the data"):
                check_old_release_refuses(operator)
            with operator.step("consistent reads"):
                check_consistent_reads(operator)
        load.check_history()
        check_reports(cluster, load)
        assert operator.type(f"raftkv-kv get {REVOKED_KEY}") == "allowed"
        check_old_data(cluster, app)
        for login in operator.revoked:
            check_refused(cluster, login)
        assert not re.findall(r".*(?:rkv_|Traceback).*", logs_of(cluster))
    check_restore(tmp_path / "restored", backups, app, early)
