"""Creates and connects the components of this package. Callers use the components directly."""

from __future__ import annotations

import random
from collections.abc import Callable

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.peers.bootstrap import Bootstrap, OnFormed
from raftkv.daemons.replica.peers.directory import Directory
from raftkv.daemons.replica.peers.discovery import Discovery
from raftkv.daemons.replica.peers.hello import OwnHello
from raftkv.daemons.replica.peers.identity import IdentityCheck, JoinRequests
from raftkv.daemons.replica.peers.inbound import Inbound
from raftkv.daemons.replica.peers.outbound import Outbound
from raftkv.daemons.replica.peers.transport import Transport
from raftkv.daemons.replica.peers.versions import Versions
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.replica.runtime import PeerGroup
from raftkv.daemons.server.access.node import node_key
from raftkv.daemons.tasks import Tasks
from raftkv.storage.store import Store


class Peers:
    """The connections of one replica to its peers, before and after it has a membership.

    `on_formed` is called when a replica with an empty data directory learns its first membership. The replica is a
    member once `attach` is called. `fatal(text)` ends the process.
    """

    def __init__(
        self,
        options: DaemonOptions,
        store: Store,
        rng: random.Random,
        tasks: Tasks,
        *,
        formed: bool,
        on_formed: OnFormed,
        fatal: Callable[[str], None],
    ) -> None:
        self.is_supervised = options.supervision is not None
        self.transport = transport = Transport()
        self.directory = directory = Directory(options, store)
        self.hello = OwnHello(options, store, directory, rng)
        self.join_requests = JoinRequests(directory)
        identity = IdentityCheck(options, store, directory, self.join_requests, fatal)
        self.bootstrap = Bootstrap(options, store, formed=formed, on_formed=on_formed)
        self.versions = Versions(options, store, directory, transport)
        self.discovery = Discovery(
            options,
            directory,
            transport,
            identity=identity,
            join_requests=self.join_requests,
            bootstrap=self.bootstrap,
            open_link=lambda peer: self.outbound.open_link(peer),
            key=node_key(options, store),
        )
        self.outbound: Outbound = Outbound(
            options,
            directory,
            transport,
            hello=self.hello,
            identity=identity,
            discovery=self.discovery,
            bootstrap=self.bootstrap,
            rng=rng,
            fatal=fatal,
        )
        self.inbound = Inbound(
            options,
            store,
            directory,
            transport,
            hello=self.hello,
            identity=identity,
            discovery=self.discovery,
            tasks=tasks,
        )

    def start(self) -> None:
        """Start dialling the peers. A new group of one replica may form immediately."""
        self.outbound.start()
        self.bootstrap.try_to_form()

    def group(self) -> PeerGroup:
        return PeerGroup(
            send=self.transport.send,
            address_of=self.directory.address_of,
            known_by_all=self.versions.known_by_all,
            lagging=self.versions.lagging,
            regressed=self.inbound.regressed,
            membership_changed=self.discovery.membership_changed,
        )

    def attach(self, replica: Replica) -> None:
        """End the bootstrap, and follow the membership in the log of `replica` from now on."""
        self.transport.replica = self.directory.replica = replica
        self.bootstrap.finish()
        self.discovery.membership_changed()

    def identity_changed(self) -> None:
        """Send every peer a new hello. Call this when the cluster ID becomes known or the group is formed."""
        self.outbound.reconnect()
        self.bootstrap.try_to_form()
