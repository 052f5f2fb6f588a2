"""Implements Lock, Elect and Keep: acquires the key, runs the job, and reports how it ended."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from typing import TYPE_CHECKING

from raftkv.cli.exit_codes import ExitCode, LocalFailure, ProgramFailed
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.kv.jobs.executables import check_program
from raftkv.cli.kv.jobs.job import TICK_S_MAX, Job, Wrapper, wrapping
from raftkv.cli.kv.jobs.signals import ENDING, SIGNALLED, Signals, die_of
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Emit, Feed, Nothing, Result
from raftkv.client.recipes.holders import find_lock, holder_text
from raftkv.client.recipes.kept_key import KeptKey
from raftkv.client.recipes.lock import Lock
from raftkv.client.recipes.observers import Leaders
from raftkv.protocol.errors import LockLost, LockTimeout, show

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session

NOTICE_AFTER_S = 1.0
NOTICE_INTERVAL_S = 5.0
"""When a waiting command first names the holder, and how often it then checks for another one."""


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
    session.interrupt_advice = "the command was not started" if call.program else f"if it was stored, {expires}"
    noticing = asyncio.get_running_loop().create_task(_name_holders(call, held), name="name the lock's holders")
    try:
        async with held:
            noticing.cancel()
            session.interrupt_advice = f"unless it was deleted, {expires}"
            return await (_run_job(session, held, wrapper) if call.program else _idle(held, signals))
    except LockTimeout as error:
        raise LocalFailure(f"{error}; the command was not started; retry, or increase --wait") from None
    except LockLost as error:
        advice = "; the command may not have finished; check its work before running it again" if call.program else ""
        raise LocalFailure(f"{error}{advice}", ExitCode.LOCK_LOST) from None
    finally:
        noticing.cancel()
        task = asyncio.current_task()
        if task is not None and not task.cancelling():
            session.interrupt_advice = None
            if signals.ending and not session.one_shot:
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
    session.interrupt_advice = "the key is no longer held"
    signal.raise_signal(number)
    await asyncio.sleep(TICK_S_MAX)
    session.interrupt_advice = None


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
