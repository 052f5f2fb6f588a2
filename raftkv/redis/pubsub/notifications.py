"""Keyspace notifications: turns the changes that a watch reports into messages for this daemon's subscribers.

Each daemon has its own watch, and never uses the bus, which would duplicate notifications or lose them at elections.
The watch runs only while a subscription could match. If it can't continue without a gap, those subscribers are closed.

The watch reads all keys with the cluster key, so each delivery checks the subscriber's permission. It uses the client
that forwards commands: other daemons refuse its polls while this daemon's user table lacks a revocation.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

from raftkv.client.rpc.deadlines import set_task_deadline
from raftkv.client.watch.events import Change, Changes, Reset
from raftkv.daemons.options import DaemonOptions, normalised_event_flags
from raftkv.machines.collections.events import EVENTS
from raftkv.protocol.cluster_versions import DATABASES_PREFIX
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.users import READ
from raftkv.redis.execution.databases import split
from raftkv.redis.pubsub.subscriptions import Recipient, Subscriber, Subscriptions, Topic
from raftkv.redis.wire.globs import literal_prefix

if TYPE_CHECKING:
    from raftkv.client.kv import RaftKV
    from raftkv.daemons.server.access.logins import Logins
    from raftkv.daemons.tasks import Tasks

KEYSPACE: Final = b"__keyspace@"
KEYEVENT: Final = b"__keyevent@"
_BY_INITIAL: Final = {"h": "h", "s": "s", "l": "l", "r": "l", "z": "z", "x": "t"}
CLASSES: Final = {"set": "$", "expired": "x"} | {event: _BY_INITIAL.get(event[0], "g") for event in EVENTS}
"""The events, each with the flag that enables it."""
SLICE_BYTES: Final = 64 * 1024
MESSAGE_COST_BYTES: Final = 128
"""Delivery yields to the event loop after SLICE_BYTES of messages, so that connections flush and apply their limits."""


class Notifications:
    """The keyspace notifications of one daemon. `flags` is the normalised value of `notify-keyspace-events`."""

    def __init__(
        self, options: DaemonOptions, kv: RaftKV, subscriptions: Subscriptions, logins: Logins, tasks: Tasks
    ) -> None:
        self._only_gid = options.gid if options.redis_mode == "cluster" else None
        self._kv = kv
        self._subscriptions = subscriptions
        self._logins = logins
        self._tasks = tasks
        self._task: asyncio.Task[None] | None = None
        self._started: asyncio.Future[RaftKVError | None] | None = None
        """None without a watch. Done once the watch has its position, or has ended without one."""
        self.initial_flags = normalised_event_flags(options.notify_keyspace_events or "") or ""
        self.configure(self.initial_flags)

    def configure(self, flags: str) -> None:
        """Set the flags, and start or stop the watch for the existing subscribers."""
        self.flags = flags
        self._events = {event for event, flag in CLASSES.items() if flag in flags or "A" in flags}
        self._heads = tuple(head for flag, head in (("K", KEYSPACE), ("E", KEYEVENT)) if flag in flags and self._events)
        if any(self._subscribers()):
            self._start()
        else:
            self.stop()

    @property
    def is_starting(self) -> bool:
        return self._started is not None and not self._started.done()

    def is_ready_for(self, topic: Topic, names: Iterable[bytes]) -> bool:
        """Whether new subscriptions to these names would miss no notification. If not, `start` is needed first."""
        if not self._heads or (self._started is not None and self._started.done()):
            return True
        return not any(self._could_match(topic, name) for name in names)

    async def start(self) -> RaftKVError | None:
        """Wait until the watch has started, or return why it can't. It may have been stopped again since."""
        return await asyncio.shield(self._start())

    def stop(self, error: RaftKVError | None = None) -> None:
        if self._task is not None and self._started is not None:
            self._task.cancel()
            if not self._started.done():
                self._started.set_result(error)
        self._task = self._started = None

    # ---- the watch

    def _start(self) -> asyncio.Future[RaftKVError | None]:
        if self._started is None:
            self._started = asyncio.get_running_loop().create_future()
            self._task = self._tasks.start(self._watch(self._started), "redis-notifications")
        return self._started

    async def _watch(self, started: asyncio.Future[RaftKVError | None]) -> None:
        """Deliver changes until `stop` cancels this task."""
        set_task_deadline(None)  # the watch outlives the command that has started it
        try:
            async with self._kv.watch(keys_only=True) as watch:
                started.set_result(None)
                async for event in watch:
                    if isinstance(event, Changes):
                        await self._deliver_all(event)
                    elif isinstance(event, Reset):
                        self._fail(event.reason)
                        return
                    elif not any(self._subscribers()):
                        self.stop()
                        return
        except RaftKVError as error:
            self._fail(str(error), error)

    def _fail(self, reason: str, error: RaftKVError | None = None) -> None:
        self.stop(error)
        self._subscriptions.disconnect(self._subscribers(), f"keyspace notifications may be lost: {reason}")

    def _subscribers(self) -> Iterator[Subscriber]:
        """Yield the subscriber of each subscription that could match a notification."""
        for topic, names in self._subscriptions.of.items() if self._heads else ():
            for name, subscribers in names.items():
                if self._could_match(topic, name):
                    yield from subscribers

    def _could_match(self, topic: Topic, name: bytes) -> bool:
        if topic is not Topic.PATTERN:
            return topic is Topic.CHANNEL and name.startswith(self._heads)
        prefix = literal_prefix(name)
        return any(prefix.startswith(head) or head.startswith(prefix) for head in self._heads)

    # ---- delivery

    async def _deliver_all(self, changes: Changes) -> None:
        if self._only_gid not in (None, changes.gid):  # not the shard's current owner: it may have moved since
            return
        size_bytes = 0
        for change in changes:
            for event in _events_of(change):
                messages = self._deliver(change.key, event.encode()) if event in self._events else 0
                size_bytes += (1 + messages) * (len(change.key) + MESSAGE_COST_BYTES)
                if size_bytes > SLICE_BYTES:
                    size_bytes = 0
                    await asyncio.sleep(0)

    def _deliver(self, stored_key: bytes, event: bytes) -> int:
        """Send the notifications of one event, and return the number of messages."""
        database, key = split(stored_key)
        if not database and key.startswith(DATABASES_PREFIX):  # reserved, and in no database
            return 0
        deliver = partial(self._subscriptions.deliver, Topic.CHANNEL, is_allowed=partial(self._may_read, stored_key))
        messages = 0
        for head in self._heads:
            subject, message = (key, event) if head == KEYSPACE else (event, key)
            messages += deliver(b"%b%d__:%b" % (head, database, subject), message)
        return messages

    def _may_read(self, key: bytes, session: Recipient) -> bool:
        return session.login.permissions.allows(READ, key) or not self._logins.is_enforced(session.login)


def _events_of(change: Change) -> tuple[str, ...]:
    """A write that keeps the key's expiry, such as INCR, has no `ttl_s`."""
    if change.operations:
        return change.operations
    if change.kind == "put":
        return ("set",) if change.ttl_s is None else ("set", "expire")
    if change.kind == "ttl":
        return ("persist",) if change.ttl_s is None else ("expire",)
    return ("del",) if change.kind == "delete" else ("expired",)
