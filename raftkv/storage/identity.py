"""The identity file, which records the replica that owns a data directory. It is written when the directory is created.

File format 1 is for a group at cluster version 0. Format 2 adds the highest cluster version that the log has ever
contained. That is written before any data of the new version, so a release that doesn't support the version never opens
the directory. It is not lowered even if the entry that raised it is truncated from the log. Format 2 also holds the
member ID that the group assigned to the directory, unless the replica is an initial member.

In both formats, a last field is present while the daemon must refuse peers that don't prove the cluster key.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass, replace
from typing import Any

import msgpack

from raftkv.protocol.cluster_versions import GROUND, PRESENT, Release
from raftkv.raft.cluster_version import ClusterVersion
from raftkv.raft.membership import NOBODY
from raftkv.storage.disk import Disk
from raftkv.storage.errors import (
    ClusterVersionTooHigh,
    Corruption,
    FormatTooNew,
    OtherCluster,
    OtherReplica,
    PeersChanged,
)

VERSION = 2
FORMAT_WITHOUT_CLUSTER_VERSION = 1
STORE_ID_BYTES = 16
NODE_FILE = "node"
"""The identity of a node. It is beside the directories of the node's replicas."""


@dataclass(frozen=True, slots=True)
class Identity:
    """The daemon to which a data directory belongs.

    `cluster_id` is empty until it is known. `store_id` is random, and made with the directory. `given` is the number by
    which Raft knows it, or `NOBODY` if that is `replica`, the daemon's id. `requires_key` says that authentication
    is on, or that a new directory doesn't know yet.
    """

    role: str
    gid: int
    replica: int
    peers: tuple[int, ...]
    cluster_id: bytes = b""
    store_id: bytes = b""
    cluster_version: ClusterVersion = GROUND
    given: int = NOBODY
    requires_key: bool = False

    @property
    def number(self) -> int:
        """The number by which Raft knows the replica with this directory."""
        return self.replica if self.given == NOBODY else self.given

    def encode(self) -> bytes:
        """The bytes of the file: crc32 u32 of the rest, then a msgpack array that begins with the version."""
        version = VERSION if self.cluster_version.number else FORMAT_WITHOUT_CLUSTER_VERSION
        fields = [version, self.role, self.gid, self.replica, sorted(self.peers), self.cluster_id, self.store_id]
        if self.cluster_version.number:
            fields += [self.cluster_version.number, self.cluster_version.release, self.given]
        if self.requires_key:
            fields.append(True)
        body: bytes = msgpack.packb(fields)
        return zlib.crc32(body).to_bytes(4, "big") + body

    @classmethod
    def decode(cls, path: str, data: bytes) -> Identity:
        """Decode the contents of the identity file `path`. Fields that a later release has appended are ignored.

        Raises Corruption, FormatTooNew.
        """
        body = data[4:]
        if len(data) < 5 or zlib.crc32(body) != int.from_bytes(data[:4], "big"):
            raise Corruption(path, 0, "checksum mismatch in the identity file")
        fields: list[Any] = msgpack.unpackb(body)
        if fields[0] > VERSION:
            raise FormatTooNew(path, int(fields[0]), VERSION)
        role, gid, replica, peers, cluster_id, store_id = fields[1:7]
        cluster_version, given, rest = GROUND, NOBODY, fields[7:]
        if fields[0] != FORMAT_WITHOUT_CLUSTER_VERSION:
            cluster_version, given, rest = ClusterVersion(*fields[7:9]), fields[9], fields[10:]
        return cls(role, gid, replica, tuple(peers), cluster_id, store_id, cluster_version, given, rest[:1] == [True])


def check_identity(directory: str, found: Identity, expected: Identity, release: Release = PRESENT) -> None:
    """Check that the identity `found` in a directory is the daemon's own, at a cluster version that `release` knows.

    From version 1 on the log says who the peers are. Below, all replicas must have been started with the same ones.
    An empty cluster id isn't known yet, and fits any. The store ids aren't compared, because only the directory has
    one. Raises ClusterVersionTooHigh, OtherReplica, PeersChanged, OtherCluster.
    """
    if found.cluster_version.number > release.highest:
        raise ClusterVersionTooHigh(directory, found.cluster_version, release.name)
    if found.role != expected.role:
        raise OtherReplica(directory, "a", found.role, f"a {expected.role}")
    if found.gid != expected.gid:
        raise OtherReplica(directory, "group", found.gid, expected.gid)
    if found.replica != expected.replica:
        raise OtherReplica(directory, "replica", found.replica, expected.replica)
    if not found.cluster_version.number and tuple(sorted(found.peers)) != tuple(sorted(expected.peers)):
        raise PeersChanged(directory, _listed(found.peers), _listed(expected.peers))
    if found.cluster_id and expected.cluster_id and found.cluster_id != expected.cluster_id:
        raise OtherCluster(directory, found.cluster_id, expected.cluster_id)


def mint(disk: Disk, expected: Identity) -> Identity:
    """Return the identity for a new directory: the expected one, with a random store id."""
    return replace(expected, peers=tuple(sorted(expected.peers)), store_id=disk.entropy(STORE_ID_BYTES))


def _listed(peers: tuple[int, ...]) -> str:
    return ",".join(map(str, sorted(peers)))
