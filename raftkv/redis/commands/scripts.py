"""EVAL, EVALSHA and SCRIPT: converts commands into worker jobs, and the jobs' effects into replies."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from raftkv.daemons.replica.waiting import Deliver
from raftkv.protocol.errors import RaftKVError
from raftkv.redis.commands import pubsub
from raftkv.redis.commands.strings import integer
from raftkv.redis.execution.command import Command, Kind
from raftkv.redis.execution.jobs import Job, WorkerJob
from raftkv.redis.execution.view import State
from raftkv.redis.scripting.messages import Effect, Program, Step
from raftkv.redis.scripting.sources import Sources, sha_of
from raftkv.redis.session.state import Session
from raftkv.redis.wire.errors import Transient, like_a_restart
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import OK, SYNTAX, Refusal

if TYPE_CHECKING:
    from raftkv.redis.gateway import Gateway


def start(gateway: Gateway, session: Session, commands: list[Command]) -> list[asyncio.Future[Any]]:
    """Have workers run the commands in order, up to an invalid one. Return their future replies.

    Raise Refusal if the first one is invalid.
    """
    replies: list[asyncio.Future[Any]] = []
    jobs: list[Job] = []
    for command in commands:
        try:
            gateway.executor.check_slot(command.keys, command.follower_ok)
            step = step_of(gateway.sources, {}, command)
        except Refusal:
            if not replies:
                raise
            break
        replies.append(asyncio.get_running_loop().create_future())
        jobs.append(
            job_of(session, [command], [step], {}, partial(_done, gateway, session, command, step, replies[-1]))
        )
    gateway.executor.submit(jobs)
    return replies


def _done(
    gateway: Gateway, session: Session, command: Command, step: Step, reply: asyncio.Future[Any], _: None, result: Any
) -> None:
    if reply.cancelled():
        return
    if isinstance(result, list):
        result = take_effect(gateway, session, command, step, result[0])
    elif step.sha and isinstance(result, RaftKVError | Transient):
        result = like_a_restart(result)
    reply.set_result(result)


def step_of(sources: Sources, earlier: Mapping[bytes, bytes], command: Command) -> Step:
    """Return a command as a worker needs it, or raise Refusal. `earlier` has the scripts before it in a MULTI."""
    database, args = command.database, command.request
    if command.loads_script:
        return Step(database, args, sha_of(args[2]), args[2])
    if command.kind is not Kind.SCRIPT:
        return Step(database, args)
    if (keys := integer(args[2])) > len(args) - 3:
        raise Refusal("ERR Number of keys can't be greater than number of args")
    if keys < 0:
        raise Refusal("ERR Number of keys can't be negative")
    if not command.spec.name.startswith("evalsha"):
        return Step(database, args, sha_of(args[1]), args[1])
    sha = args[1].lower()
    source = earlier.get(sha, sources.get(sha))
    if source is None:
        raise Refusal("NOSCRIPT No matching script. Please use EVAL.")
    return Step(database, args, sha, source)


def job_of(
    session: Session, commands: list[Command], steps: list[Step], watched: dict[bytes, State], deliver: Deliver
) -> WorkerJob:
    """Return the job that runs the steps as one transaction. Its result is a list of their `Effect`s."""
    user = session.login.user  # checked even while authentication is off, in case it is turned on during the run
    grants = dict(user.grants) if user is not None else {} if session.login.is_checked else None
    program = Program(steps, session.resp3, grants, user is not None, session.is_consumer)
    job = WorkerJob(program, commands, watched, session.timeout, deliver)
    job.owner = session
    return job


def take_effect(gateway: Gateway, session: Session, command: Command, step: Step, effect: Effect) -> Any:
    """Do what has waited for a step's commit. Return its reply, which may be an awaitable."""
    session.is_consumer |= effect.is_consumer
    if session.is_revoked or (isinstance(effect.reply, Refusal) and not effect.publishes):
        return effect.reply
    if command.loads_script:
        try:
            return _after([gateway.broadcast(step.args)], effect.reply)
        except Refusal as refusal:
            return refusal.with_traceback(None)
    if step.sha and step.args[1] is step.source:
        gateway.sources.note(step.sha, step.source)
    sent = [pubsub.publish(gateway, session, args) for args in effect.publishes]
    return _after(sent, effect.reply) if sent else effect.reply


async def _after(awaited: Sequence[Awaitable[object]], reply: Any) -> Any:
    for each in awaited:
        await each
    return reply


def script(gateway: Gateway, session: Session, args: Request) -> Any:
    if args[1].upper() == b"EXISTS":
        return [int(gateway.sources.keep(sha.lower())) for sha in args[2:]]
    return _kill(gateway, args) if args[1].upper() == b"KILL" else _after([gateway.broadcast(args)], OK)


async def _kill(gateway: Gateway, args: Request) -> Any:
    counts, silent = await gateway.broadcast(args)
    unknown = f" These daemons are not responding: {', '.join(silent)}" if silent else ""
    return OK if any(counts) else Refusal(f"NOTBUSY No scripts in execution right now.{unknown}")


def answer_here(gateway: Gateway, args: Request) -> int:
    """Do this daemon's part of a SCRIPT LOAD, FLUSH or KILL. Return how many scripts were killed."""
    match args[1].upper(), args[2:]:
        case b"KILL", []:
            return gateway.runner.kill()
        case b"LOAD", [source]:
            gateway.sources.load(source)
        case b"FLUSH", options:
            if [word.upper() for word in options] not in ([], [b"SYNC"], [b"ASYNC"]):
                raise Refusal("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
            gateway.sources.clear()
        case _:
            raise Refusal(SYNTAX)
    return 0
