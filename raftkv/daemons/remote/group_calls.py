"""Sends requests to the current leader of another group.

There is one persistent connection per replica. A request tries every replica once directly and once as a relay. A
request that the leader has rejected is not retried. If the group has no leader or doesn't respond, the error says so,
and the status output shows that text.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.server.access.node import node_key
from raftkv.protocol.credentials import ClusterKey
from raftkv.protocol.errors import (
    Busy,
    ConnectFailed,
    ConnectionLost,
    HandshakeRefused,
    NoAnswer,
    NotAuthenticated,
    NotLeader,
    OutcomeUnknown,
    RaftKVError,
    TlsRefused,
    Unavailable,
    WrongPeer,
)
from raftkv.protocol.limits import MEMBERS_MAX
from raftkv.protocol.messages import Hello
from raftkv.protocol.node_records import GroupId
from raftkv.protocol.replies.nodes import NOT_INITIALIZED
from raftkv.protocol.request_codec import encode, in_relay
from raftkv.protocol.requests.base import Request
from raftkv.protocol.timeouts import ANSWER_S
from raftkv.protocol.transport.channel import Channel
from raftkv.storage.store import Store

if TYPE_CHECKING:
    import ssl

LOOK_S = 2.0
"""How often a leader that can't be reached is dialled again, while another replica passes questions on to it."""

_ASK_ANOTHER = (Unavailable, ConnectionLost, HandshakeRefused, OutcomeUnknown, NotLeader)
"""Errors after which another replica may have the answer."""


class Relayed(NamedTuple):
    """The way to a leader that can't be reached from here: the replica at address `by` passes questions on to it.

    `leader` is the leader's own address, which is dialled again at `look_at_s` (loop time).
    """

    by: str
    leader: str
    look_at_s: float


@dataclass(slots=True)
class _Dialling:
    """Shared by the `requests` that wait for a connection to one address. `error` is that of the last failed dial."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    requests: int = 0
    failures: int = 0
    error: RaftKVError | None = None


def named_client(options: DaemonOptions, store: Store, key: ClusterKey | None = None) -> Callable[[], Hello]:
    """Return a function that makes this daemon's hello for requests to other daemons.

    `key` must be `Logins.forwarding_key` if the requests are those of users.
    """
    credentials = key or node_key(options, store)

    def hello() -> Hello:
        return Hello(
            cluster_id=store.identity.cluster_id,
            role=options.role,
            gid=options.gid,
            replica=options.replica,
            cluster_version=store.cluster_version.number,
            highest=store.release.highest,
            release=store.release.name,
            address=options.address,
            credentials=credentials,
        )

    return hello


class GroupCalls:
    """Asks the leaders of other groups, all of the same `role`, and keeps the connections to them.

    `hello()` makes the first message of each connection, which says who asks.
    """

    def __init__(self, hello: Callable[[], Hello], role: str = "shardkv", *, ssl: ssl.SSLContext | None = None) -> None:
        self._hello = hello
        self._role = role
        self._ssl = ssl
        self._channels: dict[str, Channel] = {}
        self._dialling: dict[str, _Dialling] = {}
        self._leaders: dict[int, str] = {}
        self._silent: dict[int, str] = {}
        """The former leader of each group that last left a `send` unanswered. It is asked last."""
        self._relays: dict[int, Relayed] = {}
        """The way to each leader that can't be reached from here, by gid."""
        self._looking: dict[asyncio.Task[None], None] = {}
        self._cluster_version = 0
        """The cluster version in the hellos of the open connections. When the group's changes, they are reopened."""
        self._generation = 0
        """Counts the calls of `close`. A dial that began before the last one may have sent an outdated version."""

    def send(
        self, gid: int, request: Request, config_num: int, deliver: Callable[[Any], None], timeout_s: float = ANSWER_S
    ) -> bool:
        """Send a request to the known leader of a group, once and without a task. Return False if `ask` is needed.

        `deliver` gets the answer or a RaftKVError.
        """
        channel = self._channels.get(self._leaders.get(gid, ""))
        if channel is None or not channel.is_writable or gid in self._relays or channel.server_hello.gid != gid:
            return False
        verb, body = encode(request, config_num)
        channel.send(verb, body, timeout_s, partial(self._sent, gid, channel, channel.replies_received, deliver))
        return True

    def _sent(self, gid: int, channel: Channel, heard: int, deliver: Callable[[Any], None], answer: Any) -> None:
        if type(answer) is not list and isinstance(answer, _ASK_ANOTHER):
            _abort_if_unresponsive(channel, heard, answer)
            if isinstance(answer, NoAnswer):
                self._silent[gid] = channel.address
            if self._leaders.get(gid) == channel.address:
                del self._leaders[gid]
        deliver(answer)

    async def ask(
        self, gid: int, addresses: Sequence[str], request: Request, config_num: int = -1, timeout_s: float = ANSWER_S
    ) -> Any:
        """Return the answer of the leader of group `gid` (0: the controllers), whose replicas are at `addresses`.

        The question must do no harm if it arrives twice. Raise what the leader refuses it with, or Unavailable if no
        replica leads or none answers. Each replica has `timeout_s`.
        """
        verb, body = encode(request, config_num)
        hello = self._hello()
        if hello.cluster_version != self._cluster_version:
            self.close()
            self._cluster_version = hello.cluster_version
        relayed = self._relays.get(gid)
        if relayed is not None:
            with contextlib.suppress(*_ASK_ANOTHER):
                return await self._by_relay(gid, self._look_for_leader(gid, relayed), verb, body, timeout_s)
        tried: dict[str, RaftKVError] = {}
        may_relay: set[str] = set()
        queue = sorted(addresses, key=lambda address: address == self._silent.get(gid))
        if gid in self._leaders:
            queue.insert(0, self._leaders[gid])
        while queue:
            address = queue.pop(0)
            if address in tried and address not in may_relay:
                continue
            is_first_try = address not in tried
            may_relay.discard(address)
            try:
                channel = await self._channel(address, gid)
                answer = await self._request(channel, verb, body, timeout_s)
            except NotLeader as error:
                tried[address] = error
                leader = error.leader_address
                if leader is not None and isinstance(tried.get(leader), (ConnectFailed, ConnectionLost)):
                    relayed = Relayed(address, leader, asyncio.get_running_loop().time() + LOOK_S)
                    try:
                        return await self._by_relay(gid, relayed, verb, body, timeout_s)
                    except _ASK_ANOTHER as refusal:
                        tried[address] = refusal
                elif leader is not None and len(tried) <= MEMBERS_MAX:  # the leader's address need not be in the map
                    queue.insert(0, leader)
                    if is_first_try and leader not in tried:  # this one may be the only replica that can reach it
                        may_relay.add(address)
                        queue.append(address)
            except _ASK_ANOTHER as failure:
                tried[address] = failure
            except RaftKVError:
                self._leaders[gid] = address
                raise
            else:
                self._leaders[gid] = address
                return answer
        self._leaders.pop(gid, None)
        raise _nobody(self._name(gid), addresses, tried)

    async def ask_replica(self, gid: int, address: str, request: Request, *, as_relay: bool = False) -> Any:
        """Return the answer of one replica of group `gid`, or `as_relay` that of its leader. Raise a RaftKVError."""
        verb, body = in_relay(*encode(request)) if as_relay else encode(request)
        return await self._request(await self._channel(address, gid), verb, body, ANSWER_S)

    async def _by_relay(self, gid: int, relayed: Relayed, verb: int, body: list[object], timeout_s: float) -> Any:
        """Ask the leader through the replica at `relayed.by`. While that works, later questions go the same way."""
        self._relays[gid] = relayed
        try:
            return await self._request(await self._channel(relayed.by, gid), *in_relay(verb, body), timeout_s)
        except _ASK_ANOTHER:
            self._relays.pop(gid, None)
            raise

    def _look_for_leader(self, gid: int, relayed: Relayed) -> Relayed:
        """Dial the leader again in the background, if it is time for that. If it answers, it is asked directly from
        then on.

        Return `relayed` with the time of the next attempt.
        """
        now = asyncio.get_running_loop().time()
        if now < relayed.look_at_s:
            return relayed
        task = asyncio.get_running_loop().create_task(
            self._look(gid, relayed.leader), name=f"look for {relayed.leader}"
        )
        self._looking[task] = None
        task.add_done_callback(self._looking.pop)
        return relayed._replace(look_at_s=now + LOOK_S)

    async def _look(self, gid: int, leader: str) -> None:
        with contextlib.suppress(RaftKVError):
            await self._channel(leader, gid)
            self._relays.pop(gid, None)
            self._leaders[gid] = leader

    def close(self) -> None:
        self._generation += 1
        for task in self._looking:
            task.cancel()
        self._relays.clear()
        for channel in list(self._channels.values()):
            channel.close()
        self._channels.clear()
        self._dialling.clear()

    async def _request(self, channel: Channel, verb: int, body: list[object], timeout_s: float) -> Any:
        heard = channel.replies_received
        try:
            return await channel.request(verb, body, timeout_s=timeout_s)
        except NoAnswer as error:
            _abort_if_unresponsive(channel, heard, error)
            raise

    async def _channel(self, address: str, gid: int) -> Channel:
        """Return the connection to `address`, and dial if there is none: only once, however many questions wait for it.

        Raise WrongPeer if the daemon there isn't a replica of group `gid`.
        """
        dialling = self._dialling.setdefault(address, _Dialling())
        failed_before = dialling.failures  # not the error: each would keep the previous one in its traceback
        dialling.requests += 1
        try:
            async with dialling.lock:
                channel = self._channels.get(address)
                if channel is None or channel.closed:
                    if dialling.error is not None and dialling.failures > failed_before:
                        raise dialling.error.with_traceback(None)
                    try:
                        channel = self._channels[address] = await self._dial(address)
                    except RaftKVError as failure:
                        dialling.failures += 1
                        dialling.error = failure
                        raise
                    channel.on_closed = self._forget
        finally:
            dialling.requests -= 1
            if not dialling.requests:
                dialling.error = None  # its traceback refers to `dialling`
                if self._dialling.get(address) is dialling:
                    del self._dialling[address]
        hello = channel.server_hello
        if hello.role != self._role or hello.gid != gid:
            channel.misdirected()
            raise WrongPeer(f"{address} is {hello}, not a replica of {self._name(gid)}")
        return channel

    def _forget(self, channel: Channel) -> None:
        if self._channels.get(channel.address) is channel:
            del self._channels[channel.address]

    async def _dial(self, address: str) -> Channel:
        generation = self._generation
        try:
            channel = await Channel.open(address, self._hello(), ssl=self._ssl)
        except Busy as refusal:  # unlike the refusal of a request, this doesn't come from the leader
            raise ConnectFailed(address, refusal.what) from None
        if generation != self._generation:
            channel.close()
            raise ConnectFailed(address, "the connections were closed during the handshake")
        return channel

    def _name(self, gid: int) -> str:
        group = GroupId(self._role, gid)
        return str(group) if group.is_numbered else f"the group of the {self._role}s"


def _abort_if_unresponsive(channel: Channel, heard: int, error: RaftKVError) -> None:
    """Abort a connection on which nothing at all came during a timeout: it is half-open, or the other end hangs."""
    if isinstance(error, NoAnswer) and channel.replies_received == heard:
        channel.abort("no answer")


def _nobody(name: str, addresses: Sequence[str], tried: dict[str, RaftKVError]) -> RaftKVError:
    """Return the error that says why nobody answered: what a replica said, that none leads, or that none answers."""
    has_members = any(isinstance(error, (NotLeader, OutcomeUnknown)) for error in tried.values())
    for error in tried.values():
        if has_members and NOT_INITIALIZED in str(error):
            continue  # from a node with a new disk
        if isinstance(error, Unavailable) and not isinstance(error, ConnectFailed):
            return error
    if has_members:
        return Unavailable(f"{name} has no leader")
    for error in tried.values():
        if isinstance(error, (TlsRefused, NotAuthenticated)):
            return Unavailable(f"{name} can't be asked: {error}")
    where = ", ".join(addresses) or "an address that any configuration names"
    return Unavailable(f"{name} does not answer at {where}")
