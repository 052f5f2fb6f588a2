"""The manual's way from an open cluster of release 0.2.0 to TLS and authentication, and a rotation, under load."""

from __future__ import annotations

import itertools
import os
import threading
from collections import Counter
from functools import partial

import pytest
import redis

from raftkv import NotAuthenticated, RaftKVError, SyncRaftKV, TlsRefused, client_context
from tests.cli.clusters import run
from tests.compatibility.old_release import old_environment
from tests.system.cluster import Cluster, running
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1800)]

HOST = "127.0.0.1"
ACCOUNTS = [f"app/account{number}" for number in range(8)]


class Load:
    """Applications that never stop. Each reconnects when its settings change, as after a deployment."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.settings = (None, None)  # the CA file, and the secret of the user app
        self.done = Counter()
        self.failures = []
        self._using = {}
        self._is_over = False
        jobs = [self._count, self._transfer, self._redis]
        self._threads = [threading.Thread(target=self._run, args=(job,)) for job in jobs]

    def __enter__(self):
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self._is_over = True
        for thread in self._threads:
            thread.join()

    def deploy(self, ca, secret):
        self.settings = (ca, secret)
        self.goes_on()

    def goes_on(self):
        """Wait until every application has completed further requests with the present settings."""
        wait_until(lambda: self.failures or list(self._using.values()) == [self.settings] * len(self._threads))
        before = self.done.copy()
        wait_until(lambda: self.failures or len(self.done - before) == len(self._threads))
        assert not self.failures

    def client(self, ca, secret, timeout_s=HANG_S):
        ssl = ca and client_context(None, None, ca)
        user = secret and "app"
        return SyncRaftKV(self.cluster.controller_addresses, timeout_s=timeout_s, ssl=ssl, user=user, password=secret)

    def _run(self, job):
        try:
            while not self._is_over:
                settings = self._using[job.__name__] = self.settings
                requests = job(*settings)
                while not self._is_over and settings == self.settings:
                    next(requests)
                    self.done[job.__name__] += 1
                requests.close()
        except Exception as error:
            self.failures.append((job.__name__, error))

    def _count(self, ca, secret):
        with self.client(ca, secret) as kv:
            while True:
                assert kv.incr("app/counter") == self.done["_count"] + 1
                assert kv.get("app/counter").text == str(self.done["_count"] + 1)
                yield

    def _transfer(self, ca, secret):
        def transfer(source, target, txn):
            txn.incr(source, -1)
            txn.incr(target, 1)

        with self.client(ca, secret) as kv:
            for pair in itertools.cycle(itertools.permutations(ACCOUNTS, 2)):
                kv.run_transaction(partial(transfer, *pair))
                yield

    def _redis(self, ca, secret):
        """Like any Redis client, this moves on when its server restarts. Every other error is a failure."""
        options = {"username": secret and "app", "password": secret, "socket_timeout": HANG_S, "retry": None}
        options |= {"ssl": True, "ssl_ca_certs": ca} if ca else {}
        for process in itertools.cycle([each for group in self.cluster.groups.values() for each in group]):
            popen = process.popen
            try:
                with redis.Redis(HOST, process.redis_port, **options) as connection:
                    while True:
                        value = b"%d" % self.done["_redis"]
                        assert connection.set("app/redis", value) and connection.get("app/redis") == value
                        yield
            except redis.AuthenticationError:
                raise
            except redis.RedisError:
                if process is not self.cluster.restarting and process.popen is popen:
                    raise


class Operator:
    def __init__(self, cluster, load):
        self.cluster = cluster
        self.load = load
        self.environment = {"RAFTKV_CONTROLLERS": cluster.addresses, "RAFTKV_TIMEOUT": str(HANG_S)}

    def ctl(self, *words):
        ran = run("raftkv-ctl", *words, **self.environment)
        assert ran.code == 0, ran
        self.load.goes_on()
        return ran.out.decode().strip()

    def restart_all(self, pki, tls_mode):
        """Do a rolling restart with the files of this directory."""
        folder = pki / "hosts" / HOST
        files = {"tls-cert": "tls.pem", "tls-key": "tls.key", "tls-ca": "ca.pem", "cluster-key": "cluster.key"}
        options = [f"--{name}={folder / file}" for name, file in files.items()]
        for process in self.cluster.processes:
            self.cluster.restarting = process
            assert process.terminate() == 0
            process.start(extra=[*options, "--tls-clients=optional", f"--tls-mode={tls_mode}"])
            process.wait_ready()
            health = ["health", f"--listen={process.address}", f"--tls-ca={folder / 'ca.pem'}"]
            wait_until(lambda health=health: run("raftkv", *health).code == 0, process.log)
            self.cluster.restarting = None
            self.load.goes_on()


def secure(*words):
    ran = run("raftkv", "secure", *map(os.fspath, words))
    assert ran.code == 0, ran


@pytest.mark.release
def test_from_an_open_0_2_0_to_tls_and_authentication_and_through_a_rotation_no_request_fails(tmp_path):
    cluster = Cluster(tmp_path / "cluster", groups=2, coordinators=3, redis="plain")
    cluster.restarting = None
    pki, pki2 = tmp_path / "pki", tmp_path / "pki2"
    secure(pki, "--hosts", HOST)
    secure(pki2, "--rotate", pki)
    old_ca, both_cas, new_ca = (str(each / "ca.pem") for each in (pki, pki2 / "step-1", pki2))
    with running(cluster, environment=old_environment("0.2.0")):
        with Load(cluster) as load:
            operator = Operator(cluster, load)
            load.goes_on()
            operator.restart_all(pki, "accept")
            operator.ctl("upgrade")
            operator.environment |= {"RAFTKV_CLUSTER_KEY": str(pki / "cluster.key"), "RAFTKV_TLS_CA": old_ca}
            admin_secret = operator.ctl("secret", "root")
            operator.ctl("allow", "root", "admin")
            first = operator.ctl("secret", "app")
            operator.ctl("allow", "app", "write", "app/")
            operator.ctl("auth", "trial")
            load.deploy(old_ca, first)
            operator.restart_all(pki, "dial")
            operator.ctl("auth", "on")
            operator.restart_all(pki, "require")

            del operator.environment["RAFTKV_CLUSTER_KEY"]
            operator.environment |= {"RAFTKV_USER": "root", "RAFTKV_PASSWORD": admin_secret, "RAFTKV_TLS_CA": both_cas}
            second = operator.ctl("secret", "app", "--keep-old")
            load.deploy(both_cas, second)
            operator.ctl("secret", "app", "--drop-old")
            for step in (pki2 / "step-1", pki2 / "step-2", pki2):
                operator.restart_all(step, "require")
            load.deploy(new_ca, second)
            operator.ctl("status")
        print(dict(load.done))
        assert not load.failures
        with load.client(new_ca, second) as kv:
            assert kv.get("app/counter").text == str(load.done["_count"])
            assert sum(int(value.text) for value in kv.get_many(ACCOUNTS).values()) == 0
        for settings, error in [
            ((new_ca, first), NotAuthenticated),
            ((new_ca, None), NotAuthenticated),
            ((old_ca, second), TlsRefused),
            ((None, second), TlsRefused),
        ]:
            with load.client(*settings) as kv, pytest.raises(RaftKVError) as refusal:
                kv.get("app/counter")
            assert refusal.type is error
        old_key = {"RAFTKV_CLUSTER_KEY": str(pki / "cluster.key"), "RAFTKV_TLS_CA": new_ca}
        assert run("raftkv-ctl", "users", RAFTKV_CONTROLLERS=cluster.addresses, **old_key).code == 1
        logs = "".join(process.log() for process in cluster.processes)
        assert "rkv_" not in logs and "Traceback" not in logs
