"""`incr` with a TTL on real processes, while leaders are killed."""

import logging
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import raftkv
from tests.compatibility.old_release import old_environment
from tests.system.cluster import Cluster, running
from tests.waiting import wait_until

CLIENTS = 16


@pytest.mark.parametrize(
    "release", ["present", *(pytest.param(old, marks=pytest.mark.release) for old in ("0.4.0", "0.1.0"))]
)
def test_the_count_is_exact_and_the_key_always_has_its_ttl(folder, caplog, release):
    """Below cluster version 4 the call is a transaction."""
    caplog.set_level(logging.DEBUG, "raftkv")
    sums, unknown, expiries, stop = [], [], set(), threading.Event()

    def increment():
        with cluster.client() as kv:
            while not stop.is_set():
                try:
                    sums.append(kv.incr("hits", ttl_s=86_400))
                except raftkv.CommitUnknown as error:
                    unknown.append(error.txid)
                else:
                    expiries.add(kv.get("hits").expires_ms)

    def wait_for_increments():
        count = len(sums)
        wait_until(lambda: len(sums) > count + 3 * CLIENTS or any(client.done() for client in clients))

    environment = None if release == "present" else old_environment(release)
    shape = Cluster(folder, groups=1, controllers=1, coordinators=1)
    with (
        running(shape, environment=environment) as cluster,
        cluster.client() as kv,
        ThreadPoolExecutor(CLIENTS) as pool,
    ):
        if environment is None:
            wait_until(lambda: kv.ping() and kv._kv._cluster.router.level >= 4)
        else:
            with pytest.raises(raftkv.BadRequest, match=r"keep_ttl .* require cluster version 4.*raftkv-ctl upgrade"):
                kv.put("hits", "7", keep_ttl=True)
        clients = [pool.submit(increment) for _ in range(CLIENTS)]
        try:
            for _ in range(3):
                wait_for_increments()
                leader = cluster.leader(1)
                leader.kill()
                leader.start(environment=environment)
            wait_for_increments()
        finally:
            stop.set()
        for client in clients:
            client.result()
        committed = sum(kv.resolve_txn(txid) is raftkv.TxnStatus.COMMITTED for txid in unknown)
        assert int(kv.get("hits").value) == len(set(sums)) + committed == len(sums) + committed
    assert environment is not None or not unknown
    assert len(expiries) == 1 and None not in expiries
    assert "retrying after" in caplog.text
