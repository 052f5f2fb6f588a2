"""The handshake on the links that this replica dials, and its reaction when a peer refuses it.

`PeerLink` dials and retries. The transport sends on a link only after the peer's reply has passed the identity check.
The process exits if a refusal shows that this replica can never participate.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable
from functools import partial

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.process.fatal import Rejected
from raftkv.daemons.replica.peers.bootstrap import Bootstrap
from raftkv.daemons.replica.peers.directory import Directory
from raftkv.daemons.replica.peers.discovery import Discovery
from raftkv.daemons.replica.peers.hello import OwnHello
from raftkv.daemons.replica.peers.identity import IdentityCheck
from raftkv.daemons.replica.peers.transport import Transport
from raftkv.protocol.errors import RaftKVError, ReplicaMustBeReplaced, WrongCluster, WrongPeer
from raftkv.protocol.messages import Hello
from raftkv.protocol.transport.peer_link import PeerLink

log = logging.getLogger("raftkv.daemons.peers")


class Outbound:
    """Creates the links to the peers, at first to those in `--peers`, and handles their events."""

    def __init__(
        self,
        options: DaemonOptions,
        directory: Directory,
        transport: Transport,
        *,
        hello: OwnHello,
        identity: IdentityCheck,
        discovery: Discovery,
        bootstrap: Bootstrap,
        rng: random.Random,
        fatal: Callable[[str], None],
    ) -> None:
        self._options = options
        self._directory = directory
        self._transport = transport
        self._hello = hello
        self._identity = identity
        self._discovery = discovery
        self._bootstrap = bootstrap
        self._rng = rng
        self._fatal = fatal
        self._started = False
        self._last_warning: dict[int, str] = {}
        self._foreign_to: set[int] = set()
        """The peers that have refused this replica because it belongs to another cluster."""
        for peer in sorted(options.peers):
            if peer != options.replica:
                self.open_link(peer)

    def open_link(self, peer: int) -> None:
        """Add a link to `peer` to the transport. It doesn't dial before `start`."""
        link = self._transport.links[peer] = PeerLink(
            self._directory.addresses(peer),
            partial(self._hello.for_peer, peer),
            rng=self._rng,
            on_up=partial(self._link_up, peer),
            on_down=partial(self._link_down, peer),
            on_refused=partial(self._link_refused, peer),
            on_message=partial(self._transport.on_link_frame, peer),
            ssl=self._options.client_ssl,
        )
        if self._started:
            link.start()

    def start(self) -> None:
        self._started = True
        for link in self._transport.links.values():
            link.start()

    def reconnect(self) -> None:
        """Reopen all links, so that every peer gets a new hello."""
        for link in self._transport.links.values():
            link.reconnect()

    @property
    def all_tried(self) -> bool:
        """Whether the first attempt of each link has ended: it came up, was refused or failed."""
        return all(link.tried for link in self._transport.links.values())

    @property
    def majority_up(self) -> bool:
        """Whether this replica and the peers whose links are up could elect a leader."""
        replica, own_number = self._directory.replica, self._directory.own_number
        voters = self._options.peers if replica is None else replica.raft.membership.voters
        return 2 * len([voter for voter in voters if voter in self._transport.up or voter == own_number]) > len(voters)

    def _link_up(self, peer: int, reply: Hello) -> None:
        directory = self._directory
        expected = directory.replica_id_of(peer)
        if reply.replica != expected:
            raise WrongPeer(f"replica ID mismatch: expected {expected}, found {reply.replica}; check --peers")
        try:
            number = self._identity.verify(reply)
        except ReplicaMustBeReplaced as error:
            # The peer must be replaced, not this replica. The peer learns that when it dials this replica.
            raise WrongPeer(f"the peer must be replaced: {error}") from None
        if directory.replica is not None and number != peer:
            raise WrongPeer(
                f"store ID mismatch: the daemon there has a different data directory than replica {expected}"
            )
        self._last_warning.pop(peer, None)
        self._foreign_to.discard(peer)
        self._transport.up[peer] = reply.boot
        self._discovery.on_hello(number, reply)
        if directory.replica is not None:
            directory.replica.peer_up(peer)

    def _link_down(self, peer: int) -> None:
        self._transport.up.pop(peer, None)
        if self._directory.replica is not None:
            self._directory.replica.peer_down(peer)

    def _link_refused(self, peer: int, error: RaftKVError) -> None:
        who, links = f"replica {self._directory.replica_id_of(peer)}", self._transport.links
        if isinstance(error, ReplicaMustBeReplaced) and self._bootstrap.in_progress:
            self._bootstrap.on_refused(peer, str(error))
        elif isinstance(error, ReplicaMustBeReplaced):
            self._fatal(Rejected(f"{self._options.name}: refused by {who}: {error}"))
        elif isinstance(error, WrongCluster) and self._is_foreign_to_all(peer):
            self._fatal(f"{self._options.name}: refused by all other replicas: {error}, and --data-dir")
        elif links[peer].address != self._options.address:  # otherwise this replica has replaced the peer
            self._warn_once(peer, f"can't connect to {who} at {links[peer].address}: {error}")

    def _is_foreign_to_all(self, peer: int) -> bool:
        """Record that `peer` reports a cluster ID mismatch, and return whether all peers do."""
        self._foreign_to.add(peer)
        return len(self._foreign_to) == len(self._transport.links)

    def _warn_once(self, peer: int, text: str) -> None:
        if self._last_warning.get(peer) != text:
            self._last_warning[peer] = text
            log.warning("%s: %s", self._options.name, text)
