"""A node's real disk keeps its reserve, whichever command a client repeats."""

import os
import random
import shutil
import subprocess
import time
from contextlib import suppress
from functools import partial

import pytest
import redis

import raftkv
from raftkv.daemons.shardkv.disk_reserve import FLOOR_BYTES
from tests.nodes.cluster import NodeCluster, loopback_addresses, start, supervised
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = [pytest.mark.release, pytest.mark.cluster, pytest.mark.skipif(os.geteuid() != 0, reason="mounts a disk")]

KEYS = [b"big/%03d" % number for number in range(150)]
VALUE = random.Random(1).randbytes((1 << 20) - 1_000)
REFUSED = ["large writes", "pops", "writes that add data"]


@pytest.fixture
def disk(tmp_path):
    (tmp_path / "disk").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2g", "tmpfs", tmp_path / "disk"], check=True)
    yield tmp_path / "disk"
    subprocess.run(["umount", "-l", tmp_path / "disk"], check=True)


def writers(kv, gateway):
    """Each gets a key. Those that keep the value come first, so that the others still find it."""

    def pipelined(name, *arguments):
        def write(key):
            commands = gateway.pipeline(transaction=False)
            for each in (key, key + b"-"):
                commands.execute_command(name, each, *arguments)
            commands.execute()

        return write

    def locked(key):
        with kv.transaction() as txn:
            txn.lock(*(b"%b%d" % (key.ljust(8_000), number) for number in range(100)))

    return [
        partial(kv.expire, ttl_s=3_600),
        partial(kv.append, suffix=b"1"),
        pipelined("EXPIRE", 3_600),
        pipelined("APPEND", "1"),
        lambda key: gateway.append(key, "1"),
        kv.incr,
        locked,
        partial(kv.put, value=VALUE),
        partial(kv.cas, expected=VALUE, new=b""),
        partial(kv.put, value=b"", keep_ttl=True),
        partial(kv.put, value=b"", ttl_s=60),
        partial(kv.put, value=b""),
        lambda key: gateway.set(key, ""),
        pipelined("SET", ""),
        lambda key: gateway.sunionstore(key, "set"),
        lambda key: kv.commit_if({}, {key: None}),
        lambda key: kv.delete(key, if_version=getattr(kv.get(key), "version", 0)),
        pipelined("DEL"),
        kv.delete,
        kv.delete_prefix,
    ]


@pytest.mark.timeout(900)
@pytest.mark.parametrize("has_rule", [False, True])
@pytest.mark.parametrize("refused", REFUSED)
def test_free_space_stays_above_the_floor(tmp_path, disk, refused, has_rule):
    (address,), port = loopback_addresses(1), free_port()
    cluster = NodeCluster(tmp_path, [address], ["--redis-listen", f"127.0.0.1:{port}"])
    (node,) = cluster.nodes
    node.data_dir = disk / "node"
    with supervised(cluster):
        start(node)
        cluster.ctl("init", "--replicas", "1", "--groups", "1", "--shards", "1")
        with raftkv.connect(address) as kv, redis.Redis(port=port, retry=None) as gateway:
            kv.put_many(dict.fromkeys(KEYS, VALUE))
            gateway.sadd("set", "member")
            if has_rule:
                kv.retain("big/", 3_600)
            wait_until(lambda: has_settled(disk))
            wait_until(lambda: shrink_until(refused, disk, node))
            with raftkv.connect(address, timeout_s=0.02) as hasty:
                least = shutil.disk_usage(disk).free
                for write in writers(hasty, gateway):
                    for key in KEYS:
                        with suppress(raftkv.RaftKVError, redis.RedisError):
                            write(key)
                        least = min(least, shutil.disk_usage(disk).free)
            stages = [line.partition("full: ")[2][:80] for line in node.log().splitlines() if "nearly full" in line]
            print(*stages, f"at least {least >> 20} MiB were free", sep="\n")
            assert least >= FLOOR_BYTES and "is down" not in node.log()
            assert kv.count("big/") > 0 or not has_rule


def has_settled(disk):
    """Whether the compactions seem to have ended. They move the thresholds, and so the stage."""
    before = shutil.disk_usage(disk).used >> 20
    time.sleep(5)
    return shutil.disk_usage(disk).used >> 20 == before


def shrink_until(refused, disk, node):
    """Take 12 MiB, unless the group has reached the stage. Its threshold depends on the replica's size."""
    time.sleep(1)
    if f"nearly full: {refused}" in node.log():
        return True
    usage = shutil.disk_usage(disk)
    size = usage.used + min(usage.free - (12 << 20), 450 << 20)
    subprocess.run(["mount", "-o", f"remount,size={size}", disk], check=True)
    return False
