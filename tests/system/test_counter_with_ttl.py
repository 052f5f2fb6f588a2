"""`incr` with a TTL on real processes, while leaders are killed."""

import logging
import threading
from concurrent.futures import ThreadPoolExecutor

from tests.system.cluster import Cluster, running
from tests.waiting import wait_until

CLIENTS = 16


def test_the_count_is_exact_and_the_key_always_has_its_ttl(folder, caplog):
    caplog.set_level(logging.DEBUG, "raftkv")
    sums, expiries, stop = [], set(), threading.Event()

    def increment():
        with cluster.client() as kv:
            while not stop.is_set():
                sums.append(kv.incr("hits", ttl_s=86_400))
                expiries.add(kv.get("hits").expires_ms)

    def wait_for_increments():
        count = len(sums)
        wait_until(lambda: len(sums) > count + 3 * CLIENTS or any(client.done() for client in clients))

    shape = Cluster(folder, groups=1, controllers=1, coordinators=1)
    with running(shape) as cluster, cluster.client() as kv, ThreadPoolExecutor(CLIENTS) as pool:
        clients = [pool.submit(increment) for _ in range(CLIENTS)]
        try:
            for _ in range(3):
                wait_for_increments()
                leader = cluster.leader(1)
                leader.kill()
                leader.start()
            wait_for_increments()
        finally:
            stop.set()
        for client in clients:
            client.result()
        assert int(kv.get("hits").value) == len(set(sums)) == len(sums)
    assert len(expiries) == 1 and None not in expiries
    assert "retrying after" in caplog.text
