"""Message formats: handshakes, requests, replies and Raft messages. Each message is one array in one frame.

    [1, version, cluster_id, role, gid, replica, store_id, purpose, formed, stores, peers,
        cluster version, highest known, release, number, address, boot, membership, meant,   Hello
        breaks leases, credentials, request]  the last three are optional
    [2, … the same fields, for the acceptor]                                                 HelloReply
    [3, error code, fields]                   Refused: instead of a HelloReply, or before closing
    [4, …] [5, …]                             the proof of the cluster key: `credentials`
    [10, request id, verb, … body]            Request
    [11, request id, 0, body]                 Reply; [11, request id, error code, fields] when refused
    [12, request id, body]                    InterimReply: precedes the Reply, only to a request that asks for it
    [20 … 28, term, source, …]                Raft messages: `raft_codec`

`requests/` declares the body of each request, and describes its reply. This module must never do I/O.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import TYPE_CHECKING, Any, Final

from raftkv.protocol.cluster_versions import GROUND, PRESENT
from raftkv.protocol.errors import BadVersion, Malformed, RaftKVError, from_wire, show_value
from raftkv.protocol.frames import KIND, decode_body, encode_frame
from raftkv.protocol.limits import (
    GID_MAX,
    ID_BYTES,
    MEMBERS_MAX,
    NUMBER_MAX,
    PROTOCOL_VERSION,
    REPLICA_MAX,
    STORE_NUMBER_MAX,
)

if TYPE_CHECKING:
    from raftkv.protocol.credentials import Credentials
    from raftkv.raft.membership import Membership

KIND_HELLO = 1
KIND_HELLO_REPLY = 2
KIND_REFUSED = 3
KIND_REQUEST = 10
KIND_REPLY = 11
KIND_INTERIM_REPLY = 12

_REQUEST_ID: Final = 1
_VERB: Final = 2
_BODY: Final = 3
"""Field positions in a request."""

ROLES = ("client", "controller", "shardkv", "coordinator")
PURPOSES = ("client", "peer")

RELEASE_CHARACTERS_MAX = 64
ADDRESS_CHARACTERS_MAX = 300
"""A host's name has 253 characters at most."""

HELLO_ITEMS = 19
HELLO_ITEMS_OF_CLUSTER_VERSION_0 = 11


class Verb(IntEnum):
    WRITE = 1
    READ = 2
    CONFIG = 3
    STATUS = 4
    CONTROL = 5
    TRANSFER = 6
    SHARD = 7
    DRAIN = 8
    TXN = 9
    COORDINATE = 10
    LEVEL = 11
    RELAY = 12
    MEMBERS = 13
    BACKUP = 14
    RESTORE = 15
    GATEWAY = 16
    HEALTH = 17
    USERS = 18
    WATCH = 19
    PIN = 20
    INSPECT = 21
    NODES = 22


# Hello ---------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Hello:
    """How one end of a connection introduces itself.

    `cluster_id` has 16 bytes, or none while it is unknown. `store_id`, the id of the data directory, has 16 bytes, or
    none for a client. `gid` is 0 for a daemon without a group, and `replica` -1 for a client. The `purpose` is "peer"
    if the connection is for Raft messages, and "client" if it is for requests. `peers` are the replica ids with which
    the daemon was started. With `formed` the daemon knows its group's membership.

    `cluster_version` is that of the group, and `highest` the highest that the daemon's `release` knows. `number` is the
    one by which Raft knows the daemon, or -1 while it belongs to no group; `replica` is its replica ID. `address` is
    where others reach it, and `boot` a random id of its process. To its peers it also tells the latest committed
    `membership` that it knows, and the id of the store that is `meant`, since another one may be at that address. A
    client may leave out all that are named in this paragraph.

    A replica says that it `breaks_leases` if its election timeout is shorter than a lease needs. The field is sent only
    if it is true.

    The dialler authenticates with `credentials`. A decoded hello doesn't keep them; see `credentials_in`.
    """

    version: int = PROTOCOL_VERSION
    cluster_id: bytes = b""
    role: str = "client"
    gid: int = 0
    replica: int = -1
    store_id: bytes = b""
    purpose: str = "client"
    formed: bool = False
    peers: list[int] | tuple[int, ...] = ()
    cluster_version: int = 0
    highest: int = PRESENT.highest
    release: str = PRESENT.name
    number: int = -1
    address: str = ""
    boot: bytes = b""
    membership: Membership | None = None
    meant: bytes = b""
    breaks_leases: bool = False
    credentials: Credentials | None = None

    @classmethod
    def of_client(cls, cluster_id: bytes = b"", credentials: Credentials | None = None) -> Hello:
        return cls(cluster_id=cluster_id, credentials=credentials)

    def __str__(self) -> str:
        group = f" of group {self.gid}" if self.role == "shardkv" else ""
        return f"{self.role} {self.replica}{group}" if self.role != "client" else "client"


def encode_hello(hello: Hello) -> bytes:
    return encode_frame(hello_array(hello))


def hello_array(hello: Hello) -> list[object]:
    """Return a dialler's hello with its credentials. For a cluster key, each call makes a new nonce."""
    array = _hello_array(KIND_HELLO, hello)
    if hello.credentials is None:
        return array
    return [*array[:HELLO_ITEMS], hello.breaks_leases, hello.credentials.to_wire()]


def credentials_in(array: list[Any]) -> Any:
    """Return the field of a received hello that `credentials.decode_claim` decodes; None if it is missing."""
    return array[HELLO_ITEMS + 1] if len(array) > HELLO_ITEMS + 1 else None


def request_in(array: list[Any]) -> list[Any] | None:
    """Return the first request that a client has sent inside its hello, if any. Raise Malformed.

    The daemon handles it after its hello reply.
    """
    encoded = array[HELLO_ITEMS + 2] if len(array) > HELLO_ITEMS + 2 else None
    return decode_body(encoded, True) if type(encoded) is bytes else None


def encode_hello_reply(hello: Hello) -> bytes:
    return encode_frame(_hello_array(KIND_HELLO_REPLY, hello))


def _hello_array(kind: int, hello: Hello) -> list[object]:
    return [
        kind, hello.version, hello.cluster_id, hello.role, hello.gid, hello.replica, hello.store_id,
        hello.purpose, hello.formed, [], list(hello.peers),
        hello.cluster_version, hello.highest, hello.release, hello.number, hello.address, hello.boot,
        b"" if hello.membership is None else hello.membership.encode(), hello.meant,
        *([True] if hello.breaks_leases else []),
    ]  # fmt: skip


def decode_hello(array: list[Any]) -> Hello:
    """Decode a Hello or a HelloReply. Fields that a later release has appended are ignored.

    Raise BadVersion for another version of the protocol, whatever its other fields are, and Malformed for anything else
    that isn't a hello.
    """
    if array[KIND] not in (KIND_HELLO, KIND_HELLO_REPLY) or len(array) < 2:
        raise Malformed(f"a connection must begin with a handshake, not with message kind {show_value(array[KIND])}")
    _, version = array[:2]
    if type(version) is not int or not 0 <= version <= NUMBER_MAX:
        raise Malformed(f"handshake: malformed protocol version field {show_value(version)}")
    if version != PROTOCOL_VERSION:
        raise BadVersion(PROTOCOL_VERSION, version)
    if len(array) < HELLO_ITEMS and len(array) != HELLO_ITEMS_OF_CLUSTER_VERSION_0:
        raise Malformed(f"handshake with {len(array)} items instead of {HELLO_ITEMS}")
    cluster_id, role, gid, replica, store_id, purpose, formed, _, peers = array[2:11]
    _require(_is_id(cluster_id), "handshake: bad cluster id", cluster_id)
    _require(type(role) is str and role in ROLES, "handshake: bad role", role)
    _require(_in_range(gid, 0, GID_MAX), "handshake: bad group id", gid)
    _require(_in_range(replica, -1, REPLICA_MAX), "handshake: bad replica id", replica)
    _require(_is_id(store_id), "handshake: bad store id", store_id)
    _require(type(purpose) is str and purpose in PURPOSES, "handshake: bad purpose", purpose)
    _require(type(formed) is bool, "handshake: bad flag", formed)
    _require(type(peers) is list and len(peers) <= MEMBERS_MAX, "handshake: bad peers", peers)
    _require(all(_in_range(peer, 0, REPLICA_MAX) for peer in peers), "handshake: bad peers", peers)
    of_cluster_version_0 = 0, 0, GROUND.release, -1, "", b"", b"", b""
    cluster_version, highest, release, number, address, boot, encoded, meant = (
        array[HELLO_ITEMS_OF_CLUSTER_VERSION_0:HELLO_ITEMS] if len(array) >= HELLO_ITEMS else of_cluster_version_0
    )
    _require(
        _in_range(highest, 0, NUMBER_MAX) and _in_range(cluster_version, 0, highest),
        "handshake: bad cluster version",
        cluster_version,
    )
    _require(_is_release(release), "handshake: bad release", release)
    _require(_in_range(number, -1, STORE_NUMBER_MAX), "handshake: bad member id", number)
    _require(type(address) is str and len(address) <= ADDRESS_CHARACTERS_MAX, "handshake: bad address", address)
    _require(type(boot) is bytes and len(boot) <= ID_BYTES, "handshake: bad boot id", boot)
    membership = _decode_membership(encoded) if encoded != b"" else None
    _require(_is_id(meant), "handshake: bad store id", meant)
    breaks_leases = len(array) > HELLO_ITEMS and array[HELLO_ITEMS] is True
    return Hello(
        version, cluster_id, role, gid, replica, store_id, purpose, formed,
        peers, cluster_version, highest, release, number, address, boot, membership, meant, breaks_leases,
    )  # fmt: skip


def _decode_membership(encoded: object) -> Membership:
    from raftkv.protocol.raft_codec import decode_membership  # only replicas need Raft's modules

    return decode_membership(encoded)


def encode_refused(error: RaftKVError) -> bytes:
    code, fields = error.to_wire()
    return encode_frame([KIND_REFUSED, code, fields])


def decode_refused(array: list[Any]) -> RaftKVError:
    if len(array) < 3:
        raise Malformed(f"a refusal with {len(array)} items instead of 3")
    _, code, fields = array[:3]
    return from_wire(code, fields)


# Requests and replies --------------------------------------------------------------------------------


def encode_request(request_id: int, verb: int, body: list[object]) -> bytes:
    return encode_frame([KIND_REQUEST, request_id, verb, *body])


def decode_request(array: list[Any]) -> tuple[int, int, list[Any]]:
    """Return (request id, verb, body). The verb may be one that this release doesn't know. Raise Malformed."""
    if len(array) < _BODY or array[KIND] != KIND_REQUEST:
        raise Malformed(f"not a request: kind {show_value(array[KIND])}, {len(array)} items")
    request_id, verb = array[_REQUEST_ID], array[_VERB]
    if type(request_id) is not int or not 0 <= request_id <= NUMBER_MAX or type(verb) is not int:
        raise Malformed(f"request with id {show_value(request_id)}, verb {show_value(verb)}")
    return request_id, verb, array[_BODY:]


def encode_reply(request_id: int, body: Any) -> bytes:
    return encode_frame([KIND_REPLY, request_id, 0, body])


def encode_error_reply(request_id: int, code: int, fields: list[object]) -> bytes:
    return encode_frame([KIND_REPLY, request_id, code, fields])


def decode_reply(array: list[Any]) -> tuple[int, RaftKVError | None, Any]:
    """Return (request id, error, body): the error or the body is None. Raise Malformed."""
    if len(array) != 4 or array[KIND] != KIND_REPLY:
        raise Malformed(f"not a reply: kind {show_value(array[KIND])}, {len(array)} items")
    _, request_id, code, body = array
    if type(request_id) is not int or not 0 <= request_id <= NUMBER_MAX:
        raise Malformed(f"reply with id {show_value(request_id)}")
    if code == 0 and type(code) is int:
        return request_id, None, body
    return request_id, from_wire(code, body), None


def _in_range(value: Any, low: int, high: int) -> bool:
    return type(value) is int and low <= value <= high


def _is_id(value: Any) -> bool:
    return type(value) is bytes and len(value) in (0, ID_BYTES)


def _is_release(value: Any) -> bool:
    return type(value) is str and 0 < len(value) <= RELEASE_CHARACTERS_MAX


def _require(good: bool, what: str, value: Any) -> None:
    if not good:
        raise Malformed(f"{what} {show_value(value)}")
