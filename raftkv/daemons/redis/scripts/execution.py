"""Carries out the jobs of a batch in a worker: their commands, and those that their scripts call.

All run on one `View`, which fetches a key from the daemon when a command first looks at it. Nothing here has an effect:
the daemon commits the view's changes, and sends the messages after that.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftkv.daemons.redis import databases
from raftkv.daemons.redis.expiry import time_of_day
from raftkv.daemons.redis.globs import Glob, scan_options
from raftkv.daemons.redis.keyspace import check_across
from raftkv.daemons.redis.lua.interpreter import Interpreter
from raftkv.daemons.redis.parser import Request
from raftkv.daemons.redis.replies import OK, PONG, Encoded, Refusal, encode
from raftkv.daemons.redis.scripts.messages import Ask, Batch, Claim, Done, Effect, Job, Read, Step
from raftkv.daemons.redis.subcommands import is_known
from raftkv.daemons.redis.table import Kind, Spec, find, spec_of
from raftkv.daemons.redis.view import REPLY_BYTES_MAX, Found, View, check_key, too_much
from raftkv.machines.slots import slot_of
from raftkv.machines.txn_commands import value_of
from raftkv.protocol.limits import TXN_BYTES_MAX, TXN_KEYS_MAX, VALUE_BYTES_MAX

MESSAGE_COST_BYTES = 2_048
"""How much of a transaction's room a message takes besides its bytes: all are sent in one turn of the daemon's loop."""
LISTED_AHEAD = 32
"""A script that reads one of the keys that it has listed is likely to read the next ones, so this many are fetched."""


class GivenUp(Exception):
    """The daemon wants the run to end without a result."""


class LookedAt(dict[bytes, Found]):
    """The keys that commands have looked at. Only these are conditions of the commit."""

    def __init__(self, found: dict[bytes, Found], ask: Callable[[Read], dict[bytes, Found] | None]) -> None:
        super().__init__()
        self._found = found
        self._ask = ask
        self._listed: Request = []
        self._positions: dict[bytes, int] = {}

    def note_listed(self, keys: Request) -> None:
        self._listed, self._positions = keys, {key: position for position, key in enumerate(keys)}

    def fetch(self, keys: Request) -> None:
        """Have these keys at hand, with one question to the daemon."""
        if missing := [key for key in keys if key not in self._found]:
            if (more := self._ask(Read(missing))) is None:
                raise GivenUp
            self._found |= more

    def __missing__(self, key: bytes) -> Found:
        if key not in self._found:
            at = self._positions.get(key)
            self.fetch([key] if at is None else self._listed[at : at + LISTED_AHEAD])
        self[key] = self._found[key]
        return self[key]


class Execution:
    """One run of a batch. `ask(message)` returns the daemon's answer."""

    def __init__(self, batch: Batch, interpreter: Interpreter, ask: Callable[[Any], Any]) -> None:
        self._batch = batch
        self._interpreter = interpreter
        self._ask = ask
        self._looked_at = LookedAt(batch.found, ask)
        self._view = View(self._looked_at)
        self._effects: list[list[Effect]] = []
        self._published_bytes = 0
        self._receivers: dict[tuple[str, bytes], int] = {}
        self.reply_bytes = 0
        # What belongs to the step that is running:
        self._database = 0
        self._is_read_only = False
        self._slots: set[int] = set()
        self._time: list[bytes] = []
        self._publishes: list[Request] = []

    def run(self, job: Job) -> None:
        effects = []
        end_bytes = self.reply_bytes + REPLY_BYTES_MAX
        for step in job.steps:
            self._database, self._time, self._publishes = step.database, [], []
            try:
                reply = Encoded(self._reply_to(step, job.resp3))
                self.reply_bytes += len(reply)
                effects.append(Effect(reply if self.reply_bytes <= end_bytes else too_much(), self._publishes))
            except Refusal as refusal:
                effects.append(Effect(refusal.with_traceback(None), []))
        self._effects.append(effects)

    def fullness(self) -> float:
        """Return how much of a transaction's room the jobs have taken so far, where 1 is all of it."""
        written = self._view.written
        size_bytes = self._published_bytes + sum(len(key) + len(value_of(item) or b"") for key, item in written.items())
        return max(size_bytes / TXN_BYTES_MAX, len(written) / TXN_KEYS_MAX, len(self._looked_at) / TXN_KEYS_MAX)

    def done(self) -> Done:
        return Done(self._effects, list(self._looked_at), self._view.changes, self._view.edits)

    def _reply_to(self, step: Step, resp3: bool) -> bytes:
        spec = spec_of(step.args)
        keys = spec.keys(step.args)
        self._slots = set(map(slot_of, keys[:1]))
        if not step.sha:
            return encode(self._carry_out(spec, step.args), resp3)
        flags = self._interpreter.compile(step.sha, step.source)
        if spec.kind is not Kind.SCRIPT:  # it is a SCRIPT LOAD
            return encode(step.sha, resp3)
        if "readonly" in spec.flags and step.source.startswith(b"#!") and b"no-writes" not in flags:
            raise Refusal("ERR Can not execute a script with write flag using *_ro command.")
        if self._batch.is_cluster and b"no-cluster" in flags:
            raise Refusal("ERR Can not run script on cluster, 'no-cluster' flag is set.")
        self._is_read_only = "readonly" in spec.flags or b"no-writes" in flags
        return self._interpreter.run(step.sha, step.source, keys, step.args[3 + len(keys) :], self._call, resp3)

    def _call(self, args: Request) -> Any:
        """Carry out a script's `redis.call`."""
        spec = find(args[0])
        if spec is None or not is_known(spec.name, args):
            raise Refusal("ERR Unknown Redis command called from script")
        if not spec.has_arity(args):
            raise Refusal("ERR Wrong number of args calling Redis command from script")
        if "noscript" in spec.flags:
            raise Refusal("ERR This Redis command is not allowed from script")
        if self._is_read_only and spec.may_write:
            raise Refusal("ERR Write commands are not allowed from read-only scripts.")
        return self._carry_out(spec, args)

    def _carry_out(self, spec: Spec, args: Request) -> Any:
        if spec.run is None:
            return self._walk(spec.name, args) if spec.kind is Kind.WALK else self._without_keys(spec.name, args)
        if spec.kind is Kind.ACROSS:
            check_across(args, self._batch.databases_obstacle)
        args = spec.in_database(self._database, args)
        keys = spec.keys(args)
        for key in keys:
            check_key(key)
        if self._batch.is_cluster and not self._slots.issuperset(map(slot_of, keys)):
            if not self._ask(Claim(keys)):
                raise Refusal("ERR Script attempted to access a non local key in a cluster node")
            self._slots.update(map(slot_of, keys))
        if len(keys) > 1:
            self._looked_at.fetch([key for key in spec.keys_read(args) if key not in self._view.written])
        self._view.sent_bytes = 0
        return spec.run(self._view, args)

    def _without_keys(self, name: str, args: Request) -> Any:
        if name == "select":
            self._database = databases.selected(args[1], self._batch.databases_obstacle)
            return OK
        if name == "time":
            self._time = self._time or time_of_day()
            return self._time
        if name in ("ping", "echo") and len(args) <= 2:
            return args[1] if args[1:] else PONG
        if name not in ("publish", "spublish"):
            return self._of_daemon(args)
        if (name, args[1]) not in self._receivers or len(args[2]) > VALUE_BYTES_MAX:  # which may be too long
            self._receivers[name, args[1]] = self._of_daemon(args)
        self._publishes.append(args)
        self._published_bytes += sum(map(len, args)) + MESSAGE_COST_BYTES
        return self._receivers[name, args[1]]

    def _of_daemon(self, args: Request) -> Any:
        reply = self._ask(Ask(self._database, args))
        if isinstance(reply, Refusal):
            raise reply
        return reply

    def _walk(self, name: str, args: Request) -> Any:
        """Return the reply to KEYS, SCAN, DBSIZE or RANDOMKEY, with what the batch has written so far."""
        reply = self._of_daemon(args)
        view = self._view
        written = {key: bare for key in view.written if (bare := self._name_of(key)) is not None}
        exists = {bare: view.has(key) for key, bare in written.items()}
        if name == "keys":
            self._looked_at.note_listed([databases.PREFIXES[self._database] + each for each in reply])
            return _amended(reply, exists, Glob(args[1]))
        if name == "scan":
            cursor, names = reply
            pattern, _, kind = scan_options(args)
            if cursor != b"0" or kind not in (None, b"string"):  # written keys come with the last page
                return [cursor, [name for name in names if exists.get(name, True)]]
            return [cursor, _amended(names, exists, Glob(pattern))]
        if name == "dbsize":
            self._looked_at.fetch(list(written))
            return reply + sum(view.has(key) - (self._looked_at[key][0] is not None) for key in written)
        if reply is not None and exists.get(reply, True):
            return reply
        return next(iter(self._walk("keys", [b"keys", b"*"])), None)

    def _name_of(self, key: bytes) -> bytes | None:
        """Return the name of one of the store's keys in the present database; None if it belongs to another one."""
        database, name = databases.split(key)
        return name if database == self._database else None


def _amended(stored: Request, exists: dict[bytes, bool], glob: Glob) -> Request:
    """Return the `stored` names without those that were deleted since, and with the written ones that match."""
    written = [name for name, is_there in exists.items() if is_there and glob.matches(name)]
    return [name for name in stored if name not in exists] + written
