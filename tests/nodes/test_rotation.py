"""Three nodes under a checked load get new certificates, and then a new CA and cluster key, without any restart."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event

import pexpect
import pytest
import redis

import raftkv
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.credentials import ClusterKey
from raftkv.protocol.node_records import NODE_PORTS
from raftkv.protocol.transport.distrust import SPREAD_S
from tests.cli.clusters import BIN, clean_environment, run
from tests.nodes.cluster import Node, NodeCluster, loopback_addresses, start, supervised
from tests.nodes.drill import variables
from tests.nodes.load import Load
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(1200)]


class Site:
    """`live` has the files in use. Like a Kubernetes Secret, the first node's folder is a symbolic link."""

    def __init__(self, cluster: NodeCluster) -> None:
        self.cluster = cluster
        self.live = cluster.folder / "live"
        self.client = self.live / "clients/app"
        self._swapped = self.folder_of(cluster.nodes[0])

    def folder_of(self, node: Node) -> Path:
        return self.live / "hosts" / node.host

    def secure(self, name: str, *options: str | Path) -> Path:
        ran = run("raftkv", "secure", str(self.cluster.folder / name), *map(str, options))
        assert ran.code == 0, ran
        return self.cluster.folder / name

    def install(self, source: Path) -> None:
        """Overwrite the files in place, as scp does."""
        shutil.copytree(source, self.live, dirs_exist_ok=True, ignore=shutil.ignore_patterns(self._swapped.name))
        copy = shutil.copytree(source / "hosts" / self._swapped.name, self.live / f"..{time.time_ns()}")
        (link := self.live / "..next").symlink_to(copy)
        link.replace(self._swapped)

    @contextmanager
    def logged(self, *texts: str) -> Iterator[None]:
        """After the block, wait until each node and each of its daemons has logged each text."""
        marks = {node: len(node.log()) for node in self.cluster.nodes}
        yield
        for node, mark in marks.items():
            for text in texts:
                wait_until(lambda: node.log()[mark:].count(text) > len(node.daemons()), node.log)  # noqa: B023

    def healthy_status(self) -> str:
        """Wait until every daemon accepts a new connection. On a busy machine, one may answer too late."""
        return wait_until(
            lambda: (ran := self.cluster.run("raftkv-ctl", "status", "--strict")).code == 0 and ran.out.decode(),
            lambda: str(self.cluster.run("raftkv-ctl", "status", "--strict")),
        )

    def url(self, **files: Path) -> str:
        query = "&".join(f"{name}={path}" for name, path in files.items())
        return f"raftkv://{','.join(self.cluster.join)}?timeout={HANG_S / 2}&{query}"


def tls_files(folder: Path) -> dict[str, Path]:
    return {"tls_cert": folder / "tls.pem", "tls_key": folder / "tls.key", "tls_ca": folder / "ca.pem"}


def redis_client(node: Node, folder: Path) -> redis.Redis:
    host, port = parse_address(node.address)
    cert, key, ca = map(str, tls_files(folder).values())
    return redis.Redis(host, port + NODE_PORTS, ssl=True, ssl_certfile=cert, ssl_keyfile=key, ssl_ca_certs=ca)


def wait_for_redis(site: Site) -> None:
    def serves(node: Node) -> bool:
        with suppress(redis.ConnectionError), redis_client(node, site.client) as client:
            return bool(client.set("redis", "v"))
        return False

    wait_until(lambda: all(map(serves, site.cluster.nodes)))


@contextmanager
def counting(**urls: str) -> Iterator[None]:
    """Each blocking client increments a key of its own, so a write that is lost or applied twice shows at once."""
    stop = Event()

    def count(name: str) -> int:
        with raftkv.connect(urls[name]) as kv:
            total = 0
            while not stop.wait(0.005):
                total += 1
                assert kv.incr(name) == total
            return total

    with ThreadPoolExecutor(len(urls)) as pool:
        counts = {name: pool.submit(count, name) for name in urls}
        try:
            yield
        finally:
            stop.set()
        print("increments:", {name: each.result() for name, each in counts.items()})


@contextmanager
def shell(site: Site) -> Iterator[None]:
    """A shell that is idle throughout must work afterwards."""
    environment = clean_environment(**site.cluster.environment, TERM="dumb")
    with pexpect.spawn(str(BIN / "raftkv-kv"), env=environment, timeout=HANG_S) as process:
        process.sendline("incr shell 41000")
        process.sendline("incr shell")
        process.expect("41001")
        yield
        process.sendline("incr shell")
        process.expect("41002")


def test_certificates_ca_and_key_are_replaced_without_restarts(tmp_path: Path) -> None:
    cluster = NodeCluster(tmp_path, loopback_addresses(3, 61), ["--election-timeout", "2"])
    site, hosts = Site(cluster), ",".join(node.host for node in cluster.nodes)
    first = site.secure("pki", "--hosts", hosts, "--clients", "app", "--days", "10")
    renewed = site.secure("pki2", "--renew", first)
    rotated = site.secure("pki3", "--rotate", renewed, "--days", "900")
    site.install(first)
    for node in cluster.nodes:
        settings = (site.folder_of(node) / "daemon.env").read_text()
        node.environment = variables(settings.replace("/etc/raftkv/secure", str(site.folder_of(node))))
        node.arguments += ["--redis-listen", f"{node.host}:{parse_address(node.address)[1] + NODE_PORTS}"]
    ca, key = site.live / "ca.pem", site.live / "cluster.key"
    cluster.environment |= {"RAFTKV_TLS_CA": str(ca), "RAFTKV_CLUSTER_KEY": str(key)}
    cluster.login = {"ssl": raftkv.client_context(None, None, str(ca)), "cluster_key": key}
    app, admin = site.url(**tls_files(site.client)), site.url(tls_ca=ca, cluster_key=key)

    with supervised(cluster):
        start(*cluster.nodes)
        cluster.ctl("init", "--groups", "2", "--shards", "4")
        cluster.ctl("secret", "app", "--certificate")
        cluster.ctl("allow", "app", "write")
        cluster.wait_redundant()
        wait_for_redis(site)
        daemons = [node.daemons() for node in cluster.nodes]
        wait_until(lambda: b"expires on" in cluster.run("raftkv-ctl", "status").out)
        load = Load(lambda reads: raftkv.connect_async(app, reads=reads))
        old_key = ClusterKey(ClusterKey.load(key).keys)
        with (
            load.running(),
            load.step("all steps", is_planned=True),
            counting(certificate=app, key=admin),
            shell(site),
            raftkv.connect(site.url(**tls_files(rotated / "step-1/clients/app"))) as with_old_certificate,
            raftkv.connect(site.url(tls_ca=ca), cluster_key=old_key) as with_old_key,
        ):
            with load.step("renew", is_planned=True), site.logged("reloaded the TLS files"):
                site.install(renewed)
            assert "expires on" not in site.healthy_status()

            with load.step("trust both", is_planned=True), site.logged("reloaded the TLS", "reloaded the cluster key"):
                site.install(rotated / "step-1")

            with load.step("new certificates", is_planned=True), site.logged("reloaded the TLS files"):
                site.install(rotated / "step-2")
            wait_for_redis(site)

            with load.step("half-written files", is_planned=True):
                with site.logged("can't reload the TLS files", "can't reload the cluster key"):
                    for folder in (*map(site.folder_of, cluster.nodes), site.client):
                        (folder / "ca.pem").write_bytes((first / "ca.pem").read_bytes())  # the bundle's first half
                    for folder in map(site.folder_of, cluster.nodes):
                        (folder / "cluster.key").write_bytes(key.read_bytes()[:-20])
                site.healthy_status()
            assert not any("connections are closed" in node.log() for node in cluster.nodes)

            assert with_old_certificate.get("old") == with_old_key.get("old")  # both now have connections
            with load.step("trust only the new", is_planned=True), site.logged("a CA was removed", "a key was removed"):
                site.install(rotated)
            with load.step("connections are closed", is_planned=True):
                time.sleep(SPREAD_S)
            with pytest.raises(raftkv.TlsRefused, match="rejected our certificate"):
                wait_until(lambda: with_old_certificate.get("old") and False)
            with pytest.raises(raftkv.NotAuthenticated, match="different cluster keys"):
                wait_until(lambda: with_old_key.get("old") and False)

            with load.step("afterwards", is_planned=True):
                wait_for_redis(site)
                cluster.wait_redundant()
        assert [node.daemons() for node in cluster.nodes] == daemons
