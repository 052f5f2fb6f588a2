"""Real nodes with TLS and users, whose continuous backup goes to a directory or to MinIO."""

from __future__ import annotations

import os
import random
import re
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from threading import Event
from typing import NamedTuple

import redis
from botocore.exceptions import BotoCoreError, ClientError
from botocore.session import Session
from redis.backoff import NoBackoff
from redis.retry import Retry

from raftkv import SyncRaftKV
from raftkv.client.blocking.clients import SyncControllers
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.node_records import NODE_PORTS
from raftkv.protocol.tls import client_context
from tests.buckets.proxy import Reply, proxy_of
from tests.buckets.server import BUCKET, KEY, SECRET, TOOLS, Server, new_url, require
from tests.cli.clusters import BIN, Ran, clean_environment, run
from tests.nodes.cluster import Node, NodeCluster, loopback_addresses, start, supervised
from tests.nodes.drill import variables
from tests.ports import free_port
from tests.system.counted_writers import Clients
from tests.waiting import HANG_S, wait_until

MINIO = TOOLS.parents[1] / "minio" / "bin" / "minio"
SHARDS = 4
INCREMENT = re.compile(r"changes/[0-9a-f]{32}/\d+")


class Place(NamedTuple):
    """A directory or bucket, the variables that commands need for it, and direct access to its files."""

    url: str
    environment: Mapping[str, str]
    names: Callable[[], set[str]]
    read: Callable[[str], bytes]

    @classmethod
    def directory(cls, path: Path) -> Place:
        def names() -> set[str]:
            return {os.path.relpath(f"{at}/{name}", path) for at, _, files in os.walk(path) for name in files}

        return cls(str(path), {}, names, lambda name: (path / name).read_bytes())

    def increments(self) -> list[str]:
        return sorted(filter(INCREMENT.fullmatch, self.names()))

    def wait_for_cut(self) -> None:
        """Wait for an increment that began after this call. The cluster must be written to meanwhile."""
        goal = len(self.increments()) + 2
        wait_until(lambda: len(self.increments()) >= goal, pause_s=0.1)


@contextmanager
def minio(folder: Path) -> Iterator[Place]:
    """Run MinIO. A request of a command or the server to any other host ends at a trap, and fails the test."""
    require(MINIO)
    server, log_path = Server(free_port()), folder / "minio.log"
    endpoint, url = server.environment["AWS_ENDPOINT_URL"], new_url()
    session = Session()
    session.set_credentials(KEY, SECRET)
    s3 = session.create_client("s3", "us-east-1", endpoint_url=endpoint)

    def create_bucket() -> object:
        assert process.poll() is None, log_path.read_text()
        with suppress(BotoCoreError, ClientError):
            return s3.list_buckets()["Buckets"] or s3.create_bucket(Bucket=BUCKET)

    with proxy_of(server) as trap, log_path.open("wb") as log:
        trap.rule = lambda _: Reply(403)
        proxies = dict.fromkeys(("HTTP_PROXY", "HTTPS_PROXY"), trap.environment["AWS_ENDPOINT_URL"])
        proxies["NO_PROXY"] = "127.0.0.1"
        settings = {"HOME": str(folder), "MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": SECRET, **proxies}
        settings |= {f"MINIO_{name}": "off" for name in ("UPDATE", "BROWSER", "CALLHOME_ENABLE")}
        command = [MINIO, "server", "--quiet", "--address", f"127.0.0.1:{server.port}", folder / "minio"]
        with subprocess.Popen(command, env=settings, stdout=log, stderr=log) as process:
            try:
                wait_until(create_bucket, log_path.read_text, pause_s=0.1)
                objects = server.objects(url)
                yield Place(
                    url,
                    server.environment | proxies,
                    lambda: server.names(url),
                    lambda name: bytes(objects.get(name).bytes()),
                )
            finally:
                process.kill()
        assert not trap.requests


class Follower:
    """`raftkv-ctl backup PLACE --follow`, which can be killed and started again."""

    def __init__(self, place: Place, environment: Mapping[str, str], log_path: Path) -> None:
        self.log_path = log_path
        self._place = place
        self._environment = clean_environment(**environment, **place.environment)
        self.popen: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Return once the place has a full backup."""
        with self.log_path.open("ab") as log:
            command = [BIN / "raftkv-ctl", "backup", self._place.url, "--follow"]
            self.popen = subprocess.Popen(command, env=self._environment, stdout=log, stderr=log)
        wait_until(lambda: self.check_running() or "backup-000001.json" in self._place.names(), pause_s=0.1)

    def check_running(self) -> None:
        assert self.popen is not None and self.popen.poll() is None, self.log_path.read_text()

    def kill(self) -> None:
        if self.popen is not None:
            self.popen.kill()
            self.popen.wait()

    def __enter__(self) -> Follower:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        print(f"--- the follower's output\n{self.log_path.read_text()}")
        assert "Traceback" not in self.log_path.read_text()


class Listing(NamedTuple):
    """The place had `count` increments at some moment between two Unix times."""

    before_s: float
    after_s: float
    count: int


@contextmanager
def listing(place: Place) -> Iterator[list[Listing]]:
    """Count the increments repeatedly during the block."""
    listings: list[Listing] = []
    stop = Event()

    def poll() -> None:
        while not stop.wait(0.2):
            before_s, count = time.time(), len(place.increments())
            listings.append(Listing(before_s, time.time(), count))

    with ThreadPoolExecutor(1) as pool:
        polling = pool.submit(poll)
        try:
            yield listings
        finally:
            stop.set()
        polling.result()


def covered_s(listings: list[Listing], at_s: float) -> float:
    """Return the time before which a restore to `at_s` must have every acknowledged write, however slow the machine.

    A follower begins an increment only after it has stored the previous one.
    """
    count = max((each.count for each in listings if each.after_s <= at_s), default=0)
    return max((each.before_s for each in listings if each.count <= count - 2), default=0.0)


class Site:
    """Nodes with two groups. The user `saver` has only the permission `backup`, and `app` may write all keys."""

    def __init__(self, cluster: NodeCluster, place: Place, stack: ExitStack) -> None:
        self.cluster = cluster
        self.place = place
        self._ca = str(cluster.folder / "pki" / "ca.pem")
        self._secret = self.add_user("app", "write")
        self._saver = {
            "RAFTKV_CONTROLLERS": ",".join(cluster.join),
            "RAFTKV_TIMEOUT": str(HANG_S),
            "RAFTKV_TLS_CA": self._ca,
            "RAFTKV_USER": "saver",
            "RAFTKV_PASSWORD": self.add_user("saver", "backup"),
        }
        self.follower = stack.enter_context(Follower(place, self._saver, cluster.folder / "follower.log"))
        kv = SyncRaftKV(cluster.join, timeout_s=HANG_S, ssl=cluster.login["ssl"], user="app", password=self._secret)
        self.clients = Clients(stack.enter_context(kv), self._redis)

    def add_user(self, name: str, permission: str) -> str:
        """Return the user's secret."""
        ran = self.cluster.run("raftkv-ctl", stdin=f"secret {name}\nallow {name} {permission}\n".encode())
        assert ran.code == 0, ran
        return ran.out.split()[0].decode()

    def as_saver(self, *arguments: str) -> Ran:
        return run("raftkv-ctl", *arguments, **self._saver, **self.place.environment)

    def _redis(self, db: int) -> redis.Redis:
        options = {"ssl": True, "ssl_ca_certs": self._ca, "username": "app", "password": self._secret, "protocol": 2}
        address = _redis_address(random.choice(self.cluster.nodes))
        return redis.Redis(*address, db, socket_timeout=HANG_S, retry=Retry(NoBackoff(), 0), **options)

    def kill_leader(self, role: str) -> None:
        """Kill the leader of a random group with this role. Its node restarts it."""

        def leaders() -> list[int]:
            addresses = {
                replica.address
                for node in self.cluster.overview().nodes
                for replica in node.replicas
                if replica.state == "leader"
            }
            processes = (each for node in self.cluster.nodes for each in node.processes().items())
            return [
                pid
                for pid, command in processes
                if role in command and any(word.removeprefix("--listen=") in addresses for word in command)
            ]

        os.kill(random.choice(wait_until(leaders, pause_s=0.5)), signal.SIGKILL)

    def migrate_shard(self) -> None:
        """Move a random shard to the other group."""
        shard = random.randrange(SHARDS)
        with SyncControllers(self.cluster.join, timeout_s=HANG_S, **self.cluster.login) as admin:
            shard_map = admin.query()
        (other,) = set(shard_map.groups) - {shard_map.owners[shard]}
        self.cluster.ctl("move", str(shard), str(other))

    def kill_everything(self) -> float:
        """Kill the follower, the nodes and their daemons at once. Return the Unix time just after that."""
        self.follower.check_running()
        assert self.follower.popen is not None
        self.follower.popen.kill()
        for node in self.cluster.nodes:
            os.killpg(node.pid, signal.SIGKILL)
        killed_s = time.time()
        self.follower.kill()
        for node in self.cluster.nodes:
            node.kill_all()
        return killed_s

    def restart(self) -> None:
        start(*self.cluster.nodes)
        self.follower.start()


def _redis_address(node: Node) -> tuple[str, int]:
    host, port = parse_address(node.address)
    return host, port + NODE_PORTS


@contextmanager
def site_of(folder: Path, place: Place, nodes: int) -> Iterator[Site]:
    """Run the nodes. The follower isn't started yet."""
    cluster = NodeCluster(folder, loopback_addresses(nodes, 61), ["--redis-timeout", "30s"])
    pki = folder / "pki"
    assert run("raftkv", "secure", str(pki), "--hosts", ",".join(node.host for node in cluster.nodes)).code == 0
    cluster.login = {"ssl": client_context(None, None, str(pki / "ca.pem")), "cluster_key": pki / "cluster.key"}
    cluster.environment |= variables((pki / "admin.env").read_text())
    for node in cluster.nodes:
        node.arguments += ["--redis-listen", "{}:{}".format(*_redis_address(node))]
        own = pki / "hosts" / node.host
        node.environment = variables((own / "daemon.env").read_text().replace("/etc/raftkv/secure", str(own)))
    with supervised(cluster), ExitStack() as stack:
        start(*cluster.nodes)
        cluster.ctl("init", "--replicas", str(nodes), "--groups", "2", "--shards", str(SHARDS))
        yield Site(cluster, place, stack)
