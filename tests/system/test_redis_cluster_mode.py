"""`--redis-mode cluster`: Redis Cluster's clients find the leaders of their keys, and new ones when they change."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import hiredis
import pytest
import redis

from raftkv.client.admin.controllers import Controllers
from raftkv.machines.slots import SLOTS, shard_of, slot_of
from tests.redis.collection_matrix import COLLECTION_MATRIX
from tests.system.cluster import Cluster, Process, running
from tests.system.resp import Resp, packed
from tests.waiting import HANG_S, wait_until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    folder = tmp_path_factory.mktemp("cluster")
    cluster = Cluster(folder, groups=2, controllers=1, coordinators=1, stable_leaders=True, redis="cluster")
    with running(cluster):
        for node in nodes_of(cluster):
            wait_until_known(node)
        yield cluster


def nodes_of(cluster: Cluster) -> list[Process]:
    return [process for group in cluster.groups.values() for process in group]


def wait_until_known(node: Process, timeout_s: float = HANG_S) -> None:
    """Until the node knows the leaders of all slots, and all nodes."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        with Resp(node.redis_port) as resp:
            info = resp.ask("CLUSTER", "INFO")
        if b"cluster_state:ok" in info and b"cluster_known_nodes:6" in info:
            return
        assert time.monotonic() < deadline_s, info
        time.sleep(0.05)


def clustered(node: Process) -> Any:
    return redis.RedisCluster(host="127.0.0.1", port=node.redis_port, protocol=3, socket_timeout=HANG_S)


def test_a_script_may_use_the_keys_of_its_node_only(cluster: Cluster) -> None:
    declared, near, far = (cluster.key_of(gid, tag) for gid, tag in ((1, "declared"), (1, "near"), (2, "far")))
    script = "return redis.call('exists', ARGV[1])"
    with Resp(cluster.leader(1).redis_port) as resp:
        resp.wait_for_worker()
    with clustered(cluster.leader(2)) as kv:
        assert kv.eval(script, 1, declared, near) == 0
        with pytest.raises(redis.ResponseError, match="non local key"):
            kv.eval(script, 1, declared, far)
    with Resp(cluster.leader(2).redis_port) as resp:
        assert str(resp.ask("eval", script, 1, declared)).startswith("MOVED")
        assert "not allowed in cluster mode" in str(resp.ask("move", far, 1))


def test_role_names_the_leader(cluster: Cluster) -> None:
    leader = cluster.leader(1)
    with Resp(leader.redis_port) as master, Resp(cluster.follower(1).redis_port) as replica:
        assert master.ask("role")[0] == b"master" and master.ask("wait", 1, 0) == 1
        assert replica.ask("role")[:4] == [b"slave", b"127.0.0.1", leader.redis_port, b"connected"]


def test_a_sharded_channel_is_heard_at_any_node(cluster: Cluster) -> None:
    with Resp(cluster.follower(1).redis_port) as listener, Resp(cluster.leader(2).redis_port) as sender:
        listener.ask("ssubscribe", "news")
        sender.ask("spublish", "news", "x")
        assert listener.reply() == [b"smessage", b"news", b"x"]


def test_redis_cluster_of_redis_py(cluster: Cluster) -> None:
    with clustered(nodes_of(cluster)[2]) as kv:
        for number in range(60):
            assert kv.set(f"key-{number}", number)
        assert [kv.get(f"key-{number}") for number in range(60)] == [b"%d" % number for number in range(60)]
        assert kv.incr("key-7", 10) == 17
        assert kv.mget_nonatomic(["key-1", "key-2", "key-3"]) == [b"1", b"2", b"3"]
        assert kv.mset({"{t}a": 1, "{t}b": 2}) and kv.mget("{t}a", "{t}b") == [b"1", b"2"]
        with kv.pipeline() as pipe:
            for number in range(60):
                pipe.get(f"key-{number}")
            assert pipe.execute()[8:10] == [b"8", b"9"]
        assert {*kv.scan_iter(match="key-*", count=7)} == {f"key-{number}".encode() for number in range(60)}
        assert len(kv.get_primaries()) == 2 and len(kv.get_replicas()) == 4
        assert kv.delete(*(f"key-{number}" for number in range(60))) == 60
        with kv.pipeline(transaction=True) as pipe:
            pipe.set("{t}a", 5).incr("{t}a").get("{t}b")
            assert pipe.execute()[1:] == [6, b"2"]


def test_moved_and_crossslot(cluster: Cluster) -> None:
    key = cluster.key_of(2, "moved")
    slot = slot_of(key)
    to = f"MOVED {slot} 127.0.0.1:{cluster.leader(2).redis_port}"
    for node in (cluster.leader(1), cluster.follower(1), cluster.follower(2)):
        with Resp(node.redis_port) as resp:
            for name, *more in (("SET", 1), ("GET",), ("MGET",), ("INCR",), ("DEL",), ("WATCH",), ("MSET", 1)):
                assert str(resp.ask(str(name), key, *more)) == to
            resp.ask("MULTI")
            assert str(resp.ask("SET", key, 1)) == to
            assert str(resp.ask("EXEC")).startswith("EXECABORT")
    with Resp(cluster.leader(2).redis_port) as resp:
        other = next(k for n in range(1000) if slot_of(k := b"%d" % n) != slot)
        crossed = "CROSSSLOT Keys in request don't hash to the same slot"
        assert str(resp.ask("MGET", key, other)) == crossed
        assert str(resp.ask("MSET", key, 1, other, 2)) == crossed
        assert str(resp.ask("DEL", key, other)) == crossed
        assert str(resp.ask("MSETNX", key, 1, other, 2)) == crossed
        resp.ask("MULTI")
        assert resp.ask("SET", key, 1) == b"QUEUED"
        assert str(resp.ask("SET", other, 1)).startswith("CROSSSLOT")
        assert str(resp.ask("EXEC")).startswith("EXECABORT")
        assert str(resp.ask("SELECT", 1)) == "ERR SELECT is not allowed in cluster mode"


def test_a_replica_serves_reads_that_are_linearizable(cluster: Cluster) -> None:
    key = cluster.key_of(1, "replica")
    with Resp(cluster.leader(1).redis_port) as leader, Resp(cluster.follower(1).redis_port) as follower:
        assert follower.ask("READONLY") == b"OK"
        for number in range(100):
            assert leader.ask("SET", key, number) == b"OK"
            assert follower.ask("GET", key) == b"%d" % number
        assert str(follower.ask("SET", key, 1)).startswith("MOVED")
        assert follower.ask("READWRITE") == b"OK"
        assert str(follower.ask("GET", key)).startswith("MOVED")


def test_what_cluster_shows(cluster: Cluster) -> None:
    node = cluster.follower(2)
    with Resp(node.redis_port) as resp:
        slots = resp.ask("CLUSTER", "SLOTS")
        assert sorted(slot for first, last, *_ in slots for slot in range(first, last + 1)) == list(range(SLOTS))
        leaders = {cluster.leader(gid).redis_port for gid in (1, 2)}
        assert {master[1] for _, _, master, *_ in slots} == leaders
        lines = resp.ask("CLUSTER", "NODES").decode().splitlines()
        mine = resp.ask("CLUSTER", "MYID").decode()
        assert len(lines) == 6 and len(mine) == 40
        assert next(line for line in lines if "myself" in line).startswith(f"{mine} 127.0.0.1:{node.redis_port}@")
        assert sum(" master - " in line for line in lines) == 2
        shards = [dict(zip(shard[::2], shard[1::2], strict=True)) for shard in resp.ask("CLUSTER", "SHARDS")]
        assert [len(shard[b"nodes"]) for shard in shards] == [3, 3]
        assert resp.ask("CLUSTER", "KEYSLOT", "{user}.name") == slot_of(b"user")
        assert isinstance(resp.ask("CLUSTER", "MEET", "x", 1), hiredis.ReplyError)


def test_clients_follow_a_new_leader(cluster: Cluster) -> None:
    """A client that knows the old one goes on when it is dead."""
    keys = [cluster.key_of(gid, "failover") for gid in (1, 2)]
    with clustered(cluster.follower(2)) as kv:
        for key in keys:
            kv.set(key, "before")
        leader = cluster.leader(1)
        leader.kill()
        try:
            deadline_s = time.monotonic() + HANG_S
            while True:
                try:
                    assert kv.set(keys[0], "after")
                    break
                except (redis.RedisError, OSError):
                    assert time.monotonic() < deadline_s, "no new leader is found"
                    time.sleep(0.1)
            assert [kv.get(key) for key in keys] == [b"after", b"before"]
        finally:
            leader.start()
            leader.wait_ready()
    for node in nodes_of(cluster):
        wait_until_known(node)


@pytest.mark.skipif(shutil.which("redis-cli") is None, reason="there is no redis-cli: apt-get install redis-tools")
def test_redis_cli_follows_moved(cluster: Cluster) -> None:
    keys = [cluster.key_of(gid, "cli").decode() for gid in (1, 2)]
    done = subprocess.run(
        ["redis-cli", "-c", "-p", str(cluster.follower(1).redis_port)],
        input="".join(f"set {key} {key}\nget {key}\n" for key in keys),
        capture_output=True, text=True, timeout=HANG_S, check=True,
    )  # fmt: skip
    assert [line for line in done.stdout.splitlines() if line == "OK" or line in keys] == ["OK", keys[0], "OK", keys[1]]


def scanned(resp: Resp, *options: str | int) -> tuple[bytes, list[bytes]]:
    """One step of a SCAN; an error fails."""
    cursor, keys = resp.ask("SCAN", *options)
    return cursor, keys


def rest_of_scan(resp: Resp, cursor: bytes, count: int = 7) -> list[bytes]:
    found: list[bytes] = []
    while cursor != b"0":
        cursor, keys = scanned(resp, cursor.decode(), "COUNT", count)
        found += keys
    return found


def shards_of(cluster: Cluster, gid: int) -> list[int]:
    with cluster.admin() as admin:
        return [shard for shard, owner in enumerate(admin.query().owners) if owner == gid]


def move(cluster: Cluster, shards: list[int], gid: int) -> None:
    """Have the group serve these shards; return when the other one has let go of them."""
    with cluster.admin() as admin:
        for shard in shards:
            admin.move(shard, gid)
    deadline_s = time.monotonic() + HANG_S
    while True:
        served = dict(cluster.leader(gid).status()["shards"])
        others = [shard for other in {1, 2} - {gid} for shard, _ in cluster.leader(other).status()["shards"]]
        if all(served.get(shard) == "serving" and shard not in others for shard in shards):
            return
        assert time.monotonic() < deadline_s, (served, others)
        time.sleep(0.05)


def test_moved_and_crossslot_for_collections(cluster: Cluster) -> None:
    key = cluster.key_of(2, "moved-collection").decode()
    other = next(k for n in range(1000) if slot_of(k := cluster.key_of(2, str(n))) != slot_of(key.encode())).decode()
    moved = f"MOVED {slot_of(key.encode())} 127.0.0.1:{cluster.leader(2).redis_port}"

    def check(resp: Resp, commands: list[list[str]], second: str, error: str) -> None:
        """Each command is refused alone, in a pipeline and in MULTI."""
        commands = [[{"a/k": key, "a/j": second}.get(word, word) for word in each] for each in commands]
        assert [str(resp.ask(*each)) for each in commands] == [error] * len(commands)
        for before, after in (([], []), ([["MULTI"]], [["EXEC"]])):
            resp.send(b"".join(packed(*each) for each in [*before, *commands, *after]))
            assert not before or resp.reply() == b"OK"
            assert [str(resp.reply()) for _ in commands] == [error] * len(commands)
            assert not after or str(resp.reply()).startswith("EXECABORT")

    reads, writes = (COLLECTION_MATRIX[f"{what}-collection"].requests for what in ("read", "write"))
    for node in (cluster.leader(1), cluster.follower(2)):
        with Resp(node.redis_port) as resp:
            check(resp, reads + writes, key, moved)
    with Resp(cluster.follower(2).redis_port) as resp:
        assert resp.ask("READONLY") == b"OK"
        check(resp, writes, key, moved)
        replies = [resp.ask(*[key if word in ("a/k", "a/j") else word for word in each]) for each in reads]
        assert not [reply for reply in replies if isinstance(reply, Exception)]
    with Resp(cluster.leader(2).redis_port) as resp:
        crossed = "CROSSSLOT Keys in request don't hash to the same slot"
        check(resp, [each for each in reads + writes if "a/j" in each], other, crossed)
        resp.send(packed("RPUSH", key, "a") + packed("RPUSH", cluster.key_of(1), "b") + packed("LPOP", key))
        assert (resp.reply(), str(resp.reply())[:5], resp.reply()) == (1, "MOVED", b"a")


@contextmanager
def blocked(node: Process, key: bytes) -> Iterator[list[Resp]]:
    """Yield clients that wait for keys with the hash tag `key`."""
    commands = (
        "blpop @a 0",
        "brpop @x @b 0",
        "blmove @c @y left left 0",
        "bzpopmin @d 0",
        "xread block 0 streams @e 0",
    )
    tag = "{" + key.decode() + "}"
    with ExitStack() as stack:
        waiters = [stack.enter_context(Resp(node.redis_port)) for _ in commands]
        for waiter, command in zip(waiters, commands, strict=True):
            waiter.send(packed(*command.replace("@", tag).split()))
        with Resp(node.redis_port) as resp:
            wait_until(lambda: b"blocked_clients:5" in resp.ask("INFO", "clients"))
        yield waiters


def serve(node: Process, key: bytes, waiters: list[Resp]) -> None:
    a, b, c, d, e, y = (b"{%b}%b" % (key, name) for name in (b"a", b"b", b"c", b"d", b"e", b"y"))
    with Resp(node.redis_port) as resp:
        assert [resp.ask("RPUSH", name, "job") for name in (a, b, c)] == [1, 1, 1]
        assert (resp.ask("ZADD", d, 1, "job"), resp.ask("XADD", e, "1-1", "f", "job")) == (1, b"1-1")
        entries = [[e, [[b"1-1", [b"f", b"job"]]]]]
        assert [each.reply() for each in waiters] == [[a, b"job"], [b, b"job"], b"job", [d, b"job", b"1"], entries]
        assert (resp.ask("EXISTS", a, b, c, d), resp.ask("LPOP", y), resp.ask("DEL", e)) == (0, b"job", 1)
        for waiter in waiters:
            wait_until(lambda waiter=waiter: str(waiter.ask("LLEN", a)).endswith(f":{node.redis_port}"))


def test_a_blocked_client_is_served_after_its_shard_has_moved(cluster: Cluster) -> None:
    key = cluster.key_of(1, "blocked")
    with cluster.admin() as admin:
        shard = shard_of(key, admin.query().shards)
    with blocked(cluster.leader(1), key) as waiters:
        move(cluster, [shard], 2)
        serve(cluster.leader(2), key, waiters)
    move(cluster, [shard], 1)


def test_a_blocked_client_is_served_after_its_node_has_stopped_leading(cluster: Cluster) -> None:
    key, old = cluster.key_of(1, "blocked"), cluster.leader(1)

    async def transfer() -> None:
        async with Controllers(cluster.controller_addresses, timeout_s=HANG_S) as admin:
            await admin.transfer(old.address)

    with blocked(old, key) as waiters:
        asyncio.run(transfer())
        wait_until(lambda: cluster.leader(1) is not old)
        serve(cluster.leader(1), key, waiters)
    for node in nodes_of(cluster):
        wait_until_known(node)


def test_a_scan_goes_through_shards_that_come_and_go(cluster: Cluster) -> None:
    """Both nodes' SCANs together find every key, whatever has moved since they began."""
    with clustered(nodes_of(cluster)[0]) as kv:
        names = {b"moving-%d" % number for number in range(236)}
        for name in names:
            kv.set(name, 1)
    here, there = shards_of(cluster, 1), shards_of(cluster, 2)
    with Resp(cluster.leader(1).redis_port) as one, Resp(cluster.leader(2).redis_port) as two:
        (cursor_1, found_1), (cursor_2, found_2) = (scanned(resp, 0, "COUNT", 7) for resp in (one, two))
        move(cluster, [here[0], here[2], here[-1]], 2)
        move(cluster, [there[0]], 1)
        found_1 += rest_of_scan(one, cursor_1)
        found_2 += rest_of_scan(two, cursor_2)
        assert names <= {*found_1, *found_2}
        mine = {name for name in names if shard_of(name, 10) in here}
        assert mine <= {*found_1}, "what was here when it began is found here"
        assert one.ask("DBSIZE") + two.ask("DBSIZE") == len({*one.ask("KEYS", "*"), *two.ask("KEYS", "*")})


async def hand_over(cluster: Cluster, leader: Process) -> None:
    async with Controllers(cluster.controller_addresses) as controllers:
        await controllers.transfer(leader.address)


def test_every_replica_answers_for_its_group(cluster: Cluster) -> None:
    """A follower has what its leader has, and a leader that loses its office ends no SCAN early."""
    with clustered(nodes_of(cluster)[0]) as kv:
        for number in range(100):
            kv.set(b"replica-%d" % number, 1)
    leader, follower = cluster.leader(1), cluster.follower(1)
    with Resp(leader.redis_port) as one, Resp(follower.redis_port) as other:
        everything = {*one.ask("KEYS", "*")}
        assert everything and {*other.ask("KEYS", "*")} == everything
        assert other.ask("DBSIZE") == one.ask("DBSIZE") == len(everything)
        cursor, found = scanned(one, 0, "COUNT", 7)
        asyncio.run(hand_over(cluster, leader))
        wait_until(lambda: cluster.leader(1) is not leader)
        found += rest_of_scan(one, cursor)
        assert {*found} == everything
