"""EVAL, EVALSHA and SCRIPT as a connection sends them: makes jobs of commands, and replies of their effects."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from raftkv.daemons.redis import pubsub
from raftkv.daemons.redis.parser import Request
from raftkv.daemons.redis.replies import OK, SYNTAX, Refusal, refusal_of
from raftkv.daemons.redis.scripts.lanes import BATCH_MAX, Order
from raftkv.daemons.redis.scripts.messages import Effect, Job, Step
from raftkv.daemons.redis.scripts.sources import Sources, sha_of
from raftkv.daemons.redis.strings import integer
from raftkv.daemons.redis.table import Kind, Spec, spec_of
from raftkv.daemons.redis.view import State
from raftkv.protocol.errors import RaftKVError, TooLarge
from raftkv.protocol.limits import KEY_BYTES_MAX

if TYPE_CHECKING:
    from raftkv.daemons.redis.connection import RedisConnection
    from raftkv.daemons.redis.listener import RedisListener


def begin(connection: RedisConnection, spec: Spec, commands: list[Request]) -> list[asyncio.Future[Any]]:
    """Have workers carry out commands in their order, up to one that is wrong. Return their future replies.

    Raise Refusal if the first one is wrong.
    """
    replies: list[asyncio.Future[Any]] = []
    orders = []
    for args in commands[:BATCH_MAX]:
        try:
            connection.routing.check_place(spec.keys(args), is_read=not spec.may_write)
            step = step_of(connection.listener.sources, {}, connection.database, args)
        except Refusal:
            if not replies:
                raise
            break
        replies.append(connection.loop.create_future())
        orders.append(order_of(connection, [step], {}, partial(_done, connection, step, replies[-1])))
    connection.listener.runner.lanes.submit(orders)
    return replies


def _done(connection: RedisConnection, step: Step, reply: asyncio.Future[Any], result: Any) -> None:
    """Make a command's reply of its result.

    Programs take an error of a script for the script's own: django-redis then increments by GET and SET, and loses
    counts. So they hear of the cluster's troubles as they would of those of Redis, which is loading or has gone away.
    """
    if reply.cancelled():
        return
    if isinstance(result, list):
        result = take_effect(connection, step, result[0])
    elif step.sha and isinstance(result, RaftKVError) and not result.definite:
        result = _hang_up(connection)
    elif step.sha and isinstance(result, RaftKVError) and not isinstance(result, TooLarge):
        result = Refusal(f"LOADING nothing was done, try again ({refusal_of(result)})")
    reply.set_result(result)


async def _hang_up(connection: RedisConnection) -> None:
    """Close the connection when it is this reply's turn."""
    connection.close()


def needs_worker(spec: Spec, args: Request) -> bool:
    return spec.kind is Kind.SCRIPT or spec.kind is Kind.LONG or _is_load(args)


def _is_load(args: Request) -> bool:
    return len(args) == 3 and args[0].upper() == b"SCRIPT" and args[1].upper() == b"LOAD"


def step_of(sources: Sources, earlier: Mapping[bytes, bytes], database: int, args: Request) -> Step:
    """Return a command as a worker needs it, or raise Refusal. `earlier` has the scripts before it in a MULTI."""
    if _is_load(args):
        return Step(database, args, sha_of(args[2]), args[2])
    spec = spec_of(args)
    if spec.kind is not Kind.SCRIPT:
        return Step(database, args)
    if (keys := integer(args[2])) > len(args) - 3:
        raise Refusal("ERR Number of keys can't be greater than number of args")
    if keys < 0:
        raise Refusal("ERR Number of keys can't be negative")
    if not spec.name.startswith("evalsha"):
        return Step(database, args, sha_of(args[1]), args[1])
    sha = args[1].lower()
    source = earlier.get(sha, sources.get(sha))
    if source is None:
        raise Refusal("NOSCRIPT No matching script. Please use EVAL.")
    return Step(database, args, sha, source)


def order_of(
    connection: RedisConnection, steps: list[Step], watched: Mapping[bytes, State], deliver: Callable[[Any], None]
) -> Order:
    """Return the order to carry the steps out as one transaction."""
    keys: Request = []
    for step in steps:
        spec = spec_of(step.args)
        keys += (key for key in spec.keys(spec.in_database(step.database, step.args)) if len(key) <= KEY_BYTES_MAX)
    ask = partial(connection.listener.reply_for_worker, connection)
    return Order(Job(steps, connection.resp3), keys, watched, connection.patience, ask, deliver, bool(watched))


def take_effect(connection: RedisConnection, step: Step, effect: Effect) -> Any:
    """Do what waited for the commit of a step. Return its reply, which may have to be awaited."""
    if isinstance(effect.reply, Refusal) and not effect.publishes:
        return effect.reply
    if _is_load(step.args):
        try:
            return _after([connection.listener.ask_all(step.args)], effect.reply)
        except Refusal as refusal:
            return refusal.with_traceback(None)
    if step.sha and step.args[1] is step.source:
        connection.listener.sources.note(step.sha, step.source)
    sent = [pubsub.publish(connection, args) for args in effect.publishes]
    return _after(sent, effect.reply) if sent else effect.reply


async def _after(awaited: list[Any], reply: Any) -> Any:
    for each in awaited:
        await each
    return reply


def script(connection: RedisConnection, args: Request) -> Any:
    listener = connection.listener
    if args[1].upper() == b"EXISTS":
        return [int(listener.sources.keep(sha.lower())) for sha in args[2:]]
    return _kill(listener, args) if args[1].upper() == b"KILL" else _after([listener.ask_all(args)], OK)


async def _kill(listener: RedisListener, args: Request) -> Any:
    counts, silent = await listener.ask_all(args)
    unknown = f" But these nodes don't answer: {', '.join(silent)}" if silent else ""
    return OK if any(counts) else Refusal(f"NOTBUSY No scripts in execution right now.{unknown}")


def answer_here(listener: RedisListener, args: Request) -> int:
    """Do this node's part of a SCRIPT LOAD, FLUSH or KILL. Return how many scripts were killed."""
    match args[1].upper(), args[2:]:
        case b"KILL", []:
            return listener.runner.kill()
        case b"LOAD", [source]:
            listener.sources.load(source)
        case b"FLUSH", options:
            if [word.upper() for word in options] not in ([], [b"SYNC"], [b"ASYNC"]):
                raise Refusal("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
            listener.sources.clear()
        case _:
            raise Refusal(SYNTAX)
    return 0
