"""An operator follows the manual from an open cluster of release 0.2.0 to a secure one of this release, under load.

`pytest -s` shows the longest request of each client in each step. test_exchange.py adds crashes and shard migrations.
"""

import json
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack, contextmanager

import pytest
import redis

import raftkv
from raftkv.protocol.levels import PRESENT, USERS_LEVEL
from raftkv.sim.check.file import check_history
from raftkv.sim.check.history import History, Kind, Operation
from tests import manual
from tests.cli.clusters import run
from tests.compatibility import application
from tests.compatibility.new_calls import check_new_calls
from tests.compatibility.old_release import COMMITS, LEVELS, old_environment
from tests.system.cluster import Cluster, running
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.release, pytest.mark.timeout(2400)]

OLD, NEW = "0.2.0", raftkv.__version__
HOST = "127.0.0.1"
DAY_S = 86_400
DATA = {f"app/data/{number:03}": f"{number}." * 100 for number in range(500)}
TTLS_S = {f"app/ttl/{ttl_s}/{number}": ttl_s for ttl_s in (10, 30, 60, DAY_S) for number in range(6)}


def release(version):
    """Return the variables that select the programs of a release."""
    return {} if version == NEW else {name: old_environment(version)[name] for name in ("PYTHONPATH", "PYTHONSAFEPATH")}


def settings_in(file):
    """Return the variables of a file of `raftkv secure`, for a folder that stays where it was created."""
    text = file.read_text().replace("/etc/raftkv/secure", str(file.parent))
    return dict(re.findall(r"^(?:export )?(\w+)=(.*)$", text, re.MULTILINE))


def certificate_in(pki):
    files = {"ca": "ca.pem", "cert": "tls.pem", "key": "tls.key"}
    return {name: str(pki / "clients" / "legacy" / file) for name, file in files.items()}


class Load:
    """One process of application.py per release. Changed `settings` take effect in `goes_on`."""

    def __init__(self, cluster):
        self.settings = {OLD: {}, NEW: {}}
        self.pauses_s = Counter()
        self.redis_failures = []
        self._cluster = cluster
        self._processes = {}

    @contextmanager
    def running(self):
        cluster = self._cluster
        ports = ",".join(str(each.redis_port) for each in cluster.processes if each.redis_port)
        with ExitStack() as stack:
            for version in self.settings:
                process = self._processes[version] = subprocess.Popen(
                    [sys.executable, application.__file__, version, cluster.addresses, ports, cluster.folder / version],
                    env=old_environment(OLD) if version == OLD else None,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                )
                stack.enter_context(process)
                stack.callback(process.kill)
            self.goes_on()
            yield
            for process in self._processes.values():
                process.stdin.close()
                assert process.wait(HANG_S) == 0

    def goes_on(self, restarted=()):
        """Wait for further requests. An error at the Redis port of a restarted daemon is not a failure."""
        for version, process in self._processes.items():
            print(json.dumps(self.settings[version]), file=process.stdin, flush=True)
            reply = process.stdout.readline()
            assert reply, f"a request of the {version} application failed; see standard error"
            sdk, pauses_s, redis_errors = json.loads(reply)
            assert sdk == version
            stopped = {daemon.redis_port for daemon in restarted}
            self.redis_failures += [error for port, error in redis_errors if port not in stopped]
            self.pauses_s |= Counter(pauses_s)

    def client(self, **changes):
        return application.connect(self._cluster.controller_addresses, **self.settings[NEW] | changes)

    def check_history(self):
        """Read every key once more, and check the operations of both applications together."""
        history = History()
        for version in self.settings:
            history.operations.extend(History.read(self._cluster.folder / version).operations)
        with self.client() as kv:
            for key in {each.key for each in history.operations if each.kind is not Kind.TXN}:
                call_ns, output = time.monotonic_ns(), application.output_of(kv.get(key))
                history.add(Operation.get("final", key, output, call_ns, time.monotonic_ns()))
            for key in {step.key for each in history.operations for step in each.steps}:
                call_ns, read = time.monotonic_ns(), application.read_list(kv, key)
                history.add(Operation.txn("final", [read], call_ns, time.monotonic_ns()))
        verdict = check_history(history, deadline_s=None)
        assert verdict.passed, str(verdict)
        print("history:", dict(Counter(f"{each.kind} {each.status}" for each in history.operations)))


class ExpiringKeys:
    """Group time stops during an election, so a key may expire late. It never expires early, and no TTL restarts."""

    def __init__(self, kv):
        self._left_s = dict(TTLS_S)
        self._deadlines_s = {}
        for key, ttl_s in TTLS_S.items():
            self._deadlines_s[key] = time.monotonic() + ttl_s
            kv.put(key, "v", ttl_s=ttl_s)

    def check(self, kv):
        """Return by how many seconds the deadlines have moved at most."""
        delays_s = []
        for key, deadline_s in self._deadlines_s.items():
            found = kv.get(key)
            left_s = found.ttl_s if found else 0
            delay_s = time.monotonic() + left_s - deadline_s
            assert delay_s >= 0 and left_s <= self._left_s[key], key
            self._left_s[key] = left_s
            delays_s += [delay_s] if found else []
        return max(delays_s)


class Operator:
    def __init__(self, cluster, load, expiring):
        self.cluster = cluster
        self.load = load
        self.settings = {}
        self.machines = list(zip(cluster.controllers, cluster.coordinators, *cluster.groups.values(), strict=True))
        self._expiring = expiring

    @contextmanager
    def step(self, name):
        self.load.pauses_s.clear()
        yield
        self.load.goes_on()
        with self.load.client() as kv:
            delay_s = self._expiring.check(kv)
        pauses = ", ".join(f"{client} {pause_s:.2f}" for client, pause_s in self.load.pauses_s.most_common())
        print(f"{name}: longest request in s: {pauses}; expiry delayed by {delay_s:.1f} s so far")

    def attempt(self, command, version=NEW):
        settings = {"RAFTKV_CONTROLLERS": self.cluster.addresses, "RAFTKV_TIMEOUT": str(HANG_S), **self.settings}
        return run(*command.split(), **settings, **release(version))

    def type(self, command, version=NEW):
        """`upgrade` and `auth on` first probe every daemon for a fixed time, which a busy machine can exceed."""
        deadline_s = time.monotonic() + HANG_S
        while (ran := self.attempt(command, version)).code:
            assert re.search("is silent|can't check the cluster key", ran.err) and time.monotonic() < deadline_s, (
                ran.err
            )
        return ran.out.decode().strip()

    def wait_until_healthy(self, version=NEW):
        def status():
            return self.attempt("raftkv-ctl status", version)

        wait_until(lambda: status().out.endswith(b"\nhealthy\n"), status, pause_s=2)

    def restart(self, daemons, version=NEW, settings=(), options=()):
        for daemon in daemons:
            daemon.signal(signal.SIGTERM)
        assert {daemon.wait() for daemon in daemons} == {0}
        for daemon in daemons:
            daemon.start(extra=options, environment=release(version) | dict(settings))
        for daemon in daemons:
            daemon.wait_ready()
        self.wait_until_healthy(version)
        self.load.goes_on(restarted=daemons)

    def restart_all(self, pki, *options):
        with self.step(" ".join(["restart with", pki.name, *options])):
            for machine in self.machines:
                self.restart(machine, NEW, settings_in(pki / "hosts" / HOST / "daemon.env"), options)


def upgrade(operator):
    """docs/releases.md, "Upgrades"."""
    cluster = operator.cluster
    operator.wait_until_healthy(OLD)
    with operator.step("rolling upgrade"):
        for machine in operator.machines:
            operator.restart(machine)
    with operator.step("rollback"):
        leader = cluster.leader(1)
        operator.restart([leader], OLD)
        operator.type(f"raftkv-ctl lead 1/{cluster.groups[1].index(leader)}")
        refused = operator.attempt("raftkv-ctl upgrade")
        assert refused.code == 1 and f"runs release {OLD}" in refused.err, refused
    with operator.step("forward again"):
        operator.restart([leader])
    with operator.step("raftkv-ctl upgrade"):
        assert {daemon.status()["level"] for daemon in cluster.processes} == {1}
        [screen] = manual.blocks("docs/releases.md", "text", "Upgrades")
        for command, shown in manual.steps(screen):
            last = " ".join(shown.rpartition("…")[2].split())  # the manual shows a terminal, and this is a pipe
            expected = last.replace(f"from cluster version {PRESENT.highest - 1} ", "from level 1 ")
            assert operator.type(command).splitlines()[-1] == expected
        assert {daemon.status()["level"] for daemon in cluster.processes} == {PRESENT.highest}
    with operator.step("new SDK calls"):
        check_new_calls(cluster, level=PRESENT.highest)


def secure(operator, pki):
    """docs/security.md, "Secure a running cluster"."""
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
        operator.load.settings[OLD] = certificate_in(pki)
        operator.load.settings[NEW] = {"ca": str(pki / "ca.pem"), "user": "app", "password": app}
    operator.restart_all(pki, "--tls-mode", "dial")
    with operator.step("auth on"):
        assert "legacy" in operator.type("raftkv-ctl users")
        operator.type("raftkv-ctl auth on")
    operator.restart_all(pki, "--tls-mode", "require")
    operator.settings = {"RAFTKV_TLS_CA": str(pki / "ca.pem"), "RAFTKV_USER": "root", "RAFTKV_PASSWORD": root}


def rotate(operator, pki, pki2):
    """docs/security.md, "Rotation"."""
    load = operator.load
    with operator.step("new secret"):
        load.settings[NEW]["password"] = operator.type("raftkv-ctl secret app --keep-old")
        load.goes_on()
        operator.type("raftkv-ctl secret app --drop-old")
    operator.type(f"raftkv secure {pki2} --rotate {pki}")
    for folder in (pki2 / "step-1", pki2 / "step-2", pki2):
        operator.restart_all(folder)
        load.settings[OLD] = certificate_in(folder)
        load.settings[NEW]["ca"] = operator.settings["RAFTKV_TLS_CA"] = str(folder / "ca.pem")
        load.goes_on()


def check_new_features(cluster, load):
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
    operator.settings = {f"RAFTKV_TLS_{name.upper()}": file for name, file in operator.load.settings[OLD].items()}
    for version in COMMITS:
        assert operator.type("raftkv-kv get app/data/007", version) == DATA["app/data/007"]
        refused = operator.attempt("raftkv-kv put other v", version)
        assert "'legacy' has no write permission" in refused.err, refused
        code = 1 if LEVELS[version] >= USERS_LEVEL else 6
        assert refused.code == code, "an error code that a client doesn't know means an unknown outcome"
    refused = operator.attempt(f"raftkv-ctl users --cluster-key {old_pki}/cluster.key")
    assert refused.code == 1 and "cluster key" in refused.err, refused


def check_data(kv, prefix=""):
    assert {key.decode().removeprefix(prefix): found.text for key, found in kv.scan(f"{prefix}app/data/")} == DATA
    assert all(0 < kv.get(prefix + key).ttl_s <= DAY_S for key, ttl_s in TTLS_S.items() if ttl_s == DAY_S)


def logs_of(cluster):
    return "".join(daemon.log() for daemon in cluster.processes)


def test_no_request_fails_from_an_open_0_2_0_to_a_secure_cluster_of_this_release(tmp_path):
    pki, pki2, backups = tmp_path / "pki", tmp_path / "pki2", tmp_path / "backups"
    cluster = Cluster(tmp_path / "cluster", groups=2, coordinators=3, redis="plain")
    load = Load(cluster)
    with running(cluster, environment=release(OLD)):
        with cluster.client() as kv:
            kv.put_many(DATA)
            operator = Operator(cluster, load, ExpiringKeys(kv))
        with load.running():
            with operator.step("backup"):
                operator.type(f"raftkv-ctl backup {backups} --keep 7", OLD)
            upgrade(operator)
            secure(operator, pki)
            with operator.step("new features, restore"):
                check_new_features(cluster, load)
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
