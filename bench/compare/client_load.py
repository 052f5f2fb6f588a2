"""The SDK's part of the `clients` workload. It runs under the interpreter of the installation that is measured.

    python client_load.py '{"controllers": […], "tls": [CERT, KEY, CA], "redis": PORT, "pairs": N, "seconds": S}'

Prints one JSON object of figures. It imports nothing of the repository.
"""

from __future__ import annotations

import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from raftkv import SyncRaftKV, client_context

VALUE = bytes(100)
KEYS = [b"key:%d" % number for number in range(100)]
THREADS = 8


def repeat(call, seconds):
    """Return the calls per second, and this process's CPU per call in µs."""
    calls, start_s, cpu_s = 0, time.perf_counter(), time.process_time()
    while calls == 0 or time.perf_counter() < start_s + seconds:
        call(KEYS[calls % len(KEYS)])
        calls += 1
    return calls / (time.perf_counter() - start_s), (time.process_time() - cpu_s) / calls * 1e6


def in_threads(call, seconds):
    with ThreadPoolExecutor(THREADS) as pool:
        return sum(rate for rate, _ in pool.map(lambda _: repeat(call, seconds), range(THREADS)))


def measure(kv, redis_port, pairs, seconds):
    figures = {}
    for key in KEYS:
        kv.put(key, VALUE)
    figures["put loop"], figures["put CPU"] = repeat(lambda key: kv.put(key, VALUE), seconds)
    figures["get CPU"] = repeat(kv.get, seconds)[1]
    if redis_port is not None:
        import redis

        with redis.Redis("127.0.0.1", redis_port) as peer:
            peer.mset(dict.fromkeys(KEYS, VALUE))
            figures["redis-py get CPU"] = repeat(peer.get, seconds)[1]

    def swap(txn):
        first, second = txn.get(KEYS[0]), txn.get(KEYS[1])
        txn.put(KEYS[0], second.value)
        txn.put(KEYS[1], first.value)

    figures["transaction loop"], figures["transaction CPU"] = repeat(lambda _: kv.run_transaction(swap), seconds)
    figures["get_many CPU"] = repeat(lambda _: kv.get_many(KEYS), seconds)[1]

    loaded = {b"bulk:%d" % number: VALUE for number in range(pairs)}
    figures["put_many"] = pairs * repeat(lambda _: kv.put_many(loaded), seconds)[0]

    def scan(_):
        assert sum(1 for _ in kv.scan(b"bulk:")) == pairs

    figures["scan CPU"] = repeat(scan, seconds)[1] / pairs

    counter, sums = b"counter:%d" % os.getpid(), []
    figures["puts by threads"] = in_threads(lambda key: kv.put(key, VALUE), seconds)
    figures["counter by threads"] = in_threads(lambda _: sums.append(kv.incr(counter)), seconds)
    assert sorted(sums) == list(range(1, len(sums) + 1)), "an increment was lost or repeated"
    return figures


if __name__ == "__main__":
    plan = json.loads(sys.argv[1])
    with SyncRaftKV(plan["controllers"], ssl=plan["tls"] and client_context(*plan["tls"])) as client:
        print(json.dumps(measure(client, plan["redis"], plan["pairs"], plan["seconds"])))
