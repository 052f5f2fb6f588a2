"""Real daemons notice a slow disk, report it, return the right values, and replace a leader whose reads hang."""

from __future__ import annotations

import json
import random
import sys
import threading

import pytest

from tests.compiled import CAN_COMPILE
from tests.ports import free_port
from tests.system.cluster import Cluster, running
from tests.system.resp import Resp
from tests.system.scraping import total
from tests.system.slow_reads import SlowReads
from tests.waiting import wait_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.cluster,
    pytest.mark.skipif(sys.platform != "linux" or not CAN_COMPILE, reason="the disk model needs Linux and a compiler"),
]

KEYS = [b"key%05d" % number for number in range(4_000)]
FIELDS = [b"field%d" % number for number in range(1_000)]


def value_of(key: bytes) -> bytes:
    return random.Random(key).randbytes(1_000)


@pytest.mark.release
def test_slow_and_hung_reads(tmp_path):
    disk = SlowReads(tmp_path)
    cluster = Cluster(tmp_path, controllers=1, shards=2, redis="plain", options=["--slow-threshold", "0.004"])
    group = cluster.groups[1]
    for process in group:
        process.arguments += ["--metrics-listen", f"127.0.0.1:{free_port()}", "--election-timeout", "2s"]
    with running(cluster, environment=disk.environment), cluster.client() as kv:
        kv.put_many({key: value_of(key) for key in KEYS})
        with Resp(group[0].redis_port) as redis:
            assert redis.ask("HSET", "hash", *(each for name in FIELDS for each in (name, value_of(name)))) == 1_000
        for process in group:  # a restart empties the caches
            process.terminate()
        for process in group:
            process.start(environment=disk.environment)
        leader = cluster.leader(1)
        disk.set_latency(10)

        assert {key: found.value for key, found in kv.get_many(KEYS[:1_000:5]).items()} == {
            key: value_of(key) for key in KEYS[:1_000:5]
        }
        assert [found.value for _, found in kv.scan(b"key", start=KEYS[1_500], limit=500)] == [
            value_of(key) for key in KEYS[1_500:2_000]
        ]
        with Resp(leader.redis_port) as redis:
            assert redis.ask("HMGET", "hash", *FIELDS[::50]) == [value_of(name) for name in FIELDS[::50]]
        for read in ("blocking", "prefetched"):
            assert total(group, "raftkv_engine_cache_misses_total", read=read) > 0
            assert total(group, "raftkv_engine_miss_duration_seconds_sum", read=read) >= 0.005
        requests = json.loads(cluster.ctl("slow", "--limit", "1000", "-o", "json").out)["requests"]
        assert any(0 < each["read_ms"] <= each["phases_ms"]["disk"] for each in requests)
        assert b" (read " in cluster.ctl("slow", "--limit", "1000").out

        leader = cluster.leader(1)
        disk.hang(leader.pid)
        found = []
        reader = threading.Thread(target=lambda: found.append(kv.get(KEYS[3_500]).value))
        reader.start()
        wait_until(lambda: disk.hung_reads > 0 or found)
        reader.join()
        assert found == [value_of(KEYS[3_500])], "another replica has answered"
        disk.hang(0)
        assert leader.terminate() == 0
