"""Keyspace notifications of real daemons: compared with Redis, and across elections and migrations."""

from __future__ import annotations

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Event

import pytest

from raftkv.machines.slots import shard_of
from tests.system.cluster import Cluster, running
from tests.system.resp import Resp, redis_server
from tests.waiting import wait_until

LIKE_REDIS = """
    set k 1; set k 2 ex 100; set k 3 keepttl; expire k 200; pexpireat k 99999999999999; expire k 5 nx; persist k;
    persist k; getex k ex 100; getex k persist; getex k; setex k 100 4; getset k 5; setnx k 6; getdel k; del k;
    set k 7 nx px 100000; expire k -1; set k 8; unlink k; mset k 9; multi; set k 10 ex 100; exec; multi; expire k 50;
    exec; eval redis.call('expire',KEYS[1],60) 1 k; eval redis.call('del',KEYS[1]) 1 k; set k 11 px 1
"""
COLLECTIONS_LIKE_REDIS = """
    rpush k a b c; lpush k d e f; rpushx k g; lpushx k h; lpop k; rpop k 2; blpop k 0; brpop k 0; lset k 0 x;
    linsert k before x y; linsert k after absent y; lrem k 0 y; lrem k 0 absent; expire k 100; persist k; ltrim k 0 0;
    multi; rpush k a; rpush k b; lpop k; expire k 100; exec; lpop k 5; lpushx k a; rpush k a; ltrim k 1 0;
    eval redis.call('lpush',KEYS[1],1);redis.call('lpush',KEYS[1],2) 1 k; set k 1; del k;
    hset k a 1; hmset k b 2; hsetnx k a 2; hsetnx k c 3; hincrby k a 1; hincrbyfloat k b 0.5; hdel k absent; hdel k a;
    hdel k b c; sadd k a b c; sadd k a; srem k a; spop k; spop k; sadd k a; unlink k;
    zadd k 0 a 0 b 1 c 2 d 3 e 4 f 5 g 6 h 7 i; zadd k 1 c; zincrby k 1 i; zadd k incr 1 i; zrem k h; zpopmax k;
    bzpopmax k 0; zremrangebyscore k 4 4; zremrangebyrank k 2 -1; zremrangebylex k [a [a; zadd k 1 c; zpopmin k;
    bzpopmin k 0; xadd k 1 a 1; xadd k 2 a 1; xadd k maxlen 2 3 a 1; xadd k maxlen 9 4 a 1; xdel k 4; xtrim k maxlen 1;
    xsetid k 9; del k; sadd k a; pexpire k 200
"""


@contextmanager
def subscribed(port: int, pattern: str, flags: str = "") -> Iterator[Resp]:
    """With `flags`, enable notifications meanwhile."""
    with Resp(port) as admin, Resp(port) as resp:
        try:
            assert not flags or admin.ask("config", "set", "notify-keyspace-events", flags) == b"OK"
            assert resp.ask("psubscribe", pattern)[0] == b"psubscribe"
            yield resp
        finally:
            assert not flags or admin.ask("config", "set", "notify-keyspace-events", "") == b"OK"


def heard(resp: Resp, count: int) -> list[str]:
    return [b" ".join(resp.reply()[2:]).decode() for _ in range(count)]


def run(port: int, commands: str) -> None:
    with Resp(port) as resp:
        for command in re.split(r";\s", commands):
            assert not isinstance(resp.ask(*command.split()), Exception), command


@pytest.mark.release
@pytest.mark.cluster
def test_flags_and_events_are_those_of_redis(shared_cluster: Cluster, tmp_path: Path) -> None:
    def settings(port: int) -> list[object]:
        with Resp(port) as resp:
            return [
                (str(resp.ask("config", "set", "notify-keyspace-events", flags)), resp.ask("config", "get", "notify*"))
                for flags in ("KEA", "Ex", "Egx", "dtexzhsl$g", "Anm", "mEKKn", "dnexzhsl$gmEK", "a", "K E", "é", "")
            ]

    def events(writer: int, port: int, database: int, commands: str = LIKE_REDIS) -> list[str]:
        with subscribed(port, "__key*", "KEA") as resp:
            run(writer, f"select {database}; {commands}")
            found = heard(resp, 1)
            while found[-1] != f"__keyevent@{database}__:expired k":
                found += heard(resp, 1)
            return found

    one, two = (shared_cluster.leader(gid).redis_port for gid in (1, 2))
    with redis_server(tmp_path) as real:
        assert settings(one) == settings(real)
        for writer, port, database in ((one, two, 0), (two, shared_cluster.follower(1).redis_port, 0), (one, one, 9)):
            assert events(writer, port, database) == events(real, real, database)
        for writer in (one, two):
            assert events(writer, one, 0, COLLECTIONS_LIKE_REDIS) == events(real, real, 0, COLLECTIONS_LIKE_REDIS)


@pytest.mark.cluster
def test_events_that_differ_from_redis(shared_cluster: Cluster) -> None:
    port = shared_cluster.leader(1).redis_port
    with subscribed(port, "__keyspace@0__:{t}*", "KA") as resp, shared_cluster.client() as kv:

        def expect(commands: str, events: str) -> None:
            run(port, commands)
            expected = ["__keyspace@0__:{t}" + each for each in events.split(", ")]
            assert sorted(heard(resp, len(expected))) == sorted(expected)

        kv.put("{t}a", "1", ttl_s=100)
        expect("incr {t}a", "a set, a expire, a set")
        expect("bitfield {t}a get u8 0; bitfield {t}a incrby u8 0 1", "a set")
        expect("rename {t}a {t}b", "a del, b set, b expire")
        expect("multi; set {t}a 1; incr {t}a; persist {t}b; set {t}c 1; del {t}c; exec", "a set, b set")
        expect("rpush {t}l a b; ltrim {t}l 0 -1; lmove {t}l {t}m left right", "l rpush, l lpop, m rpush")
        expect("rename {t}m {t}l", "m del, l del, l rpush")
        expect("sadd {t}s a; sunionstore {t}u {t}s; del {t}s {t}u {t}l", "s sadd, u sadd, s del, u del, l del")
        expect("multi; rpush {t}l a; lpop {t}l; exec; flushdb", "a del, b del")
        run(port, "mset " + " ".join(f"{{big}}{number} 1" for number in range(1_001)) + "; flushdb")
        assert resp.rest() == b""


@pytest.mark.release
@pytest.mark.parametrize("mode", ["plain", "cluster"])
def test_each_write_is_notified_once_across_migrations_and_an_election(tmp_path: Path, mode: str) -> None:
    cluster = Cluster(tmp_path, groups=2, controllers=1, redis=mode, stable_leaders=True)
    for process in (*cluster.groups[1], *cluster.groups[2]):
        process.arguments += ["--notify-keyspace-events", "E$"]
    written: list[str] = []
    is_done = Event()

    def write() -> None:
        with cluster.client() as kv:
            while not is_done.is_set():
                kv.put(key := f"{{t}}{len(written)}", "1")
                written.append(f"__keyevent@0__:set {key}")

    def write_more() -> None:
        count = len(written)
        wait_until(lambda: len(written) > count + 20)

    with running(cluster), cluster.admin() as admin, ExitStack() as stack, ThreadPoolExecutor(1) as pool:
        shard = shard_of(b"{t}", 10)
        first = admin.query().owners[shard]
        nodes = [cluster.follower(gid) for gid in (first, 3 - first)]
        subscribers = [stack.enter_context(subscribed(node.redis_port, "__key*")) for node in nodes]
        writer = pool.submit(write)
        try:
            for gid in (3 - first, first):
                write_more()
                admin.move(shard, gid)
                wait_until(lambda gid=gid: [shard, "serving"] in cluster.leader(gid).status()["shards"])
            write_more()
            cluster.leader(first).terminate()  # after SIGKILL, Pub/Sub itself closes all subscribers
            write_more()
        finally:
            is_done.set()
        writer.result()
        ends = [cluster.key_of(gid, "end").decode() for gid in (first, 3 - first)]
        with cluster.client() as kv:
            for key in ends:
                kv.put(key, "1")
        found = []
        for resp, end in zip(subscribers, ends, strict=True):
            last = {f"__keyevent@0__:set {key}" for key in (ends if mode == "plain" else [end])}
            events: list[str] = []
            while not last.issubset(events):
                events += heard(resp, 1)
            found.append([each for each in events if each not in last])
    if mode == "plain":
        assert found == [written, written]
    else:
        assert all(found) and sorted(found[0] + found[1]) == sorted(written)
