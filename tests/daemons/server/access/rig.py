"""A simulated cluster whose daemons have a cluster key, and clients that send raw requests and frames to it."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections.abc import Coroutine
from typing import Any, TypeVar

import msgpack

from raftkv.client.admin.controllers import Controllers
from raftkv.client.kv import RaftKV
from raftkv.daemons.daemon import Daemon
from raftkv.machines.txids import make_txid
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.credentials import ClusterKey, Credentials, Password
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.frames import encode_frame
from raftkv.protocol.messages import KIND_REFUSED, Hello, Verb, decode_refused
from raftkv.protocol.transport.channel import Channel
from raftkv.protocol.transport.connection import Connection
from raftkv.sim.cluster import Group
from raftkv.sim.probes import listening
from raftkv.sim.process import DaemonProcess
from tests.acceptance.kv_rig import Rig
from tests.wire import ReadOp

T = TypeVar("T")
Request = tuple[int, list[Any]]

KEY = ClusterKey([b"k" * 32])
OTHER_KEY = ClusterKey([b"o" * 32])
SETTLE_S = 0.05


class Wire:
    """A connection on which the test writes the frames. `frames` are those that it has received."""

    def __init__(self, rig: SecureRig, process: DaemonProcess) -> None:
        self.frames: list[list[Any]] = []
        self._rig = rig
        rig.do(self._connect(process.options.address))

    async def _connect(self, address: str) -> None:
        self._connection = Connection(lambda _, frame: self.frames.append(frame), lambda *_: None)
        await asyncio.get_running_loop().create_connection(lambda: self._connection, *parse_address(address))

    def send(self, *frames: list[Any] | bytes) -> list[list[Any]]:
        """Send the frames in one segment, and return those that arrive shortly afterwards."""

        async def send() -> None:
            self._connection.send(
                b"".join(each if type(each) is bytes else encode_frame(list(each)) for each in frames)
            )
            await asyncio.sleep(SETTLE_S)

        before = len(self.frames)
        self._rig.do(send())
        return self.frames[before:]

    @property
    def refusal(self) -> RaftKVError | None:
        """The error with which the server has closed the connection."""
        return decode_refused(self.frames[-1]) if self.frames and self.frames[-1][0] == KIND_REFUSED else None


class SecureRig(Rig):
    """One group with the only shard, and controllers that were started with `--auth`. `admin` has the cluster key."""

    def __init__(self, auth: str = "on", *, servers: int = 3, key: ClusterKey | None = KEY, **plan: Any) -> None:
        self._auth, self._key = auth, key
        super().__init__(servers, 0, shards=1, **plan)

    def _start(self, join: bool) -> None:
        self.logged: list[logging.LogRecord] = []
        self._context.enter_context(listening(self._probes, self.logged.append, logging.DEBUG))
        self._clerk = self.clerk()
        self.admin = self.controllers_as(self._key)
        for process in self.cluster.daemons:
            auth = self._auth if process.options.role == "controller" else "off"
            process.options = dataclasses.replace(process.options, cluster_key=self._key, auth=auth)
            process.start()
        if self.cluster.serving_groups and join:
            self.do(self.admin.join({1: list(self.group.addresses.values())}))
            self.do(self.kv_as(self._key).get(b"k"))
        self.wait_ready()

    def wait_ready(self) -> None:
        def is_ready(process: DaemonProcess) -> bool:
            return process.started and daemon_of(process).logins.current.is_set()

        groups, daemons = self.cluster.groups, self.cluster.daemons
        self.wait_until(lambda: all(map(is_ready, daemons)) and all(map(Group.leader, groups)), "ready daemons")

    @property
    def controllers(self) -> Group:
        return self.cluster.groups[0]

    def follower(self, group: Group) -> DaemonProcess:
        return next(process for process in group.processes if process is not self.leader(group))

    def restart_with(self, process: DaemonProcess, **options: Any) -> None:
        self.end(process, "lose_power")
        process.options = dataclasses.replace(process.options, **options)
        process.start()
        self.wait_until(lambda: process.started or not process.running, "start")

    @property
    def log(self) -> str:
        return "\n".join(record.getMessage() for record in self.logged)

    def audited(self) -> list[dict[str, Any]]:
        """Return the audit records, and clear the log."""
        records = [vars(record)["audit"] for record in self.logged if record.name == "raftkv.audit"]
        self.logged.clear()
        return records

    # ---- clients

    def do(self, work: Coroutine[Any, Any, T]) -> T:
        return self._clerk.do(work)

    def controllers_as(self, who: Credentials | None, **options: Any) -> Controllers:
        options = {"controllers": self.cluster.controllers, "rng": self._clerk.rng, **options}
        return Controllers(**options, **_arguments(who))

    def kv_as(self, who: Credentials | None) -> RaftKV:
        return RaftKV(self.cluster.controllers, rng=self._clerk.rng, **_arguments(who))

    def user(self, name: str, permissions: str = "", prefix: bytes = b"") -> Password:
        secret = self.do(self.admin.new_secret(name)).secret
        if permissions:
            self.do(self.admin.allow(name, permissions, prefix, all=not prefix))
        return Password(name, secret)

    def turn_on(self) -> None:
        self.user("root", "admin")
        self.do(self.admin.set_auth("on"))

    def open(self, process: DaemonProcess, who: Credentials | None = None, **hello: Any) -> Channel:
        return self.do(Channel.open(process.options.address, Hello(credentials=who, **hello)))

    def ask(self, channel: Channel, request: Request) -> Any:
        """Return the reply, or the error."""
        try:
            return self.do(channel.request(*request, timeout_s=5))
        except RaftKVError as error:
            return error

    def txid(self) -> bytes:
        return make_txid(self._cluster_time_ms, self.rng.randbytes(8))

    def command(self, number: int, *fields: Any, shard: int = 0) -> bytes:
        """Return the first command of a new session."""
        return packed(number, shard, self.rng.randbytes(16), 1, 1, self._cluster_time_ms, *fields)

    def write(self, number: int, *fields: Any) -> Request:
        return Verb.WRITE, [1, self.command(number, *fields)]

    def control(self, number: int, *fields: Any) -> Request:
        return Verb.CONTROL, [self.command(number, *fields, shard=-1)]

    @property
    def _cluster_time_ms(self) -> int:
        return daemon_of(self.leader(self.controllers)).machine.cluster_time_ms


def packed(*command: Any) -> bytes:
    encoded: bytes = msgpack.packb(command)
    return encoded


def read(operation: ReadOp, *fields: Any, flags: int = 0) -> Request:
    return Verb.READ, [1, flags, operation, 0, *fields]


def txn(*command: Any) -> Request:
    return Verb.TXN, [1, packed(*command)]


def relayed(request: Request) -> Request:
    return Verb.RELAY, [request[0], *request[1]]


def daemon_of(process: DaemonProcess) -> Daemon:
    assert process.daemon is not None
    return process.daemon


def _arguments(who: Credentials | None) -> dict[str, Any]:
    return {"user": who.user, "password": who.secret.decode()} if isinstance(who, Password) else {"cluster_key": who}
