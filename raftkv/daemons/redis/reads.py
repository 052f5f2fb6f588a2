"""The reads of one connection. All that are at the head of its queue are answered from one applied state.

They share one question to the group whether this replica still leads, so the answers are linearizable. A read whose
key isn't served here, or is locked by a transaction, is forwarded.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftkv.daemons.redis.direct import LOAD_BYTES, LOAD_STEP, MuchToRead
from raftkv.daemons.redis.parser import Request
from raftkv.daemons.redis.replies import NIL_BYTES, Refusal, can_go_elsewhere, encode, error_line, refusal_of
from raftkv.daemons.redis.routing import RUN_MAX, Routing
from raftkv.daemons.redis.table import FastPath, Kind, find, spec_of
from raftkv.daemons.redis.view import View
from raftkv.protocol.errors import Busy, RaftKVError
from raftkv.protocol.limits import WRITE_HIGH_WATER_BYTES

if TYPE_CHECKING:
    from raftkv.daemons.redis.connection import RedisConnection


class Reads:
    """Carries out the reads of one connection."""

    __slots__ = ("_connection", "_direct", "_on_readable", "_queue", "_routing")

    def __init__(self, connection: RedisConnection, routing: Routing) -> None:
        self._connection = connection
        self._direct = connection.listener.direct
        self._queue = connection.queue
        self._routing = routing
        self._on_readable = self._readable  # bound once, not for each run

    def begin(self) -> None:
        """Begin to answer the reads at the head of the queue together, up to the first whose keys aren't served here.

        If the very first command is such a read, forward it.
        """
        connection, direct, queue = self._connection, self._direct, self._queue
        leads = direct.leads
        count = 0
        # A follower has the shards, too. In cluster mode it reads them only for clients that have sent READONLY.
        if leads or connection.is_readonly or connection.listener.nodes is None:
            if len(queue[0]) > LOAD_STEP:
                self._read_much(queue[0])
                return
            words = 0
            for args in queue:
                spec = find(args[0])
                if spec is None or spec.kind is not Kind.READ or not spec.has_arity(args) or count == RUN_MAX:
                    break
                words += len(args)
                if words > LOAD_STEP and count:
                    break
                if spec.last == 1:
                    if direct.shard_here(args[1]) < 0:
                        break
                elif any(direct.shard_here(key) < 0 for key in spec.keys(args)):
                    break
                count += 1
        if count == 0:
            self._routing.forward_first()
        else:
            connection.is_busy = True
            direct.when_readable(self._on_readable, count, follower_ok=not leads)

    def _readable(self, count: int, error: RaftKVError | None) -> None:
        """Answer the first `count` commands of the queue, now that the applied state is fresh enough for them.

        If there is an `error` instead, refuse the first command or forward it.
        """
        connection = self._connection
        connection.is_busy = False
        if connection.transport is None:
            return
        if error is None:
            self._answer(count)
        elif isinstance(error, Busy):
            connection.refuse(refusal_of(error))
        else:
            self._routing.forward_first()
        connection.pump()

    def _answer(self, count: int) -> None:
        """Answer the first `count` commands of the queue from the applied state.

        What would take too long in one turn of the event loop stays in the queue for a later one.
        """
        connection, direct, queue = self._connection, self._direct, self._queue
        listener, resp3 = connection.listener, connection.resp3
        read_bytes = 0
        try:
            direct.check_readable()
            for _ in range(count):
                if read_bytes > LOAD_BYTES:
                    return  # the rest in another turn
                args = queue[0]
                spec = spec_of(args)
                try:
                    if spec.fast_path is FastPath.GET:
                        value = direct.value(args[1])
                        reply = NIL_BYTES[resp3] if value is None else b"$%d\r\n%b\r\n" % (len(value), value)
                    else:
                        keys = spec.keys(args)
                        self._routing.check_place(keys, is_read=True)
                        reply = encode(spec.bound(args)(View(direct.load(keys))), resp3)
                        read_bytes += direct.loaded_bytes
                except Refusal as refusal:
                    reply = error_line(str(refusal))
                queue.popleft()
                listener.commands_processed += 1
                connection.send(reply)
                if connection.out_bytes > WRITE_HIGH_WATER_BYTES:
                    return  # the rest when these are on their way
        except MuchToRead:
            self._read_much(queue[0])
        except RaftKVError:
            self._routing.forward_first()

    def _read_much(self, args: Request) -> None:
        """Carry out a read of many keys, or of large values, in steps between which others are served.

        Forward it if this group doesn't serve one of the keys.
        """
        connection, direct = self._connection, self._direct
        spec = spec_of(args)

        async def read() -> Any:
            keys = spec.keys(args)
            self._routing.check_place(keys, is_read=True)
            return spec.bound(args)(View(await direct.load_much(keys, connection.patience)))

        def done(_: None, result: Any) -> None:
            if can_go_elsewhere(result) and not connection.is_gone:
                self._routing.forward_first()
            else:
                connection.arrived(None, result)

        def readable(_: None, error: RaftKVError | None) -> None:
            if error is None:
                connection.listener.forward.start(read(), done, None, connection.patience)
            else:
                done(None, error)

        connection.is_busy = True
        direct.when_readable(readable, None, follower_ok=not direct.leads)
