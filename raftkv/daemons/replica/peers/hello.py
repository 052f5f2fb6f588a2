"""Builds the handshake message (hello) that identifies this replica to clients and peers. This module does no I/O."""

from __future__ import annotations

import random

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.peers.directory import Directory
from raftkv.daemons.server.access.node import node_key
from raftkv.protocol.limits import PROTOCOL_VERSION
from raftkv.protocol.messages import Hello
from raftkv.storage.store import Store

BOOT_ID_BYTES = 8


class OwnHello:
    """Builds each hello from the current state, because identity, membership and cluster version change."""

    def __init__(self, options: DaemonOptions, store: Store, directory: Directory, rng: random.Random) -> None:
        self._options = options
        self._store = store
        self._directory = directory
        self._key = node_key(options, store)
        self._boot = rng.randbytes(BOOT_ID_BYTES)
        """The boot ID, which distinguishes this process from others with the same store ID."""

    def for_client(self) -> Hello:
        """Return the hello for a client."""
        store = self._store
        identity = store.identity
        formed = self._directory.replica is not None
        return Hello(
            version=PROTOCOL_VERSION,
            cluster_id=identity.cluster_id,
            role=self._options.role,
            gid=self._options.gid,
            replica=self._options.replica,
            store_id=identity.store_id,
            purpose="peer",
            formed=formed,
            peers=sorted(self._options.peers),
            cluster_version=store.cluster_version.number,
            highest=store.release.highest,
            release=store.release.name,
            number=identity.number if formed else -1,
            address=self._options.address,
            boot=self._boot,
            breaks_leases=self._options.breaks_leases,
        )

    def for_peer(self, peer: int) -> Hello:
        """Return the hello for a peer, which also has the membership and the store ID that the peer should have."""
        hello = self.for_client()
        hello.credentials = self._key
        replica = self._directory.replica
        if replica is not None:
            raft = replica.raft
            hello.membership = raft.committed_membership
            known = self._directory.hellos.get(peer)
            reported = known.store_id if known is not None and known.formed else None
            hello.meant = raft.committed_membership.store_of(peer) or reported or raft.membership.store_of(peer) or b""
        return hello
