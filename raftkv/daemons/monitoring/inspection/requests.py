"""Handles the INSPECT requests that every role serves: lists a daemon's slow requests, events and clients."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING

from raftkv.daemons.server.access.logins import name_of
from raftkv.protocol.replies.inspection import CLIENTS_MAX, ClientsReply, ConnectedClient, EventsReply
from raftkv.protocol.requests.inspection import InspectClients, InspectEvents, InspectSlow

if TYPE_CHECKING:
    from raftkv.daemons.gateway import DaemonGateway
    from raftkv.daemons.monitoring.inspection.events import EventLog
    from raftkv.daemons.monitoring.inspection.slow_log import SlowLog
    from raftkv.daemons.options import DaemonOptions
    from raftkv.daemons.server.client_connection import ClientConnection


class InspectRequests:
    """`native()` is `Service.clients`."""

    def __init__(
        self,
        options: DaemonOptions,
        slow_log: SlowLog,
        events: EventLog,
        native: Callable[[], Mapping[ClientConnection, str]],
        gateway: Callable[[], DaemonGateway | None],
    ) -> None:
        self._options = options
        self._slow_log = slow_log
        self._events = events
        self._native = native
        self._gateway = gateway

    def slow(self, client: ClientConnection, request_id: int, request: InspectSlow) -> None:
        replica = self._options.replica
        client.when_writable(lambda _: client.reply(request_id, self._slow_log.reply(replica, client.may_see)), None)

    def events(self, client: ClientConnection, request_id: int, request: InspectEvents) -> None:
        def answer(_: None) -> None:
            events = self._events.listing(request.age_ms_max, client.may_see, client.sees_txids)
            client.reply(request_id, EventsReply(events=events))

        client.when_writable(answer, None)

    def clients(self, client: ClientConnection, request_id: int, request: InspectClients) -> None:
        def answer(_: None) -> None:
            gateway = self._gateway()
            found = [*self._native_clients(client), *(() if gateway is None else gateway.clients())]
            listed = heapq.nlargest(CLIENTS_MAX, found, key=lambda each: each["requests"])
            client.reply(request_id, ClientsReply(replica=self._options.replica, count=len(found), clients=listed))

        client.when_writable(answer, None)

    def _native_clients(self, asker: ClientConnection) -> Iterator[ConnectedClient]:
        now_s = self._slow_log.clock()
        for client, release in self._native().items():
            if client is not asker:
                yield {
                    "address": client.login.address,
                    "user": name_of(client.login),
                    "protocol": "native",
                    "release": release,
                    "name": "",
                    "age_ms": int(1000 * (now_s - client.opened_s)),
                    "idle_ms": int(1000 * (now_s - client.active_s)),
                    "requests": client.requests,
                }
