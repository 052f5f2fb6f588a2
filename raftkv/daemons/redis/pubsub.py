"""The commands for messages: SUBSCRIBE, PUBLISH, PUBSUB and their relatives. `bus.py` carries the messages."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import TYPE_CHECKING, Any, Final

from raftkv.daemons.redis.bus import WAIT_S
from raftkv.daemons.redis.globs import Glob
from raftkv.daemons.redis.parser import Request
from raftkv.daemons.redis.replies import SYNTAX, Encoded, Push, Refusal, encode
from raftkv.daemons.redis.subscriptions import Subscriber, Subscriptions, Topic
from raftkv.protocol.limits import ARRAY_LEN_MAX

if TYPE_CHECKING:
    from raftkv.daemons.redis.connection import RedisConnection
    from raftkv.daemons.redis.listener import RedisListener

CHANNEL_BYTES_MAX = 8 * 1024
MESSAGE_BYTES_MAX = 8 * 1024 * 1024
LISTED_BYTES_MAX = 8 * 1024 * 1024
"""How many bytes of names one node may answer PUBSUB with."""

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


def subscribe(connection: RedisConnection, args: Request) -> Encoded:
    command, names, bus = args[0].lower(), args[1:], connection.listener.bus
    connection.listener.check_level(args)
    if not bus.is_member:
        raise Refusal("CLUSTERDOWN this node's group is not part of the cluster, so no messages come here")
    for name in names:
        _check_channel(name)
    subscriber = connection.subscriber or Subscriber(connection)
    counts = bus.subscriptions.add(subscriber, TOPICS[command], names)
    connection.subscriber = subscriber
    connection.note_held()
    confirmations = (Push([command, *each]) for each in zip(names, counts, strict=True))
    return Encoded(b"".join(encode(each, connection.resp3) for each in confirmations))


def unsubscribe(connection: RedisConnection, args: Request) -> Encoded:
    command = args[0].lower()
    topic = TOPICS[command]
    subscriber = connection.subscriber or Subscriber(connection)
    confirmations = []
    for name in args[1:] or list(subscriber.names[topic]):
        connection.listener.bus.subscriptions.remove(subscriber, topic, name)
        confirmations.append(Push([command, name, subscriber.count(topic)]))
    if not confirmations:
        confirmations.append(Push([command, None, subscriber.count(topic)]))
    if not any(subscriber.names.values()):
        connection.subscriber = None
    connection.note_held()
    return Encoded(b"".join(encode(each, connection.resp3) for each in confirmations))


def publish(connection: RedisConnection, args: Request) -> Awaitable[int]:
    """Send the message at once. Only the number of its receivers has to be waited for."""
    listener = connection.listener
    check_publish(listener, args)
    topic = TOPICS[args[0].lower()]
    everywhere = listener.bus.publish(topic, args[1], args[2])
    if listener.is_cluster and topic is Topic.CHANNEL:  # a node of Redis Cluster counts its own
        return _after(everywhere, listener.bus.subscriptions.receivers(topic, args[1]))
    return everywhere


async def _after(sent: Awaitable[int], receivers: int) -> int:
    await sent
    return receivers


async def foresee_publish(listener: RedisListener, args: Request) -> int:
    """Return what a PUBLISH would answer, and send nothing: a script's messages wait for its commit."""
    check_publish(listener, args)
    answers, _ = await listener.ask_all([b"pubsub", args[0], args[1]], WAIT_S)
    return sum(answers)


def check_publish(listener: RedisListener, args: Request) -> None:
    listener.check_level(args)
    if not listener.knows_map:
        raise Refusal("LOADING this node doesn't know the other nodes yet")
    _check_channel(args[1])
    if len(args[2]) > MESSAGE_BYTES_MAX:
        raise Refusal(f"ERR the message is longer than {MESSAGE_BYTES_MAX} bytes")


def _check_channel(name: bytes) -> None:
    if len(name) > CHANNEL_BYTES_MAX:
        raise Refusal(f"ERR the channel's name is longer than {CHANNEL_BYTES_MAX} bytes")


async def pubsub(connection: RedisConnection, args: Request) -> Any:
    subcommand = args[1].lower()
    if _listed(args) is None:
        raise Refusal("ERR too many channels for one PUBSUB")
    answers, _ = await connection.listener.ask_all(args)
    if None in answers:
        raise Refusal("ERR there are too many channels to list: name a narrower pattern")
    if subcommand.endswith(b"numsub"):
        return [item for name, *counts in zip(args[2:], *answers, strict=True) for item in (name, sum(counts))]
    names = list(dict.fromkeys(name for answer in answers for name in answer))
    return len(names) if subcommand == b"numpat" else names


def answer_here(subscriptions: Subscriptions, args: Request) -> Any:
    """Return this node's part of the reply to a PUBSUB, or to the question of `foresee_publish`."""
    subcommand = args[1].lower()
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
    """Return the names, or None if they are too much to be sent from one node to another."""
    return names if len(names) <= ARRAY_LEN_MAX and sum(map(len, names)) <= LISTED_BYTES_MAX else None
