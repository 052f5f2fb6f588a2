"""An operator who follows docs/operating/upgrades.md, and the load on the cluster meanwhile.

`pytest -s` shows the longest request of each client in each step.
"""

import json
import os
import re
import signal
import subprocess
import sys
import time
import warnings
from collections import Counter
from contextlib import ExitStack, contextmanager

import raftkv
from raftkv.protocol.errors import ConnectFailed
from raftkv.sim.check.file import check_history
from raftkv.sim.check.history import History, Kind, Operation
from tests.cli.clusters import run
from tests.compatibility import application
from tests.compatibility.old_release import ROOT, VERSION, old_environment, release_of
from tests.waiting import HANG_S, attempts, wait_until

NEW = "present"
"""The working tree. Its version number may still be that of the newest release."""
HOST = "127.0.0.1"
DAY_S = 86_400
DATA = {f"app/data/{number:03}": f"{number}." * 100 for number in range(500)}
TTLS_S = {f"app/ttl/{ttl_s}/{number}": ttl_s for ttl_s in (10, 30, 60, DAY_S) for number in range(6)}
TIMESTAMP_ERROR_S = 0.002
"""A log timestamp is rounded down to a millisecond, and uvloop's conversion to seconds and back can lose another."""
MISSED_DEADLINE = re.compile("is silent|can't check the cluster key|could not take a consistent snapshot")
"""The errors of `upgrade`, `auth on` and `backup` if a daemon responds too late."""


def release(version):
    """Return the variables that select the programs of a release."""
    return {} if version == NEW else {name: old_environment(version)[name] for name in ("PYTHONPATH", "PYTHONSAFEPATH")}


def version_number(version):
    return raftkv.__version__ if version == NEW else version


def check_release(pid, version):
    assert (release_of(pid) or NEW) == version


def status_of(admin, address):
    """Return the status of a running daemon. The SDK dials it once, for a second, which a starved process can miss."""
    for _ in attempts(f"the connection to {address}"):
        try:
            return admin.status_of(address)
        except ConnectFailed as error:
            if not re.fullmatch("no (connection|handshake reply) within 1 s", error.problem):
                raise


def settings_in(file):
    """Return the variables of a file of `raftkv secure`, for a folder that stays where it was created."""
    text = file.read_text().replace("/etc/raftkv/secure", str(file.parent))
    return dict(re.findall(r"^(?:export )?(\w+)=(.*)$", text, re.MULTILINE))


def certificate_in(pki):
    files = {"ca": "ca.pem", "cert": "tls.pem", "key": "tls.key"}
    return {name: str(pki / "clients" / "legacy" / file) for name, file in files.items()}


class Load:
    """One process of `program` for each of the `versions`. Changed `settings` take effect in `goes_on`."""

    def __init__(self, cluster, program=application, versions=(VERSION, NEW), redis_host=lambda daemon: HOST):
        self.settings = {version: {} for version in versions}
        self.pauses_s = Counter()
        self.redis_failures = []
        self._cluster = cluster
        self._program = program.__name__
        self._redis_host = redis_host
        self._processes = {}

    @contextmanager
    def running(self):
        cluster = self._cluster
        redis = ",".join(f"{self._redis_host(each)}:{each.redis_port}" for each in cluster.processes if each.redis_port)
        with ExitStack() as stack:
            for version in self.settings:
                environment = {**os.environ, **release(version)}
                environment["PYTHONPATH"] = os.pathsep.join(filter(None, [environment.get("PYTHONPATH"), str(ROOT)]))
                process = self._processes[version] = subprocess.Popen(
                    [sys.executable, "-m", self._program, version, cluster.addresses, redis, cluster.folder / version],
                    env=environment,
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
            for version, process in self._processes.items():
                assert process.wait(HANG_S) == 0, f"the {version} application failed; see standard error"

    def goes_on(self, restarted=()):
        """Wait for further requests. An error at the Redis port of a restarted daemon is not a failure."""
        for version, process in self._processes.items():
            print(json.dumps(self.settings[version]), file=process.stdin, flush=True)
            reply = process.stdout.readline()
            assert reply, f"a request of the {version} application failed; see standard error"
            sdk, pauses_s, redis_errors = json.loads(reply)
            assert sdk == version_number(version), sdk
            check_release(process.pid, version)
            stopped = {daemon.redis_port for daemon in restarted}
            self.redis_failures += [error for error in redis_errors if error["port"] not in stopped]
            self.pauses_s |= Counter(pauses_s)

    def client(self, **changes):
        return application.connect(self._cluster.controller_addresses, **self.settings.get(NEW, {}) | changes)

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
            assert delay_s > -TIMESTAMP_ERROR_S, f"{key} expires {-delay_s} s early"
            assert left_s <= self._left_s[key], f"the TTL of {key} rose from {self._left_s[key]} to {left_s} s"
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
        """Run a command, and repeat it if it misses one of its fixed deadlines, as it can on a busy machine."""
        deadline_s = time.monotonic() + HANG_S
        while (ran := self.attempt(command, version)).code:
            assert MISSED_DEADLINE.search(ran.err) and time.monotonic() < deadline_s, ran.err
            warnings.warn(f"repeating a command: {ran.err}", stacklevel=2)
        return ran.out.decode().strip()

    def wait_until_healthy(self, version=NEW):
        def status():
            return self.attempt("raftkv-ctl status", version)

        wait_until(lambda: status().out.endswith(b"\nhealthy\n"), status, pause_s=2)

    def restart(self, daemons, version=NEW, settings=(), options=()):
        self.stop(daemons)
        self.start(daemons, version, settings, options)

    def stop(self, daemons):
        for daemon in daemons:
            daemon.signal(signal.SIGTERM)
        for daemon in daemons:
            assert daemon.wait() == 0, daemon.name

    def start(self, daemons, version=NEW, settings=(), options=()):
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


def check_data(kv, prefix=""):
    assert {key.decode().removeprefix(prefix): found.text for key, found in kv.scan(f"{prefix}app/data/")} == DATA
    assert all(0 < kv.get(prefix + key).ttl_s <= DAY_S for key, ttl_s in TTLS_S.items() if ttl_s == DAY_S)


def logs_of(cluster):
    return "".join(daemon.log() for daemon in cluster.processes)
