"""Redis transactions: MULTI, EXEC, DISCARD, WATCH and UNWATCH.

EXEC runs the queued commands as one job, so it is atomic, and serializable with native transactions. It is retried on
conflict, and fails only if a watched key has been written, even if that key was created and deleted again. Commands
without keys, such as PUBLISH and SELECT, take effect once, after the commit, however often the job was retried.
"""

from __future__ import annotations

import asyncio
from functools import partial
from inspect import isawaitable
from typing import TYPE_CHECKING, Any, Final

from raftkv.protocol.transport.holdings import NOTED_BYTES_MIN
from raftkv.redis.commands import pubsub, scripts
from raftkv.redis.execution import databases
from raftkv.redis.execution.command import COSTLY_MAX, Command, Kind
from raftkv.redis.execution.jobs import ExecJob, WatchJob
from raftkv.redis.execution.view import View, check_key
from raftkv.redis.scripting.messages import Step
from raftkv.redis.session.login import NOAUTH, NotReady, has_no_users
from raftkv.redis.session.multi import WATCHED_MAX
from raftkv.redis.session.state import Session
from raftkv.redis.wire.errors import resolve, suits_a_worker
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import OK, QUEUED, Refusal, Status, shown

if TYPE_CHECKING:
    from raftkv.redis.gateway import Gateway

NEVER_QUEUED: Final = frozenset(("multi", "exec", "discard", "watch", "quit", "reset"))


def enqueue(gateway: Gateway, session: Session, command: Command) -> Status:
    """Queue a command. Raise Refusal if it would fail for certain: EXEC would still execute the others."""
    name, args, multi = command.spec.name, command.args, session.multi
    if name in pubsub.SUBSCRIBING or (command.kind is Kind.SCAN and command.spec.may_write):
        raise Refusal(f"ERR {name.upper()} is not allowed inside MULTI")
    if name == "client" and args[1].upper() == b"REPLY" and args[2].upper() != b"ON":
        raise Refusal("ERR CLIENT REPLY is not allowed inside MULTI")
    logs_in = name == "auth" or (name == "hello" and b"AUTH" in map(bytes.upper, args))
    if logs_in and not has_no_users(gateway.logins, session.login):  # one transaction has one user
        raise Refusal("ERR AUTH is not allowed inside MULTI")
    if name == "swapdb":
        command.spec.run(session, args)
    elif name in pubsub.PUBLISHING:
        pubsub.check_publish(gateway, args)
    elif name == "select":
        multi.database = databases.selected(args[1], session.is_cluster)
    gateway.executor.check_slot(multi.first_key + command.keys)
    for key in command.keys:
        check_key(key)
    multi.add(command)
    if multi.held_bytes > NOTED_BYTES_MIN:
        session.account_memory()
    return QUEUED


def note_refusal(session: Session, request: Request, refusal: Refusal) -> Refusal:
    """Apply what a request that was neither started nor queued means for the session. Return the reply."""
    name = request[0].lower()
    session.multi.has_failed = True
    is_denied = str(refusal).startswith(("NOPERM ", "LOADING "))
    if name == b"watch" and len(request) > 1 and (is_denied or session.refused_database is not None):
        session.multi.is_unguarded = True
    elif name == b"select" and isinstance(refusal, NotReady):
        session.refused_database = shown(request[1])
    elif name == b"exec" and len(request) > 1:
        session.end_transaction()
        return Refusal("EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command")
    elif name == b"exec" and str(refusal) == NOAUTH:
        return Refusal(f"EXECABORT Transaction discarded because of: {NOAUTH}")
    return refusal


def multi(gateway: Gateway, session: Session, args: Request) -> Status:
    if session.multi.is_open:
        raise Refusal("ERR MULTI calls can not be nested")
    session.multi.is_open, session.multi.has_failed, session.multi.database = True, False, session.database
    return OK


def discard(gateway: Gateway, session: Session, args: Request) -> Status:
    if not session.multi.is_open:
        raise Refusal("ERR DISCARD without MULTI")
    session.end_transaction()
    return OK


def watch(gateway: Gateway, session: Session, args: Request) -> Any:
    multi, executor = session.multi, gateway.executor
    if multi.is_open:
        raise Refusal("ERR WATCH inside MULTI is not allowed")
    keys = [key for key in dict.fromkeys(args[1:]) if key not in multi.watched]
    try:
        executor.check_slot([*multi.watched, *keys])
        for key in keys:
            check_key(key)
        if len(multi.watched) + len(keys) > WATCHED_MAX:
            raise Refusal(f"ERR at most {WATCHED_MAX} keys can be watched")
    except Refusal as refusal:
        multi.is_unguarded |= not str(refusal).startswith("MOVED ")  # after MOVED the client watches elsewhere
        raise
    if not keys:
        return OK

    def done(reply: asyncio.Future[Any], states: Any) -> None:
        if isinstance(states, dict):
            multi.watched.update(states)
        else:
            multi.is_unguarded = True
        reply.set_result(OK if isinstance(states, dict) else states)

    reply: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    job = WatchJob(keys, False, session.timeout, done, reply)
    job.is_local = executor.local.leads_all(keys)
    executor.submit([job])
    return reply


def unwatch(gateway: Gateway, session: Session, args: Request) -> Status:
    session.multi.watched, session.multi.is_unguarded = {}, False
    return OK


def exec_(gateway: Gateway, session: Session, args: Request) -> Any:
    multi = session.multi
    if not multi.is_open:
        raise Refusal("ERR EXEC without MULTI")
    if multi.has_failed or multi.is_unguarded:
        session.end_transaction()
        reason = "of previous errors" if multi.has_failed else "a preceding WATCH was refused"
        raise Refusal(f"EXECABORT Transaction discarded because {reason}.")
    reply: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    done = partial(_executed, gateway, session, reply)
    if sum(each.spec.is_costly for each in multi.queued) > COSTLY_MAX or any(map(_needs_worker, multi.queued)):
        _exec_in_worker(gateway, session, done)
        return reply

    def ran(_: None, result: Any) -> None:
        if suits_a_worker(result, session.uses_collections) and session.client is not None:
            _exec_in_worker(gateway, session, done)  # which may read more
        else:
            done(None, result)

    job = ExecJob(multi.queued, multi.watched, session.timeout, ran)
    if job.keys:
        job.is_local = not job.watched_absent() and gateway.local.leads_all(job.keys)  # the SDK locks those
        gateway.executor.submit([job])
    else:
        done(None, job.run(View({})))
    return reply


def _needs_worker(command: Command) -> bool:
    return command.needs_worker or command.kind is Kind.SCAN


def _exec_in_worker(gateway: Gateway, session: Session, done: partial[None]) -> None:
    """Have a worker run the queued commands, because one of them may take long or has to wait."""
    queued = session.multi.queued
    replies: list[Any] = list(queued)
    steps: dict[int, Step] = {}
    sources: dict[bytes, bytes] = {}
    for position, command in enumerate(queued):
        if command.spec.uses_view or _needs_worker(command):
            try:
                steps[position] = step = scripts.step_of(gateway.sources, sources, command)
            except Refusal as refusal:
                replies[position] = refusal.with_traceback(None)
            else:
                sources |= {step.sha: step.source} if step.sha else {}

    def ran(_: None, result: Any) -> None:
        if isinstance(result, list):
            for (position, step), effect in zip(steps.items(), result, strict=True):
                replies[position] = partial(scripts.take_effect, gateway, session, queued[position], step, effect)
            result = replies
        done(None, result)

    commands = [queued[position] for position in steps]
    gateway.executor.submit([scripts.job_of(session, commands, list(steps.values()), session.multi.watched, ran)])


def _executed(gateway: Gateway, session: Session, reply: asyncio.Future[Any], _: None, result: Any) -> None:
    """End the transaction, execute what has waited for its commit, and set EXEC's reply."""
    session.end_transaction()
    if isinstance(result, list) and not session.is_revoked:
        for position, each in enumerate(result):
            if isinstance(each, Command):
                result[position] = gateway.call(session, each)
            elif isinstance(each, partial):
                result[position] = each()
        if any(map(isawaitable, result)):
            result = _resolve_all(result)
    reply.set_result(result)


async def _resolve_all(replies: list[object]) -> list[object]:
    return [await resolve(reply) for reply in replies]
