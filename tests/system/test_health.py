"""What operators and supervisors rely on before they stop a replica: readiness, certificate dates, disk space."""

from __future__ import annotations

import itertools
import random
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from raftkv.protocol.tls import client_context
from tests.cli.clusters import run
from tests.ports import free_port
from tests.protocol.certificates import Authority, needs_openssl
from tests.system.cluster import Cluster, Process, running
from tests.system.engines import total_bytes
from tests.system.scraping import fetch, total
from tests.waiting import HANG_S, wait_until

pytestmark = pytest.mark.long


def with_metrics(cluster: Cluster) -> Cluster:
    for process in cluster.processes:
        process.arguments += ["--metrics-listen", f"127.0.0.1:{free_port()}"]
    return cluster


def is_ready(process: Process) -> bool:
    with suppress(OSError):
        return fetch(process, "/readyz")[0] == 200
    return False


@contextmanager
def steady_writes(cluster: Cluster, timeout_s: float = HANG_S) -> Iterator[list[bytes]]:
    """Yield the acknowledged keys. A write that fails, or is missing at the end, fails the test."""
    written: list[bytes] = []
    stop = threading.Event()

    def write() -> None:
        with cluster.client(timeout_s) as kv:
            for number in itertools.takewhile(lambda _: not stop.wait(0.005), itertools.count()):
                kv.put(b"steady%06d" % number, b"v")
                written.append(b"steady%06d" % number)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield written
        finally:
            stop.set()
        writer.result()
    with cluster.client() as kv:
        assert [key for key, *_ in kv.scan(b"steady")] == written


@pytest.mark.release
def test_a_rolling_restart_by_readyz_with_a_throttled_catch_up_fails_no_write(folder: Path) -> None:
    options = ("--snapshot-bytes", "100000", "--snapshot-bytes-per-s", "1048576")
    rng = random.Random(1)
    with running(with_metrics(Cluster(folder, controllers=1, options=options))) as cluster, steady_writes(cluster):
        for process in cluster.groups[1]:
            process.terminate()
            left_at = cluster.leader(1).status()["last_index"]
            with cluster.client() as kv:
                while cluster.leader(1).status()["first_index"] <= left_at + 1:
                    kv.put(b"large%d" % rng.randrange(20), rng.randbytes(100_000))
            committed = cluster.leader(1).status()["commit_index"]
            process.start()
            wait_until(lambda process=process: is_ready(process))  # type: ignore[misc]
            status = process.status()
            assert status["snapshots_installed"] >= 1 and status["applied_index"] >= committed


@pytest.mark.release
def test_deleting_large_values_frees_the_disk_while_small_writes_go_on(folder: Path) -> None:
    rng = random.Random(1)
    with running(Cluster(folder, controllers=1, replicas=1, options=("--snapshot-bytes", "4000000"))) as cluster:
        directories = {1: [cluster.groups[1][0].data_dir]}
        with cluster.client() as kv, steady_writes(cluster) as written:
            for number in range(20):
                kv.put(b"large%d" % number, rng.randbytes(500_000))
            wait_until(lambda: total_bytes(directories) > 4_000_000 and len(written) > 200)
            for number in range(20):
                kv.delete(b"large%d" % number)
            wait_until(lambda: total_bytes(directories) < 1_000_000)


@pytest.mark.release
@needs_openssl
def test_certificates_that_expire_soon_or_have_expired(folder: Path) -> None:
    authority = Authority(folder / "ca", days=900)
    good, soon, client = (authority.issue(name, days=days) for name, days in (("good", 31), ("soon", 29), ("me", 3)))
    cluster = with_metrics(Cluster(folder, controllers=1, options=good.options, ssl=client_context(*client)))
    (controller,), (_, _, replica) = cluster.controllers, cluster.groups[1]
    controller.arguments += soon.options
    environment = {"RAFTKV_CONTROLLERS": controller.address, **client.environment}
    with running(cluster):
        wait_until(lambda: all(map(is_ready, cluster.processes)))
        status = run("raftkv-ctl", "status", **environment)  # type: ignore[arg-type]
        said = status.out.decode()
        assert status.code == 0 and said.count(" expires on ") == 2
        assert f"{controller.address}: the certificate in --tls-cert {soon.cert} expires on " in said
        assert f"this client: the certificate in --tls-cert {client.cert} expires on " in said
        assert f"{soon.cert} expires on " in controller.log() and "expires" not in replica.log()
        expiry_s = total([controller], "raftkv_tls_certificate_expiry_timestamp_seconds")
        assert round((expiry_s - time.time()) / 86_400) == 29

        replica.terminate()
        expired = authority.issue("expired", days=-1)
        replica.start(extra=expired.options)
        replica.wait_ready()
        code, text = fetch(replica, "/readyz")
        assert code == 503 and f"[-]certificate failed: the certificate in --tls-cert {expired.cert} expired on" in text
        wait_until(lambda: f"{expired.cert} expired on " in replica.log())
        status = run("raftkv-ctl", "status", **environment)  # type: ignore[arg-type]
        assert status.code == 5 and f"{replica.address} has an expired certificate" in status.out.decode()
