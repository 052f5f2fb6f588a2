"""Lock, Elect and Keep, which acquire a key, run a job while they hold it, and report how the job ended."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from typing import TYPE_CHECKING, Any

from raftkv.cli.exit_codes import ExitCode, LocalFailure, ProgramFailed, UsageError
from raftkv.cli.interpreter.command_table import VALUE_FILE, Argument, Call, Command, Flag, InTransaction, Option
from raftkv.cli.interpreter.databases import database_prefix
from raftkv.cli.interpreter.words import escape_bytes
from raftkv.cli.kv.jobs.executables import check_program
from raftkv.cli.kv.jobs.job import TICK_S_MAX, Job, Wrapper, wrapping
from raftkv.cli.kv.jobs.signals import ENDING, SIGNALLED, Signals, die_of
from raftkv.cli.kv.options import KILL_MODE, check_kill_mode, parse_wait
from raftkv.cli.output.forms import Forms, json_bytes, printable
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Done, Emit, Feed, Nothing, Result
from raftkv.client.recipes.holders import find_lock, holder_text
from raftkv.client.recipes.kept_key import TTL_S_MIN, KeptKey
from raftkv.client.recipes.lock import Lock
from raftkv.client.recipes.observers import Leader, Leaders
from raftkv.protocol.durations import parse_lifetime
from raftkv.protocol.errors import LockLost, LockTimeout, show

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session

LeaderChange = tuple[bytes, Leader | None]
"""The name of an election, and its new leader."""

TTL_S_DEFAULT = 10.0
NOTICE_AFTER_S = 1.0
NOTICE_INTERVAL_S = 5.0
"""When a waiting command first names the holder, and how often it then checks for another one."""


async def lock(session: Session, call: Call) -> Result:
    """In a transaction, lock keys until it ends. Otherwise run a program while holding a named lock."""
    txn = session.open_transaction(call.options)
    if txn is not None:
        _refuse_options(call, "in a transaction")
        await txn.lock(*call.words)
        return Done()
    if not call.program:
        where = "one-shot commands can't use one" if session.one_shot else "Begin opens one"
        raise UsageError(f"Lock: no transaction is open; {where}; for a named lock, use Lock NAME -- COMMAND")
    if len(call.words) > 1:
        raise UsageError("Lock takes one NAME before -- COMMAND; nest Lock commands to hold several locks")
    kv = session.kv(call.options)
    return await hold(session, call, kv.lock(_name(call), ttl_s=_ttl_s(call), wait_s=call.get(WAIT)))


async def elect(session: Session, call: Call) -> Result:
    """Run a program as the leader of an election, or report the election's leaders."""
    if call.get(OBSERVE):
        if len(call.words) > 1 or call.program:
            raise UsageError("Elect --observe takes no VALUE and no COMMAND")
        _refuse_options(call, "with --observe")
        return observe(session, call)
    if len(call.words) < 2 or not call.program:
        raise UsageError("Elect needs either VALUE -- COMMAND, or --observe")
    name, value = _name(call), call.words[1]
    if not value:
        raise UsageError("Elect: VALUE is empty, which observers would read as no leader")
    kv = session.kv(call.options)
    return await hold(session, call, kv.campaign(name, value, ttl_s=_ttl_s(call), wait_s=call.get(WAIT)))


async def keep(session: Session, call: Call) -> Result:
    """Keep a key alive while a program runs, or until a signal arrives."""
    check_kill_mode(call)
    key, value = _name(call), call.words[1]
    return await hold(session, call, session.kv(call.options).keep(key, value, ttl_s=_ttl_s(call)))


def _name(call: Call) -> bytes:
    """Return the name to hold. An empty one stays empty with --db, so that the SDK refuses it."""
    return b"" if call.words[0] == database_prefix(call) else call.words[0]


def _ttl_s(call: Call) -> float:
    ttl_s = call.get(TTL, TTL_S_DEFAULT)
    if ttl_s < TTL_S_MIN:
        raise UsageError(f"{call.command.name}: --ttl must be at least {TTL_S_MIN * 1000:g}ms")
    return ttl_s


def _refuse_options(call: Call, where: str) -> None:
    for option in (TTL, WAIT, KILL_MODE):
        if option in call.options:
            raise UsageError(f"{call.command.name}: {option.names[0]} is not allowed {where}")


async def hold(session: Session, call: Call, held: KeptKey) -> Result:
    """Hold the key while the call's program runs, or else until a signal. Raise ProgramFailed, LocalFailure."""
    if call.program:
        check_program(call.program[0])
    with wrapping(session, call) as wrapper:
        status = await _hold(session, call, held, wrapper)
    if wrapper.signals.is_ctrl_c and session.one_shot:
        die_of(signal.SIGINT)  # otherwise bash continues a loop or script
    if status < 0:
        raise ProgramFailed(f"the command was terminated by signal {-status}", SIGNALLED - status)
    if status > 0:
        raise ProgramFailed(f"the command exited with status {status}", status)
    return Nothing()


async def _hold(session: Session, call: Call, held: KeptKey, wrapper: Wrapper) -> int:
    signals = wrapper.signals
    expires = f"the key expires within {held.ttl_s:g} s"
    noticing = asyncio.get_running_loop().create_task(_name_holders(call, held), name="name the lock's holders")
    while_acquiring = "the command was not started" if call.program else f"if it was stored, {expires}"
    with session.on_interrupt(while_acquiring) as advice:
        try:
            async with held:
                noticing.cancel()
                advice.text = f"unless it was deleted, {expires}"
                return await (_run_job(session, held, wrapper) if call.program else _idle(held, signals))
        except LockTimeout as error:
            raise LocalFailure(f"{error}; the command was not started; retry, or increase --wait") from None
        except LockLost as error:
            check = (
                "; the command may not have finished; check its work before running it again" if call.program else ""
            )
            raise LocalFailure(f"{error}{check}", ExitCode.LOCK_LOST) from None
        finally:
            noticing.cancel()
            task = asyncio.current_task()
            if task is not None and not task.cancelling() and signals.ending and not session.one_shot:
                await _reraise_signal(session, signals.ending)


async def _name_holders(call: Call, held: KeptKey) -> None:
    """Say on standard error who holds the lock, once for each holding process."""
    named: list[object] = []
    await asyncio.sleep(NOTICE_AFTER_S)
    while isinstance(held, Lock):
        if held._is_waiting:
            lock = await find_lock(held._store._cluster, held.key)
            process = lock and lock.holder and lock.holder.process
            if not named or (process and named != [process]):
                named = [process]
                note(f"{call.command.name}: waiting for {show(held.key)}, which is held by {holder_text(lock)}")
        await asyncio.sleep(NOTICE_INTERVAL_S if named else NOTICE_AFTER_S)


async def _run_job(session: Session, held: KeptKey, wrapper: Wrapper) -> int:
    variables = {b"RAFTKV_FENCE": b"%d" % held.fence} if isinstance(held, Lock) else {}
    is_script = not session.one_shot and not os.isatty(0)
    return await Job(wrapper, held).run(variables, subprocess.DEVNULL if is_script else None)


async def _idle(held: KeptKey, signals: Signals) -> int:
    with signals.catching(*ENDING):
        while not signals.ending and not held.lost.is_set():
            await signals.wait(TICK_S_MAX, held.lost)
    return -signals.ending


async def _reraise_signal(session: Session, number: int) -> None:
    """Let the script or the shell handle a deferred signal. SIGINT cancels this task; others are fatal."""
    with session.on_interrupt("the key is no longer held"):
        signal.raise_signal(number)
        await asyncio.sleep(TICK_S_MAX)


def observe(session: Session, call: Call) -> Result:
    """Return the stream of an election's leaders."""
    (name,) = call.words
    kv = session.kv(call.options)

    async def run(emit: Emit) -> None:
        leaders = Leaders(name)
        async with kv.watch(b"", key=name, initial=True, after=None, keys_only=False) as watch:
            async for event in watch:  # unlike `RaftKV.observe`, this includes progress, to notice a closed pipe
                await emit([(name, leader) for leader in leaders.take(event)])

    return Feed(run)


def _leader_line(change: LeaderChange) -> list[bytes]:
    _, leader = change
    return [b"" if leader is None else escape_bytes(leader.value)]


def _leader_row(change: LeaderChange) -> list[str]:
    _, leader = change
    return ["(no leader)" if leader is None else printable(leader.value)]


def _leader_object(change: LeaderChange) -> dict[str, Any]:
    name, leader = change
    return {
        "name": json_bytes(name),
        "value": None if leader is None else json_bytes(leader.value),
        "holder_id": None if leader is None else leader.holder_id,
    }


_LEADERS = Forms(plain=_leader_line, json=_leader_object, table=_leader_row)
TTL = Option(
    ("--ttl",),
    "how long the key survives without a renewal",
    parse_lifetime,
    "TIME",
    f"{TTL_S_DEFAULT:g}s",
    variable=False,
)
WAIT = Option(
    ("--wait",),
    "exit with code 1 if another client still holds it after TIME; 0 tries once",
    parse_wait,
    "TIME",
    "no limit",
    variable=False,
)
OBSERVE = Flag(("--observe",), "print the leader's VALUE, and then each change", variable=False, forms=_LEADERS)

LOCK_COMMANDS = (
    Command(
        "Lock",
        "run a command under a lock, or lock in a transaction",
        lock,
        (Argument("KEY", many=True, completes="keys"),),
        (TTL, WAIT, KILL_MODE),
        details=(
            "Lock NAME -- COMMAND waits for the lock NAME, which is a key, runs COMMAND, and releases the lock.\n"
            "RAFTKV_FENCE holds the fencing token, which exceeds that of every earlier holder.\n"
            "Exits with COMMAND's status. If the lock is lost, COMMAND and its descendants get SIGTERM and then\n"
            "SIGKILL, and the exit code is 8.\n"
            "\n"
            "In a transaction, Lock KEY … takes pessimistic write locks until Commit or Abort; other clients can\n"
            "still read the keys. It waits for the current holder, unless that transaction is younger (it requested\n"
            "its first lock later). The younger one is then aborted with exit code 7 and should be retried\n"
            "(wound-wait deadlock prevention).\n"
            "A dead client's locks are released within seconds, provided that a majority of the controllers is up."
        ),
        examples=(
            "Lock migration -- ./migrate.sh --verbose",
            "Lock report --wait 0 --ttl 30s -- make report",
            "Lock account:1 account:2",
        ),
        in_transaction=InTransaction.PART,
        topic="Locks and elections",
        takes_program=True,
    ),
    Command(
        "Elect",
        "run a command as leader, or observe the leader",
        elect,
        (Argument("NAME", completes="keys"), Argument("VALUE", required=False, is_value=True)),
        (TTL, WAIT, KILL_MODE, VALUE_FILE, OBSERVE),
        details=(
            "Works like Lock NAME -- COMMAND, and publishes VALUE, such as an address, while it is the leader.\n"
            "--observe runs until it is interrupted. In plain output, an empty line means that there is no leader."
        ),
        examples=("Elect scheduler host1:8080 -- ./scheduler", "Elect scheduler --observe"),
        topic="Locks and elections",
        takes_program=True,
    ),
    Command(
        "Keep",
        "keep KEY alive while a command runs, or until Ctrl-C",
        keep,
        (Argument("KEY", completes="keys"), Argument("VALUE", is_value=True)),
        (TTL, KILL_MODE, VALUE_FILE),
        details=(
            "Stores VALUE with a TTL, overwriting any previous value, renews it, and deletes KEY at the end.\n"
            "Exits with COMMAND's status. If KEY is deleted, overwritten or not renewed in time, COMMAND is stopped\n"
            "as with Lock, and the exit code is 8."
        ),
        examples=("Keep web:host1 10.0.0.1:8080 -- ./server", "Keep maintenance on --ttl 30s"),
        topic="Locks and elections",
        takes_program=True,
    ),
)
