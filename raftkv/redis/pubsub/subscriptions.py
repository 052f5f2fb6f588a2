"""The subscribers of each channel and pattern at this daemon, and the delivery of messages to them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable, Iterator
from enum import IntEnum
from typing import Protocol

from raftkv.daemons.server.access.logins import Login
from raftkv.redis.wire.globs import Glob
from raftkv.redis.wire.replies import Push, Refusal, encode

log = logging.getLogger("raftkv.daemons.redis.pubsub.subscriptions")

PATTERNS_MAX = 1_000
"""How many different patterns the clients of one daemon may listen to: each message is compared with all of them."""
PATTERNS_COST_MAX = 4_096
"""The limit of their total `Glob.cost`. Matching the longest channel name then takes up to about 0.5 s."""
NAME_COST_BYTES = 400
"""How much memory a subscription takes besides its name."""


class Topic(IntEnum):
    """What a name stands for. Sharded channels differ from others only in that they are named apart."""

    CHANNEL = 0
    SHARDED = 1
    PATTERN = 2


class Recipient(Protocol):
    """The session of a subscriber."""

    resp3: bool
    login: Login

    def push(self, message: bytes) -> None:
        """Write an encoded message to the client."""

    def close(self) -> None: ...


class Subscriber:
    """The subscriptions of one connection, which has had some since `since_s`, in loop time."""

    def __init__(self, session: Recipient) -> None:
        self.session = session
        self.since_s = asyncio.get_running_loop().time()
        self.names: dict[Topic, dict[bytes, None]] = {topic: {} for topic in Topic}
        self.held_bytes = 0

    def count(self, topic: Topic) -> int:
        """Return the number of subscriptions with which Redis confirms a change to one of this kind."""
        if topic is Topic.SHARDED:
            return len(self.names[topic])
        return len(self.names[Topic.CHANNEL]) + len(self.names[Topic.PATTERN])


class Subscriptions:
    """All subscriptions at this daemon. `of` has the subscribers of each name."""

    def __init__(self) -> None:
        self.of: dict[Topic, dict[bytes, dict[Subscriber, None]]] = {topic: {} for topic in Topic}
        self._globs: dict[bytes, Glob] = {}

    def new_patterns(self, names: Iterable[bytes]) -> list[bytes]:
        """Return the patterns that have no subscriber yet. Raise Refusal if there is no room for them."""
        new = [name for name in dict.fromkeys(names) if name not in self._globs]
        if len(self._globs) + len(new) > PATTERNS_MAX:
            raise Refusal(f"ERR the clients of one daemon can subscribe to at most {PATTERNS_MAX} patterns")
        return new

    def add(
        self, subscriber: Subscriber, topic: Topic, names: Collection[bytes], parsed: dict[bytes, Glob] | None = None
    ) -> list[int]:
        """Subscribe to all names, and return the subscriber's `count` after each. Or raise Refusal, and do nothing.

        `parsed` has the patterns that the caller has parsed already.
        """
        if topic is Topic.PATTERN:
            new = {name: (parsed or {}).get(name) or Glob(name) for name in self.new_patterns(names)}
            if sum(glob.cost for glob in (self._globs | new).values()) > PATTERNS_COST_MAX:
                raise Refusal(
                    f"ERR the subscribed patterns of this daemon would cost more than {PATTERNS_COST_MAX} to match; "
                    "use fewer asterisks, and no ? or [ between two of them"
                )
            self._globs |= new
        counts = []
        for name in names:
            if name not in subscriber.names[topic]:
                subscriber.names[topic][name] = None
                subscriber.held_bytes += len(name) + NAME_COST_BYTES
                self.of[topic].setdefault(name, {})[subscriber] = None
            counts.append(subscriber.count(topic))
        return counts

    def remove(self, subscriber: Subscriber, topic: Topic, name: bytes) -> None:
        if name not in subscriber.names[topic]:
            return
        del subscriber.names[topic][name], self.of[topic][name][subscriber]
        subscriber.held_bytes -= len(name) + NAME_COST_BYTES
        if not self.of[topic][name]:
            del self.of[topic][name]
            if topic is Topic.PATTERN:
                del self._globs[name]

    def remove_all(self, subscriber: Subscriber) -> None:
        for topic, names in subscriber.names.items():
            for name in list(names):
                self.remove(subscriber, topic, name)

    def deliver(
        self, topic: Topic, channel: bytes, message: bytes, is_allowed: Callable[[Recipient], bool] | None = None
    ) -> int:
        """Send a message to its allowed subscribers, and return their number. It is encoded once for each protocol."""
        receivers = 0
        for head, subscribers in list(self._audiences(topic, channel)):
            encoded: dict[bool, bytes] = {}
            for subscriber in list(subscribers):
                if is_allowed is not None and not is_allowed(subscriber.session):
                    continue
                resp3 = subscriber.session.resp3
                if resp3 not in encoded:
                    encoded[resp3] = encode(Push([*head, channel, message]), resp3)
                subscriber.session.push(encoded[resp3])
                receivers += 1
        return receivers

    def receivers(self, topic: Topic, channel: bytes) -> int:
        """Return how many would get a message."""
        return sum(len(subscribers) for _, subscribers in self._audiences(topic, channel))

    def close(self, reason: str, before_s: float = float("inf")) -> None:
        """Close the connections that have listened since `before_s` or longer: they may have missed a message."""
        everybody = (each for names in self.of.values() for subscribers in names.values() for each in subscribers)
        self.disconnect((subscriber for subscriber in everybody if subscriber.since_s <= before_s), reason)

    def disconnect(self, subscribers: Iterable[Subscriber], reason: str) -> None:
        affected = dict.fromkeys(subscribers)
        for subscriber in affected:
            self.remove_all(subscriber)
            subscriber.session.close()
        if affected:
            log.warning("closed the connections of %d Redis subscribers: %s", len(affected), reason)

    def _audiences(self, topic: Topic, channel: bytes) -> Iterator[tuple[list[bytes], Collection[Subscriber]]]:
        """Yield the fields that precede a message's channel, and the subscribers that get it in this form."""
        yield [b"message" if topic is Topic.CHANNEL else b"smessage"], self.of[topic].get(channel, ())
        if topic is Topic.CHANNEL:
            for pattern, glob in self._globs.items():
                if channel.startswith(glob.prefix) and channel.find(glob.infix) >= 0 and glob.matches(channel):
                    yield [b"pmessage", pattern], self.of[Topic.PATTERN][pattern]
