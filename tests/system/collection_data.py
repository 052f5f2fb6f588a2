"""Writes collections of every kind and size to real daemons, and reads them back."""

from __future__ import annotations

from typing import Any

from tests.system.cluster import Cluster
from tests.system.resp import Resp

SIZES = {"small": 3, "paged": 200}
READS: dict[str, tuple[Any, ...]] = {
    "hash": ("HGETALL",),
    "list": ("LRANGE", 0, -1),
    "set": ("SMEMBERS",),
    "zset": ("ZRANGE", 0, -1, "WITHSCORES"),
    "stream": ("XRANGE", "-", "+"),
}
JOBS = [b"%04d" % number * 250 for number in range(1_600)]
"""`restore --only` needs four transactions for these."""


def redis(cluster: Cluster) -> Resp:
    return Resp(cluster.groups[1][0].redis_port)


def collections(cluster: Cluster, prefix: str = "c:") -> dict[str, Any]:
    with redis(cluster) as client:
        found = {"jobs": client.ask("LRANGE", f"{prefix}jobs", 0, -1)}
        for kind, (command, *arguments) in READS.items():
            for size in SIZES:
                key = f"{prefix}{kind}:{size}"
                found[f"{kind}:{size}"] = client.ask(command, key, *arguments), client.ask("TTL", key) > 3_000
        return found


def write_collections(client: Resp) -> None:
    for size, count in SIZES.items():
        names = [b"%03d" % number * 10 for number in range(count)]
        assert client.ask("HSET", f"c:hash:{size}", *(item for name in names for item in (name, name[:3]))) == count
        assert client.ask("LPUSH", f"c:list:{size}", *names) == client.ask("SADD", f"c:set:{size}", *names) == count
        assert client.ask("ZADD", f"c:zset:{size}", *(item for name in names for item in (name[2:3], name))) == count
        for name in names[:50]:
            client.ask("XADD", f"c:stream:{size}", "*", "field", name)
    assert client.ask("RPUSH", "c:jobs", *JOBS) == len(JOBS)
    assert client.ask("EXPIRE", "c:hash:small", 3_600) == client.ask("EXPIRE", "c:zset:paged", 3_600) == 1
