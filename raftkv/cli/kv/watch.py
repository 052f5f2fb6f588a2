"""`Watch` delivers each event to standard output or to a command, and only then saves its position."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING

from raftkv.cli.exit_codes import LocalFailure, UsageError, describe, exit_code_of
from raftkv.cli.interpreter.command_table import Argument, Call, Command, Flag, InTransaction, Option, parse_bytes
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.interrupts import TERMINATED
from raftkv.cli.kv.jobs.executables import check_program
from raftkv.cli.kv.jobs.job import wrapping
from raftkv.cli.kv.key_hints import hint_at_glob
from raftkv.cli.kv.options import KILL_MODE, check_kill_mode
from raftkv.cli.kv.watch_events import EVENTS, WatchEvent, events_of
from raftkv.cli.kv.watch_program import run_program
from raftkv.cli.kv.watch_state import StateFile
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Emit, Feed, Result
from raftkv.client.watch.events import Event
from raftkv.protocol.errors import BadRequest, RaftKVError
from raftkv.protocol.local_paths import check_local

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.watch.stream import Watch

READER_CHECK_S = 0.25
"""How often an idle watch checks whether its output still has a reader."""


async def watch(session: Session, call: Call) -> Result:
    """Return the endless stream of the changes of a key or prefix."""
    if call.words and KEY in call.options:
        raise UsageError("Watch takes PREFIX or --key, not both")
    if AFTER in call.options and STATE in call.options:
        raise UsageError("Watch takes --after or --state, not both")
    check_kill_mode(call)
    if call.program:
        check_program(call.program[0])
    return Feed(Delivery(session, call).run)


class Delivery:
    """One run of Watch."""

    def __init__(self, session: Session, call: Call) -> None:
        self._session = session
        self._call = call
        self._prefix = call.words[0] if call.words else b""
        self._state: StateFile | None = None
        self._delivered: Callable[[], str] | None = None
        """Returns the token of the last event that was delivered. None until the watch has started."""
        self._is_in_outage = False

    async def run(self, emit: Emit) -> None:
        """Deliver events until an error, a signal or a closed output ends the watch."""
        with wrapping(self._session, self._call, self._terminated) as self._wrapper, ExitStack() as stack:
            try:
                with self._session.on_interrupt(self._resume_advice):
                    if (path := self._call.get(STATE)) is not None:
                        self._state = stack.enter_context(StateFile(path))
                    async with self._create_watch() as watch:
                        is_fresh = not (self._saved_token or self._call.get(AFTER) or self._call.get(INITIAL))
                        self._start(watch.token)
                        if is_fresh and self._call.get(PROGRESS):  # tells a script that the watch has begun
                            await self._output([WatchEvent("progress", lambda: watch.token)], emit)
                        while True:
                            await self._deliver(await self._next_event(watch, emit), emit)
            except (RaftKVError, LocalFailure) as error:
                advice = self._resume_advice()
                if advice is None:
                    raise
                text = describe(error, controllers=self._session.settings.controllers, command="Watch")
                raise LocalFailure(f"{self._call}: {text}; {advice}", exit_code_of(error)) from None

    @property
    def _saved_token(self) -> str | None:
        return None if self._state is None else self._state.token

    def _create_watch(self) -> Watch:
        call = self._call
        create = partial(
            self._session.kv(call.options).watch,
            self._prefix,
            key=call.get(KEY),
            initial=call.get(INITIAL),
            keys_only=call.get(KEYS_ONLY),
            keep_waiting=call.get(KEEP_WAITING),
        )
        if self._state is None:
            return create(after=call.get(AFTER))
        try:
            return create(after=self._state.token)
        except BadRequest:
            create(after=None)  # raises the error if the token isn't its cause
            raise self._state.failure("belongs to another key or prefix; give each watch its own file") from None

    def _start(self, token: str) -> None:
        if self._state is not None:
            self._state.save(self._state.token or token)  # also shows early whether the file can be replaced
        self._delivered = lambda: token
        if b"*" in self._prefix:
            hint_at_glob(self._session, self._prefix)
        if sys.stderr is not None and sys.stderr.isatty():
            what = f"keys that begin with {show_word(self._prefix)}" if self._prefix else "all keys"
            if (key := self._call.get(KEY)) is not None:
                what = f"key {show_word(key)}"
            note(f"{self._session.settings.program}: watching {what}; Ctrl-C stops")

    async def _next_event(self, watch: Watch, emit: Emit) -> Event:
        while True:
            self._report_outage(watch.outage)
            await emit(())
            with suppress(TimeoutError):
                async with asyncio.timeout(READER_CHECK_S):
                    return await anext(watch)

    def _report_outage(self, outage: RaftKVError | None) -> None:
        """Tell the user when the watch begins to wait, and when it continues."""
        if self._is_in_outage != (outage is not None):
            self._is_in_outage = outage is not None
            text = f"{self._call}: the outage is over" if outage is None else f"{outage}; still waiting"
            note(f"{self._session.settings.program}: {text}")

    async def _deliver(self, batch: Event, emit: Emit) -> None:
        await self._output(events_of(batch, with_progress=self._call.get(PROGRESS)), emit)
        self._advance(lambda: batch.token)

    def _advance(self, delivered: Callable[[], str]) -> None:
        self._delivered = delivered
        if self._state is not None and (token := delivered()) != self._state.token:
            self._state.save(token)

    async def _output(self, events: list[WatchEvent], emit: Emit) -> None:
        if self._call.program:
            for event in events:
                try:
                    await run_program(self._wrapper, event, partial(self._advance, event.token))
                except LocalFailure:
                    await emit(())  # a closed pipe may be the cause, and ends the watch quietly
                    raise
        else:
            await emit(events)

    def _resume_advice(self) -> str | None:
        if self._delivered is None:
            return None
        again = "again" if self._state is not None else f"with --after {self._delivered()}"
        return f"to resume, run the same command {again}"

    def _terminated(self, number: int) -> None:
        advice = self._resume_advice()
        note(f"{self._session.settings.program}: {self._call}: terminated" + (f"; {advice}" if advice else ""))
        if number == signal.SIGTERM:
            os._exit(TERMINATED)  # the documented exit code, instead of death by the signal


def _parse_file(text: str) -> str:
    if text in ("", "-") or "\0" in text:
        raise ValueError(f"{text!r} is not a file name; specify the file that keeps the token")
    return check_local(text)


KEY = Option(("--key",), "watch only this key", parse_bytes, "KEY", variable=False, completes="keys")
INITIAL = Flag(("--initial",), "list the current pairs first, unless the watch resumes", variable=False)
KEYS_ONLY = Flag(("--keys",), "omit the values", variable=False)
PROGRESS = Flag(("--progress",), "also report progress events, about every 2 seconds", variable=False)
AFTER = Option(("--after",), "resume after the event with this token (see -o json)", str, "TOKEN", variable=False)
STATE = Option(("--state",), "save the token in FILE, and resume from it", _parse_file, "FILE", variable=False)
KEEP_WAITING = Flag(("--keep-waiting",), "wait through outages, instead of exiting after --timeout", variable=False)
WATCH = Command(
    "Watch",
    "stream the changes of keys that begin with PREFIX",
    watch,
    (Argument("PREFIX", required=False, completes="keys"),),
    (KEY, INITIAL, KEYS_ONLY, PROGRESS, AFTER, STATE, KEEP_WAITING, KILL_MODE),
    "Prints one line per event until Ctrl-C: put, ttl, delete or expire, in order per shard. `reset` means that\n"
    "changes were missed: discard what you know. The current pairs follow it, and `synced` ends each listing.\n"
    "With COMMAND, runs that for each event in turn instead, with RAFTKV_EVENT, RAFTKV_KEY and RAFTKV_REVISION in its\n"
    "environment and the value on its standard input. If it fails, the watch stops with exit code 1.\n"
    "A collection has no value here, but its type and operations; COMMAND gets RAFTKV_TYPE and RAFTKV_OPERATIONS.\n"
    "Without --keep-waiting, exits with 3 if the cluster doesn't confirm within --timeout that it is up to date.",
    ("Watch user:", "Watch --key config --initial -o json", "Watch jobs/ --state jobs.token -- ./handle-job"),
    forms=EVENTS,
    in_transaction=InTransaction.REFUSED,
    topic="Ranges",
    takes_program=True,
)
