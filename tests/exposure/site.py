"""The machines of one test, the programs on them, and the checks that all tables share."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import cache
from pathlib import Path
from ssl import SSLContext
from typing import NamedTuple

import pytest

from raftkv.protocol.addresses import format_address
from raftkv.protocol.credentials import hash_secret, new_secret
from raftkv.protocol.tls import client_context
from tests.cli.clusters import BIN, Ran, clean_environment, run
from tests.compiled import DAEMONS_ENVIRONMENT
from tests.exposure.capture import Capture
from tests.exposure.visits import HTTP, KEY, REDIS, SHARDKV, Listener, Visitor, basic, listeners, visit
from tests.nodes.network import SUBNET, Network, ipv6_of, private_network
from tests.waiting import HANG_S, wait_until

MACHINES = [f"{SUBNET}.{number}" for number in (1, 2, 3)]
LOOPBACK = ("127.0.0.1", "::1", "localhost")
EXPOSED = ("ipv4", "ipv6", "0.0.0.0", "::")
"""Where a program listens. `ipv4` and `ipv6` stand for its machine's own address."""
NODE_PORT, REDIS_PORT = 7000, 6379
VALUE = b"a confidential value"
POLL_S = 0.3
SWITCH = {"RAFTKV_INSECURE": "1"}


class Setting(NamedTuple):
    """The options of a program, its variables, and its settings file. File names are relative to `credentials`."""

    options: str = ""
    variables: Mapping[str, str] = {}
    file: str = ""

    @property
    def has_tls(self) -> bool:
        return "--tls-ca" in self.options

    @property
    def has_key(self) -> bool:
        return "--cluster-key" in self.options

    def switched(self) -> Setting:
        return self._replace(variables={**self.variables, **SWITCH})


KEY_OPTION = "--cluster-key cluster.key"
CERTIFICATE = "--tls-ca ca.pem --tls-cert tls.pem --tls-key tls.key"
OPTIONAL = f"{CERTIFICATE} --tls-clients optional"
SETTINGS = {
    "none": Setting(),
    "switch-option": Setting("--insecure"),
    "switch-variable": Setting(variables=SWITCH),
    "switch-file": Setting(file="[daemon]\ninsecure = true"),
    "switch-off": Setting(variables={"RAFTKV_INSECURE": "0"}, file="insecure = true"),
    "switch-and-key": Setting(f"--insecure {KEY_OPTION}"),
    "secrets": Setting(f"{OPTIONAL} {KEY_OPTION}"),
    "certificates": Setting(CERTIFICATE),
    "key-only": Setting(KEY_OPTION),
    "tls-accept": Setting(f"{CERTIFICATE} {KEY_OPTION} --tls-mode accept"),
    "tls-dial": Setting(f"{CERTIFICATE} {KEY_OPTION} --tls-mode dial"),
    "optional-auth-off": Setting(f"{OPTIONAL} {KEY_OPTION}", {"RAFTKV_AUTH": "off"}),
}
"""The settings of daemons and nodes. In `switch-off`, the file has the switch only for clients."""


@cache
def _credentials(folder: Path) -> Path:
    names = [*MACHINES, *map(ipv6_of, MACHINES), "127.0.0.2", "::1", "localhost"]
    assert run("raftkv", "secure", str(folder), "--hosts", "+".join(names), RAFTKV_CONFIG="").code == 0
    return folder / "hosts" / MACHINES[0]


class Program:
    """A command that runs in the background, in a process group of its own."""

    def __init__(self, site: Site, host: str, command: str, setting: Setting, stdin: str = "") -> None:
        self.site, self.host, self.command = site, host, command
        self._path = site.folder / f"program-{len(site.programs)}"
        self._path.with_suffix(".in").write_text(stdin)
        self.start(setting)
        site.programs.append(self)

    def start(self, setting: Setting) -> None:
        self._path.with_suffix(".toml").write_text(setting.file)
        variables = {"RAFTKV_CONFIG": str(self._path.with_suffix(".toml")), **DAEMONS_ENVIRONMENT, **setting.variables}
        with (
            self.site.network.on(self.host),
            self._path.with_suffix(".in").open() as stdin,
            self._path.with_suffix(".log").open("w") as log,
        ):
            self._popen = subprocess.Popen(
                [BIN / "raftkv", *self.command.split(), *setting.options.split()],
                stdin=stdin,
                stdout=log,
                stderr=log,
                cwd=self.site.credentials,
                env=clean_environment(**variables),
                start_new_session=True,
            )

    @property
    def code(self) -> int | None:
        return self._popen.poll()

    def log(self) -> str:
        return self._path.with_suffix(".log").read_text(errors="replace")

    def succeed(self) -> None:
        assert self._popen.wait(2 * HANG_S) == 0, self.log()

    def stop(self) -> None:
        self._popen.terminate()
        self.succeed()

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._popen.pid, signal.SIGKILL)
        self._popen.wait()


class Site:
    """The test's thread is a client on the network. It visits the `tested` machines, at first only `host`."""

    def __init__(self, stack: ExitStack, network: Network, folder: Path) -> None:
        self.network, self.folder = network, folder
        self.host = network.hosts[0]
        self.tested = [self.host]
        self.credentials = _credentials(folder.parent / "exposure-pki")
        self.capture = Capture(stack, network)
        self.programs: list[Program] = []
        self.controllers = ""
        self._withheld_secret = new_secret()

    def start(self, command: str, setting: Setting, host: str = "") -> Program:
        return Program(self, host or self.host, command, setting)

    def start_node(self, native: str, redis: str, setting: Setting, host: str = "") -> Program:
        """The first node becomes the `controllers`, unless they are set."""
        host = host or self.host
        own = advertised(native, NODE_PORT, host)
        self.controllers = self.controllers or own
        return self.start(
            f"node --listen {listen(native, NODE_PORT, host)} --advertise {own} --join {self.controllers} "
            f"--redis-listen {listen(redis, REDIS_PORT, host)} --data-dir {self.folder}/node-{len(self.programs)}",
            setting,
            host,
        )

    def init(self, setting: Setting, replicas: int = 1) -> Program:
        """Repair is off, so that no replica moves."""
        return self.administer(f"init --replicas {replicas} --groups 1 --shards 1\nrepair off\n", setting)

    def administer(self, script: str, setting: Setting) -> Program:
        """Start raftkv-ctl on `host`. It always has the switch, which must not count for the daemons."""
        return Program(self, self.host, "ctl", Setting(variables=self._operator(setting)), script)

    def attempt(self, command: str, setting: Setting, stdin: str = "") -> Ran:
        """Run a command of the operator, across the network if possible."""
        is_local = self.controllers.startswith(("127.", "[::1]", "localhost"))
        with self.network.on(self.host) if is_local else nullcontext():
            return run(*command.split(), stdin=stdin.encode(), timeout_s=2 * HANG_S, **self._operator(setting))

    def _operator(self, setting: Setting) -> dict[str, str]:
        files = {"CLUSTER_KEY": "cluster.key"} if setting.has_key else {}
        files |= {"TLS_CA": "ca.pem", "TLS_CERT": "tls.pem", "TLS_KEY": "tls.key"} if setting.has_tls else {}
        variables = {f"RAFTKV_{name}": str(self.credentials / file) for name, file in files.items()}
        return variables | SWITCH | {"RAFTKV_CONTROLLERS": self.controllers, "RAFTKV_TIMEOUT": str(HANG_S)}

    def tls(self, *, certificate: bool = False) -> SSLContext:
        files = [str(self.credentials / file) if certificate else None for file in ("tls.pem", "tls.key")]
        return client_context(*files, str(self.credentials / "ca.pem"))

    def add_user(self, setting: Setting) -> Visitor:
        """Return a visitor that has every permission in a cluster with this setting."""
        tls = self.tls(certificate="optional" not in setting.options or not setting.has_key)
        user = Visitor(VALUE, tls if setting.has_tls else None)
        if not setting.has_key:
            return user
        ran = self.attempt("raftkv-ctl", setting, "secret app\nallow app admin\n")
        assert ran.code == 0, ran
        return user._replace(user="app", secret=ran.out.decode().split()[0])

    def listeners(self, host: str = "") -> set[Listener]:
        with self.network.on(host or self.host):
            return listeners()

    def sweep(self, visitor: Visitor, *, port: int = 0, is_local: bool = False) -> set[str]:
        """Return the requests that any listening socket serves, from the network or from its own machine."""
        served = set()
        for host in self.tested:
            targets = {each.seen_from(None if is_local else host) for each in self.listeners(host)}
            with self.network.on(host) if is_local else nullcontext():
                served |= {name for each in targets if port in (0, each.port) for name in visit(each, visitor)}
        return served

    def wait_serving(self, visitor: Visitor, expected: frozenset[str], **where: int) -> None:
        served = None

        def is_serving() -> bool:
            nonlocal served
            served = self.sweep(visitor, **where)
            assert served <= expected
            return served == expected

        wait_until(is_serving, lambda: f"not served: {expected - served}", POLL_S)

    def check_closed(self, has_tls: bool) -> None:
        """A client without credentials is served nothing, with or without TLS."""
        for tls in [None, self.tls()] if has_tls else [None]:
            assert self.sweep(Visitor(b"forged", tls)) == set()

    def check_refuses(self, program: Program, code: int, has_tls: bool) -> None:
        """The program exits and names the switch. Nothing is served meanwhile, or afterwards."""
        wait_until(lambda: self.check_closed(has_tls) or program.code is not None, program.log, POLL_S)
        assert program.code == code and "insecure" in program.log().lower(), program.log()
        self.check_closed(has_tls)

    def check_value(self, setting: Setting) -> None:
        with self.network.on(self.host):
            ran = run("raftkv-kv", "get", KEY, **self._operator(setting))
        assert (ran.code, ran.out.strip()) == (0, VALUE), ran

    def forget_tls(self) -> None:
        """Be a user who has a secret, but neither the CA nor the switch. `captured` would show that secret."""
        for target in {each.seen_from(self.host) for each in self.listeners() if not each.is_loopback}:
            if target.port == NODE_PORT:
                login = {"RAFTKV_USER": "app", "RAFTKV_PASSWORD": self._withheld_secret}
                ran = run("raftkv-kv", "--controllers", target.address, "get", KEY, **login)
                assert ran.code and "insecure" in ran.err.lower(), ran

    def captured(self, user: Visitor) -> set[str]:
        """Return what has crossed the network in clear text so far."""
        key = (self.credentials / "cluster.key").read_bytes().split()[-1]
        secrets = {"key": key, "withheld": self._withheld_secret.encode()}
        secrets |= {"secret": user.secret.encode()} if user.secret else {}
        texts = {"value": VALUE, **secrets} | ({"basic": basic(user)} if user.secret else {})
        for name, secret in secrets.items():
            texts |= {f"hash of {name}": hash_secret(secret), f"hex hash of {name}": hash_secret(secret).hex().encode()}
        return self.capture.find(**texts)

    def check_readable(self, user: Visitor, requests: frozenset[str]) -> None:
        """The control of the capture: without TLS, it has what the requests carried, but never the cluster key."""
        expected = {"value"} if requests & (SHARDKV | REDIS | HTTP) else set()
        expected |= {"basic" if requests == HTTP else "secret"} if user.secret else set()
        expected |= {"hash of secret"} if user.secret and "users" in requests else set()
        assert expected <= self.captured(user) <= {"value", "basic", "secret", "hash of secret"}


def listen(where: str, port: int, host: str) -> str:
    return format_address({"ipv4": host, "ipv6": ipv6_of(host)}.get(where, where), port)


def advertised(where: str, port: int, host: str) -> str:
    return listen({"0.0.0.0": "ipv4", "::": "ipv6"}.get(where, where), port, host)


@contextmanager
def new_site(folder: Path, machines: int = 1) -> Iterator[Site]:
    """Kill all programs at the end. Print the logs after a failure, and fail if one has a traceback."""
    with private_network(machines) as network, ExitStack() as stack:
        network.add_ipv6()
        site = Site(stack, network, folder)
        try:
            yield site
            assert not [each.command for each in site.programs if "Traceback" in each.log()]
        except BaseException:
            for program in site.programs:
                print(f"--- {program.command} (exit code {program.code})\n{program.log()[-3000:]}")
            raise
        finally:
            for program in site.programs:
                program.kill()


def table(rows: Sequence[tuple[str, ...]], quick: set[str]) -> list[object]:
    """Return the parameters for these rows. CI runs those with their ID in `quick`."""
    by_id = {" ".join(row): row for row in rows}
    assert quick <= set(by_id), quick - set(by_id)
    return [
        pytest.param(*row, id=name, marks=[] if name in quick else [pytest.mark.release]) for name, row in by_id.items()
    ]
