"""MULTI, EXEC, DISCARD, WATCH and UNWATCH of one connection: a transaction of the store, carried out at EXEC.

The commands behind MULTI are queued. EXEC reads all their keys, runs the commands on a view of these, and commits on
condition that nothing it read has changed. So an EXEC is never half done, and serializable with everything else, native
transactions included. If others write a key in between, it begins again. It gives up only if a watched key has been
written since WATCH, even one that was absent then and is absent again. Commands without keys, such as PUBLISH and
SELECT, take effect after the commit.

A client that goes on after a refused WATCH believes that it watches the key. So its next EXEC is refused.
"""

from __future__ import annotations

from functools import partial
from inspect import isawaitable
from typing import TYPE_CHECKING, Any

from raftkv.daemons.redis import control, databases
from raftkv.daemons.redis.direct import MuchToRead
from raftkv.daemons.redis.parser import ARGUMENT_COST_BYTES, Request
from raftkv.daemons.redis.replies import NO_ARRAY, OK, QUEUED, Refusal, can_go_elsewhere
from raftkv.daemons.redis.scripts import commands as scripts
from raftkv.daemons.redis.scripts.messages import Step
from raftkv.daemons.redis.table import COSTLY_MAX, Kind, Spec
from raftkv.daemons.redis.view import State, View, check_key
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.holdings import NOTED_BYTES_MIN

if TYPE_CHECKING:
    from raftkv.daemons.redis.connection import RedisConnection

NEVER_QUEUED = frozenset(("multi", "exec", "discard", "watch", "quit", "reset"))
"""Commands that are carried out at once even after a MULTI."""
QUEUED_MAX = 10_000
"""How many commands a MULTI may hold."""
QUEUED_BYTES_MAX = 16 * 1024 * 1024
"""How many bytes the words of all commands in a MULTI may have."""
QUEUED_WORDS_MAX = 256 * 1024
"""How many words all commands in a MULTI may have: EXEC carries them out in one turn of the loop."""
WATCHED_MAX = 1_000
"""How many keys a connection may watch."""


class Multi:
    """The transaction of one connection: its queued commands, and the watched keys with their states.

    `is_spoilt` says that a command couldn't be queued, `is_unguarded` that a WATCH was refused. EXEC is refused after
    either.
    """

    def __init__(self, connection: RedisConnection) -> None:
        self._connection = connection
        self.held_bytes = 0
        """The memory that the queued commands take."""
        self.leave()

    def leave(self) -> None:
        """End the transaction, and forget the watched keys."""
        self.is_open = False
        self.is_spoilt = False
        self.is_unguarded = False
        self.queued: list[tuple[Spec, int, Request]] = []
        """The commands, each with the database that counts for it. Their keys have no prefix yet."""
        self._database = 0
        self.watched: dict[bytes, State] = {}
        self._slot_keys: Request = []
        self._queued_bytes = self._queued_words = 0
        if self.held_bytes:
            self.held_bytes = 0
            self._connection.note_held()

    def add(self, spec: Spec, args: Request) -> None:
        """Queue the command, and answer it with QUEUED. Raise Refusal if it is wrong, or if the queue is full."""
        control.check_queued(self._connection, spec.name, args)
        if spec.name == "select":
            self._database = databases.selected(args[1], self._connection.listener.databases_obstacle)
        keys = spec.keys(spec.in_database(self._database, args))
        self._connection.routing.check_place([*self._slot_keys, *keys])
        for key in keys:
            check_key(key)
        self._slot_keys = self._slot_keys or keys[:1]
        self._queued_bytes += sum(map(len, args))
        self._queued_words += len(args)
        if len(self.queued) >= QUEUED_MAX or self._queued_bytes > QUEUED_BYTES_MAX:
            raise Refusal(f"ERR a MULTI holds at most {QUEUED_MAX} commands, of {QUEUED_BYTES_MAX} bytes")
        if self._queued_words > QUEUED_WORDS_MAX:
            raise Refusal(f"ERR a MULTI holds at most {QUEUED_WORDS_MAX} words")
        self.queued.append((spec, self._database, args))
        self.held_bytes += sum(map(len, args)) + len(args) * ARGUMENT_COST_BYTES
        if self.held_bytes > NOTED_BYTES_MIN:
            self._connection.note_held()
        self._connection.answer(QUEUED)

    def carry_out(self, name: str, args: Request) -> None:
        """Carry out MULTI, EXEC, DISCARD, WATCH or UNWATCH. Raise Refusal if that isn't possible."""
        {
            "multi": self._begin,
            "exec": self._exec,
            "discard": self._discard,
            "watch": self._watch,
            "unwatch": self._unwatch,
        }[name](args)

    def _begin(self, args: Request) -> None:
        if self.is_open:
            self._connection.answer(Refusal("ERR MULTI calls can not be nested"))  # as in Redis, this spoils nothing
            return
        self.is_open, self.is_spoilt = True, False
        self._database = self._connection.database
        self._connection.answer(OK)

    def _discard(self, args: Request) -> None:
        if not self.is_open:
            raise Refusal("ERR DISCARD without MULTI")
        self.leave()
        self._connection.answer(OK)

    # ---- WATCH

    def _watch(self, args: Request) -> None:
        if self.is_open:
            self._connection.answer(Refusal("ERR WATCH inside MULTI is not allowed"))
            return
        try:
            self._begin_watch(args)
        except Refusal as refusal:
            if not str(refusal).startswith("MOVED "):  # after MOVED the client watches the key at the other node
                self.is_unguarded = True
            raise

    def _begin_watch(self, args: Request) -> None:
        connection = self._connection
        new = [key for key in dict.fromkeys(args[1:]) if key not in self.watched]
        connection.routing.check_place([*self.watched, *new])
        for key in new:
            check_key(key)
        if len(self.watched) + len(new) > WATCHED_MAX:
            raise Refusal(f"ERR at most {WATCHED_MAX} keys can be watched")
        if not new:
            connection.answer(OK)
            return
        connection.wait()
        direct = connection.listener.direct
        if direct.all_here(new):
            direct.when_readable(self._watch_here, new)
        else:
            self._watch_elsewhere(new)

    def _watch_here(self, keys: Request, error: RaftKVError | None) -> None:
        direct = self._connection.listener.direct
        result: Any = error
        if error is None:
            try:
                direct.check_readable()
                view = View(direct.load(keys))
                result = {key: view.state(key) for key in keys}
            except MuchToRead:
                self._watch_elsewhere(keys)
                return
            except RaftKVError as refusal:
                result = refusal.with_traceback(None)
        if can_go_elsewhere(result) and not self._connection.is_gone:
            self._watch_elsewhere(keys)
        else:
            self._watch_noted(None, result)

    def _watch_elsewhere(self, keys: Request) -> None:
        connection = self._connection
        connection.listener.forward.look(keys, self._watch_noted, None, connection.patience)

    def _watch_noted(self, _: None, result: Any) -> None:
        if isinstance(result, dict):
            self.watched.update(result)
            result = OK
        else:
            self.is_unguarded = True
        self._connection.arrived(None, result)

    def _unwatch(self, args: Request) -> None:
        self.watched = {}
        self.is_unguarded = False
        self._connection.answer(OK)

    # ---- EXEC

    def _exec(self, args: Request) -> None:
        if not self.is_open:
            raise Refusal("ERR EXEC without MULTI")
        if self.is_spoilt:
            self.leave()
            raise Refusal("EXECABORT Transaction discarded because of previous errors.")
        if self.is_unguarded:
            self.leave()
            raise Refusal("EXECABORT Transaction discarded because a WATCH before it was refused.")
        keys = self._keys()
        self._connection.wait()
        direct = self._connection.listener.direct
        if self._needs_worker():
            self._exec_in_worker()
        elif not keys:
            self._exec_done(False, self._run(View({})))
        elif self._absent() or not direct.all_here(keys):
            self._exec_elsewhere()  # the SDK also does it if a watched key was absent, because that takes a lock
        else:
            direct.transact(keys, self._run, self._exec_done, True, self._connection.patience)

    def _needs_worker(self) -> bool:
        if sum(spec.is_costly for spec, _, _ in self.queued) > COSTLY_MAX:
            return True
        return any(spec.kind is Kind.WALK or scripts.needs_worker(spec, args) for spec, _, args in self.queued)

    def _absent(self) -> list[bytes]:
        """The watched keys that didn't exist at their WATCH."""
        return [key for key, (is_there, _) in self.watched.items() if not is_there]

    def _keys(self) -> list[bytes]:
        """All keys of the transaction: the watched ones, and those of its commands."""
        queued = (key for spec, database, args in self.queued for key in spec.keys(spec.in_database(database, args)))
        return list(dict.fromkeys((*self.watched, *queued)))

    def _exec_elsewhere(self) -> None:
        forward, patience = self._connection.listener.forward, self._connection.patience
        absent = self._absent()
        if absent:
            forward.transact_watched(self._keys(), absent, self._run, self._exec_done, False, patience)
        else:
            forward.transact(self._keys(), self._run, self._exec_done, False, patience)

    def _exec_done(self, was_here: bool, result: Any) -> None:
        connection = self._connection
        if was_here and can_go_elsewhere(result) and not connection.is_gone:
            self._exec_elsewhere()
            return
        self.leave()
        if isinstance(result, list):
            result = [reply() if isinstance(reply, partial) else reply for reply in result]
            if any(map(isawaitable, result)):
                result = control.all_settled(result)
        connection.arrive_later(result)

    def _run(self, view: View) -> Any:
        """Run the queued commands on a view of all keys. Return their replies; NO_ARRAY if a watched key has changed.

        This may be called again for the same EXEC, with a new view: if others have written a key meanwhile, for
        instance.
        """
        if any(view.state(key) != state for key, state in self.watched.items()):
            return NO_ARRAY
        replies: list[Any] = []
        for spec, database, args in self.queued:
            try:
                if spec.run is None:
                    replies.append(self._after_commit(spec, args))
                else:
                    replies.append(spec.run(view, spec.in_database(database, args)))
            except Refusal as refusal:
                replies.append(refusal)
        return replies

    def _after_commit(self, spec: Spec, args: Request) -> Any:
        """Return a function in place of the reply to a command without keys. A PUBLISH must not leave with each try."""
        if spec.kind is Kind.CONTROL:
            return OK  # an UNWATCH: the watched keys have been checked already
        return partial(control.now, self._connection, spec.name, args)

    def _exec_in_worker(self) -> None:
        """Have a worker process run the commands, because one of them may take long, or has to wait."""
        connection = self._connection
        replies: list[Any] = []
        steps: dict[int, Step] = {}
        sources: dict[bytes, bytes] = {}
        for position, (spec, database, args) in enumerate(self.queued):
            replies.append(self._after_commit(spec, args))
            if spec.run is not None or scripts.needs_worker(spec, args) or spec.kind is Kind.WALK:
                try:
                    steps[position] = step = scripts.step_of(connection.listener.sources, sources, database, args)
                except Refusal as refusal:
                    replies[position] = refusal.with_traceback(None)
                else:
                    sources |= {step.sha: step.source} if step.sha else {}

        def done(result: Any) -> None:
            if isinstance(result, list):
                for (position, step), effect in zip(steps.items(), result, strict=True):
                    replies[position] = partial(scripts.take_effect, connection, step, effect)
                result = replies
            self._exec_done(False, result)

        connection.listener.runner.lanes.submit(
            [scripts.order_of(connection, list(steps.values()), self.watched, done)]
        )
