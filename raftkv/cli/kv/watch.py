"""Implements `Watch`: delivers each event to standard output or to a command, and only then saves the position."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING

from raftkv.cli.exit_codes import LocalFailure, describe, exit_code_of
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.interrupts import TERMINATED
from raftkv.cli.kv.jobs.job import wrapping
from raftkv.cli.kv.key_hints import hint_at_glob
from raftkv.cli.kv.watch_program import run_program
from raftkv.cli.kv.watch_state import StateFile
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Emit, WatchEvent
from raftkv.client.watch.events import Change, Changes, Event, Reset, Synced
from raftkv.protocol.errors import BadRequest, RaftKVError

if TYPE_CHECKING:
    from raftkv.cli.interpreter.command_table import Call
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.watch.stream import Watch

READER_CHECK_S = 0.25
"""How often an idle watch checks whether its output still has a reader."""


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
                if "state" in self._call.options:
                    self._state = stack.enter_context(StateFile(self._call.options["state"]))
                async with self._create_watch() as watch:
                    is_fresh = not any((self._saved_token, *map(self._call.options.get, ("after", "initial"))))
                    self._start(watch.token)
                    if is_fresh and self._call.options.get("progress"):  # tells a script that the watch has begun
                        await self._output([WatchEvent("progress", lambda: watch.token)], emit)
                    while True:
                        await self._deliver(await self._next_event(watch, emit), emit)
            except asyncio.CancelledError:
                self._session.interrupt_advice = self._resume_advice()
                raise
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
        option = self._call.options.get
        create = partial(
            self._session.kv(self._call.options).watch,
            self._prefix,
            key=option("key"),
            initial=option("initial", False),
            keys_only=option("keys", False),
            keep_waiting=option("keep_waiting", False),
        )
        if self._state is None:
            return create(after=option("after"))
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
            if "key" in self._call.options:
                what = f"key {show_word(self._call.options['key'])}"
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
        await self._output(_events_of(batch, with_progress=self._call.options.get("progress", False)), emit)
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


def _events_of(batch: Event, *, with_progress: bool) -> list[WatchEvent]:
    if isinstance(batch, Changes):
        return [_event_of(change, partial(batch.token_at, index)) for index, change in enumerate(batch)]
    if isinstance(batch, Reset):
        return [WatchEvent("reset", lambda: batch.token, reason=batch.reason)]
    if isinstance(batch, Synced):
        return [WatchEvent("synced", lambda: batch.token)]
    return [WatchEvent("progress", lambda: batch.token)] if with_progress else []


def _event_of(change: Change, token: Callable[[], str]) -> WatchEvent:
    """Each operation is named once: a batch may have thousands, which wouldn't fit into a command's environment."""
    kind, key, value, revision, shard, ttl_s, type_name, operations = change
    return WatchEvent(
        kind, token, key, value, revision, shard, ttl_s, None, type_name, tuple(dict.fromkeys(operations))
    )
