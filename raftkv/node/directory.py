"""A node's data directory.

    LOCK                  held for the lifetime of the process
    node                  the `NodeFile`: crc32 u32 of the rest, then msgpack
    ROLE-GID-ID/          a replica's data directory; an assignment ID is never reused
    ROLE-GID-ID.down      an operator's file that keeps this daemon stopped
    ROLE-GID-ID.damaged/  the latest damaged replica of the group, kept for `raftkv salvage`

Orders are recorded before the node acts on them, so after a restart it needs no controller. Any directory that the
file doesn't list is kept.
"""

from __future__ import annotations

import zlib
from typing import Final, NamedTuple

import msgpack

from raftkv.machines.placement import canonical
from raftkv.protocol.errors import Malformed
from raftkv.protocol.node_records import NODE_ID_BYTES, Assignment, NodeState
from raftkv.protocol.replies.nodes import Fault
from raftkv.protocol.typed import unpack
from raftkv.storage.disk import TEMPORARY_SUFFIX, Disk, join
from raftkv.storage.errors import FormatTooNew, StorageError
from raftkv.storage.identity import NODE_FILE, Identity

VERSION: Final = 1
DAMAGED_SUFFIX: Final = ".damaged"
DOWN_SUFFIX: Final = ".down"
_NOT_DATA: Final = ("LOCK", "lost+found", NODE_FILE, NODE_FILE + TEMPORARY_SUFFIX)


class WrongDirectory(StorageError):
    """The node must not use this data directory."""


class Recorded(NamedTuple):
    """An assignment, the `store` ID once its directory exists, and the `verdict` for which that must be kept."""

    assignment: Assignment
    store: bytes = b""
    verdict: Fault = Fault.NONE


class NodeFile(NamedTuple):
    """The node's identity and latest `Duties`. `cluster_id` is empty before those. `shards` comes from `init`."""

    version: int
    id: bytes
    address: str
    cluster_id: bytes = b""
    shards: int = 0
    revision: int = 0
    state: NodeState = NodeState.ACTIVE
    controllers: tuple[str, ...] = ()
    nodes: tuple[str, ...] = ()
    replicas: tuple[Recorded, ...] = ()

    @property
    def is_unused(self) -> bool:
        return not self.cluster_id and not self.replicas

    def encode(self) -> bytes:
        body: bytes = msgpack.packb(self)
        return zlib.crc32(body).to_bytes(4, "big") + body


class _Header(NamedTuple):
    version: int


class NodeDirectory:
    """Methods raise OSError."""

    def __init__(self, disk: Disk, path: str) -> None:
        self._disk = disk
        self.path = path

    def read(self, address: str) -> NodeFile:
        """Return the node's file, or that of a new node, without changing anything. Raise StorageError."""
        disk, path = self._disk, join(self.path, NODE_FILE)
        if not disk.exists(path):
            self._check_empty()
            return NodeFile(VERSION, disk.entropy(NODE_ID_BYTES), address)
        file = _decode(path, disk.read(path))
        if file.address != address and canonical(file.address) == canonical(address) and not file.is_unused:
            raise WrongDirectory(
                f"data directory {self.path} belongs to the node at {file.address}; spell its address in that way, "
                f"not {address}"
            )
        if file.address != address and not file.is_unused:
            raise WrongDirectory(
                f"data directory {self.path} belongs to the node at {file.address}, not {address}; a node's address is "
                "permanent, so check --listen and --data-dir, or start a new node with an empty --data-dir"
            )
        return file._replace(address=address)

    def _check_empty(self) -> None:
        names = self.unknown(()) if self._disk.exists(self.path) else []
        if "identity" in names:
            raise WrongDirectory(f"{self.path} is the data directory of a single daemon; choose an empty --data-dir")
        if names:
            raise WrongDirectory(
                f"directory {self.path} contains {names[0]!r}, but no file named {NODE_FILE!r}; "
                "choose an empty --data-dir"
            )

    def lock(self) -> None:
        """Create the directory if necessary, and lock it. Raise DirectoryInUse."""
        self._disk.make_directory(self.path)
        self._disk.lock(join(self.path, "LOCK"))

    async def write(self, file: NodeFile) -> None:
        await self._disk.run("write_durably", join(self.path, NODE_FILE), file.encode())

    def free_bytes(self) -> int:
        return self._disk.free_bytes(self.path)

    def unknown(self, replicas: tuple[Recorded, ...]) -> list[str]:
        """Return the names that belong to none of these replicas."""
        known = {*_NOT_DATA, *(each.assignment.directory + suffix for each in replicas for suffix in ("", DOWN_SUFFIX))}
        return [name for name in self._disk.list(self.path) if name not in known]

    # ---- the replicas' directories

    def has_identity(self, assignment: Assignment) -> bool:
        return self._disk.exists(join(self.path, assignment.directory, "identity"))

    def identity(self, assignment: Assignment) -> Identity | None:
        """Return None if the replica has no identity file. Raise StorageError if that is damaged."""
        path = join(self.path, assignment.directory, "identity")
        return Identity.decode(path, self._disk.read(path)) if self._disk.exists(path) else None

    def is_down(self, assignment: Assignment) -> bool:
        return self._disk.exists(join(self.path, assignment.directory + DOWN_SUFFIX))

    def is_locked(self, assignment: Assignment) -> bool:
        """Whether a process has the replica's directory open: the child of a node that was killed, or a salvage."""
        path = join(self.path, assignment.directory, "LOCK")
        if not self._disk.exists(path):
            return False
        try:
            self._disk.lock(path)
        except StorageError:
            return True
        self._disk.unlock(path)
        return False

    async def size_bytes(self, assignment: Assignment) -> int:
        """Return the size of the engine, which is what a move copies."""
        size_bytes: int = await self._disk.run("tree_bytes", join(self.path, assignment.directory, "engine"))
        return size_bytes

    async def delete(self, replica: Recorded) -> None:
        """Delete a replica's directory. A damaged one replaces the group's previous one; a contradicted one stays."""
        disk, name = self._disk, replica.assignment.directory
        path = join(self.path, name)
        if replica.verdict is Fault.CONTRADICTED:
            return
        if replica.verdict is Fault.NONE:
            await disk.run("remove_tree", path)
        elif disk.exists(path):
            await disk.run("rename", path, path + DAMAGED_SUFFIX)
            of_group = name.rpartition("-")[0] + "-"
            for older in disk.list(self.path):
                if older.startswith(of_group) and older.endswith(DAMAGED_SUFFIX) and older != name + DAMAGED_SUFFIX:
                    await disk.run("remove_tree", join(self.path, older))
        await disk.run("sync_directory", self.path)


def _decode(path: str, data: bytes) -> NodeFile:
    body = data[4:]
    try:
        if not body or zlib.crc32(body) != int.from_bytes(data[:4], "big"):
            raise Malformed("checksum mismatch")
        version = unpack(_Header, body).version
        if version > VERSION:
            raise FormatTooNew(path, version, VERSION)
        return unpack(NodeFile, body)
    except Malformed as error:
        raise WrongDirectory(
            f"{path} is damaged ({error.reason}); move the data directory aside and start the node with an empty one, "
            "and the cluster will rebuild its replicas"
        ) from None
