"""The commands that aren't about keys, such as PING, HELLO, CLIENT, COMMAND, INFO and CLUSTER.

Each is a function of the connection and the command's words. It returns the reply, or raises a Refusal. One that
has to ask other nodes returns something to be awaited.
"""

from __future__ import annotations

from collections.abc import Callable
from inspect import isawaitable
from typing import TYPE_CHECKING, Any, Final

from raftkv.daemons.redis import clients, databases, info, pubsub
from raftkv.daemons.redis.expiry import time_of_day
from raftkv.daemons.redis.parser import Request, parse_int
from raftkv.daemons.redis.replies import OK, PONG, SYNTAX, Encoded, Refusal, Status, encode, refusal_of, shown
from raftkv.daemons.redis.scripts.commands import script
from raftkv.daemons.redis.subcommands import SUBCOMMANDS, help_of, subcommand_of
from raftkv.daemons.redis.table import SPECS, Kind, find
from raftkv.machines.slots import slot_of
from raftkv.protocol.errors import RaftKVError

if TYPE_CHECKING:
    from raftkv.daemons.redis.connection import RedisConnection

NO_PASSWORD = (
    "ERR AUTH <password> called without any password configured for the default user. "
    "Are you sure your configuration is correct?"
)
WRONG_PASSWORD = "WRONGPASS invalid username-password pair or user is disabled."
NO_CLUSTER = "ERR This instance has cluster support disabled"

_DESCRIBED: Final = {spec: Encoded(encode(spec.described(), False)) for spec in SPECS}
_ALL_DESCRIBED: Final = Encoded(encode(list(_DESCRIBED.values()), False))


def now(connection: RedisConnection, name: str, args: Request) -> Any:
    """Carry out the command `name`. Return its reply, which may have to be awaited, or a Refusal if it is wrong."""
    try:
        if name in SUBCOMMANDS and len(args) > 1 and subcommand_of(args) == "help":
            return help_of(args)
        return _COMMANDS[name](connection, args)
    except Refusal as refusal:
        return refusal.with_traceback(None)


async def settled(reply: Any) -> Any:
    """Wait for a reply if it has to be awaited, and return it. An error is returned as a Refusal."""
    try:
        while isawaitable(reply):
            reply = await reply
    except Refusal as refusal:
        return refusal.with_traceback(None)
    except RaftKVError as error:
        return refusal_of(error)
    return refusal_of(reply) if isinstance(reply, RaftKVError) else reply


async def all_settled(replies: list[Any]) -> list[Any]:
    return [await settled(reply) for reply in replies]


def _ping(connection: RedisConnection, args: Request) -> Any:
    if len(args) > 2:
        raise Refusal("ERR wrong number of arguments for 'ping' command")
    if connection.subscriber is not None and not connection.resp3:
        return [b"pong", b"".join(args[1:])]
    return args[1] if len(args) == 2 else PONG


def _echo(connection: RedisConnection, args: Request) -> Any:
    return args[1]


def _select(connection: RedisConnection, args: Request) -> Any:
    try:
        connection.database = databases.selected(args[1], connection.listener.databases_obstacle)
    except Refusal:
        connection.refused_database = shown(args[1])
        raise
    connection.refused_database = None
    return OK


def _hello(connection: RedisConnection, args: Request) -> Any:
    resp3 = connection.resp3
    if len(args) > 1:
        version = parse_int(args[1])
        if version is None:
            raise Refusal("ERR Protocol version is not an integer or out of range")
        if version not in (2, 3):
            raise Refusal("NOPROTO unsupported protocol version")
        resp3 = version == 3
    name = connection.name
    at = 2
    while at < len(args):
        option = args[at].upper()
        if option == b"AUTH" and at + 2 < len(args):
            _check_user(args[at + 1])
            at += 3
        elif option == b"SETNAME" and at + 1 < len(args):
            name = clients.checked_name(args[at + 1], "Client names")
            at += 2
        else:
            raise Refusal(f"ERR Syntax error in HELLO option '{args[at].decode('utf-8', 'surrogateescape')}'")
    connection.resp3, connection.name = resp3, name
    return {
        b"server": b"redis",
        b"version": info.LIKE_REDIS.encode(),
        b"proto": 3 if resp3 else 2,
        b"id": connection.id,
        b"mode": b"cluster" if connection.listener.is_cluster else b"standalone",
        b"role": b"master" if connection.listener.acts_as_master else b"replica",
        b"modules": [],
    }


def _auth(connection: RedisConnection, args: Request) -> Any:
    if len(args) > 3:
        raise Refusal(SYNTAX)
    if len(args) == 2:
        raise Refusal(NO_PASSWORD)
    _check_user(args[1])
    return OK


def _check_user(name: bytes) -> None:
    """Raise Refusal unless `name` is that of the default user. There is no other user, and any password will do."""
    if name != b"default":
        raise Refusal(WRONG_PASSWORD)


def _quit(connection: RedisConnection, args: Request) -> Any:
    connection.close_after_reply = True
    return OK


def _reset(connection: RedisConnection, args: Request) -> Any:
    connection.reset()
    return Status(b"RESET")


def _readonly(connection: RedisConnection, args: Request) -> Any:
    if not connection.listener.is_cluster:
        raise Refusal(NO_CLUSTER)
    connection.is_readonly = True
    return OK


def _readwrite(connection: RedisConnection, args: Request) -> Any:
    if not connection.listener.is_cluster:
        raise Refusal(NO_CLUSTER)
    connection.is_readonly = False
    return OK


def _time(connection: RedisConnection, args: Request) -> Any:
    return time_of_day()


def _swapdb(connection: RedisConnection, args: Request) -> Any:
    raise Refusal("ERR SWAPDB is not possible: a database is a prefix of its keys, so each key would have to move")


def check_queued(connection: RedisConnection, name: str, args: Request) -> None:
    """Raise Refusal if the command would be wrong inside a MULTI, which would otherwise queue it.

    It would be too late to find that at EXEC, which carries out the other commands although one of them fails, as in
    Redis.
    """
    if name in pubsub.SUBSCRIBING or name in ("flushdb", "flushall"):
        raise Refusal(f"ERR {name.upper()} is not possible inside MULTI")
    if name == "client" and args[1].upper() == b"REPLY" and args[2:] and args[2].upper() != b"ON":
        raise Refusal("ERR CLIENT REPLY is not possible inside MULTI")
    if name == "swapdb":
        _swapdb(connection, args)
    if name in pubsub.PUBLISHING:
        pubsub.check_publish(connection.listener, args)
    if name in SUBCOMMANDS and len(args) > 1:
        subcommand_of(args)


def _command(connection: RedisConnection, args: Request) -> Any:
    match args[1].upper() if len(args) > 1 else b"INFO":
        case b"COUNT":
            return len(SPECS)
        case b"LIST":
            return [spec.name.encode() for spec in SPECS]
        case b"INFO":
            return [None if spec is None else _DESCRIBED[spec] for spec in map(find, args[2:])] or _ALL_DESCRIBED
    return _keys_in(args[2:])


def _keys_in(args: Request) -> Request:
    spec = find(args[0])
    if spec is None:
        raise Refusal("ERR Invalid command specified")
    spec.check_arity(args)
    keys = args[spec.key_places(args)]
    if not keys and spec.kind is not Kind.SCRIPT:
        raise Refusal("ERR The command has no key arguments")
    return keys


def _cluster(connection: RedisConnection, args: Request) -> Any:
    nodes = connection.listener.nodes
    if nodes is None:
        raise Refusal(NO_CLUSTER)
    match args[1].upper():
        case b"SLOTS":
            return nodes.slots()
        case b"SHARDS":
            return nodes.shards()
        case b"NODES":
            return nodes.lines()
        case b"INFO":
            return nodes.info()
        case b"MYID":
            return nodes.me().id.encode()
    return slot_of(args[2])


_COMMANDS: Final[dict[str, Callable[[Any, Request], Any]]] = {
    "ping": _ping,
    "echo": _echo,
    "select": _select,
    "hello": _hello,
    "auth": _auth,
    "quit": _quit,
    "reset": _reset,
    "readonly": _readonly,
    "readwrite": _readwrite,
    "client": clients.client,
    "command": _command,
    "config": info.config,
    "info": info.info,
    "cluster": _cluster,
    "time": _time,
    "swapdb": _swapdb,
    "script": script,
    "pubsub": pubsub.pubsub,
    **dict.fromkeys(("publish", "spublish"), pubsub.publish),
    **dict.fromkeys(("subscribe", "psubscribe", "ssubscribe"), pubsub.subscribe),
    **dict.fromkeys(("unsubscribe", "punsubscribe", "sunsubscribe"), pubsub.unsubscribe),
}
