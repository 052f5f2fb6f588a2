"""What a daemon gets from the code that runs it: `process/main.py`, a test cluster, or the simulator."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from raftkv.daemons.failpoints import Failpoints
from raftkv.daemons.gateway import GatewayFactory
from raftkv.daemons.monitoring.inspection.traces import Clock
from raftkv.daemons.server.client_connection import ClientConnection, MakeClient
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.cluster_versions import PRESENT, Release
from raftkv.protocol.transport.strangers import Strangers
from raftkv.storage.disk import Disk
from raftkv.storage.engine import EngineFactory


class Environment(NamedTuple):
    """The process around a daemon. Sockets and timers aren't listed, because they come from the running event loop."""

    disk: Disk
    engine_factory: EngineFactory
    fatal: Callable[[str], None]
    """Ends the process, and must not return. The text is a `ForGood` if a restart won't help."""
    pid: int = 0
    make_gateway: GatewayFactory | None = None
    """Required with `--redis-listen`, and not called without it."""
    make_client: MakeClient = ClientConnection
    """With `--metrics-listen`, this creates connections that time their requests."""
    open_read_only: EngineFactory | None = None
    """See `Store.open`."""
    clock: Clock | None = None
    """Times requests more finely than the event loop does. The simulator has none."""
    strangers: Strangers | None = None
    """Limits unauthenticated connections. It measures CPU time, so the simulator has none."""


class Variant(NamedTuple):
    """What the simulator and tests substitute. The defaults are those of production."""

    release: Release = PRESENT
    make_kv: Callable[[int], KvMachine] = KvMachine
    """Creates the state machine for a gid. With `release`, it makes a daemon behave like one of another release."""
    failpoints: Failpoints | None = None
    probes_lag: bool = True
    """False where nothing asks for readiness, so that groups are also simulated without the probe's steady reads."""


PRODUCTION = Variant()
