"""Daemon options. They are validated here, so that other modules can rely on them."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftkv.machines.slots import SLOTS
from raftkv.protocol.addresses import format_address, is_any_host, parse_address
from raftkv.protocol.errors import BadRequest
from raftkv.protocol.limits import WATCH_HISTORY_BYTES_DEFAULT, WATCH_HISTORY_BYTES_MIN
from raftkv.protocol.node_records import GroupId
from raftkv.protocol.timeouts import (
    ELECTION_TIMEOUT_MS_DEFAULT,
    ELECTION_TIMEOUT_MS_MAX,
    ELECTION_TIMEOUT_MS_MIN,
    REDIS_S_DEFAULT,
    REDIS_S_MAX,
)
from raftkv.raft.config import LEASE_MS_MAX
from raftkv.storage.wal.log import SEGMENT_BYTES

if TYPE_CHECKING:
    import ssl

    from raftkv.protocol.credentials import ClusterKey
    from raftkv.protocol.replies.nodes import Supervision
    from raftkv.protocol.security.certificates import Expiry
    from raftkv.protocol.tls import Tls

SNAPSHOT_BYTES_DEFAULT = 16 * 1024 * 1024
SNAPSHOT_ENTRIES_DEFAULT = 10_000
"""How many entries the log gathers before the engine is flushed, which bounds what a restart replays.

Small entries take their time, too: 10,000 of one command took a group on two busy cores 3 s, and 15,000 took 6 s. The
bound on bytes alone would let far more of them gather: 44,000 entries of a coordinator have 4 MiB.
"""
CACHE_BYTES_DEFAULT = 128 * 1024 * 1024
MOVE_BYTES_PER_S_DEFAULT = 64 * 1024 * 1024
SNAPSHOT_BYTES_PER_S_DEFAULT = 64 * 1024 * 1024
"""About half of what a cheap disk reads."""
SNAPSHOT_BYTES_PER_S_MIN = 1024 * 1024
"""With less, the leader would take a part of a snapshot for lost, and send it again, while it is still on its way."""
SCRUB_INTERVAL_S_DEFAULT = 24 * 3600.0
SCRUB_BYTES_PER_S_DEFAULT = 8 * 1024 * 1024
SLOW_THRESHOLD_S_DEFAULT = 0.1
ELECTION_TIMEOUT_MS_FOR_LEASES = LEASE_MS_MAX * 4 // 3
"""With at least this election timeout, a follower refuses votes for as long as any leader's lease lasts."""
HEARTBEAT_MS_DEFAULT = 100
HEARTBEAT_MS_MIN, HEARTBEAT_MS_MAX = 10, LEASE_MS_MAX * 2 // 3
"""A heartbeat renews a lease before it expires."""
HEARTBEATS_PER_TIMEOUT_MIN = 5
ZONE_CHARS_MAX = 63
"""As for a Kubernetes label, such as topology.kubernetes.io/zone."""
KEYSPACE_EVENT_FLAGS = "Ag$lshzxeKEtmdn"
"""The flags of Redis 7.0's `notify-keyspace-events`."""
_EVENT_CLASSES = "g$lshzxetd"
"""The flags that "A" stands for."""


class BadOptions(ValueError):
    """An option is wrong, or contradicts another; the text is one line for a person."""


@dataclass(frozen=True, slots=True)
class DaemonOptions:
    """Options of one replica.

    - `peers` maps the id of every replica of the group, this one's included, to its HOST:PORT.
    - `snapshot_bytes` and `snapshot_entries` bound the log since the last flush of the engine, and so also what a
      restart replays.
    - `snapshot_bytes_per_s` bounds how fast the leader sends a snapshot to one follower.
    - A follower campaigns after one to two times `election_timeout_ms` without a leader. `heartbeat_interval_ms` is
      None for the default, which depends on the election timeout.
    - `cache_bytes` is the size of the engine's block cache, `wal_segment_bytes` that of one file of the log.
    - With `redis_listen` the replica serves Redis clients, too. If `redis_mode` is 'cluster', it sends them to the
      leaders of their keys. `notify_keyspace_events` is the initial value of that Redis setting. If `redis_errors` is
      'reconnect', the cluster's failures look like a restart of Redis to all clients. A command that hasn't entered a
      log within `redis_timeout_s` fails.
    - `move_bytes_per_s` bounds how fast the group copies shards that move to it.
    - `watch_history_bytes` bounds the memory in which the replica keeps recent changes for watchers.
    - With `tls` every connection is encrypted.
    - `tls_mode` is a step towards that: "accept" also accepts plain connections and dials without TLS, "dial" also
      accepts them and dials with TLS. With `tls_clients` "optional", a client may present a secret instead of a
      certificate.
    - With `cluster_key` the daemon proves to others that it belongs to the cluster. With `auth` "on", controllers
      create a new cluster with authentication on. `audit_log` is the file for audit records.
    - `exposed` are the listeners beyond loopback, which the process determines when it starts. With `insecure` they
      need neither TLS nor authentication.
    - Requests and log writes that take `slow_threshold_s` or longer are recorded as slow.
    - With `accept_log_tail` a replica whose log is doubtful votes like any other.
    - `zone` names the machine's failure domain. The daemon only reports it.
    - `supervision` is set if a node runs the daemon.
    - `code` says whether the daemon's code is compiled or interpreted, for the log and the status.
    """

    role: str
    replica: int
    listen: str
    peers: dict[int, str]
    data_dir: str
    gid: int = 0
    advertise: str | None = None
    zone: str | None = None
    metrics_listen: str | None = None
    redis_listen: str | None = None
    redis_mode: str = "plain"
    controllers: tuple[str, ...] = ()
    shards: int = 10
    snapshot_entries: int = SNAPSHOT_ENTRIES_DEFAULT
    snapshot_bytes: int = SNAPSHOT_BYTES_DEFAULT
    snapshot_bytes_per_s: int = SNAPSHOT_BYTES_PER_S_DEFAULT
    reads: str = "readindex"
    cache_bytes: int = CACHE_BYTES_DEFAULT
    wal_segment_bytes: int = SEGMENT_BYTES
    move_bytes_per_s: int = MOVE_BYTES_PER_S_DEFAULT
    log_level: str = "info"
    log_format: str = "text"
    tls: Tls | None = None
    code: str = ""
    election_timeout_ms: int = ELECTION_TIMEOUT_MS_DEFAULT
    heartbeat_interval_ms: int | None = None
    tls_mode: str = "require"
    tls_clients: str = "require"
    cluster_key: ClusterKey | None = None
    auth: str = "off"
    exposed: tuple[str, ...] = ()
    insecure: bool = False
    audit_log: str | None = None
    watch_history_bytes: int = WATCH_HISTORY_BYTES_DEFAULT
    notify_keyspace_events: str | None = None
    redis_errors: str = "detailed"
    redis_timeout_s: float = REDIS_S_DEFAULT
    slow_threshold_s: float = SLOW_THRESHOLD_S_DEFAULT
    accept_log_tail: bool = False
    scrub_interval_s: float = SCRUB_INTERVAL_S_DEFAULT
    scrub_bytes_per_s: int = SCRUB_BYTES_PER_S_DEFAULT
    supervision: Supervision | None = None

    def __post_init__(self) -> None:
        if self.role not in ("controller", "shardkv", "coordinator"):
            raise BadOptions(f"unknown role {self.role!r}")
        if not self.data_dir:
            raise BadOptions("--data-dir is empty; specify a directory that only this replica uses")
        if self.replica < 0:
            raise BadOptions(f"--id must not be negative, not {self.replica}")
        if self.replica not in self.peers:
            ids = ", ".join(str(peer) for peer in sorted(self.peers)) or "none"
            raise BadOptions(f"--id {self.replica} is not in --peers (which lists {ids})")
        if len(set(self.peers.values())) != len(self.peers):
            raise BadOptions("two of the --peers have the same address")
        for name, address in [("--listen", self.listen), *[("--peers", a) for a in self.peers.values()]]:
            _check_address(address, name)
        for address in self.controllers:
            _check_address(address, "--controllers")
        if self.advertise is not None:
            _check_address(self.advertise, "--advertise")
        if self.zone and (len(self.zone) > ZONE_CHARS_MAX or not re.fullmatch(r"[A-Za-z0-9][\w.-]*", self.zone, re.A)):
            raise BadOptions(
                f"--zone takes up to {ZONE_CHARS_MAX} letters, digits, '.', '_' and '-', and starts with a letter or "
                f"digit, as in eu-west-1a; not {self.zone!r}"
            )
        if self.metrics_listen is not None:
            _check_address(self.metrics_listen, "--metrics-listen")
            if self.metrics_listen == self.listen:
                raise BadOptions("--metrics-listen is the same address as --listen; choose another port")
        if self.redis_listen is not None:
            _check_address(self.redis_listen, "--redis-listen")
            if self.redis_listen in (self.listen, self.metrics_listen):
                raise BadOptions("--redis-listen is the same address as another listener's; choose another port")
        if self.redis_mode not in ("plain", "cluster"):
            raise BadOptions(f"--redis-mode must be plain or cluster, not {self.redis_mode!r}")
        if self.redis_errors not in ("detailed", "reconnect"):
            raise BadOptions(f"--redis-errors must be detailed or reconnect, not {self.redis_errors!r}")
        if normalised_event_flags(self.notify_keyspace_events or "") is None:
            raise BadOptions(
                f"--notify-keyspace-events takes the flags {KEYSPACE_EVENT_FLAGS}, as in KEA or Ex, "
                f"not {self.notify_keyspace_events!r}"
            )
        if self.role != "controller":
            if self.gid <= 0:
                raise BadOptions(f"--gid must be at least 1, not {self.gid}")
            if not self.controllers:
                raise BadOptions(f"a {self.role} needs --controllers HOST:PORT,…")
        if not 1 <= self.shards <= SLOTS:
            raise BadOptions(f"--shards must be from 1 to {SLOTS}, not {self.shards}")
        if self.snapshot_entries < 1 or self.snapshot_bytes < 1:
            raise BadOptions("--snapshot-entries and --snapshot-bytes must be at least 1")
        if self.snapshot_bytes_per_s < SNAPSHOT_BYTES_PER_S_MIN:
            raise BadOptions(f"--snapshot-bytes-per-s must be at least {SNAPSHOT_BYTES_PER_S_MIN}")
        if self.scrub_interval_s < 1 or self.scrub_bytes_per_s < 1:
            raise BadOptions("--scrub-interval must be at least 1s, and --scrub-bytes-per-s at least 1")
        if self.move_bytes_per_s < 1:
            raise BadOptions("--move-bytes-per-s must be at least 1")
        if self.watch_history_bytes < WATCH_HISTORY_BYTES_MIN:
            raise BadOptions(f"--watch-history-bytes must be at least {WATCH_HISTORY_BYTES_MIN}")
        if self.reads not in ("readindex", "lease"):
            raise BadOptions(f"--reads must be readindex or lease, not {self.reads!r}")
        self._check_timing()
        self._check_security()

    def _check_security(self) -> None:
        if self.tls is None and (self.tls_mode, self.tls_clients) != ("require", "require"):
            raise BadOptions("--tls-mode and --tls-clients need --tls-cert, --tls-key and --tls-ca")
        if self.cluster_key is None and self.auth == "on":
            raise BadOptions("--auth on needs --cluster-key; `raftkv secure` generates a key")
        if self.cluster_key is None and self.tls_clients == "optional":
            raise BadOptions("--tls-clients optional needs --cluster-key and users, or anyone could connect")

    def _check_timing(self) -> None:
        timeout_ms, heartbeat_ms = self.election_timeout_ms, self.heartbeat_ms
        _check_duration("--election-timeout", timeout_ms, ELECTION_TIMEOUT_MS_MIN, ELECTION_TIMEOUT_MS_MAX)
        _check_duration("--heartbeat-interval", heartbeat_ms, HEARTBEAT_MS_MIN, HEARTBEAT_MS_MAX)
        if not REDIS_S_DEFAULT <= self.redis_timeout_s <= REDIS_S_MAX:
            raise BadOptions(
                f"--redis-timeout must be from {REDIS_S_DEFAULT:g}s to {REDIS_S_MAX:g}s, not {self.redis_timeout_s:g}s"
            )
        if timeout_ms < HEARTBEATS_PER_TIMEOUT_MIN * heartbeat_ms:
            raise BadOptions(
                f"--election-timeout ({timeout_ms}ms) must be at least {HEARTBEATS_PER_TIMEOUT_MIN} times "
                f"--heartbeat-interval ({heartbeat_ms}ms), or a few late heartbeats would cause an election"
            )
        if self.reads == "lease" and self.breaks_leases:
            raise BadOptions(
                f"--reads lease needs an --election-timeout of at least {ELECTION_TIMEOUT_MS_FOR_LEASES}ms, not "
                f"{timeout_ms}ms, or a new leader could be elected while the old one still holds its lease"
            )

    @property
    def heartbeat_ms(self) -> int:
        if self.heartbeat_interval_ms is not None:
            return self.heartbeat_interval_ms
        return min(HEARTBEAT_MS_DEFAULT, self.election_timeout_ms // HEARTBEATS_PER_TIMEOUT_MIN)

    @property
    def breaks_leases(self) -> bool:
        """Whether this replica may vote for a new leader while the old one still holds a lease."""
        return self.election_timeout_ms < ELECTION_TIMEOUT_MS_FOR_LEASES

    @property
    def address(self) -> str:
        """The address at which clients reach this replica."""
        return self.advertise or self.peers[self.replica]

    @property
    def redis_address(self) -> str | None:
        """The address at which Redis clients reach this replica; None if it serves none.

        If the replica listens for them on all interfaces, the host is that of `address`.
        """
        if self.redis_listen is None:
            return None
        host, port = parse_address(self.redis_listen)
        return format_address(parse_address(self.address)[0] if is_any_host(host) else host, port)

    @property
    def certificate_expiry(self) -> Expiry | None:
        return self.tls.expiry if self.tls is not None else None

    @property
    def client_ssl(self) -> ssl.SSLContext | None:
        """The TLS context for connections that this replica opens; None without TLS."""
        return self.tls.client if self.tls is not None and self.tls_mode != "accept" else None

    @property
    def server_ssl(self) -> ssl.SSLContext | None:
        return self.tls.server if self.tls is not None else None

    @property
    def accepts_plain(self) -> bool:
        """Whether a daemon with TLS also serves connections without it."""
        return self.tls_mode != "require"

    @property
    def needs_secret_or_certificate(self) -> bool:
        """Whether a client without a certificate must log in, even while authentication is off."""
        return self.tls_clients == "optional" and self.tls_mode == "require"

    @property
    def name(self) -> str:
        """The name of this replica in messages for people, such as "replica 2 of group 1" or "controller 0"."""
        return f"replica {self.replica} of {self.group}" if self.group.is_numbered else f"{self.role} {self.replica}"

    @property
    def group(self) -> GroupId:
        return GroupId(self.role, self.gid)

    def replica_name(self, replica: int) -> str:
        """The short name that operators use for a replica of this group: 1/2 (group 1, replica 2) or controller/0."""
        return f"{self.group.label}/{replica}"


def _check_duration(option: str, value_ms: int, min_ms: int, max_ms: int) -> None:
    if not min_ms <= value_ms <= max_ms:
        hint = "; a number without a unit means seconds" if min_ms <= value_ms / 1000 <= max_ms else ""
        raise BadOptions(f"{option} must be from {min_ms}ms to {max_ms}ms, not {value_ms}ms{hint}")


def normalised_event_flags(flags: str) -> str | None:
    """Return a value of `notify-keyspace-events` as Redis 7.0's CONFIG GET shows it; None if it is invalid."""
    given = set(flags)
    if not given.issubset(KEYSPACE_EVENT_FLAGS):
        return None
    if "A" in given or given.issuperset(_EVENT_CLASSES):
        return "A" + "".join(flag for flag in "KEm" if flag in given)
    return "".join(flag for flag in _EVENT_CLASSES + "nKEm" if flag in given)


def _check_address(address: str, option: str) -> None:
    try:
        parse_address(address)
    except BadRequest as error:
        raise BadOptions(f"{option}: {error}") from None
