"""Pub/Sub commands: SUBSCRIBE, PUBLISH, PUBSUB and their variants. `pubsub/bus.py` sends messages between daemons."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftkv.daemons.server.access.logins import name_of
from raftkv.protocol.limits import ARRAY_LEN_MAX
from raftkv.redis.pubsub.subscriptions import Subscriber, Topic
from raftkv.redis.session.login import may_still_publish
from raftkv.redis.session.state import Session
from raftkv.redis.wire.errors import Transient
from raftkv.redis.wire.globs import PATTERN_BYTES_MAX, Glob
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import SYNTAX, Encoded, Push, Refusal, encode

if TYPE_CHECKING:
    from raftkv.redis.gateway import Gateway

COUNT_TIMEOUT_S = 0.1
"""How long a script's PUBLISH waits for the other daemons to count their subscribers."""
CHANNEL_BYTES_MAX = 8 * 1024
MESSAGE_BYTES_MAX = 8 * 1024 * 1024
LISTED_BYTES_MAX = 8 * 1024 * 1024
"""How many bytes of names one daemon may answer PUBSUB with."""

TOPICS: Final = {
    b"subscribe": Topic.CHANNEL, b"unsubscribe": Topic.CHANNEL, b"publish": Topic.CHANNEL,
    b"ssubscribe": Topic.SHARDED, b"sunsubscribe": Topic.SHARDED, b"spublish": Topic.SHARDED,
    b"psubscribe": Topic.PATTERN, b"punsubscribe": Topic.PATTERN,
}  # fmt: skip
PUBLISHING: Final = frozenset(("publish", "spublish"))
SUBSCRIBING: Final = frozenset(name.decode() for name in TOPICS) - PUBLISHING


def check_for_subscriber(name: str) -> None:
    """Raise Refusal unless a subscriber may send this command in RESP2, where replies look like messages."""
    if name not in SUBSCRIBING and name not in ("ping", "quit", "reset"):
        raise Refusal(
            f"ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in "
            "this context"
        )


def subscribe(
    gateway: Gateway, session: Session, args: Request, parsed: dict[bytes, Glob] | None = None
) -> Encoded | Awaitable[Any]:
    command, names, bus = args[0].lower(), args[1:], gateway.bus
    if not bus.is_member:
        raise Transient("CLUSTERDOWN this daemon's group is not part of the cluster, so it gets no Pub/Sub messages")
    for name in names:
        _check_channel(name)
    is_long = parsed is None and TOPICS[command] is Topic.PATTERN and sum(map(len, names)) > PATTERN_BYTES_MAX
    if is_long or not gateway.notifications.is_ready_for(TOPICS[command], names):
        return _subscribe_later(gateway, session, args, parsed or {})
    subscriber = session.subscriber or Subscriber(session)
    counts = bus.subscriptions.add(subscriber, TOPICS[command], names, parsed)
    session.subscriber = subscriber
    session.account_memory()
    confirmations = (Push([command, *each]) for each in zip(names, counts, strict=True))
    return Encoded(b"".join(encode(each, session.resp3) for each in confirmations))


async def _subscribe_later(gateway: Gateway, session: Session, args: Request, parsed: dict[bytes, Glob]) -> Any:
    """Parse one pattern per event-loop iteration, and subscribe once the watch for notifications has started.

    No notification can then be missed, or precede the confirmation.
    """
    topic, names = TOPICS[args[0].lower()], args[1:]
    for name in gateway.bus.subscriptions.new_patterns(names) if topic is Topic.PATTERN else ():
        if name not in parsed and session.client is not None:
            parsed[name] = Glob(name)
            await asyncio.sleep(0)
    error = None if gateway.notifications.is_ready_for(topic, names) else await gateway.notifications.start()
    if error is not None or session.client is None:
        return error
    reply = subscribe(gateway, session, args, parsed)
    if session.silent_for and isinstance(reply, Encoded):
        session.push(bytes(reply))  # CLIENT REPLY doesn't suppress confirmations
    return reply


def unsubscribe(gateway: Gateway, session: Session, args: Request) -> Encoded:
    command = args[0].lower()
    topic = TOPICS[command]
    subscriber = session.subscriber or Subscriber(session)
    confirmations = []
    for name in args[1:] or list(subscriber.names[topic]):
        gateway.bus.subscriptions.remove(subscriber, topic, name)
        confirmations.append(Push([command, name, subscriber.count(topic)]))
    if not confirmations:
        confirmations.append(Push([command, None, subscriber.count(topic)]))
    if not any(subscriber.names.values()):
        session.subscriber = None
    session.account_memory()
    return Encoded(b"".join(encode(each, session.resp3) for each in confirmations))


def end_subscriptions(gateway: Gateway, session: Session) -> None:
    """End all subscriptions, and tell the client so."""
    for command in (b"unsubscribe", b"punsubscribe", b"sunsubscribe"):
        if session.subscriber is not None and session.subscriber.names[TOPICS[command]]:
            session.push(bytes(unsubscribe(gateway, session, [command])))


def publish(gateway: Gateway, session: Session, args: Request) -> Awaitable[int]:
    """Send the message at once. Only the number of its receivers has to be waited for."""
    check_publish(gateway, args)
    topic = TOPICS[args[0].lower()]
    logins, login = gateway.logins, session.login
    is_allowed = partial(may_still_publish, logins, logins.table.num, name_of(login), login.credential, args[1])
    everywhere = gateway.bus.publish(topic, args[1], args[2], is_allowed)
    if gateway.is_cluster and topic is Topic.CHANNEL:  # a node of Redis Cluster counts its own
        return _after(everywhere, gateway.bus.subscriptions.receivers(topic, args[1]))
    return everywhere


async def _after(sent: Awaitable[int], receivers: int) -> int:
    await sent
    return receivers


async def count_receivers(gateway: Gateway, args: Request) -> int:
    """Return what a PUBLISH would answer, and send nothing: a script's messages wait for its commit."""
    check_publish(gateway, args)
    answers, _ = await gateway.broadcast([b"pubsub", args[0], args[1]], COUNT_TIMEOUT_S)
    return sum(answers)


def check_publish(gateway: Gateway, args: Request) -> None:
    if gateway.machine.config is None:
        raise Refusal("LOADING this daemon has not received the shard map yet")
    _check_channel(args[1])
    if len(args[2]) > MESSAGE_BYTES_MAX:
        raise Refusal(f"ERR the message is longer than {MESSAGE_BYTES_MAX} bytes")


def _check_channel(name: bytes) -> None:
    if len(name) > CHANNEL_BYTES_MAX:
        raise Refusal(f"ERR the channel name is longer than {CHANNEL_BYTES_MAX} bytes")


async def pubsub(gateway: Gateway, session: Session, args: Request) -> Any:
    subcommand = args[1].lower()
    if _listed(args) is None:
        raise Refusal("ERR too many channels for one PUBSUB command")
    answers, _ = await gateway.broadcast(args)
    if None in answers:
        raise Refusal("ERR too many channels to list; use a narrower pattern")
    if subcommand.endswith(b"numsub"):
        return [item for name, *counts in zip(args[2:], *answers, strict=True) for item in (name, sum(counts))]
    names = list(dict.fromkeys(name for answer in answers for name in answer))
    return len(names) if subcommand == b"numpat" else names


def answer_here(gateway: Gateway, args: Request) -> Any:
    """Return this daemon's part of the reply to a PUBSUB, or to the question of `count_receivers`."""
    subcommand, subscriptions = args[1].lower(), gateway.bus.subscriptions
    channels = subscriptions.of[Topic.SHARDED if subcommand.startswith(b"shard") else Topic.CHANNEL]
    match subcommand.removeprefix(b"shard"), args[2:]:
        case b"numsub", names:
            return [len(channels.get(name, ())) for name in names]
        case b"numpat", []:
            return _listed(list(subscriptions.of[Topic.PATTERN]))
        case b"channels", []:
            return _listed(list(channels))
        case b"channels", [pattern]:
            return _listed(list(filter(Glob(pattern).matches, channels)))
        case _, [channel] if subcommand in TOPICS:
            return subscriptions.receivers(TOPICS[subcommand], channel)
    raise Refusal(SYNTAX)


def _listed(names: list[bytes]) -> list[bytes] | None:
    """Return the names, or None if they are too much to be sent from one daemon to another."""
    return names if len(names) <= ARRAY_LEN_MAX and sum(map(len, names)) <= LISTED_BYTES_MAX else None
