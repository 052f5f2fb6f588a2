"""One Redis client's connection: requests come in, take effect in their order, and are answered in that order.

Commands that came together run together, as far as they are of one kind: reads in `reads.py`, writes in `writes.py`.
Such a *run* begins at the head of the queue, and the next one begins when it has ended. So a pipeline takes effect in
its order. (Changes such as INCR keep their order for each key, not between keys.) The replies to all that was done in
one turn of the event loop leave in one write.

Clients give up after some seconds without an answer, and send the command again. So that it isn't done twice, a command
that hasn't got into a group's log by then never gets there. Neither does one whose client has gone.

Everything that a connection holds is bounded: it isn't read from while too much waits, or while the client doesn't read
its replies.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from inspect import isawaitable
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, cast

from raftkv.client.patience import Patience
from raftkv.daemons.redis import control, pubsub
from raftkv.daemons.redis.databases import Prefixed
from raftkv.daemons.redis.keyspace import check_across
from raftkv.daemons.redis.multi import NEVER_QUEUED, Multi
from raftkv.daemons.redis.parser import Parser, Request
from raftkv.daemons.redis.reads import Reads
from raftkv.daemons.redis.replies import Encoded, Refusal, encode, error_line, refusal_of
from raftkv.daemons.redis.routing import RUN_MAX, Routing
from raftkv.daemons.redis.scripts import commands as scripts
from raftkv.daemons.redis.subscriptions import Subscriber
from raftkv.daemons.redis.table import PLAIN_KINDS, Kind, Spec, find, unknown
from raftkv.daemons.redis.writes import Writes
from raftkv.protocol.addresses import format_address
from raftkv.protocol.connection import keep_alive
from raftkv.protocol.errors import Busy, RaftKVError
from raftkv.protocol.holdings import NOTED_BYTES_MIN
from raftkv.protocol.limits import (
    CLIENT_HIGH_WATER_BYTES,
    CLIENT_LOW_WATER_BYTES,
    CLOSE_TIMEOUT_S,
    WRITE_HIGH_WATER_BYTES,
)

if TYPE_CHECKING:
    from raftkv.daemons.redis.listener import RedisListener

log = logging.getLogger(__name__)

HTTP_WORDS: Final = (b"post", b"host:")
"""Words with which lines of an HTTP request begin. A web page can make a browser send such a request to any port that
it reaches, with Redis commands in its body. So at such a word the connection is closed, and no command behind it is
carried out."""
PATIENCE_S: Final = 4.0
"""How long commands that run together may take to get into a log: less than the 5 s after which clients repeat them."""
ENDED_PATIENCE_S: Final = 0.5
"""How long the commands of a client that has closed its sending side may take to get into a log. Most such clients have
gone, but some, like `nc`, still read the replies."""
READ_BYTES: Final = 64 * 1024
"""How many bytes are read from one connection before it is another's turn."""
QUEUE_MAX: Final = 1_024
"""With this many commands waiting, the connection isn't read from."""
QUEUE_BYTES_MAX: Final = 4 * 1024 * 1024
"""With this many bytes of waiting commands, the connection isn't read from."""
UNREAD_BYTES_MAX: Final = 32 * 1024 * 1024
"""A subscriber who leaves so many bytes of messages unread is closed."""
LOOK_BYTES: Final = 1024 * 1024
"""Each time that so many bytes have been received, the size of the queue is counted again. To count it at every request
would cost too much."""


class RedisConnection(asyncio.Protocol):
    """The socket of one client, the queue of its commands, and what it has set for itself, such as its name.

    `Reads`, `Writes` and `Multi` carry its commands out, and take them from the head of `queue`. While they wait for
    something they set `is_busy`, and when they are done they call `pump`.
    """

    def __init__(self, listener: RedisListener) -> None:
        self.listener = listener
        self.id = listener.next_id()
        self.peername = self.sockname = ""
        self.name = b""
        self.library: dict[bytes, bytes] = {}
        self.resp3 = False
        self.is_readonly = False
        self.subscriber: Subscriber | None = None
        """The client's subscriptions, while it has any."""
        self.database = 0
        self.refused_database: str | None = None
        """The database that the last SELECT asked for, if it was refused. A client that goes on all the same believes
        that it uses that one, so its commands on keys are refused, too."""
        self.silent_for = 0
        """How many replies are still to be left out, because of CLIENT REPLY; all of them if it is negative."""
        self.patience = Patience(0.0)
        """Says until when the client waits for the commands under way. After that they are not tried again."""
        self.close_after_reply = False
        self.transport: asyncio.Transport | None = None
        """The client's socket. None before it is connected, and as soon as nobody waits for its replies any more."""
        self.queue: deque[Request] = deque()
        """The commands that aren't answered yet."""
        self.out_bytes = 0
        """The bytes of replies that wait to be written at the end of this turn of the loop."""
        self.is_busy = False
        """Whether commands of the queue are under way. No others begin until a callback brings their results."""
        self.loop = asyncio.get_running_loop()
        self.opened_s = self.active_s = self.loop.time()
        self.last_command = "NULL"
        self._pause = listener.pause
        self._parser = Parser()
        self._queue_bytes = 0
        """The bytes of the waiting commands when they were last counted; 0 if they were at most LOOK_BYTES."""
        self._uncounted_bytes = 0
        """How many bytes have been received since `_queue_bytes` was counted."""
        self._is_noted = False
        """Whether this connection is counted in the listener's `holdings`, which bound the memory that all clients take
        together. It is while it holds much."""
        self._out: list[bytes] = []
        self._is_pumping = False
        self._is_paused = False
        """Whether the client doesn't read its replies fast enough, so that no more are made."""
        self._is_reading = True
        self._has_ended = False
        """Whether the client has closed its end. The commands that it sent before are still answered."""
        self.routing = Routing(self)
        self._reads = Reads(self, self.routing)
        self._writes = Writes(self, self.routing)
        self.multi = Multi(self)

    # ---- what the loop calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.peername = _address(transport.get_extra_info("peername"))
        self.sockname = _address(transport.get_extra_info("sockname"))
        self.transport.set_write_buffer_limits(high=CLIENT_HIGH_WATER_BYTES, low=CLIENT_LOW_WATER_BYTES)
        keep_alive(transport.get_extra_info("socket"))
        if hasattr(transport, "max_size"):
            transport.max_size = READ_BYTES  # asyncio's own 256 KiB are as many words as take a tenth of a second
        refusal = self.listener.made(self, transport)
        if refusal is not None:
            self._end(refusal)

    def connection_lost(self, error: Exception | None) -> None:
        self.transport = None
        self.patience.end()
        self.queue.clear()
        self._out.clear()
        self._parser.forget()
        self.multi.leave()
        self._unsubscribe()
        self._pause.waiting.pop(self.id, None)
        self.listener.holdings.note(self, 0)
        self.listener.lost(self)

    def eof_received(self) -> bool:
        self._has_ended = True
        if self.id in self._pause.waiting:
            return False
        if self.is_busy:
            self.patience.deadline_s -= PATIENCE_S - ENDED_PATIENCE_S
        return self.is_busy or bool(self.queue)

    def data_received(self, data: bytes) -> None:
        parser = self._parser
        if self.transport is None:
            return
        self.queue += parser.feed(data)
        if self.database and not self.multi.is_open:
            self._add_prefixes()
        self._uncounted_bytes += len(data)
        if self._uncounted_bytes > LOOK_BYTES:
            self._count_queue()
        if self._is_noted or parser.held_bytes > NOTED_BYTES_MIN:
            self.note_held()
            if self.is_gone:
                return
        if not self.is_busy:
            self.pump()
        else:
            self._steer_reading()

    def pause_writing(self) -> None:
        self._is_paused = True
        self.note_held()

    def resume_writing(self) -> None:
        self._is_paused = False
        self.note_held()
        self.pump()

    # ---- what the listener uses

    def close(self) -> None:
        """Send the replies that are there, and close. Commands under way go on, but their replies are dropped."""
        transport = self.transport
        if transport is not None:
            self._flush()
            self.transport = None
            self.patience.end()
            self.queue.clear()
            transport.close()
            self.loop.call_later(CLOSE_TIMEOUT_S, transport.abort)

    def push(self, message: bytes) -> None:
        """Write a published message to the client, behind the replies that are complete."""
        if self.transport is not None:
            if not self._out:
                self.loop.call_soon(self._flush_between)
            self._out.append(message)
            self.out_bytes += len(message)

    def _flush_between(self) -> None:
        """Write what has come while no command ended. It comes whether the client reads or not."""
        self._flush()
        transport = self.transport
        if transport is not None and self._is_paused:
            if self.subscriber is not None and transport.get_write_buffer_size() > UNREAD_BYTES_MAX:
                self.cut_off(Busy("it reads its messages too slowly"))
            else:
                self.note_held()

    def _unsubscribe(self) -> None:
        subscriber, self.subscriber = self.subscriber, None
        if subscriber is not None:
            self.listener.bus.subscriptions.remove_all(subscriber)

    def reset(self) -> None:
        """Carry out RESET: forget what the client has set, and end its transaction."""
        self.name, self.resp3, self.is_readonly = b"", False, False
        self.database, self.refused_database, self.silent_for = 0, None, 0
        self._unsubscribe()
        self.multi.leave()

    # ---- the queue

    def pump(self) -> None:
        """Carry out the commands in the queue until one has to wait for something, then send the replies."""
        if self._is_pumping or self.transport is None:
            return
        self._is_pumping = True
        queue = self.queue
        while queue and not self.is_busy and not self.close_after_reply:
            if self.out_bytes > WRITE_HIGH_WATER_BYTES:
                self._flush()
            if self._is_paused:
                break  # the client doesn't read its replies, so no more are made
            try:
                self._next(queue[0])
            except Refusal as refusal:
                self.refuse(refusal)
        self._is_pumping = False
        self._flush()
        if self.is_busy or self._is_paused:
            self._steer_reading()
        elif self.close_after_reply or (self._has_ended and not queue):
            self.close()
        elif self._parser.error is not None:
            self._end(f"ERR Protocol error: {self._parser.error}")
        else:
            self._steer_reading()

    def _next(self, args: Request) -> None:
        """Carry out the first command of the queue, or begin it, with those like it behind it, if it has to wait.

        Raise Refusal if it is wrong.
        """
        spec = find(args[0])
        if spec is None:
            if args[0].lower() in HTTP_WORDS:
                log.warning("%s sent the head of an HTTP request to the Redis port: closed", self.peername)
                self.close()
                return
            raise unknown(args)
        if not spec.has_arity(args) and spec.name == "exec":
            self.multi.leave()
            raise Refusal("EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command")
        spec.check_arity(args)
        kind = spec.kind
        self.last_command, self.active_s = spec.name, self.loop.time()
        if self.refused_database is not None:
            self._check_without_database(spec)
        if self.subscriber is not None and not self.resp3:
            pubsub.check_for_subscriber(spec.name)
        if self._pause.holds_writes and self._has_to_pause(spec):
            self.is_busy = True
            self._pause.waiting[self.id] = self._end_pause
            return
        if kind is Kind.ACROSS:
            check_across(args, self.listener.databases_obstacle)
        if self.multi.is_open and spec.name not in NEVER_QUEUED:
            self.multi.add(spec, args)
            return
        self.patience.deadline_s = self.active_s + (ENDED_PATIENCE_S if self._has_ended else PATIENCE_S)
        if self.database and kind in PLAIN_KINDS and not isinstance(args, Prefixed):
            self._add_prefixes()
            args = self.queue[0]
        if kind is Kind.READ:
            self._reads.begin()
        elif kind is Kind.WRITE:
            self._writes.begin_writes(spec, args)
        elif kind in PLAIN_KINDS:
            self._writes.begin_changes(spec, args)
        else:
            self._begin_other(spec, args)

    def _begin_other(self, spec: Spec, args: Request) -> None:
        """Begin a command that doesn't run together with the reads and writes around it."""
        if spec.kind is Kind.CONTROL:
            self.multi.carry_out(spec.name, spec.in_database(self.database, args))
        elif spec.kind is Kind.ACROSS:
            self.queue[0] = spec.in_database(self.database, args)
            self._writes.begin_changes(spec, self.queue[0])
        elif spec.kind is Kind.WALK:
            if not spec.may_write:
                self.patience.deadline_s = float("inf")  # each of its pages has a time limit
            self.wait()
            self.listener.forward.start(self.listener.walk(self.database, args), self.arrived, None, self.patience)
        elif scripts.needs_worker(spec, args):
            self._await_replies(scripts.begin(self, spec, self._alike(spec) if spec.kind is Kind.SCRIPT else [args]))
        elif spec.name in pubsub.PUBLISHING:
            self._await_replies([control.now(self, spec.name, each) for each in self._alike(spec)])
        else:
            reply = control.now(self, spec.name, args)
            if self.silent_for and spec.name in pubsub.SUBSCRIBING and isinstance(reply, Encoded):
                self.push(bytes(reply))  # CLIENT REPLY isn't about what subscribers are told
            self.arrive_later(reply)

    def _alike(self, spec: Spec) -> list[Request]:
        """Return the commands at the head of the queue that are of this one kind, as many as may run together."""
        run: list[Request] = []
        size_bytes = 0
        for args in islice(self.queue, RUN_MAX):
            if find(args[0]) is not spec or not spec.has_arity(args) or size_bytes > LOOK_BYTES:
                break
            size_bytes += sum(map(len, args))
            run.append(args)
        return run

    def _add_prefixes(self) -> None:
        """Give the database's prefix to the keys of all commands that may run together with the first one.

        Those behind any other command get theirs later, since that may be a SELECT.
        """
        queue = self.queue
        prefixed: list[Request] = []
        while queue:
            spec = find(queue[0][0])
            if spec is None or spec.kind not in PLAIN_KINDS or not spec.has_arity(queue[0]):
                break
            args = queue.popleft()
            prefixed.append(args if isinstance(args, Prefixed) else spec.in_database(self.database, args))
        queue.extendleft(reversed(prefixed))

    def _check_without_database(self, spec: Spec) -> None:
        if spec.name == "watch":
            self.multi.is_unguarded = True
        elif spec.kind is Kind.NOW or spec.kind is Kind.CONTROL:
            return
        raise Refusal(
            f"ERR SELECT {self.refused_database} was refused, so this connection has no database until another SELECT "
            "chooses one"
        )

    def _has_to_pause(self, spec: Spec) -> bool:
        if self._pause.holds_all:
            return spec.name not in ("client", "hello")  # so that somebody can end the pause
        return spec.may_write or (spec.name == "exec" and any(queued[0].may_write for queued in self.multi.queued))

    def _end_pause(self) -> None:
        self.is_busy = False
        if self._has_ended:  # the client has given up, and may have sent the command again
            self.close()
        self.pump()

    # ---- replies

    def wait(self) -> None:
        """Carry out nothing more until `arrived` is called with the reply to the first command of the queue."""
        self.is_busy = True

    def arrived(self, _: None, result: Any) -> None:
        """End the wait: answer the first command of the queue with its reply or error, and go on with the next."""
        self.is_busy = False
        if self.transport is None:
            return
        self.answer(refusal_of(result) if isinstance(result, RaftKVError) else result)
        self.pump()

    def arrive_later(self, reply: Any) -> None:
        """Answer like `arrived`, with a reply that may have to be awaited first."""
        if isawaitable(reply):
            self._await_replies([reply])
        else:
            self.arrived(None, reply)

    def _await_replies(self, replies: list[Any]) -> None:
        """Answer the first commands of the queue with these replies, each as soon as it is there."""
        self.wait()
        self.listener.settle(replies, self._one_arrived)

    def _one_arrived(self, reply: Any, is_last: bool) -> None:
        if is_last:
            self.arrived(None, reply)
        elif self.transport is not None:
            if not self._out:
                self.loop.call_soon(self._flush_between)
            self.answer(reply)
            if not self._has_ended:  # a client's time-out begins again with each reply
                self.patience.deadline_s = self.loop.time() + PATIENCE_S

    def answer(self, value: Any) -> None:
        """Take the first command from the queue, and reply to it with `value`."""
        if self.queue:
            self.queue.popleft()
        self.listener.commands_processed += 1
        self.send(encode(value, self.resp3))

    def refuse(self, refusal: Refusal) -> None:
        """Answer the first command of the queue with an error. If a MULTI is open, its EXEC will be refused, too."""
        self.multi.is_spoilt = True
        self.answer(refusal)

    def send(self, reply: bytes) -> None:
        """Have the reply's bytes written at the end of the turn, unless the client wants none."""
        if self.silent_for:
            self.silent_for -= self.silent_for > 0
            return
        self._out.append(reply)
        self.out_bytes += len(reply)

    def _flush(self) -> None:
        out = self._out
        if out and self.transport is not None:
            self.transport.write(out[0] if len(out) == 1 else b"".join(out))
        out.clear()
        self.out_bytes = 0

    @property
    def is_gone(self) -> bool:
        """Whether the connection is closed, or being closed: then nobody waits for the replies to what is under way."""
        return self.transport is None

    # ---- bounds

    def _steer_reading(self) -> None:
        """Stop reading from the socket while too much waits in the queue, or while the client doesn't read its replies.
        Begin to read again when that is over."""
        if self._queue_bytes:
            self._count_queue()
        wanted = not self._is_paused and len(self.queue) < QUEUE_MAX and self._queue_bytes < QUEUE_BYTES_MAX
        if wanted is not self._is_reading and self.transport is not None:
            self._is_reading = wanted
            if wanted:
                self.transport.resume_reading()
            else:
                self.transport.pause_reading()

    def _count_queue(self) -> None:
        self._uncounted_bytes = 0
        waiting = sum(sum(map(len, request)) for request in self.queue)
        self._queue_bytes = waiting if waiting > LOOK_BYTES else 0
        self.note_held()

    def note_held(self) -> None:
        """Tell the listener's `holdings`, which bound the memory for all clients, how many bytes this one takes.

        That is left out if it is little, and was little the last time.
        """
        if self.transport is None:
            return
        held = self._parser.held_bytes + self._queue_bytes + self.multi.held_bytes
        if self.subscriber is not None:
            held += self.subscriber.held_bytes
        if self._is_paused:
            held += self.transport.get_write_buffer_size()
        was_noted, self._is_noted = self._is_noted, held > NOTED_BYTES_MIN
        if was_noted or self._is_noted:
            self.listener.holdings.note(self, held if self._is_noted else 0)

    def cut_off(self, error: Busy) -> None:
        """Close the connection, because it holds too much of the daemon's memory for clients."""
        log.warning("closed the Redis connection from %s: %s", self.peername, error.what)
        transport = self.transport
        if self._is_paused and transport is not None:
            transport.abort()
            self.transport = None
        else:
            self._end(f"ERR {error.what}")
        self._parser = Parser()
        self.queue.clear()
        self.multi.leave()

    def _end(self, text: str) -> None:
        """Send the client `text` as a last error, and close."""
        self.send(error_line(text))
        self.close()


def _address(name: Any) -> str:
    """Return one end of a socket as HOST:PORT; nothing if the system doesn't tell it."""
    return format_address(name[0], name[1]) if isinstance(name, tuple) and len(name) >= 2 else ""
