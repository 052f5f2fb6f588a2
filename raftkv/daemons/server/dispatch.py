"""Takes a client's request to its handler: finds its class, checks its permissions, and decodes its fields.

The order matters. A client that lacks the login or the cluster-wide permission is refused before anything is decoded,
so it learns nothing about its request and causes little work. No request is executed or forwarded unless it was decoded
and checked.
"""

from __future__ import annotations

from typing import Any, Final, cast, final

from raftkv.daemons.server.access.checks import COMMITS, begin_audit, check_fields, check_kind, may_queue
from raftkv.daemons.server.access.logins import NO_CREDENTIALS, Logins
from raftkv.daemons.server.client_connection import ClientConnection, Handler, Handlers
from raftkv.daemons.server.relay import Relay
from raftkv.machines.codec import Codec, number_of
from raftkv.machines.commands.base import Command, Invalid
from raftkv.machines.commands.controller import ControlCommand
from raftkv.machines.commands.keys import ShardWrite
from raftkv.machines.commands.transactions import TxnCommand
from raftkv.protocol.errors import BadRequest, Malformed, NotAuthenticated, RaftKVError, Unavailable, from_result
from raftkv.protocol.fields import Operation
from raftkv.protocol.limits import LOGIN_FAILURES_MAX
from raftkv.protocol.messages import Verb
from raftkv.protocol.request_codec import RequestKinds, command_in, declared_requests, decode
from raftkv.protocol.requests.base import Request
from raftkv.protocol.requests.cluster import Forwards
from raftkv.protocol.requests.commands import ControlRequest, TxnRequest, WriteRequest
from raftkv.protocol.requests.reads import Queue

NOT_BOOTSTRAPPED: Final = "the group has not bootstrapped yet"

_RELAY: Final = int(Verb.RELAY)
_NO_COMMANDS: Final[dict[int, type[Command]]] = {}
_CARRIED: Final[dict[type[Request], type[Command]]] = {
    WriteRequest: ShardWrite,
    TxnRequest: TxnCommand,
    ControlRequest: ControlCommand,
}
"""The base class of the commands that have their own name and permission in such a request."""


@final
class Dispatcher:
    """Serves the requests of all clients of one daemon. `codec` is that of its state machine.

    There is no `relay` before the group has bootstrapped.
    """

    def __init__(self, name: str, handlers: Handlers, codec: Codec, logins: Logins, relay: Relay | None) -> None:
        self._name = name
        self._codec = codec
        self._logins = logins
        self._requests = RequestKinds()
        kinds: list[type[Operation]] = [*declared_requests(), *codec.kinds.values()]
        self._guarded = frozenset([kind for kind in kinds if kind.needs_key or kind.is_audited or kind in COMMITS])
        """The classes that need attention even if their connection may do everything."""
        self.replace(handlers, relay)

    def replace(self, handlers: Handlers, relay: Relay | None) -> None:
        """Use these from now on, also for the connections that are open."""
        codec = self._codec
        self._relay = relay
        self._verbs = {_RELAY, *[int(kind.verb) for kind in handlers]}
        self._handlers: dict[object, Handler] = {}
        """The handler of each class of request or command. A request has that of its nearest base class."""
        for request in declared_requests():
            for parent in reversed(request.__mro__):
                if parent in handlers:
                    self._handlers[request] = handlers[parent]
        self._commands: dict[int, dict[int, type[Command]]] = {}
        for carrier, base in _CARRIED.items():
            if carrier in handlers:
                carried = {number: kind for number, kind in codec.kinds.items() if issubclass(kind, base)}
                self._commands[int(carrier.verb)] = carried
                self._handlers.update(dict.fromkeys(carried.values(), handlers[carrier]))

    def dispatch(self, client: ClientConnection, request_id: int, verb: int, body: list[Any]) -> None:
        """Call the request's handler, forward it to the leader, or refuse it."""
        logins, login, trace = self._logins, client.login, client.begin(request_id, verb)
        try:
            if verb not in self._verbs:
                raise BadRequest(f"{self._name} does not support request type {verb}")
            is_relayed = verb == _RELAY and len(body) > 0 and type(body[0]) is int
            if is_relayed:
                verb, *body = body
            raw = command_in(verb, body)
            kind = trace.kind = self._kind_of(verb, body, raw)
            is_guarded = login.is_checked or kind in self._guarded
            is_checked = is_guarded and check_kind(logins, login, kind, is_relayed)
            operation = self._decode(kind, body, raw)
            if not is_relayed:  # the slow log ignores a RELAY, whose command needn't stay in memory
                trace.operation = operation
            if is_checked:
                check_fields(logins, login, kind, operation)
                if type(operation) is Queue and not may_queue(logins, login, operation):
                    client.reply(request_id, [])
                    return
            if is_guarded and (kind.is_audited or kind in COMMITS):
                request_id = begin_audit(logins, client, request_id, kind, operation)
            # A follower redirects an unknown command, which the leader's release may know. The handler refuses it.
            if type(operation) is Invalid and (is_relayed or operation.unknown_number is None):
                raise from_result(operation.refusal)
            if is_relayed and kind is Forwards:
                raise BadRequest("FORWARDS can't be relayed")  # it would apply to the relay's own connection
            if is_relayed:
                if self._relay is None:
                    raise Unavailable(NOT_BOOTSTRAPPED)
                if self._relay.is_needed():
                    self._relay.forward(client, request_id, verb, body)
                    return
            handler = self._handlers.get(type(operation) if raw is None else kind)
            if handler is None:
                raise BadRequest(f"{self._name} does not support this {Verb(verb).name} operation")
            if raw is None:
                handler(client, request_id, operation)
            else:
                handler(client, request_id, raw, operation)
        except RaftKVError as error:
            _refuse(client, request_id, error)

    def _kind_of(self, verb: int, body: list[Any], raw: bytes | None) -> type[Operation]:
        """Return the class that has the request's name and permission. `raw` is the command that it carries, if any."""
        kind = None if raw is None else self._commands.get(verb, _NO_COMMANDS).get(number_of(raw))
        return self._requests.of(verb, body) if kind is None else kind

    def _decode(self, kind: type[Operation], body: list[Any], raw: bytes | None) -> Operation:
        """Return the request, or the command that it carries. Either becomes an `Invalid` if it is malformed."""
        try:
            return decode(cast("type[Request]", kind), body) if raw is None else self._codec.decode_untrusted(raw)
        except RaftKVError as error:
            return Invalid(error.to_result())


def _refuse(client: ClientConnection, request_id: int, error: RaftKVError) -> None:
    client.refuse(request_id, BadRequest(error.reason) if isinstance(error, Malformed) else error)
    if isinstance(error, NotAuthenticated):
        client.login.failures += 1
        if client.login.failures >= LOGIN_FAILURES_MAX:
            client.connection.refuse(NotAuthenticated(NO_CREDENTIALS))
