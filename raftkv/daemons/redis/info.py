"""INFO and CONFIG: what a node says of itself, under the names that tools for Redis read."""

from __future__ import annotations

import os
import struct
from typing import TYPE_CHECKING, Any, Final

from raftkv import __version__
from raftkv.daemons.garbage import resident_bytes
from raftkv.daemons.redis.databases import DATABASES
from raftkv.daemons.redis.globs import Glob
from raftkv.daemons.redis.parser import BULK_BYTES_MAX, Request, parse_int
from raftkv.daemons.redis.replies import OK, SYNTAX, Refusal, shown
from raftkv.daemons.redis.subscriptions import Topic
from raftkv.protocol.limits import CONNECTIONS_MAX

if TYPE_CHECKING:
    from raftkv.daemons.redis.connection import RedisConnection
    from raftkv.daemons.redis.listener import RedisListener

LIKE_REDIS: Final = "7.0.15"
"""The release of Redis whose commands and texts this gateway follows. Clients ask for it to see what they may use."""


async def info(connection: RedisConnection, args: Request) -> bytes:
    wanted = {shown(arg).lower() for arg in args[1:]}
    wants_all = not wanted or not wanted.isdisjoint(("default", "all", "everything"))
    if wants_all or "keyspace" in wanted:
        await connection.listener.census.freshen()
    return "\r\n".join(
        f"# {title}\r\n" + "".join(f"{name}:{value}\r\n" for name, value in values.items())
        for title, values in _sections(connection.listener).items()
        if wants_all or title.lower() in wanted
    ).encode()


def _sections(listener: RedisListener) -> dict[str, dict[str, Any]]:
    system, times, memory_bytes = os.uname(), os.times(), resident_bytes()
    subscribed = listener.bus.subscriptions.of
    return {
        "Server": {
            "redis_version": LIKE_REDIS,
            "redis_mode": "cluster" if listener.is_cluster else "standalone",
            "raftkv_version": __version__,
            "os": f"{system.sysname} {system.release} {system.machine}",
            "arch_bits": 8 * struct.calcsize("P"),
            "process_id": listener.pid,
            "run_id": f"{listener.boot:040x}",
            "tcp_port": listener.port,
            "uptime_in_seconds": int(listener.uptime_s),
            "uptime_in_days": int(listener.uptime_s // 86_400),
        },
        "Clients": {
            "connected_clients": len(listener.connections),
            "maxclients": listener.connections_max,
            "blocked_clients": len(listener.pause.waiting),
        },
        "Memory": {
            "used_memory": memory_bytes,
            "used_memory_human": f"{memory_bytes / 2**20:.2f}M",
            "used_memory_rss": memory_bytes,
            "number_of_cached_scripts": len(listener.sources),
            "maxmemory": 0,
            "maxmemory_policy": "noeviction",
        },
        "Persistence": {
            "loading": 0,
            "rdb_bgsave_in_progress": 0,
            "aof_enabled": 1,
            "aof_rewrite_in_progress": 0,
            "aof_last_write_status": "ok",
        },
        "Stats": {
            "total_connections_received": listener.connections_received,
            "total_commands_processed": listener.commands_processed,
            "rejected_connections": listener.connections_rejected,
            "evicted_keys": 0,
            "pubsub_channels": len(subscribed[Topic.CHANNEL]),
            "pubsub_patterns": len(subscribed[Topic.PATTERN]),
            "pubsubshard_channels": len(subscribed[Topic.SHARDED]),
            "raftkv_keyspace_age_in_seconds": listener.census.age_s,
        },
        "Replication": {
            "role": "master" if listener.acts_as_master else "slave",
            "connected_slaves": 0,
            "raftkv_state": listener.state,
        },
        "CPU": {"used_cpu_sys": f"{times.system:.6f}", "used_cpu_user": f"{times.user:.6f}"},
        "Cluster": {"cluster_enabled": int(listener.is_cluster)},
        "Keyspace": {f"db{number}": tally for number, tally in sorted(listener.census.tallies.items())},
    }


def config(connection: RedisConnection, args: Request) -> Any:
    listener = connection.listener
    match args[1].upper():
        case b"GET":
            wanted = [Glob(pattern.lower()) for pattern in args[2:]]
            return {name: value for name, value in _settings(listener).items() if any(g.matches(name) for g in wanted)}
        case b"SET":
            _set(listener, args[2:])
        case b"RESETSTAT":
            listener.connections_received = listener.commands_processed = listener.connections_rejected = 0
    return OK


def _settings(listener: RedisListener) -> dict[bytes, bytes]:
    return {
        b"save": b"",
        b"appendonly": b"yes",
        b"appendfsync": b"always",
        b"databases": b"%d" % (1 if listener.databases_obstacle else DATABASES),
        b"maxclients": b"%d" % listener.connections_max,
        b"maxmemory": b"0",
        b"maxmemory-policy": b"noeviction",
        b"notify-keyspace-events": b"",
        b"timeout": b"0",
        b"proto-max-bulk-len": b"%d" % BULK_BYTES_MAX,
        b"cluster-enabled": b"yes" if listener.is_cluster else b"no",
    }


def _set(listener: RedisListener, words: Request) -> None:
    """Take all of these settings, or raise Refusal. Only `maxclients` can be changed: the others may be confirmed."""
    if len(words) % 2:
        raise Refusal(SYNTAX)
    settings, connections_max = _settings(listener), listener.connections_max
    for name, value in zip(map(bytes.lower, words[::2]), words[1::2], strict=True):
        failed = f"ERR CONFIG SET failed (possibly related to argument '{shown(name)}')"
        if name not in settings:
            raise Refusal(f"ERR Unknown option or number of arguments for CONFIG SET - '{shown(name)}'")
        if name == b"maxclients":
            connections_max = parse_int(value) or 0
            if not 1 <= connections_max <= CONNECTIONS_MAX:
                raise Refusal(f"{failed} - argument must be between 1 and {CONNECTIONS_MAX} inclusive")
        elif value.lower() != settings[name]:
            raise Refusal(f"{failed} - in RaftKV it is always '{shown(settings[name])}'")
    listener.connections_max = connections_max
