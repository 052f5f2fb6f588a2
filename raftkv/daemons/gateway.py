"""The interface between a daemon and its Redis gateway.

The gateway (`raftkv/redis/`) is a layer above this package, which must never import it. The code that opens a daemon
passes a `GatewayFactory` instead.
"""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple, Protocol

from raftkv.daemons.monitoring.inspection.slow_log import SlowLog
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.server.access.logins import Logins
from raftkv.daemons.shardkv.role import ShardKvRole
from raftkv.daemons.tasks import Tasks
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.replies.inspection import ConnectedClient
from raftkv.protocol.replies.nodes import Origin
from raftkv.protocol.requests.gateway import GatewayRequest
from raftkv.protocol.transport.holdings import Holdings
from raftkv.protocol.transport.strangers import Strangers
from raftkv.storage.store import Store


class GatewayContext(NamedTuple):
    """What a daemon gives its gateway. `holdings` and `strangers` limit Redis and native clients together."""

    options: DaemonOptions
    machine: KvMachine
    store: Store
    logins: Logins
    slow_log: SlowLog
    tasks: Tasks
    rng: random.Random
    pid: int
    holdings: Holdings
    strangers: Strangers | None


class DaemonGateway(Protocol):
    """What a daemon needs of its gateway. `RedisListener` implements it."""

    async def listen(self) -> None:
        """Begin to accept clients. Raise OSError if the address can't be used."""

    def use_role(self, role: ShardKvRole) -> None:
        """Execute commands on this replica where possible. Until this call, all are forwarded."""

    def handle(self, request: GatewayRequest) -> Any:
        """Return the reply to a request from another daemon's gateway."""

    def stop_listening(self) -> None: ...

    async def close(self) -> None:
        """Send the replies that are complete, and close every connection."""

    # ---- on a cluster of nodes

    @property
    def is_able(self) -> bool:
        """Whether it can serve the clients of a node's Redis address."""

    @property
    def has_shared(self) -> bool:
        """Whether it holds sockets that its node has lent."""

    def borrow(self, sockets: Sequence[socket.socket]) -> None:
        """Close the sockets that the node has lent before, and take these instead."""

    def forwarded(self, origin: Origin) -> asyncio.Protocol:
        """Return the protocol for a client that another node forwards."""

    # ---- monitoring

    def clients(self) -> Iterator[ConnectedClient]: ...

    @property
    def blocked_clients(self) -> int:
        """The number of clients that wait in a blocking command."""

    @property
    def oversized_commands(self) -> int:
        """The number of commands that were refused for their size."""


GatewayFactory = Callable[[GatewayContext], DaemonGateway]
