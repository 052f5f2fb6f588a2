"""Updates the peer connections when the membership or a peer's address changes.

The log records the members and their addresses. But a replica that restarts at another address is dialled there
as soon as its hello arrives, without waiting for the log: all replicas may have moved, so that none can commit.
"""

from __future__ import annotations

from collections.abc import Callable

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.peers.bootstrap import Bootstrap
from raftkv.daemons.replica.peers.directory import Directory
from raftkv.daemons.replica.peers.identity import IdentityCheck, JoinRequests
from raftkv.daemons.replica.peers.transport import Transport
from raftkv.protocol.credentials import ClusterKey
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.messages import Hello
from raftkv.protocol.transport.channel import Channel
from raftkv.raft.membership import Seat


class Discovery:
    """Decides which peers to dial, and at which addresses. `open_link(peer)` creates a link in the transport."""

    def __init__(
        self,
        options: DaemonOptions,
        directory: Directory,
        transport: Transport,
        *,
        identity: IdentityCheck,
        join_requests: JoinRequests,
        bootstrap: Bootstrap,
        open_link: Callable[[int], None],
        key: ClusterKey | None = None,
    ) -> None:
        self._key = key
        self._options = options
        self._directory = directory
        self._transport = transport
        self._identity = identity
        self._join_requests = join_requests
        self._bootstrap = bootstrap
        self._open_link = open_link

    def membership_changed(self) -> None:
        """Open links to new members. Notify and disconnect the replicas whose removal is committed."""
        directory, transport = self._directory, self._transport
        assert directory.replica is not None
        membership, committed = directory.replica.raft.membership, directory.replica.raft.committed_membership
        directory.hellos = directory.still_valid(directory.hellos)
        transport.admitted = directory.still_valid(transport.admitted)
        wanted = {*membership.members, *committed.members, *directory.hellos}
        wanted.discard(directory.own_number)
        for peer in sorted(transport.links.keys() - wanted):
            transport.links.pop(peer).close()
            transport.up.pop(peer, None)
        for peer in sorted(transport.inbound):
            inbound = transport.inbound[peer]
            if not directory.holds_number(peer, inbound.hello):
                del transport.inbound[peer]
                inbound.connection.refuse(self._identity.not_a_member(inbound.hello))
        for peer in sorted(wanted):
            addresses = directory.addresses(peer)
            if not addresses:
                continue  # early log entries have no addresses; if the peer still runs, it dials this replica
            link = transport.links.get(peer)
            if link is None:
                self._open_link(peer)
                continue
            link.addresses = addresses
            known = directory.hellos.get(peer)
            if (known is None or not known.formed) and peer in committed.members:
                link.reconnect()  # a new hello tells the peer that it is admitted; one in flight may not

    def on_hello(self, peer: int, hello: Hello) -> None:
        """Record a peer's verified hello: its release, its address, and whether it is a member of a group."""
        directory = self._directory
        is_known = peer in directory.hellos
        directory.hellos[peer] = hello
        if hello.formed:
            self._join_requests.discard(hello.address)  # the daemon may have its own data directory back
        link = self._transport.links.get(peer)
        if link is not None and self._transport.up.get(peer) != hello.boot:
            link.moved(directory.addresses(peer))  # the peer has restarted, possibly at another address
        elif link is None and directory.replica is not None and not is_known:
            self.membership_changed()  # the peer was admitted later than this replica's log shows
        self._bootstrap.on_hello(hello)

    def dial_back(self, hello: Hello) -> None:
        """Dial a member that expected this replica's predecessor here, to learn that this replica must be admitted.

        All members may have left the addresses in `--peers`. The hello has *not* passed the identity check.
        """
        options, link = self._options, self._transport.links.get(hello.replica)
        is_member = hello.formed and (hello.role, hello.gid) == (options.role, options.gid)
        if self._directory.replica is None and is_member and hello.address and link is not None:
            link.moved(tuple(dict.fromkeys((hello.address, *link.addresses))))
            if self._transport.up.get(hello.replica, hello.boot) != hello.boot:
                link.reconnect()  # the process at the other end is gone, possibly without closing the connection

    async def probe(self, address: str) -> Hello | None:
        """Return the hello of the daemon at `address`; None if no daemon answers there."""
        try:
            channel = await Channel.open(address, Hello.of_client(b"", self._key), ssl=self._options.client_ssl)
        except (RaftKVError, OSError):
            return None
        channel.close()
        return channel.server_hello

    def seats(self) -> tuple[Seat, ...]:
        """Return the members' current addresses, for the leader to record in the log.

        A member's hello may be older than the address in the log, so it counts only while the member is connected.
        """
        directory = self._directory
        assert directory.replica is not None
        membership = directory.replica.raft.membership
        connected = {directory.own_number, *self._transport.up, *self._transport.inbound}
        seats = []
        for member in membership.members:
            seat = membership.seat_of(member)
            if seat is None or member in connected:
                seat = Seat(member, membership.replica_id_of(member), directory.address_of(member) or "")
            seats.append(seat)
        return tuple(seats)
