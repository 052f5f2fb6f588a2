"""RaftKV and etcd for puts and gets through their client libraries. Each `Setup` has its own clusters."""

from __future__ import annotations

import asyncio
import random
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import ClassVar

from bench.compare.loads import LOAD_TIMEOUT_S
from bench.compare.measurements import Cell, CompareError, Load, Setup, wait_idle
from bench.compare.sdk_loads import TIMEOUT_S, Login, etcd_fill, etcd_load, raftkv_bench
from bench.compare.sdk_systems import EtcdSdk, SdkSystem
from bench.compare.systems import SAMPLED_KEYS, NotYet, RaftKV, System
from raftkv.bench.plan import KEY_PREFIX
from raftkv.bench.scenarios import World
from raftkv.client.blocking.clients import SyncControllers, SyncRaftKV
from raftkv.protocol.credentials import new_secret
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.tls import client_context
from tests.protocol.certificates import Authority
from tests.system.cluster import PROBE_S, Cluster

OPERATIONS = ("native-put", "native-get")
USER = "bench"
PROBE_KEY = b"probe"
ETCD_QUOTA_BYTES = 8 << 30
"""The largest that etcd recommends."""


class NativeSystem(SdkSystem):
    """Stores the keys of its setup once, for all rounds. In a secure setup, `login` may use only these keys."""

    operations: ClassVar[tuple[str, ...]] = OPERATIONS
    setup: Setup
    login: Login | None = None

    @abstractmethod
    def __init__(self, folder: Path, setup: Setup) -> None: ...

    def fill(self) -> None:
        self.store_keys(self.settle())
        wait_idle(self.pids, LOAD_TIMEOUT_S)

    @abstractmethod
    def store_keys(self, leader: str) -> None:
        """Store all keys with random values, and verify them."""


class RaftKVNative(NativeSystem, RaftKV):
    """Three controllers, and one group of three replicas."""

    needs = ()

    def __init__(self, folder: Path, setup: Setup) -> None:
        System.__init__(self, folder, setup.keys)
        self.setup = setup
        self.cluster_key: Path | None = None
        options, ssl = [], None
        if setup.secure:
            self.files = Authority(folder / "ca").issue("node")
            self.cluster_key = folder / "cluster.key"
            self.cluster_key.touch(0o600)
            self.cluster_key.write_text(new_secret())
            options = [*self.files.options, "--tls-clients", "optional", "--cluster-key", str(self.cluster_key)]
            ssl = client_context(*self.files)
        self.cluster = Cluster(folder, options=options, ssl=ssl)

    def start(self) -> None:
        super().start()
        if self.setup.secure:
            try:
                with self.admin(TIMEOUT_S) as admin:
                    self.login = Login(USER, admin.new_secret(USER).secret, self.files.ca)
                    admin.allow(USER, "read,write", KEY_PREFIX)
                    admin.new_secret("root")  # authentication requires an admin
                    admin.allow("root", "admin")
                    admin.set_auth("on")
            except RaftKVError as error:
                raise CompareError(f"{self.title} did not enable authentication: {error}") from error

    def admin(self, timeout_s: float) -> SyncControllers:
        addresses, ssl = self.cluster.controller_addresses, self.cluster.ssl
        return SyncControllers(addresses, timeout_s=timeout_s, ssl=ssl, cluster_key=self.cluster_key)

    def client(self, timeout_s: float) -> SyncRaftKV:
        addresses, ssl = self.cluster.controller_addresses, self.cluster.ssl
        return SyncRaftKV(addresses, timeout_s=timeout_s, ssl=ssl, cluster_key=self.cluster_key)

    def probe(self) -> str:
        try:
            with self.client(PROBE_S) as client, self.admin(PROBE_S) as admin:
                client.put(PROBE_KEY, b"x")
                for replica in self.cluster.groups[1]:
                    if admin.status_of(replica.address)["state"] == "leader":
                        return replica.address
        except RaftKVError as error:
            raise NotYet(str(error)) from error
        raise NotYet("the group has no leader")

    def store_keys(self, leader: str) -> None:
        keys, value_bytes = self.setup.keys, self.setup.value_bytes
        sampled = [World.key(number) for number in random.sample(range(keys), min(keys, SAMPLED_KEYS))]
        try:
            with self.client(TIMEOUT_S) as client:
                client.put_many(shuffled_pairs(self.setup))
                count = client.count(KEY_PREFIX)
                sizes = [len(found.value) for found in client.get_many(sampled).values()]
        except RaftKVError as error:
            raise CompareError(f"{self.title} did not store the keys: {error}") from error
        if count != keys or sizes != [value_bytes] * len(sampled):
            raise CompareError(f"{self.title} has {count} of {keys} keys, and sampled values have {sizes} bytes")

    def load_for(self, leader: str, cell: Cell, seconds: float) -> Load:
        controllers = self.cluster.controller_addresses
        return asyncio.run(raftkv_bench(controllers, self.pids, cell, self.keys, seconds, self.login))


def shuffled_pairs(setup: Setup) -> Iterator[tuple[bytes, bytes]]:
    """Keys that are stored in order would leave tables that don't overlap, which is RocksDB's best case for reads."""
    for number in random.sample(range(setup.keys), setup.keys):
        yield World.key(number), random.randbytes(setup.value_bytes)


class EtcdNative(NativeSystem, EtcdSdk):
    """Three members, loaded at the leader by `etcd_load.go`."""

    def __init__(self, folder: Path, setup: Setup) -> None:
        EtcdSdk.__init__(self, folder, setup.keys)
        self.setup = setup
        self.member_options = ["--quota-backend-bytes", str(ETCD_QUOTA_BYTES)]
        if setup.secure:
            cert, key, ca = Authority(folder / "ca").issue("member")
            self.scheme, self.login = "https", Login(USER, new_secret(), ca)
            self.etcdctl_options = ["--cacert", ca]
            # Simple tokens cost a lookup per request, and JWT a signature check. bcrypt only delays the logins.
            self.member_options = [
                *self.member_options, "--cert-file", cert, "--key-file", key, "--peer-cert-file", cert,
                "--peer-key-file", key, "--peer-trusted-ca-file", ca, "--peer-client-cert-auth",
                "--auth-token", "simple", "--bcrypt-cost", "4",
            ]  # fmt: skip

    def start(self) -> None:
        super().start()
        if self.login is not None:
            self.enable_authentication(self.settle(), self.login)

    def enable_authentication(self, leader: str, login: Login) -> None:
        root = f"root:{new_secret()}"
        commands = [
            ["user", "add", root],
            ["user", "add", f"{login.user}:{login.password}"],
            ["role", "add", login.user],
            ["role", "grant-permission", login.user, "readwrite", KEY_PREFIX.decode(), "--prefix"],
            ["user", "grant-role", login.user, login.user],
            ["auth", "enable"],  # also gives root its role
        ]
        try:
            for command in commands:
                self.run_etcdctl([leader], *command)
        except NotYet as error:
            raise CompareError(f"{self.title} did not enable authentication: {error}") from error
        self.etcdctl_options = [*self.etcdctl_options, "--user", root]

    def store_keys(self, leader: str) -> None:
        etcd_fill(self.folder / self.program, leader, self.setup, self.login)

    def load_for(self, leader: str, cell: Cell, seconds: float) -> Load:
        return etcd_load(self.folder / self.program, leader, self.pids, cell, self.keys, seconds, self.login)


ALL: Sequence[type[System]] = (RaftKVNative, EtcdNative)
