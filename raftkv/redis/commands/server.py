"""INFO, ROLE, WAIT, CONFIG and CLUSTER: report a daemon's state, using the field names that Redis tools expect."""

from __future__ import annotations

import asyncio
import os
import struct
from typing import TYPE_CHECKING, Any, Final

from raftkv import __version__
from raftkv.daemons.monitoring.inspection.slow_log import RECORDS_MAX
from raftkv.daemons.options import KEYSPACE_EVENT_FLAGS, normalised_event_flags
from raftkv.daemons.process.garbage import resident_bytes
from raftkv.machines.slots import slot_of
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.limits import CONNECTIONS_MAX
from raftkv.protocol.users import MONITOR
from raftkv.redis.commands.clients import is_waiting
from raftkv.redis.commands.strings import integer
from raftkv.redis.execution.databases import DATABASES
from raftkv.redis.pubsub.subscriptions import Topic
from raftkv.redis.session.state import Session
from raftkv.redis.wire.globs import Glob
from raftkv.redis.wire.parser import BULK_BYTES_MAX, Request, parse_int
from raftkv.redis.wire.replies import OK, SYNTAX, Refusal, Status, shown

if TYPE_CHECKING:
    from raftkv.redis.gateway import Gateway

LIKE_REDIS: Final = "7.0.15"
"""The release of Redis whose commands and texts this gateway follows. Clients ask for it to see what they may use."""
SHARED_FLAGS_VERSION: Final = 6
"""From this cluster version on, daemons tell each other of a CONFIG SET of `notify-keyspace-events`."""
WATCH_POLL_S: Final = 0.02
NO_CLUSTER: Final = "ERR This instance has cluster support disabled"
_RANGES: Final = {
    b"maxclients": (1, CONNECTIONS_MAX),
    b"slowlog-log-slower-than": (-1, 86_400_000_000),
    b"slowlog-max-len": (0, RECORDS_MAX),
}
"""The numbers that CONFIG SET can change."""


async def info(gateway: Gateway, session: Session, args: Request) -> bytes:
    wanted = {shown(arg).lower() for arg in args[1:]}
    wants_all = not wanted or not wanted.isdisjoint(("default", "all", "everything"))
    sees_counts = session.login.permissions.allows(MONITOR) or not gateway.logins.is_enforced(session.login)
    if sees_counts and (wants_all or "keyspace" in wanted):
        await gateway.census.freshen()
    return "\r\n".join(
        f"# {title}\r\n" + "".join(f"{name}:{value}\r\n" for name, value in values.items())
        for title, values in _sections(gateway, sees_counts).items()
        if wants_all or title.lower() in wanted
    ).encode()


def _sections(gateway: Gateway, sees_counts: bool) -> dict[str, dict[str, Any]]:
    system, times, memory_bytes = os.uname(), os.times(), resident_bytes()
    uptime_s, replica = gateway.now_s() - gateway.started_s, gateway.local.replica
    subscribed = gateway.bus.subscriptions.of
    return {
        "Server": {
            "redis_version": LIKE_REDIS,
            "redis_mode": "cluster" if gateway.is_cluster else "standalone",
            "raftkv_version": __version__,
            "os": f"{system.sysname} {system.release} {system.machine}",
            "arch_bits": 8 * struct.calcsize("P"),
            "process_id": gateway.pid,
            "run_id": f"{gateway.boot:040x}",
            "tcp_port": parse_address(gateway.options.redis_listen or "")[1],
            "uptime_in_seconds": int(uptime_s),
            "uptime_in_days": int(uptime_s // 86_400),
        },
        "Clients": {
            "connected_clients": len(gateway.sessions),
            "maxclients": gateway.connections_max,
            "blocked_clients": len(gateway.pause.waiting) + sum(map(is_waiting, gateway.sessions)),
        },
        "Memory": {
            "used_memory": memory_bytes,
            "used_memory_human": f"{memory_bytes / 2**20:.2f}M",
            "used_memory_rss": memory_bytes,
            "number_of_cached_scripts": len(gateway.sources),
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
            "total_connections_received": gateway.connections_received,
            "total_commands_processed": gateway.commands_processed,
            "rejected_connections": gateway.connections_rejected,
            "evicted_keys": 0,
            "pubsub_channels": len(subscribed[Topic.CHANNEL]),
            "pubsub_patterns": len(subscribed[Topic.PATTERN]),
            "pubsubshard_channels": len(subscribed[Topic.SHARDED]),
            "raftkv_keyspace_age_in_seconds": gateway.census.age_s,
        },
        "Replication": {
            "role": "master" if gateway.acts_as_master else "slave",
            "connected_slaves": 0,
            "raftkv_state": "unformed" if replica is None else str(replica.raft.role),
        },
        "CPU": {"used_cpu_sys": f"{times.system:.6f}", "used_cpu_user": f"{times.user:.6f}"},
        "Cluster": {"cluster_enabled": int(gateway.is_cluster)},
        "Keyspace": {f"db{number}": tally for number, tally in sorted(gateway.census.tallies.items()) if sees_counts},
    }


def role(gateway: Gateway, session: Session, args: Request) -> list[object]:
    """The replication offset is the index of the last applied log entry."""
    replica = gateway.local.replica
    offset = 0 if replica is None else replica.applied_index
    if gateway.nodes is None or gateway.acts_as_master:
        return [b"master", offset, []]
    leader = gateway.nodes.leader(gateway.options.gid)
    if leader is None:
        return [b"slave", b"", 0, b"connect", -1]
    host, port = leader.endpoint
    return [b"slave", host.encode(), port, b"connected", offset]


def wait(gateway: Gateway, session: Session, args: Request) -> int:
    """Return how many followers are certain to have each acknowledged write: a majority, less the leader."""
    integer(args[1])
    timeout_ms = parse_int(args[2])
    if timeout_ms is None:
        raise Refusal("ERR timeout is not an integer or out of range")
    if timeout_ms < 0:
        raise Refusal("ERR timeout is negative")
    voters = [len(addresses) for addresses in gateway.machine.groups.values()]
    if gateway.local.replica is not None:  # the shard map learns of a membership change later
        voters.append(len(gateway.local.replica.raft.membership.voters))
    return min(voters, default=0) // 2


def config(gateway: Gateway, session: Session, args: Request) -> Any:
    match args[1].upper():
        case b"GET":
            wanted = [Glob(pattern.lower()) for pattern in args[2:]]
            return {name: value for name, value in _settings(gateway).items() if any(g.matches(name) for g in wanted)}
        case b"SET":
            if _set(gateway, args[2:]):
                return _notify_everywhere(gateway, gateway.notifications.flags)
        case b"RESETSTAT":
            gateway.connections_received = gateway.commands_processed = gateway.connections_rejected = 0
    return OK


async def _notify_everywhere(gateway: Gateway, flags: str) -> Status:
    """Pass the flags to all daemons, because a load balancer may send the subscriber to any. Wait for their watches.

    If a watch can't start, its subscribers are closed. The setting applies either way.
    """
    question = [b"config", b"set", flags.encode()]
    while gateway.machine.cluster_version >= SHARED_FLAGS_VERSION:
        are_starting, _ = await gateway.broadcast(question)
        if not any(are_starting[1:]):
            break
        question = [b"config", b"get"]
        await asyncio.sleep(WATCH_POLL_S)
    while gateway.notifications.is_starting:
        await gateway.notifications.start()
    return OK


def answer_here(gateway: Gateway, args: Request) -> bool:
    """Do this daemon's part of a CONFIG SET of `notify-keyspace-events`. Return whether its watch is still starting."""
    if len(args) > 2:
        gateway.notifications.configure(normalised_event_flags(args[2].decode("latin-1")) or "")
    return gateway.notifications.is_starting


def _settings(gateway: Gateway) -> dict[bytes, bytes]:
    return {
        b"save": b"",
        b"appendonly": b"yes",
        b"appendfsync": b"always",
        b"databases": b"%d" % (1 if gateway.is_cluster else DATABASES),
        b"maxclients": b"%d" % gateway.connections_max,
        b"maxmemory": b"0",
        b"maxmemory-policy": b"noeviction",
        b"notify-keyspace-events": gateway.notifications.flags.encode(),
        b"slowlog-log-slower-than": b"%d" % gateway.slow_log.threshold_us,
        b"slowlog-max-len": b"%d" % (gateway.slow_log.records.maxlen or 0),
        b"timeout": b"0",
        b"proto-max-bulk-len": b"%d" % BULK_BYTES_MAX,
        b"cluster-enabled": b"yes" if gateway.is_cluster else b"no",
    }


def _set(gateway: Gateway, words: Request) -> bool:
    """Apply all of these settings, or raise Refusal. Return whether `notify-keyspace-events` is among them.

    Most can only be set to their current value.
    """
    if len(words) % 2:
        raise Refusal(SYNTAX)
    settings = _settings(gateway)
    numbers = {name: int(settings[name]) for name in _RANGES}
    flags: str | None = None
    for name, value in zip(map(bytes.lower, words[::2]), words[1::2], strict=True):
        failed = f"ERR CONFIG SET failed (possibly related to argument '{shown(name)}')"
        if name == b"requirepass":
            raise Refusal(f"{failed} - set a secret with `raftkv-ctl secret default`, then run `raftkv-ctl auth on`")
        if name not in settings:
            raise Refusal(f"ERR Unknown option or number of arguments for CONFIG SET - '{shown(name)}'")
        if name in _RANGES:
            number, (least, most) = parse_int(value), _RANGES[name]
            if number is None or not least <= number <= most:
                raise Refusal(f"{failed} - argument must be between {least} and {most} inclusive")
            numbers[name] = number
        elif name == b"notify-keyspace-events":
            flags = normalised_event_flags(value.decode("latin-1"))
            if flags is None:
                raise Refusal(f"{failed} - Invalid event class character. Use '{KEYSPACE_EVENT_FLAGS}'.")
        elif value.lower() != settings[name]:
            raise Refusal(f"{failed} - in RaftKV it is always '{shown(settings[name])}'")
    gateway.connections_max, threshold_us, records_max = numbers.values()
    gateway.slow_log.threshold_s = float("inf") if threshold_us < 0 else threshold_us / 1e6
    gateway.slow_log.resize(records_max)
    if flags is not None:
        gateway.notifications.configure(flags)
    return flags is not None


def cluster(gateway: Gateway, session: Session, args: Request) -> Any:
    nodes = gateway.nodes
    if nodes is None:
        raise Refusal(NO_CLUSTER)
    match args[1].upper():
        case b"SLOTS":
            return nodes.slots()
        case b"SHARDS":
            return nodes.shards()
        case b"NODES":
            return nodes.lines()
        case b"INFO":
            return nodes.info()
        case b"MYID":
            return nodes.me().id.encode()
    return slot_of(args[2])
