"""A node's validated options, and the options of the daemons that it runs."""

from __future__ import annotations

from dataclasses import dataclass, replace

from raftkv.daemons.options import BadOptions, DaemonOptions
from raftkv.machines.placement import canonical, is_local
from raftkv.machines.rules import is_address
from raftkv.protocol.addresses import format_address, is_any_host, parse_address
from raftkv.protocol.node_records import (
    CONTROLLER,
    METRICS_PORT,
    NODE_PORTS,
    REDIS_PORT,
    SHARDKV,
    Assignment,
    slot_address,
)
from raftkv.protocol.replies.nodes import Supervision
from raftkv.storage.disk import join


@dataclass(frozen=True, slots=True)
class NodeOptions:
    """`shared` has the options that all daemons inherit. Its addresses and `data_dir` are the node's own.

    `replicas_max` is 0 if there is no limit.
    """

    shared: DaemonOptions
    join: tuple[str, ...]
    replicas_max: int = 0
    replaces_previous: bool = False

    def __post_init__(self) -> None:
        host, port = parse_address(self.address)
        if is_any_host(host):
            raise BadOptions(f"other nodes can't reach this one at {self.address}; add --advertise HOST:{port}")
        if port != parse_address(self.shared.listen)[1]:
            raise BadOptions("--advertise must have the same port as --listen")
        if port + NODE_PORTS > 65_536:
            raise BadOptions(f"a node uses {NODE_PORTS} ports, so its first one must be at most {65_536 - NODE_PORTS}")
        if not self.join:
            raise BadOptions("--join is empty; list the first three nodes, the same on every machine")
        for address in (self.address, *self.join):
            if not is_address(address) or is_any_host(parse_address(address)[0]):
                raise BadOptions(f"{address!r} is not the address of a machine; use its IP address or DNS name")
        for address in filter(None, (self.shared.listen, self.shared.metrics_listen, self.shared.redis_listen)):
            try:
                parse_address(address)[0].encode("idna")
            except UnicodeError:
                raise BadOptions(f"{address!r} has an invalid host name") from None
        for name, other in (
            ("--metrics-listen", self.shared.metrics_listen),
            ("--redis-listen", self.shared.redis_listen),
        ):
            if other is not None and port <= parse_address(other)[1] < port + NODE_PORTS:
                raise BadOptions(f"{name} must not use one of the node's own ports, {self.ports}")

    @property
    def address(self) -> str:
        return self.shared.address

    @property
    def is_seed(self) -> bool:
        return canonical(self.address) in map(canonical, self.join)

    @property
    def name(self) -> str:
        return f"node {self.address}"

    @property
    def ports(self) -> str:
        _, port = parse_address(self.address)
        return f"{port}-{port + NODE_PORTS - 1}"

    def metrics_address(self, assignment: Assignment) -> str | None:
        """Return where a daemon serves its metrics."""
        return self._slot_listener(self.shared.metrics_listen, assignment, METRICS_PORT)

    def of_daemon(
        self, assignment: Assignment, cluster_id: bytes, controllers: tuple[str, ...], shards: int
    ) -> DaemonOptions:
        """Return the options of an assignment's daemon. Raise BadOptions."""
        shared, (role, gid) = self.shared, assignment.group
        redis = shared.redis_listen if role == SHARDKV else None
        return replace(
            shared,
            role=role,
            gid=gid,
            replica=assignment.replica,
            listen=slot_address(shared.listen, assignment.slot),
            advertise=None,
            peers=dict(assignment.peers),
            data_dir=join(shared.data_dir, assignment.directory),
            controllers=() if role == CONTROLLER else controllers,
            shards=shards or shared.shards,
            auth=shared.auth if role == CONTROLLER else "off",
            metrics_listen=self.metrics_address(assignment),
            redis_listen=self._slot_listener(redis, assignment, REDIS_PORT),
            supervision=Supervision(assignment.node, self.join, cluster_id, assignment.is_initial, shared.exposed),
        )

    def _slot_listener(self, common: str | None, assignment: Assignment, kind: int) -> str | None:
        """A daemon listens on the host of the `common` address, unless nodes on loopback addresses would collide."""
        if common is None:
            return None
        host, port = parse_address(self.shared.listen)
        if is_any_host(host) or not is_local([self.shared.listen]):
            host, _ = parse_address(common)
        return slot_address(format_address(host, port), assignment.slot, kind)
