"""The credentials with which this daemon dials other daemons."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.protocol.credentials import BY_KEY, NONCE_BYTES, ClusterKey, Link
from raftkv.protocol.limits import NUMBER_MAX
from raftkv.protocol.messages import encode_request
from raftkv.protocol.request_codec import encode
from raftkv.protocol.requests.cluster import Forwards

if TYPE_CHECKING:
    from raftkv.daemons.options import DaemonOptions
    from raftkv.storage.store import Store


class NodeKey(ClusterKey):
    """The cluster key, for this daemon's own requests and its Raft links."""

    def __init__(self, key: ClusterKey, store: Store) -> None:
        super().__init__(key.keys, key.reloader)
        self._store = store

    @property
    def demands_proof(self) -> bool:
        return self._store.identity.requires_key

    def to_wire(self) -> list[object]:
        return [BY_KEY, self._store.entropy(NONCE_BYTES), -1]


class ForwardingKey(NodeKey):
    """The cluster key, for requests that this daemon forwards for users.

    Each connection says which table the users were checked against, and the receiver refuses requests if that table
    lacks a revocation. This fences a daemon that `deny` doesn't wait for, such as a removed, partitioned replica.
    """

    def __init__(self, key: ClusterKey, store: Store) -> None:
        super().__init__(key, store)
        self._users_num = 0
        self._connections: list[Link] = []

    def to_wire(self) -> list[object]:
        return [*super().to_wire()[:2], self._users_num]

    def proved(self, connection: Link) -> None:
        super().proved(connection)
        self._connections = [*(each for each in self._connections if not each.closing), connection]
        self._announce(connection)  # the table may have changed since the hello

    def advance(self, users_num: int) -> None:
        """Tell all receivers that users are now checked against this table."""
        self._users_num = users_num
        for connection in self._connections:
            self._announce(connection)

    def _announce(self, connection: Link) -> None:
        connection.send(encode_request(NUMBER_MAX, *encode(Forwards(self._users_num))))


def node_key(options: DaemonOptions, store: Store) -> NodeKey | None:
    return None if options.cluster_key is None else NodeKey(options.cluster_key, store)
