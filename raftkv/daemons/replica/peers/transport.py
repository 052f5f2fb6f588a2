"""Sends and receives Raft messages on the established connections to the peers. This is the hot path.

Each replica dials every other replica and sends its messages on that link. The exception is a follower, which replies
on its leader's link: each message then carries the TCP acknowledgement of the previous one, which halves the packets.

This module never decides who a peer is. `inbound` and `outbound` register a connection here after the handshake.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from raftkv.daemons.replica.replica import Replica
from raftkv.protocol.errors import Malformed
from raftkv.protocol.messages import Hello
from raftkv.protocol.raft_codec import decode_raft
from raftkv.protocol.transport.connection import Connection
from raftkv.protocol.transport.peer_link import PeerLink


@dataclass(slots=True)
class Incoming:
    """A connection that a peer has opened, and its hello."""

    connection: Connection
    hello: Hello


class Transport:
    """The connections to the peers, by member ID."""

    def __init__(self) -> None:
        self.replica: Replica | None = None
        """Receives the messages; None until this replica is a member of its group."""
        self.links: dict[int, PeerLink] = {}
        """The outbound links, whether up or down."""
        self.up: dict[int, bytes] = {}
        """For each outbound link that is up, the boot ID of the process at the other end."""
        self.inbound: dict[int, Incoming] = {}
        self.admitted: dict[int, Hello] = {}
        """The hello of each peer's most recently admitted process, even if its connection has been lost since."""

    def send(self, peer: int, frame: bytes) -> None:
        """Send a frame to `peer`, or drop it if the link is down: Raft tolerates message loss."""
        boot = self.up.get(peer)
        if boot is None:
            return
        if self.replica is not None and self.replica.raft.leader == peer:
            inbound = self.inbound.get(peer)
            if inbound is not None and inbound.hello.boot == boot and not inbound.connection.congested:
                inbound.connection.send_now(frame)
                return
        self.links[peer].send(frame)

    def on_frame(self, peer: int, frame: list[Any]) -> None:
        """Pass a frame from an admitted peer to the Raft core. Raise Malformed unless it is a message of that peer."""
        message = decode_raft(frame)
        if message.source != peer:
            raise Malformed(f"replica {peer} sent a message that claims to be from replica {message.source}")
        if self.replica is not None:
            self.replica.step(message)

    def on_link_frame(self, peer: int, frame: list[Any]) -> None:
        """Handle a reply on an outbound link, provided that the process at the other end is the admitted one.

        The outbound handshake isn't enough: only the inbound one detects a process on a copied data directory.
        """
        admitted = self.admitted.get(peer)
        if admitted is not None and admitted.boot == self.up.get(peer):
            self.on_frame(peer, frame)

    def inbound_lost(self, peer: int, connection: Connection) -> None:
        """Forget a closed inbound connection, unless a newer one has replaced it."""
        if peer in self.inbound and self.inbound[peer].connection is connection:
            del self.inbound[peer]

    def close(self) -> None:
        for link in self.links.values():
            link.close()
        for inbound in list(self.inbound.values()):
            inbound.connection.close()
