"""The commands of one connection that write keys. Those at the head of its queue run together, by their kind:

- Writes that needn't read first, such as SET, go to the log one behind the other.
- Changes, which read one key and write it, such as INCR, gather by key in `lanes.py`. Those of one key take effect in
  their order; between keys there is no order.
- Others, such as MSETNX, run alone, as a transaction.

A command is refused if its shard has moved, or if a transaction holds its key. It is then forwarded through the SDK,
after the others of its run. But if a later command of the run has written the same key meanwhile, the refused command
is answered with its error: done now, it would undo the later one.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Any

from raftkv.daemons.redis import strings
from raftkv.daemons.redis.parser import Request
from raftkv.daemons.redis.replies import OK, OK_BYTES, Refusal, can_go_elsewhere, encode, refusal_of
from raftkv.daemons.redis.routing import RUN_BYTES_MAX, RUN_MAX, RUN_WORDS_MAX, Routing
from raftkv.daemons.redis.table import COSTLY_MAX, FastPath, Kind, Spec, find, spec_of
from raftkv.daemons.redis.view import Item
from raftkv.machines.results import OK as DONE
from raftkv.protocol.errors import RaftKVError, TooLarge, from_result
from raftkv.protocol.limits import TXN_KEYS_MAX, VALUE_BYTES_MAX

if TYPE_CHECKING:
    from raftkv.daemons.redis.connection import RedisConnection


class Writes:
    """Carries out the writing commands of one connection. Those that run together are answered when all of them have a
    result."""

    __slots__ = (
        "_connection", "_direct", "_has_errors", "_left", "_on_written", "_on_wrote", "_queue", "_redo", "_results",
        "_routing",
    )  # fmt: skip

    def __init__(self, connection: RedisConnection, routing: Routing) -> None:
        self._connection = connection
        self._direct = connection.listener.direct
        self._queue = connection.queue
        self._routing = routing
        self._results: list[Any] = []
        """The results of the commands that run together, by their position in the queue."""
        self._left = 0
        """How many of the commands that run together have no result yet."""
        self._has_errors = False
        self._redo: list[int] = []
        """The positions of refused commands that are still to be forwarded, the last first."""
        self._on_written = self._written  # bound once, not for each command
        self._on_wrote = self._wrote

    def begin_writes(self, spec: Spec, args: Request) -> None:
        """Send the writes at the head of the queue to the log, each as a command of its own.

        If the first one can't be written here without reading, hand it to `begin_changes`. Raise Refusal if it is
        wrong.
        """
        direct = self._direct
        todo: list[tuple[int, Item, Request]] = []
        words = size_bytes = 0
        for request in islice(self._queue, RUN_MAX if direct.leads else 0):
            place = self._place_to_write(request)
            if place is None or size_bytes > RUN_BYTES_MAX or words > RUN_WORDS_MAX:
                break
            words += len(request)
            size_bytes += sum(map(len, request))
            todo.append((*place, request))
        if not todo:
            self.begin_changes(spec, args)
            return
        self._start(len(todo))
        for number, (shard, item, request) in enumerate(todo):
            if shard < 0:
                direct.commit({}, strings.pairs_of(request), self._on_wrote, number)
            elif item is None:
                direct.delete(shard, request[1], self._on_wrote, number)
            else:
                direct.put(shard, request[1], item, None, self._on_wrote, number)

    def begin_changes(self, spec: Spec, args: Request) -> None:
        """Begin the first command of the queue, which has to read its keys before it writes them.

        If it is a plain write that can't be done here, forward it. Raise Refusal if it is wrong.
        """
        kind = spec.kind_of(args)
        if spec.has_pairs:
            strings.pairs_of(args)
        keys = spec.keys(args)
        if len(keys) > TXN_KEYS_MAX and len(set(keys)) > TXN_KEYS_MAX:
            raise refusal_of(TooLarge("the number of the transaction's keys", TXN_KEYS_MAX))
        if kind is Kind.WRITE:  # it is too long, its shard isn't here, or others wait to write the key before it
            self._routing.forward_first()
            return
        self._routing.check_place(keys)
        direct = self._direct
        if not direct.all_here(keys):
            self._routing.forward_first()
        elif kind is Kind.CHANGE:
            self._gather_changes()
        else:
            self._start(1)
            direct.transact(list(dict.fromkeys(keys)), spec.bound(args), self._on_written, 0, self._connection.patience)

    def _start(self, count: int) -> None:
        self._connection.is_busy = True
        self._results = [None] * count
        self._left = count
        self._has_errors = False

    def _place_to_write(self, args: Request) -> tuple[int, Item] | None:
        """Return (the key's shard, what to write) for a plain write, such as SET, that can be sent to the log at once.

        Return None if the command has to read first, is wrong, or can't be done here. The shard of an MSET is -1, as it
        may write to several.
        """
        spec = find(args[0])
        if spec is None or spec.kind is not Kind.WRITE or not spec.has_arity(args):
            return None
        if spec.has_pairs:
            try:
                keys = list(strings.pairs_of(args))
                self._routing.check_place(keys)
            except Refusal:
                return None
            return (-1, None) if len(keys) <= TXN_KEYS_MAX and self._direct.all_here(keys) else None
        item: Item = None
        if spec.fast_path is not FastPath.DELETE:
            item = strings.plain_item(args)
            if item is None or len(args[strings.value_at(args)]) > VALUE_BYTES_MAX:
                return None
        elif len(args) > 2:
            return None
        key = args[1]
        shard = self._direct.shard_here(key)
        return None if shard < 0 or self._direct.is_queued_for(shard, key) else (shard, item)

    def _gather_changes(self) -> None:
        """Begin the commands at the head of the queue that read and write one key that is served here, such as INCR.

        Each goes to the lane of its key: the queue in which those of all clients take their turns.
        """
        connection, direct = self._connection, self._direct
        todo: list[tuple[bytes, Any]] = []
        for args in islice(self._queue, RUN_MAX):
            spec = find(args[0])
            if spec is None or not spec.has_arity(args) or spec.kind_of(args) is not Kind.CHANGE:
                break
            if direct.shard_here(args[1]) < 0 or (spec.is_costly and len(todo) >= COSTLY_MAX):
                break
            todo.append((args[1], spec.bound(args)))
        self._start(len(todo))
        for number, (key, run) in enumerate(todo):
            connection.listener.lanes.add(key, run, self._on_written, number, connection.patience)

    def _wrote(self, number: int, result: Any) -> None:
        """Turn what the log returned for a command, an array with a result code, into the reply, and hand it to
        `_written`."""
        if type(result) is list:
            if result[0] != DONE:
                result = from_result(result)
            elif len(result) == 3:
                result = int(result[1])  # of a delete
            else:
                result = OK
        self._written(number, result)

    def _written(self, number: int, result: Any) -> None:
        """Note the result of the command at position `number`: a reply, or an error.

        After the last result of the run, forward the refused commands, then answer all.
        """
        self._results[number] = result
        self._left -= 1
        if isinstance(result, RaftKVError):
            self._has_errors = True
        if self._left == 0 and self._connection.transport is not None:
            self._redo = self._to_redo() if self._has_errors else []
            self._redo_next()

    def _to_redo(self) -> list[int]:
        """Return the positions of the refused commands that are to be forwarded, the last first.

        A command is left out if a later one on the same key has been done, which it would undo.
        """
        redo: list[int] = []
        done: set[bytes] = set()
        for number in range(len(self._results) - 1, -1, -1):
            args = self._queue[number]
            keys = spec_of(args).keys(args)
            if not can_go_elsewhere(self._results[number]):
                done.update(keys)
            elif done.isdisjoint(keys):
                redo.append(number)
        return redo

    def _redo_next(self) -> None:
        """Forward the next refused command. If none is left, answer all commands that ran together."""
        while self._redo:
            number = self._redo.pop()
            try:
                self._routing.forward(self._queue[number], self._redone, number)
                return
            except Refusal as refusal:
                self._results[number] = refusal.with_traceback(None)
        connection, queue = self._connection, self._queue
        results, self._results = self._results, []
        for result in results:
            queue.popleft()
            if result is OK:
                connection.send(OK_BYTES)
            else:
                reply = refusal_of(result) if isinstance(result, RaftKVError) else result
                connection.send(encode(reply, connection.resp3))
        connection.listener.commands_processed += len(results)
        connection.is_busy = False
        connection.pump()

    def _redone(self, number: int, result: Any) -> None:
        if self._connection.transport is not None:
            self._results[number] = result
            self._redo_next()
