"""`python -m tests.compatibility.make_data VERSION` records the data directories of a release, and a backup.

Everything here runs as that release: its daemons, its command line and its SDK. Each cluster is killed with its groups'
state partly in the engines and partly in the logs, and with three things unfinished:

- A transaction is committed, and no group has its decision.
- Another one is prepared in only one of its two groups.
- A shard is being copied.

Add a release's new kinds of data to `fill`, and their checks to `opened.py`. Never record an earlier release again.
"""

from __future__ import annotations

import json
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from random import Random
from typing import Any

from raftkv.client.blocking.clients import SyncControllers, SyncRaftKV
from raftkv.machines.slots import shard_of
from tests.compatibility.data import (
    EXPECTED_FILE,
    FOLDER,
    LAST_WRITE,
    SEED,
    RecordedCluster,
    as_json,
    ask_all,
    claimed,
    stored,
)
from tests.compatibility.old_release import CLUSTER_VERSIONS, become_the_old_release
from tests.system.resp import Resp
from tests.waiting import wait_until

USERS_VERSION = LOCKS_VERSION = COLLECTIONS_VERSION = 2
NODES_VERSION = 3
JOURNALS_VERSION = 5

SHARDS = 4
DAY_S = 86_400
ENVIRONMENT = {
    "RAFTKV_FAILPOINTS": "group got decision=stall:3600,group asked in doubt=stall:3600",
    "RAFTKV_MOVE_BYTES_PER_S": "20000",
    "RAFTKV_SNAPSHOT_ENTRIES": "50",
    "RAFTKV_ELECTION_TIMEOUT": "2",
}
"""No group logs a decision, and the shard with the key `large` needs a minute to migrate."""


def create(cluster: RecordedCluster) -> None:
    """A node's groups have one replica, so that no other replica can hide a loss."""
    if cluster.is_node:
        key = Path(cluster.login["cluster_key"])
        key.touch(0o600)
        key.write_text(secrets.token_hex(32))
        cluster.start(**ENVIRONMENT)
        cluster.run("ctl", stdin=f"init --replicas 1 --groups 2 --shards {SHARDS}\nrepair off --after 7m\n")
    else:
        cluster.start("--shards", str(SHARDS), "--redis", "--base-port", str(cluster.base_port), **ENVIRONMENT)


def write_strings(kv: SyncRaftKV) -> None:
    for number in range(100):
        kv.put(b"many:%03d" % number, b"value %d" % number)
    kv.put(b"many:\x00\xff\t\n key", bytes(range(256)))
    kv.put(b"empty", b"")
    kv.put(b"", b"the empty key")
    kv.put(b"large", b"0123456789abcdef" * (1 << 16))
    for part in (b"a", b"b", b"c"):
        kv.append(b"appended", part)
    kv.put(b"compared", b"old")
    kv.cas(b"compared", b"old", b"new")
    for key in (b"deleted", b"deleted and back"):
        kv.put(key, b"x")
        kv.delete(key)
    kv.put(b"deleted and back", b"y", if_version=0)
    kv.put(b"expires:tomorrow", b"x", ttl_s=DAY_S)
    kv.put(b"expired", b"x", ttl_s=0.2)
    wait_until(lambda: kv.get(b"expired") is None)


def write_with_redis(redis: Resp, cluster_version: int) -> list[str]:
    """Return the commands that read the data back."""
    writes = ["INCRBY counter 42", f"SET redis:expires x EX {2 * DAY_S}", "SELECT 1", "SET name one", "SELECT 0"]
    reads = ["GET counter", "SELECT 1", "GET name", "DBSIZE", "SELECT 0"]
    if cluster_version >= COLLECTIONS_VERSION:
        for size, count in (("small", 3), ("paged", 200)):
            names = [f"{number:03}" * 10 for number in range(count)]
            writes += [
                f"HSET hash:{size} " + " ".join(f"{name} {name[:3]}" for name in names),
                f"LPUSH list:{size} " + " ".join(names),
                f"SADD set:{size} " + " ".join(names),
                f"ZADD zset:{size} " + " ".join(f"{name[2]} {name}" for name in names),
                *(f"XADD stream:{size} * field {name}" for name in names[:50]),
                f"RPOP list:{size}",
                f"EXPIRE hash:{size} {DAY_S}",
            ]
            reads += [f"HGETALL hash:{size}", f"LRANGE list:{size} 0 -1", f"SMEMBERS set:{size}"]
            reads += [f"ZRANGE zset:{size} 0 -1 WITHSCORES", f"XRANGE stream:{size} - +"]
    for command in writes:
        assert not isinstance(reply := redis.ask(*command.split()), Exception), (command, reply)
    return reads


def write_locks(kv: SyncRaftKV) -> dict[str, int]:
    """Return the last fencing token of a lock that is free, and of one that is held."""
    for _ in range(3):
        with kv.lock("lock:free", ttl_s=DAY_S) as free:
            pass
    return {"lock:free": free.fence, "lock:held": kv.lock("lock:held", ttl_s=DAY_S).__enter__().fence}


def write_journal(kv: SyncRaftKV) -> list[Any]:
    kv.retain("retained:", 7 * DAY_S)
    for value in ("first", "second", "third"):
        kv.put("retained:overwritten", value)
    kv.put("retained:deleted", "kept")
    kv.delete("retained:deleted")
    return list(kv.changes("retained:"))


def write_users(admin: SyncControllers) -> dict[str, str]:
    """Return their secrets."""
    found = {name: admin.new_secret(name).secret for name in ("app", "root")}
    admin.allow("app", ["read", "write"], "many:")
    admin.allow("root", ["read", "write", "admin"])
    return found


def fill(cluster: RecordedCluster, cluster_version: int, kv: SyncRaftKV, admin: SyncControllers) -> dict[str, Any]:
    """Write every kind of data that the release has, and return what it reports of them."""
    expected: dict[str, Any] = {}
    write_strings(kv)
    with Resp(cluster.redis_port()) as redis:
        reads = write_with_redis(redis, cluster_version)
        expected["redis"] = ask_all(redis, reads)
        keys = ["expires:tomorrow", "redis:expires", "hash:small", "hash:paged", "counter"]
        expected["ttls"] = {key: redis.ask("TTL", key) for key in keys}
    if cluster_version >= LOCKS_VERSION:
        expected["fences"] = write_locks(kv)
    if cluster_version >= JOURNALS_VERSION:
        expected["changes"] = write_journal(kv)
    if cluster_version >= USERS_VERSION:
        expected["secrets"] = write_users(admin)
        if cluster.is_node:
            admin.set_auth("on")
        expected["auth"], _, expected["users"] = admin.users()
    if cluster.is_node:
        expected["nodes"] = cluster.node_table()
    with cluster.client(rng=Random(SEED)) as retried:
        retried.append(*LAST_WRITE)
    return expected


def key_in(shard: int, name: str) -> bytes:
    keys = (f"{name}:{number}".encode() for number in range(1000))
    return next(key for key in keys if shard_of(key, SHARDS) == shard)


def record(cluster: RecordedCluster, cluster_version: int, has_backup: bool) -> dict[str, Any]:
    create(cluster)
    cluster.wait_for_version(cluster_version)
    with cluster.client() as kv, cluster.admin() as admin:
        expected = fill(cluster, cluster_version, kv, admin)
        shard_map, moving = admin.query(), shard_of(b"large", SHARDS)
        source = shard_map.owners[moving]
        target = 3 - source
        for name in ("committed", "undecided"):
            expected[name] = [key_in(shard, name) for shard in (moving, shard_map.owners.index(target))]
            for key in expected[name]:
                kv.put(key, b"before")
        expected |= {"pairs": stored(kv), "moving": moving, "source": source, "target": target}
        if has_backup:
            cluster.run("ctl", "backup", str(cluster.folder / "backup"))
            (cluster.folder / "export.jsonl").write_text(cluster.run("kv", "export", "many:", "--format", "jsonl"))

        def reports_of(gid: int) -> list[dict[str, Any]]:
            return [admin.status_of(address) for address in shard_map.groups[gid]]

        def is_copying() -> bool:
            moves = [move for report in reports_of(target) for move in report["migrations"]]
            return any(move["phase"] == "copy" and move["bytes"] for move in moves)

        def has_prepared(gid: int, count: int) -> bool:
            return all(report["prepared"] == count for report in reports_of(gid))

        admin.move(moving, target)
        wait_until(is_copying)
        committed, undecided = kv.transaction().begin(), kv.transaction().begin()
        for name, txn in (("committed", committed), ("undecided", undecided)):
            expected[f"{name}_txid"] = txn.txid.hex()
            for key in expected[name]:
                txn.put(key, b"after")
        committed.commit()
        wait_until(lambda: has_prepared(source, 1) and has_prepared(target, 1))
        assert is_copying()
        for pid, arguments in cluster.processes().items():
            if "shardkv" in arguments and arguments[arguments.index("--gid") + 1] == str(target):
                os.kill(pid, signal.SIGSTOP)
        threading.excepthook = lambda _: None  # the commit fails when its client is closed
        threading.Thread(target=undecided.commit, daemon=True).start()
        wait_until(lambda: has_prepared(source, 2))
        cluster.kill()
    return as_json(expected)


def pack(cluster: RecordedCluster, expected: dict[str, Any]) -> None:
    """Omit what only people read. GNU tar keeps the holes of the logs, most of which is not written yet."""
    (cluster.folder / EXPECTED_FILE).write_text(json.dumps(expected))
    archive = FOLDER / f"{cluster.name}.tar.xz"
    subprocess.run(
        ["tar", "--sparse", "--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--exclude=LOG",
         "--exclude=LOG.old.*", "--exclude=./logs", "--exclude=local.lock", "-C", cluster.folder, "-cJf", archive, "."],
        env={**os.environ, "XZ_OPT": "-9e"}, check=True,
    )  # fmt: skip
    print(f"{archive}: {archive.stat().st_size:,} bytes")


def check_recovery(cluster: RecordedCluster, expected: dict[str, Any]) -> None:
    """The release itself must resolve the transactions as the tests expect."""
    cluster.start()
    with cluster.client() as kv:
        for name, value in (("committed", b"after"), ("undecided", b"before")):
            assert [kv.get(key.encode()).value for key in expected[name]] == [value, value]


def main(version: str) -> None:
    cluster_version = CLUSTER_VERSIONS[version]
    kinds = ["killed", "node"] if cluster_version >= NODES_VERSION else ["killed"]
    for kind in kinds:
        name = f"{version}-{kind}"
        assert not (FOLDER / f"{name}.tar.xz").exists(), f"{name} is already recorded"
        with claimed(name), tempfile.TemporaryDirectory() as folder:
            cluster = RecordedCluster(name, Path(folder))
            try:
                expected = record(cluster, cluster_version, has_backup=kind == kinds[-1])
                pack(cluster, expected)
                check_recovery(cluster, expected)
            finally:
                cluster.kill()


if __name__ == "__main__":
    become_the_old_release("tests.compatibility.make_data", sys.argv[1])
    main(sys.argv[1])
