"""The Pub/Sub bus: broadcasts published messages to all other daemons, and queries that every daemon must answer.

Daemons don't track remote subscribers, because that information would be stale for a client that has just subscribed. A
daemon numbers its messages and sends each once. When idle, it sends heartbeats. `senders.py` is the receiving side.

`protocol/requests/gateway.py` declares the requests.

After a revocation, other daemons refuse this one's requests until it has the new user table, so it retries them. A
message whose publisher has lost its permission meanwhile is sent as [], which keeps the numbers free of gaps.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from raftkv.client.rpc.deadlines import task_deadline
from raftkv.client.tasks import gather_ordered
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.tasks import Tasks
from raftkv.protocol.error_texts import STALE_FORWARDER
from raftkv.protocol.errors import BadRequest, ConnectFailed, Malformed, RaftKVError, Unavailable
from raftkv.protocol.messages import Hello
from raftkv.protocol.request_codec import encode
from raftkv.protocol.requests.gateway import GatewayMessages, GatewayQuestion, GatewayRequest
from raftkv.protocol.transport.channel import Channel
from raftkv.redis.pubsub.senders import Senders
from raftkv.redis.pubsub.subscriptions import Subscriptions, Topic
from raftkv.redis.wire.parser import Request

WAIT_S = 0.1
"""How long a publisher waits for the other daemons. One that takes longer isn't waited for until it has answered."""
ANSWER_TIMEOUT_S = 3.0
"""How long a daemon may take before the messages for it are dropped."""
STALE_PAUSE_S = 0.01
"""The pause before a request is retried that was refused because this daemon's user table is out of date."""
BEAT_S = 1.0
BEAT_S_PER_NODE = 0.1
"""How often a daemon sends a beat: once in BEAT_S, or in this time times the number of daemons if that is longer."""
SILENT_BEATS = 5
"""A daemon that misses so many beats counts as cut off."""
LOOK_S = 0.25
QUEUE_BYTES_MAX = 32 * 1024 * 1024
"""How many bytes of messages may wait for one daemon. With more they are dropped."""
BATCH_BYTES = 256 * 1024
MESSAGE_COST_BYTES = 512
"""What a message that waits counts for, besides its bytes."""


class Place(NamedTuple):
    """The number of one of this daemon's messages, and when it was published, in loop time."""

    number: int
    published_s: float


class Post:
    """A message on its way. `done` gets the number of its receivers when no daemon is `awaited` any more."""

    def __init__(
        self,
        topic: Topic,
        channel: bytes,
        message: bytes,
        is_allowed: Callable[[], bool],
        behind: Place,
        receivers: int,
    ) -> None:
        self.fields: list[int | bytes] = [int(topic), channel, message]
        self.is_allowed = is_allowed
        self.size_bytes = len(channel) + len(message) + MESSAGE_COST_BYTES
        self.behind = behind
        self.receivers = receivers
        self.awaited: set[str] = set()
        loop = asyncio.get_running_loop()
        self.done: asyncio.Future[int] = loop.create_future()
        self._timer = loop.call_later(WAIT_S, self.end_wait)

    def answered(self, address: str, receivers: int) -> None:
        self.receivers += receivers
        self.awaited.discard(address)
        if not self.awaited:
            self.end_wait()

    def end_wait(self) -> None:
        self._timer.cancel()
        if not self.done.done():
            self.done.set_result(self.receivers)


class Link:
    """The way to one other daemon, and the messages that wait for it, whose numbers have no gap."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.channel: Channel | None = None
        self.boot: int | None = None
        """The boot ID in the daemon's last answer."""
        self.is_down = False
        """Whether the last attempt failed. Messages are dropped meanwhile."""
        self.is_vacant = False
        """Whether it failed because no gateway runs there, so that no client can be there either."""
        self.asked_s = float("inf")
        """Since when an answer is awaited."""
        self.wake = asyncio.Event()
        self.queue: deque[Post] = deque()
        self._queue_bytes = 0

    def add(self, post: Post) -> None:
        if self._queue_bytes > QUEUE_BYTES_MAX:
            self.drop()
        self.queue.append(post)
        self._queue_bytes += post.size_bytes
        self.wake.set()

    def take(self) -> list[Post]:
        """Return the messages for the next request."""
        posts: list[Post] = []
        rest_bytes = self._queue_bytes - BATCH_BYTES
        while self.queue and self._queue_bytes > rest_bytes:
            posts.append(self.queue.popleft())
            self._queue_bytes -= posts[-1].size_bytes
        return posts

    def drop(self) -> None:
        while self.queue:
            self.queue.popleft().answered(self.address, 0)
        self._queue_bytes = 0


class Bus:
    """This daemon's links to the others.

    `groups()` returns the addresses of all daemons by group, and `answer(words)` this daemon's answer to a question.
    """

    def __init__(
        self,
        options: DaemonOptions,
        boot: int,
        hello: Callable[[], Hello],
        groups: Callable[[], Mapping[int, tuple[str, ...]]],
        answer: Callable[[Request], Any],
        tasks: Tasks,
    ) -> None:
        self._options = options
        self._boot = boot
        self._hello = hello
        self._groups = groups
        self._answer = answer
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self.subscriptions = Subscriptions()
        self._senders = Senders(self.subscriptions)
        self._known: Mapping[int, tuple[str, ...]] = {}
        self._links: dict[Link, asyncio.Task[None]] = {}
        self._latest = Place(0, self._loop.time())
        self._is_ending = False

    @property
    def is_member(self) -> bool:
        """Whether this daemon's group is in the shard map. If not, no daemon sends messages here."""
        return self._options.gid in self._groups()

    def publish(
        self, topic: Topic, channel: bytes, message: bytes, is_allowed: Callable[[], bool]
    ) -> asyncio.Future[int]:
        """Send a message to all daemons. The result is the number of its receivers at those that answer in time.

        `is_allowed()` is asked before each attempt to send it.
        """
        self._follow_map()
        now_s = self._loop.time()
        post = Post(
            topic, channel, message, is_allowed, self._latest, self.subscriptions.deliver(topic, channel, message)
        )
        self._latest = Place(self._latest.number + 1, now_s)
        for link in self._links:
            if not link.is_down:
                link.add(post)
                if now_s < link.asked_s + WAIT_S:
                    post.awaited.add(link.address)
        if not post.awaited:
            post.end_wait()
        return post.done

    async def ask(
        self, words: Request, timeout_s: float, has_boot: Callable[[int], bool] | None = None
    ) -> tuple[list[Any], list[str]]:
        """Put a question to the other daemons. Return their answers, and the addresses of those that gave none.

        `has_boot` selects the daemons by their boot IDs.
        """
        answers: list[Any] = []
        silent: list[str] = []
        scope = task_deadline()

        def question(is_retry: bool) -> GatewayQuestion:
            if is_retry and scope is not None and self._loop.time() >= scope.deadline_s:
                raise Unavailable("the client has gone, and may have lost its permission")
            return GatewayQuestion(self._options.address, self._boot, words)

        async def ask_one(link: Link) -> None:
            if link.channel is not None and self._loop.time() < link.asked_s + timeout_s:
                with suppress(RaftKVError):
                    answers.append(await self._request(link.channel, question, timeout_s))
                    return
            silent.append(link.address)

        links = [link for link in self._links if not link.is_vacant]
        if has_boot is not None:
            links = [link for link in links if link.boot is not None and has_boot(link.boot)]
        await gather_ordered([ask_one(link) for link in links], len(self._links))
        return answers, silent

    def handle(self, request: GatewayRequest) -> Any:
        """Return the answer to another daemon's request. Raise Malformed or BadRequest."""
        assert isinstance(request, (GatewayMessages, GatewayQuestion))
        if request.boot == self._boot:
            raise BadRequest("this daemon has connected to itself through a different address")
        if isinstance(request, GatewayQuestion):
            return self._answer(request.arguments)
        address, boot = request.address, request.boot
        if not self._senders.is_heard(address, boot):
            self._try_again()
        posts = [_message(fields) for fields in request.messages]
        receivers = self._senders.take(address, boot, request.before, request.age_ms / 1000, posts, request.is_last)
        return [self._options.address, self._boot, receivers]

    async def watch(self) -> None:
        """Keep a link to each daemon of the map, and notice daemons that have fallen silent, until cancelled."""
        while True:
            self._follow_map()
            self._senders.look_for_silence(SILENT_BEATS * self._beat_s)
            await asyncio.sleep(LOOK_S)

    async def end(self) -> None:
        """Tell the other daemons that no more messages will come, so that their subscribers may stay."""
        self._is_ending = True
        self._follow_map()
        for link in self._links:
            link.wake.set()
        if sending := [task for link, task in self._links.items() if not link.is_down]:
            await asyncio.wait(sending, timeout=LOOK_S)

    # ---- inside

    @property
    def _beat_s(self) -> float:
        return max(BEAT_S, BEAT_S_PER_NODE * len(self._links))

    def _follow_map(self) -> None:
        groups = self._groups()
        if groups == self._known:
            return
        self._known = dict(groups)
        wanted = {address for addresses in groups.values() for address in addresses} - {self._options.address}
        for link in [link for link in self._links if link.address not in wanted]:
            self._links.pop(link).cancel()
            self._senders.left(link.address)
        for address in sorted(wanted - {link.address for link in self._links}):
            link = Link(address)
            self._links[link] = self._tasks.start(self._keep(link), "redis-link")
        if not self.is_member:
            self.subscriptions.close("this daemon's group has left the cluster")

    def _try_again(self) -> None:
        """Use the links that are down or closed again, at once: some daemon has started, or is back."""
        for link in self._links:
            if link.is_down or (link.channel is not None and link.channel.closed):
                link.is_down = link.is_vacant = False
                link.wake.set()

    async def _keep(self, link: Link) -> None:
        """Send a link's messages and beats, one request at a time, so that they arrive in order."""
        try:
            while True:
                link.wake.clear()
                is_last = self._is_ending and not link.queue
                await self._send(link, is_last)
                if is_last:
                    return
                if not link.queue and not self._is_ending:
                    beat = self._loop.call_later(self._beat_s, link.wake.set)
                    await link.wake.wait()
                    beat.cancel()
        finally:
            if link.channel is not None:
                link.channel.abort()

    async def _send(self, link: Link, is_last: bool) -> None:
        posts: list[Post] = []
        link.asked_s = self._loop.time()
        try:
            if link.channel is None or link.channel.closed:
                link.channel = await Channel.open(link.address, self._hello(), ssl=self._options.client_ssl)
                link.is_down = False
            posts = link.take()
            before = posts[0].behind if posts else self._latest

            def request(is_retry: bool) -> GatewayMessages:
                age_ms = int((self._loop.time() - before.published_s) * 1000)
                messages = [post.fields if post.is_allowed() else [] for post in posts]
                return GatewayMessages(self._options.address, self._boot, before.number, age_ms, messages, is_last)

            address, boot, receivers, *_ = await self._request(link.channel, request, ANSWER_TIMEOUT_S)
        except RaftKVError as error:
            link.is_down = True
            link.is_vacant = isinstance(error, BadRequest) or (isinstance(error, ConnectFailed) and error.is_refused)
            if not link.is_vacant:
                self._senders.out_of_reach(link.address)
            link.drop()
            receivers = [0] * len(posts)
            if link.channel is not None and not isinstance(error, BadRequest):
                link.channel.abort()
        else:
            link.is_down = link.is_vacant = False
            link.boot = boot
            self._senders.expect(address, boot)
        link.asked_s = float("inf")
        for post, count in zip(posts, receivers, strict=True):
            post.answered(link.address, count)

    async def _request(self, channel: Channel, request: Callable[[bool], GatewayRequest], timeout_s: float) -> Any:
        """Send `request(is_retry)`, and return the answer. Retry while this daemon's user table is out of date."""
        deadline_s, is_retry = self._loop.time() + timeout_s, False
        while True:
            verb, body = encode(request(is_retry))
            try:
                return await channel.request(verb, body, timeout_s=timeout_s)
            except Unavailable as error:
                if error.reason != STALE_FORWARDER or self._loop.time() + STALE_PAUSE_S >= deadline_s:
                    raise
            await asyncio.sleep(STALE_PAUSE_S)
            is_retry = True


def _message(fields: list[int | bytes]) -> tuple[Topic, bytes, bytes] | None:
    match fields:
        case []:
            return None
        case [Topic.CHANNEL | Topic.SHARDED as topic, bytes(channel), bytes(message)]:
            return Topic(topic), channel, message
    raise Malformed("invalid Pub/Sub message")
