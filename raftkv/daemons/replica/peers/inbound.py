"""The handshake on the connections that peers open.

It adds one rule to the identity check: at most one process per store is admitted. Two processes on copies of one data
directory would both vote.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.peers.claims import Claims
from raftkv.daemons.replica.peers.directory import Directory
from raftkv.daemons.replica.peers.discovery import Discovery
from raftkv.daemons.replica.peers.hello import OwnHello
from raftkv.daemons.replica.peers.identity import IdentityCheck
from raftkv.daemons.replica.peers.transport import Incoming, Transport
from raftkv.daemons.tasks import Tasks
from raftkv.protocol.errors import RaftKVError, ReplicaMustBeReplaced, WrongPeer
from raftkv.protocol.messages import Hello, encode_hello_reply
from raftkv.protocol.transport.connection import Connection
from raftkv.storage.store import Store

log = logging.getLogger("raftkv.daemons.peers")


class Inbound:
    """Admits or refuses the peers' connections, and registers the admitted ones in the transport."""

    def __init__(
        self,
        options: DaemonOptions,
        store: Store,
        directory: Directory,
        transport: Transport,
        *,
        hello: OwnHello,
        identity: IdentityCheck,
        discovery: Discovery,
        tasks: Tasks,
    ) -> None:
        self._options = options
        self._store = store
        self._directory = directory
        self._transport = transport
        self._hello = hello
        self._identity = identity
        self._discovery = discovery
        self._tasks = tasks
        self.claims = Claims()

    def admit(self, connection: Connection, hello: Hello, admitted: Callable[[int], None]) -> None:
        """Check a peer's hello, reply to it, and call `admitted` with the peer's member ID.

        Raise a RaftKVError to refuse the peer. If another process is connected under the same number, the check
        finishes in a background task.
        """
        if hello.meant not in (b"", self._store.identity.store_id):
            self._discovery.dial_back(hello)
            raise WrongPeer(f"store ID mismatch: {self._options.name} has a different data directory than expected")
        number = self._identity.verify(hello)
        before = self._transport.inbound.get(number)
        if before is not None and hello.formed and before.hello.store_id != hello.store_id:
            before = None  # that daemon only waits; the entry that gave it this number can no longer be committed
        if before is not None and not before.connection.closing and before.hello.boot != hello.boot:
            self._tasks.start(self._admit_unless_copy(connection, hello, before.hello, admitted), "copy-check")
        else:
            self._accept(connection, hello, number, admitted)

    def regressed(self, peer: int, reason: str) -> None:
        """Disconnect `peer` and refuse it from now on, because it has lost entries that it had acknowledged."""
        text = f"{self._options.replica_name(self._directory.replica_id_of(peer))} must be replaced: {reason}"
        self._identity.ban(peer, text)
        self._transport.admitted.pop(peer, None)
        inbound = self._transport.inbound.pop(peer, None)
        if inbound is not None:
            inbound.connection.refuse(ReplicaMustBeReplaced(text))

    async def _admit_unless_copy(
        self, connection: Connection, hello: Hello, before: Hello, admitted: Callable[[int], None]
    ) -> None:
        """Admit a peer although another process is connected under its number, unless that process still answers.

        If it does, the peer runs on a copy of the data directory, or two daemons with empty directories have the same
        replica ID in a new group. Otherwise the old process died without closing its connection, as in a power failure.
        """
        there = await self._discovery.probe(before.address)
        if connection.closing:
            return
        try:
            if there is not None and (there.store_id, there.boot) == (before.store_id, before.boot):
                if hello.store_id != before.store_id:
                    name = self._options.replica_name(hello.replica)
                    raise WrongPeer(f"the daemon at {before.address} also runs as {name}; stop one of the two")
                raise ReplicaMustBeReplaced(
                    f"its data directory is a copy of the one in use by the process at {before.address}; "
                    "stop this daemon, or start it with an empty data directory to add a replica"
                )
            self._accept(connection, hello, self._identity.verify(hello), admitted)
        except RaftKVError as error:
            log.error("%s: refused %s at %s: %s", self._options.name, hello, hello.address, error)
            connection.refuse(error)

    def _accept(self, connection: Connection, hello: Hello, number: int, admitted: Callable[[int], None]) -> None:
        transport = self._transport
        previous = transport.inbound.get(number)
        if previous is not None and previous.connection is not connection:
            if hello.boot != previous.hello.boot:
                now_s = asyncio.get_running_loop().time()
                doubled = self.claims.replaced(hello.replica, previous.connection.peername, connection.peername, now_s)
                if doubled is not None:
                    log.error("%s: %s", self._options.name, doubled)
            previous.connection.close()
        transport.inbound[number] = Incoming(connection, hello)
        transport.admitted[number] = hello
        connection.send(encode_hello_reply(self._hello.for_peer(number)))
        admitted(number)
        self._discovery.on_hello(number, hello)
        link = transport.links.get(number)
        if link is not None:
            if self._options.supervision is not None:
                link.seen_at = connection.peername.rpartition(":")[0].strip("[]")
            link.skip_backoff()
