"""Rolling restarts under load take a cluster to TLS, and then to a new CA, without a failed request."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from ssl import SSLContext

import pytest
import redis

from raftkv.client.blocking.clients import SyncRaftKV
from raftkv.protocol.errors import TlsRefused
from raftkv.protocol.tls import client_context
from tests.protocol.certificates import Authority, Files, needs_openssl
from tests.system.cluster import Cluster, running
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.release, needs_openssl]


@contextmanager
def writing(cluster: Cluster, context: SSLContext | None) -> Iterator[None]:
    """Write and read back during the block. Raise the first error."""
    done = threading.Event()

    def write() -> int:
        count, key = 0, f"key{id(done)}"
        with SyncRaftKV(cluster.controller_addresses, ssl=context, timeout_s=HANG_S) as kv:
            while not done.wait(0.01):
                count += 1
                kv.put(key, str(count))
                assert kv.get(key).value == b"%d" % count
        return count

    with ThreadPoolExecutor(1) as pool:
        writes = pool.submit(write)
        try:
            yield
        finally:
            done.set()
        assert writes.result() > 0


def roll(cluster: Cluster, options: Sequence[str], context: SSLContext) -> None:
    """Restart each daemon, and wait until it is ready. It can't be ready unless it communicates with its group."""
    for process in cluster.processes:
        assert process.terminate() == 0
        process.start(extra=options)
        process.wait_ready()
        wait_until(lambda process=process: not process.status(context)["not_ready"], process.log)


def test_from_plain_to_tls(tmp_path: Path) -> None:
    files = Authority(tmp_path / "ca").issue("node")
    context = client_context(*files)
    with running(Cluster(tmp_path, controllers=1, redis="plain")) as cluster:
        port = cluster.groups[1][0].redis_port
        plain = redis.Redis("127.0.0.1", port)
        secure = redis.Redis(
            "127.0.0.1", port, ssl=True, ssl_certfile=files.cert, ssl_keyfile=files.key, ssl_ca_certs=files.ca
        )
        with writing(cluster, None):
            roll(cluster, [*files.options, "--tls-mode", "accept"], context)
        with writing(cluster, context), plain, secure:
            with writing(cluster, None):
                assert plain.set("redis", "1") and secure.get("redis") == b"1"
                roll(cluster, [*files.options, "--tls-mode", "dial"], context)
            roll(cluster, files.options, context)
            assert secure.get("redis") == b"1"
            with pytest.raises(redis.RedisError):
                plain.get("redis")
        with pytest.raises(TlsRefused, match="requires TLS"):
            cluster.groups[1][0].status()


def test_from_one_ca_to_another(tmp_path: Path) -> None:
    """The old CA expires first. It must stop counting as soon as a daemon has its new certificate."""
    old, new = Authority(tmp_path / "old", days=2).issue("node"), Authority(tmp_path / "new").issue("node")
    both = tmp_path / "both.crt"
    both.write_bytes(Path(old.ca).read_bytes() + Path(new.ca).read_bytes())
    old_both, new_both = (Files(files.cert, files.key, str(both)) for files in (old, new))
    before, after = client_context(*old_both), client_context(*new_both)
    with running(Cluster(tmp_path, controllers=1, options=old.options, ssl=before)) as cluster:
        daemon = cluster.groups[1][0]
        with writing(cluster, before):
            roll(cluster, old_both.options, before)
            assert daemon.status(before)["certificate_expiry"][1] == f"the CA in --tls-ca {both}"
            roll(cluster, new_both.options, before)
            assert daemon.status(before)["certificate_expiry"][1] == f"the certificate in --tls-cert {new.cert}"
        with writing(cluster, after):
            roll(cluster, new.options, after)
        with pytest.raises(TlsRefused, match="rejected our certificate"):
            daemon.status(before)
