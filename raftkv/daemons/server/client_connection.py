"""`ClientConnection`: an admitted client's connection, through which handlers answer its requests.

Each request gets one response, immediately or later, in any order. Responses to a closed connection are dropped.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final

from raftkv.daemons.monitoring.inspection.slow_log import SlowLog
from raftkv.daemons.monitoring.inspection.traces import Trace
from raftkv.daemons.server.access.logins import Login, name_of
from raftkv.machines.results import CODE, OK
from raftkv.protocol.errors import Locked, RaftKVError, from_wire
from raftkv.protocol.frames import encode_frame
from raftkv.protocol.limits import NUMBER_MAX
from raftkv.protocol.messages import KIND_INTERIM_REPLY, encode_error_reply, encode_reply
from raftkv.protocol.replies.status import ClientStatus
from raftkv.protocol.requests.base import Request
from raftkv.protocol.transport.connection import Connection

Handler = Callable[..., None]
"""Called as handler(client, request_id, request). For a `CommandRequest` it is handler(client, request_id, raw,
command), with the encoded and the decoded command. A RaftKVError that it raises is the response."""
Handlers = dict[type[Request], Handler]
"""The handlers by the class of their requests. That of a base class serves all subclasses that have none."""
MakeClient = Callable[[Connection, Login, SlowLog], "ClientConnection"]
Watcher = Callable[[RaftKVError | None], None]
_REQUEST_IDS: Final = NUMBER_MAX + 1


class ClientConnection:
    """The connection of a client that has been admitted.

    Handlers build large responses in `when_writable`, so only once the client has read earlier ones. If a client
    requests much and reads little, the daemon thus buffers its requests, which are small, and not the responses.
    """

    __slots__ = (
        "_backlog",
        "_is_held",
        "_slow_log",
        "_traces",
        "_watched",
        "_watches",
        "active_s",
        "cluster_version",
        "connection",
        "is_coordinator",
        "is_daemon",
        "login",
        "opened_s",
        "origin",
        "requests",
        "users_num_sent",
    )

    def __init__(self, connection: Connection, login: Login, slow_log: SlowLog) -> None:
        self.connection = connection
        self.login = login
        self.origin: ClientStatus = {"address": login.address, "user": name_of(login), "via": ""}
        self.requests = 0
        self.opened_s = self.active_s = slow_log.clock()
        """When the connection was admitted, and when its latest request arrived."""
        self._slow_log = slow_log
        self._traces: dict[int, Trace] = {}
        self.is_daemon = False
        self.is_coordinator = False
        self.cluster_version = 0
        """The cluster version of the group whose leader asks; 0 for clients."""
        self.users_num_sent = 0
        """At a controller: the number of the user table in the last CONFIG reply."""
        self._backlog: deque[tuple[Callable[[Any], None], Any]] = deque()
        self._is_held = False
        self._watched: dict[int, Watcher] = {}
        self._watches = 0
        connection.on_drained = self._work_off

    @property
    def closed(self) -> bool:
        return self.connection.closing

    @property
    def sees_txids(self) -> bool:
        """Whether the client may learn the IDs of other clients' transactions. With an ID, it could abort one."""
        return not self.login.hides_txids

    def may_see(self, key: bytes) -> bool:
        return self.login.may_see(key)

    def begin(self, request_id: int, verb: int) -> Trace:
        """Record that a request has arrived."""
        trace = self._traces[request_id] = Trace(verb, self._slow_log.clock)
        self.requests += 1
        self.active_s = trace.began_s
        return trace

    def trace(self, request_id: int) -> Trace:
        """Return the trace of a request in flight; an unused one if the client has given two requests the same ID."""
        if request_id < 0:  # see `watch`
            request_id %= _REQUEST_IDS
        return self._traces.get(request_id) or Trace(0, self._slow_log.clock)

    def end(self, request_id: int, code: int) -> None:
        """Record the response to a request: its error code, or 0."""
        trace = self._traces.pop(request_id, None)
        if trace is not None:
            slow_log = self._slow_log
            took_s = slow_log.clock() - trace.began_s
            self.measure(trace.verb, took_s, code)
            if took_s >= slow_log.threshold_s:
                slow_log.add_native(trace, self.login, code)

    def measure(self, verb: int, took_s: float, code: int) -> None:
        """Count an answered request. Only a daemon that serves metrics does so."""

    def watch(self, request_id: int, watcher: Watcher) -> int:
        """Call `watcher` with the error of the response to a request, or with None. Return the ID for its handler.

        That ID is negative and unique. The client may reuse its own, and so pass off another response as this one.
        """
        self._watches += 1
        watched_id = request_id - self._watches * _REQUEST_IDS
        self._watched[watched_id] = watcher
        return watched_id

    def when_writable(self, answer: Callable[[Any], None], token: Any) -> None:
        """Call `answer(token)` as soon as the client has read enough of its earlier responses, possibly at once."""
        if self._backlog or self.connection.congested:
            self._backlog.append((answer, token))
            if not self._is_held:
                self._is_held = True
                self.connection.hold()
        else:
            answer(token)

    def reply(self, request_id: int, body: Any) -> None:
        if request_id < 0:
            request_id = self._report(request_id, None)
        if type(body) is bytes and not self.sees_txids:  # the holder of an advisory lock
            body = b""
        self.end(request_id, 0)
        self.connection.send(encode_reply(request_id, body))

    def reply_interim(self, request_id: int, body: Any) -> None:
        """Send a part of the response ahead. The request must have asked for that, and stays in flight."""
        self.connection.send(encode_frame([KIND_INTERIM_REPLY, request_id, body]))

    def refuse(self, request_id: int, error: RaftKVError) -> None:
        code, fields = error.to_wire()
        self._send_error(request_id, code, fields)

    def deliver(self, request_id: int, result: Any) -> None:
        """Respond with a command's result, [0, …] or [error code, …], or with the error that kept it out of the log."""
        if isinstance(result, RaftKVError):
            self.refuse(request_id, result)
        elif result[CODE] == OK:
            self.reply(request_id, result)
        else:
            code, *fields = result
            self._send_error(request_id, code, fields)

    def _send_error(self, request_id: int, code: int, fields: list[object]) -> None:
        if request_id < 0:
            request_id = self._report(request_id, from_wire(code, fields))
        if code == Locked.code and not self.sees_txids:
            fields = [b""]
        self.end(request_id, code)
        self.connection.send(encode_error_reply(request_id, code, fields))

    def _report(self, watched_id: int, error: RaftKVError | None) -> int:
        """Tell the watcher, and return the client's request ID."""
        if watched_id in self._watched:
            self._watched.pop(watched_id)(error)
        return watched_id % _REQUEST_IDS

    def _work_off(self) -> None:
        backlog = self._backlog
        if not backlog:
            return
        while backlog and not self.connection.congested:
            answer, token = backlog.popleft()
            answer(token)
        if not backlog and self._is_held:
            self._is_held = False
            self.connection.release()
