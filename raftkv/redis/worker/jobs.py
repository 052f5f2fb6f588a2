"""Executes a batch in a worker: the commands of its jobs, and those that their scripts call.

All commands run on one `View`, which fetches a key from the daemon on first read. This module has no side effects: the
daemon commits the view's changes, and then publishes the Pub/Sub messages.

A job that fetches many keys one by one would miss its deadline. It continues as a *dry run*, which takes unknown keys
as absent and only collects their names. The daemon then prefetches those, and restarts the batch. A dry run's commands
pass the same admission, so it names no key that its user may not use.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from raftkv.machines.collections.operations import TYPE_NAMES
from raftkv.machines.collections.pages import WORK_BYTES_MAX, Budget
from raftkv.machines.records import Found
from raftkv.machines.slots import slot_of
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.limits import TXN_BYTES_MAX, TXN_KEYS_MAX, VALUE_BYTES_MAX
from raftkv.protocol.users import NOTHING, Permissions
from raftkv.redis.admission import admit
from raftkv.redis.commands.pubsub import PUBLISHING
from raftkv.redis.execution import databases
from raftkv.redis.execution.command import Command, Kind
from raftkv.redis.execution.edits import PageCache, PagesMissing
from raftkv.redis.execution.view import REPLY_BYTES_MAX, View, reply_too_large
from raftkv.redis.permissions import Forbidden
from raftkv.redis.scripting.messages import (
    DRY_RUN_CPU_S_MAX,
    Ask,
    Assignment,
    Claim,
    Done,
    Effect,
    Guessed,
    Lacks,
    ListKeys,
    MayGuess,
    Program,
    Read,
    ReadPages,
    Step,
)
from raftkv.redis.session.state import Session
from raftkv.redis.wire.globs import Glob, scan_options
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import Encoded, Refusal, encode
from raftkv.redis.worker.lua.interpreter import Interpreter

MESSAGE_COST_BYTES = 2_048
"""What a message counts for besides its bytes: the daemon publishes all of them in one event-loop iteration."""
READ_SCALE = 8
"""How many times more of collections a job may read here than in the daemon's event loop."""
LISTED_AHEAD = 32
"""A script that reads one of the keys that it has listed is likely to read the next ones, so this many are fetched."""
SMALL_FETCHES_MAX = 32
"""After this many fetches of fewer than LISTED_AHEAD keys, a job asks to continue as a dry run."""
IDLE_COMMANDS_MAX = 1_000
"""A dry run ends after this many consecutive commands without a new key: it may be waiting for an absent one."""
GUESSED_BYTES_MAX = 4 * 1024 * 1024
"""The total size of the keys that a dry run names."""


class Abandoned(Exception):
    """The run ends without a result: the daemon wants that, or it is a dry run."""


class DryRun:
    """The keys that a dry run has taken as absent, of which there is room for `keys_max`."""

    def __init__(self, keys_max: int) -> None:
        self.keys: Request = []
        self._keys_max = keys_max
        self._size_bytes = self._idle_commands = 0
        self._end_s = time.process_time() + 0.75 * DRY_RUN_CPU_S_MAX  # at the limit, the worker and its keys are lost

    def guess(self, keys: Request) -> dict[bytes, Found]:
        self._idle_commands = 0
        for key in keys:
            self._size_bytes += len(key)
            if len(self.keys) >= self._keys_max or self._size_bytes > GUESSED_BYTES_MAX:
                raise Abandoned
            self.keys.append(key)
        return {key: Found(None, 0) for key in keys}

    def count_command(self) -> None:
        self._idle_commands += 1
        if self._idle_commands > IDLE_COMMANDS_MAX or time.process_time() > self._end_s:
            raise Abandoned


class ReadSet(dict[bytes, Found]):
    """The keys that commands have looked at. Only these are conditions of the commit."""

    def __init__(self, found: dict[bytes, Found], ask: Callable[[Any], Any]) -> None:
        super().__init__()
        self.small_fetches = 0
        self.dry_run: DryRun | None = None
        self._found = found
        self._ask = ask
        self._listed: Request = []
        self._positions: dict[bytes, int] = {}

    def note_listed(self, keys: Request) -> None:
        self._listed, self._positions = keys, {key: position for position, key in enumerate(keys)}

    def fetch(self, keys: Request) -> None:
        """Have these keys at hand, with one question to the daemon."""
        missing = [key for key in dict.fromkeys(keys) if key not in self._found]
        if not missing:
            return
        if self.dry_run is None and len(missing) < LISTED_AHEAD:
            self.small_fetches += 1
            if self.small_fetches == SMALL_FETCHES_MAX + 1 and self._ask(MayGuess()):
                self.dry_run = DryRun(TXN_KEYS_MAX - len(self._found))
        more = self._ask(Read(missing, len(self))) if self.dry_run is None else self.dry_run.guess(missing)
        if more is None:
            raise Abandoned
        self._found |= more

    def __missing__(self, key: bytes) -> Found:
        if key not in self._found:
            at = self._positions.get(key)
            self.fetch([key] if at is None else self._listed[at : at + LISTED_AHEAD])
        self[key] = self._found[key]
        return self[key]


class Execution:
    """One run of a batch. `ask(message)` returns the daemon's answer."""

    def __init__(self, batch: Assignment, interpreter: Interpreter, ask: Callable[[Any], Any]) -> None:
        self._batch = batch
        self._interpreter = interpreter
        self._ask = ask
        self._read_set = ReadSet(batch.found, ask)
        self._view = View(self._read_set, self._fetch_page)
        self._view.write_budget = self._write_budget = Budget()
        self._view.can_rebuild = True
        self._pages = PageCache()
        self._effects: list[list[Effect]] = []
        self._published_bytes = 0
        self._receivers: dict[tuple[str, bytes], int] = {}
        self.reply_bytes = 0
        # What belongs to the step that is running:
        self._session = Session(0, batch.is_cluster)
        self._slots: set[int] = set()
        self._publishes: list[Request] = []

    def run(self, job: Program) -> Guessed | None:
        """Run the next job. If it has become a dry run, return its guesses; the batch can't continue then."""
        self._read_set.small_fetches = 0
        try:
            self._run_steps(job)
        except (Abandoned, RaftKVError):
            if self._read_set.dry_run is None:
                raise
        return None if self._read_set.dry_run is None else Guessed(self._read_set.dry_run.keys)

    def _run_steps(self, job: Program) -> None:
        effects = []
        self._view.read_budget = Budget(READ_SCALE)
        end_bytes = self.reply_bytes + REPLY_BYTES_MAX
        for step in job.steps:
            self._publishes = []
            try:
                reply = Encoded(self._reply_to(step, job))
                self.reply_bytes += len(reply)
                sent = reply if self.reply_bytes <= end_bytes else reply_too_large()
                effects.append(Effect(sent, self._publishes, self._session.is_consumer))
            except Refusal as refusal:
                effects.append(Effect(refusal.with_traceback(None), []))
        self._effects.append(effects)

    def fullness(self) -> float:
        """Return how much of a transaction's room the jobs have taken so far, where 1 is all of it."""
        written = self._view.written
        size_bytes = self._published_bytes + sum(len(key) + self._view.written_bytes(key) for key in written)
        return max(
            size_bytes / TXN_BYTES_MAX,
            len(written) / TXN_KEYS_MAX,
            len(self._read_set) / TXN_KEYS_MAX,
            self._write_budget.work_bytes / WORK_BYTES_MAX,
        )

    def done(self) -> Done:
        return Done(self._effects, list(self._view.conditions), self._view.changes, self._view.edits)

    def _fetch_page(self, key: bytes, version: int, number: int, siblings: list[int]) -> bytes:
        try:
            return self._pages.get(key, version, number, siblings)
        except PagesMissing as missing:
            pages: dict[int, bytes] | None = self._ask(ReadPages(key, version, missing.numbers))
        if pages is None:
            raise Abandoned
        self._pages.add(key, pages)
        return pages[number]

    def _reply_to(self, step: Step, job: Program) -> bytes:
        resp3 = job.resp3
        self._session = session = Session(0, self._batch.is_cluster)
        session.database, session.login.is_checked = step.database, False
        session.is_consumer = job.is_consumer
        command = admit(session, step.args)
        keys = command.spec.keys(step.args)
        self._slots = set(map(slot_of, keys[:1]))
        if not step.sha:
            return encode(self._execute(command), resp3)
        flags = self._interpreter.compile(step.sha, step.source)
        if command.loads_script:
            return encode(step.sha, resp3)
        is_read_only = "readonly" in command.spec.flags
        if is_read_only and step.source.startswith(b"#!") and b"no-writes" not in flags:
            raise Refusal("ERR Can not execute a script with write flag using *_ro command.")
        if self._batch.is_cluster and b"no-cluster" in flags:
            raise Refusal("ERR Can not run script on cluster, 'no-cluster' flag is set.")
        session.is_script, session.is_read_only_script = True, is_read_only or b"no-writes" in flags
        if job.grants is not None:
            session.login.is_checked = True
            session.login.permissions = Permissions(job.grants) if job.is_logged_in else NOTHING
        arguments = step.args[3 + len(keys) :]
        return self._interpreter.run(step.sha, step.source, keys, arguments, self._call, resp3, self._is_allowed)

    def _is_allowed(self, args: Request) -> bool:
        """Whether the script's user may run a command, even one that scripts can't call."""
        session = Session(0, self._batch.is_cluster)
        session.database, session.login = self._session.database, self._session.login
        try:
            admit(session, args)
        except Forbidden as forbidden:
            return self._ask(Lacks(len(self._effects), forbidden.lack, is_query=True)) is None
        except Refusal:  # a malformed command has no known keys to check
            return not session.login.is_checked
        return True

    def _call(self, args: Request) -> Any:
        """Execute a script's `redis.call`."""
        try:
            command = admit(self._session, args)
        except Forbidden as forbidden:
            self._end_dry_run()
            refusal = self._ask(Lacks(len(self._effects), forbidden.lack))
            if refusal is not None:
                raise refusal from None
            command = forbidden.command
        return self._execute(command)

    def _execute(self, command: Command) -> Any:
        spec, args, keys = command.spec, command.args, command.keys
        if self._read_set.dry_run is not None:
            self._read_set.dry_run.count_command()
        if spec.kind is Kind.SESSION:
            return spec.run(self._session, args)
        if spec.kind is Kind.SCAN:
            return self._scan(spec.name, args)
        if not spec.uses_view:
            return self._publish(spec.name, args) if spec.name in PUBLISHING else self._of_daemon(args)
        if self._batch.is_cluster and not self._slots.issuperset(map(slot_of, keys)):
            if not self._ask(Claim(keys)):
                raise Refusal("ERR Script attempted to access a non local key in a cluster node")
            self._slots.update(map(slot_of, keys))
        if self._session.is_script and spec.block is not None and spec.block(args) is not None:
            raise Refusal(f"ERR {spec.name} command is not allowed with BLOCK option from scripts")
        if len(keys) > 1:
            self._read_set.fetch([key for key in command.reads if key not in self._view.written])
        if spec.consumes:
            self._session.is_consumer = True
        self._view.sent_bytes = 0
        return command.execute(self._view)

    def _publish(self, name: str, args: Request) -> Any:
        """Keep a message for after the commit, and return how many receivers it would have now."""
        if self._read_set.dry_run is not None:
            return 0
        if (name, args[1]) not in self._receivers or len(args[2]) > VALUE_BYTES_MAX:  # which may be too long
            self._receivers[name, args[1]] = self._of_daemon(args)
        self._publishes.append(args)
        self._published_bytes += sum(map(len, args)) + MESSAGE_COST_BYTES
        return self._receivers[name, args[1]]

    def _end_dry_run(self) -> None:
        """Call this before a question that the daemon may audit, or that may fail the job."""
        if self._read_set.dry_run is not None:
            raise Abandoned

    def _of_daemon(self, args: Request) -> Any:
        self._end_dry_run()
        reply = self._ask(Ask(len(self._effects), self._session.database, args))
        if isinstance(reply, Refusal):
            raise reply
        return reply

    def _scan(self, name: str, args: Request) -> Any:
        """Return the reply to KEYS, SCAN, DBSIZE or RANDOMKEY, with what the batch has written so far."""
        self._end_dry_run()
        answer = self._ask(ListKeys(self._session.database, args))
        if answer is None:
            raise Abandoned
        (reply,) = answer
        if isinstance(reply, Refusal):
            raise reply
        view = self._view
        written = {key: bare for key in view.written if (bare := self._name_of(key)) is not None}
        view.inspected += written
        exists = {bare: view.has(key) for key, bare in written.items()}
        if name == "keys":
            self._read_set.note_listed([databases.PREFIXES[self._session.database] + each for each in reply])
            return _amended(reply, exists, Glob(args[1]))
        if name == "scan":
            cursor, names = reply
            pattern, _, kind = scan_options(args)
            for key, bare in written.items():
                exists[bare] = exists[bare] and kind in (None, TYPE_NAMES[view.kind(key)].encode())
            if cursor != b"0":  # written keys come with the last page
                return [cursor, [name for name in names if exists.get(name, True)]]
            return [cursor, _amended(names, exists, Glob(pattern))]
        if name == "dbsize":
            self._read_set.fetch(list(written))
            return reply + sum(view.has(key) - (self._read_set[key].value is not None) for key in written)
        if reply is not None and exists.get(reply, True):
            return reply
        return next(iter(self._scan("keys", [b"keys", b"*"])), None)

    def _name_of(self, key: bytes) -> bytes | None:
        """Return the name of one of the store's keys in the present database; None if it belongs to another one."""
        database, name = databases.split(key)
        return name if database == self._session.database else None


def _amended(stored: Request, exists: dict[bytes, bool], glob: Glob) -> Request:
    """Return the `stored` names without those that were deleted since, and with the written ones that match."""
    written = [name for name, is_there in exists.items() if is_there and glob.matches(name)]
    return [name for name in stored if name not in exists] + written
