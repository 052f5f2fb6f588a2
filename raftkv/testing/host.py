"""The child process of a test cluster: all daemons on one event loop.

Standard input is a socket to the owner, the process that called `cluster()`. The host sends one line of JSON with the
addresses when the cluster is ready, and one with the result of each reset that the owner requests. Standard error is
the log, whose last line says why the host exited.

The host must never outlive its owner, and it removes the data directory when it exits.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import shutil
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from raftkv.client.admin.controllers import Controllers
from raftkv.client.kv import RaftKV
from raftkv.daemons.daemon import POLL_S, Daemon
from raftkv.daemons.environment import Environment
from raftkv.daemons.gateway import DaemonGateway, GatewayContext
from raftkv.daemons.options import BadOptions, DaemonOptions
from raftkv.daemons.process import garbage
from raftkv.daemons.process.logs import configure_logging, say_last
from raftkv.daemons.shardkv.role import ShardKvRole
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.credentials import ClusterKey, new_secret
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.timeouts import ELECTION_TIMEOUT_MS_MIN
from raftkv.protocol.transport.descriptors import raise_limit
from raftkv.storage.disk import OsDisk
from raftkv.storage.errors import StorageError
from raftkv.storage.rocks.engine import RocksEngine
from raftkv.testing import TIMEOUT_S

if TYPE_CHECKING:
    from raftkv.redis.gateway import Gateway

log = logging.getLogger(__name__)

OWNER_POLL_S = 0.2
WAL_SEGMENT_BYTES = 1 << 20
"""Small, because each daemon fills a segment with zeros before it starts."""
RESET_KEYS_MAX = 5_000
"""Deleting this many keys takes about half as long as starting a new cluster."""
LOCKS_WAIT_S = 0.5
"""How long a reset waits for locks to be released. A transaction holds them briefly after its commit has returned."""
LASTING_FIELDS = ("config_num", "members", "auth", "coordinators", "halt", "restoring")
"""The fields of a daemon's status that a reset can't restore. A backup changes `halt`."""


class Host:
    """The daemons of one test cluster, with their data in `directory`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._daemons: list[Daemon] = []
        self._gateways: list[Gateway] = []
        self._key: ClusterKey | None = None
        self._reserved: list[socket.socket] = []

    async def run(self, owner: int, groups: int, replicas: int, shards: int, redis: bool, auth: bool) -> NoReturn:
        """Start the cluster, and serve until the process `owner` is gone."""
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(self._callback_failed)
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            loop.add_signal_handler(number, self._exit, f"received {number.name}")
        self._watch(owner)
        try:
            requests, replies = await asyncio.open_unix_connection(sock=socket.socket(fileno=0))
            self._directory.mkdir(mode=0o700)
            key_path = self._make_key() if auth else None
            controllers = await self._start(groups, replicas, shards, redis)
            initial = self._lasting_state()
            garbage.keep_what_is_there()
            garbage.GrowthWatch().start()
            gateway = self._daemons[1].options.redis_address
            addresses = {"controllers": controllers, "redis": gateway, "cluster_key": key_path}
            replies.write(json.dumps(addresses).encode() + b"\n")
            async with RaftKV(controllers, timeout_s=TIMEOUT_S, cluster_key=self._key) as kv:
                while await requests.readline():
                    is_reset = self._lasting_state() == initial and await self._reset(kv)
                    replies.write(json.dumps(is_reset).encode() + b"\n")
        except (BadOptions, OSError, RaftKVError, StorageError) as error:
            self._exit(str(error))
        except Exception as error:
            self._callback_failed(loop, {"message": "the host failed", "exception": error})
        self._exit("the test process is gone")

    def _make_key(self) -> str:
        """Generate the cluster key, and return the path of its file."""
        path = self._directory / "cluster.key"
        path.write_text(new_secret() + "\n")
        self._key = ClusterKey.load(path)
        return str(path)

    async def _start(self, groups: int, replicas: int, shards: int, redis: bool) -> tuple[str, ...]:
        """Start all daemons, and wait until every feature works. Return the controllers' addresses."""
        controllers = await self._start_group("controller", 0, 1, shards=shards, auth="on" if self._key else "off")
        controller = self._daemons[0]
        await _until(lambda: bool(controller.store.identity.cluster_id))  # or the others would back off and retry
        members = {
            gid: await self._start_group("shardkv", gid, replicas, redis, controllers=controllers)
            for gid in range(1, groups + 1)
        }
        await self._start_group("coordinator", 1, 1, controllers=controllers)
        async with Controllers(controllers, timeout_s=TIMEOUT_S, cluster_key=self._key) as client:
            await client.join(members)
        await _until(lambda: all(map(_is_ready, self._daemons)) and bool(controller.status()["coordinators"]))
        return controllers

    async def _start_group(
        self, role: str, gid: int, replicas: int, redis: bool = False, **more_options: Any
    ) -> tuple[str, ...]:
        """Start the replicas of one Raft group, and return their addresses."""
        peers = {replica: self._reserve_address() for replica in range(replicas)}
        for replica, address in peers.items():
            options = DaemonOptions(
                role=role,
                gid=gid,
                replica=replica,
                listen=address,
                peers=peers,
                data_dir=str(self._directory / f"{role}-{gid}-{replica}"),
                redis_listen=self._reserve_address() if redis else None,
                # A sole voter can't lose its leadership. Larger groups must tolerate stalls of the shared loop.
                election_timeout_ms=ELECTION_TIMEOUT_MS_MIN * (1 if replicas == 1 else 3),
                wal_segment_bytes=WAL_SEGMENT_BYTES,
                cluster_key=self._key,
                **more_options,
            )
            environment = Environment(OsDisk(), RocksEngine, self._exit, os.getpid(), self._make_gateway)
            self._daemons.append(await Daemon.open(options, environment))
        return tuple(peers.values())

    def _make_gateway(self, context: GatewayContext) -> DaemonGateway:
        from raftkv.redis.listener import RedisListener  # a cluster without Redis starts sooner without it

        listener = RedisListener(context)
        self._gateways.append(listener.gateway)
        return listener

    def _reserve_address(self) -> str:
        """Return a free loopback address. Daemons must know their addresses before they listen.

        On Linux, a bound socket that doesn't listen keeps the kernel from assigning its port to another process, while
        SO_REUSEADDR lets the daemon bind it. Other systems refuse the second bind, so there the port is released.
        """
        reservation = socket.socket()
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{reservation.getsockname()[1]}"
        if sys.platform == "linux":
            self._reserved.append(reservation)
        else:
            reservation.close()
        return address

    def _lasting_state(self) -> list[object]:
        return [status.get(field) for status in map(Daemon.status, self._daemons) for field in LASTING_FIELDS]

    async def _reset(self, kv: RaftKV) -> bool:
        """Reset the gateways, and delete keys and rules. Return False if clients, many keys or errors prevent it."""
        with suppress(TimeoutError, RaftKVError):
            async with asyncio.timeout(LOCKS_WAIT_S):
                await _until(
                    lambda: not (any(map(_is_in_use, self._daemons)) or any(map(_has_waiters, self._gateways)))
                )
            for gateway in self._gateways:
                gateway.reset()
            await asyncio.gather(*(kv.retain(rule.prefix, None, all=not rule.prefix) for rule in await kv.retention()))
            keys = [key async for key, _ in kv.scan(limit=RESET_KEYS_MAX + 1, keys_only=True)]
            if len(keys) <= RESET_KEYS_MAX:
                await asyncio.gather(*map(kv.delete, keys))
                return True
        return False

    def _watch(self, owner: int) -> None:
        """Exit when the owner is gone. End-of-file on the socket isn't enough: the owner's forks keep it open."""
        if os.getppid() != owner:
            self._exit("the test process is gone")
        asyncio.get_running_loop().call_later(OWNER_POLL_S, self._watch, owner)

    def _callback_failed(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Log an unhandled exception. As in a daemon's own process, it is fatal unless it comes from the network."""
        error = context.get("exception")
        log.error("%s", context["message"], exc_info=error)
        if isinstance(error, Exception) and not isinstance(error, OSError):
            self._exit(repr(error))

    def _exit(self, reason: str) -> NoReturn:
        """Log the reason, remove the data and exit, without waiting for the daemons."""
        try:
            say_last(reason)
            for _ in range(3):  # storage threads may still create a file during a pass
                shutil.rmtree(self._directory, ignore_errors=True)
        finally:
            os._exit(1)


def _is_ready(daemon: Daemon) -> bool:
    """Whether a daemon is at the latest cluster version, knows the shard map, and passes its readiness checks."""
    status = daemon.status()
    return bool(status["level"] == PRESENT.highest and status["config_num"] and not status["not_ready"])


def _is_in_use(daemon: Daemon) -> bool:
    """Whether a client holds a transaction's lock, or waits for something that the next test may provide.

    Closing its connection wouldn't help, because it would reconnect. A new cluster has other addresses.
    """
    return isinstance(daemon.role, ShardKvRole) and bool(daemon.status()["locks"] or daemon.role.watches.lock_queues)


def _has_waiters(gateway: Gateway) -> bool:
    """Like `_is_in_use`, for Redis clients that are blocked, paused or subscribed."""
    return bool(gateway.pause.waiting) or any(each.is_blocked or each.subscriber for each in gateway.sessions)


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - rare, and short
        await asyncio.sleep(POLL_S)


def main() -> None:
    """Run the cluster that the JSON object in the first argument describes."""
    arguments = json.loads(sys.argv[1])
    configure_logging("warning", "text")
    raise_limit()
    garbage.collect_rarely()
    asyncio.run(Host(Path(arguments.pop("directory"))).run(**arguments))


if __name__ == "__main__":
    main()
