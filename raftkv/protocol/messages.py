"""Message formats: handshakes, requests, replies and Raft messages. Each message is one array in one frame.

    [1, version, cluster_id, role, gid, replica, store_id, purpose, formed, stores, peers,
        level, highest level known, release, number, address, boot, membership, meant,       Hello
        breaks leases, credentials, request]  the last three are optional
    [2, … the same fields, for the acceptor]                                                 HelloReply
    [3, error code, fields]                   Refused: instead of a HelloReply, or before closing
    [4, …] [5, …]                             the proof of the cluster key: `credentials`
    [10, request id, verb, … body]            Request
    [11, request id, 0, body]                 Reply; [11, request id, error code, fields] when refused
    [12, request id, body]                    InterimReply: precedes the Reply, only to a request that asks for it
    [20 … 28, term, source, …]                Raft messages: `raft_codec`

Bodies by verb (each decoder returns exactly this form, or raises Malformed):

    WRITE     [config_num, command]                                → the command's result array
    READ      [config_num, flags, GET, shard, key]                 → [value or nil, version]; if the value expires,
                                                                     also its remaining time and its expiry, in ms; if
                                                                     the key is absent, a number that changes with each
                                                                     deletion of the key
    READ      [config_num, flags, SCAN, shard, prefix, after_key or nil, max_pairs, max_bytes]
                                                                   → [[[key, value, version] …], more], where more may
                                                                     be the key after which to resume; a pair that
                                                                     expires also has the two times of a GET, but not
                                                                     from release 0.1.0
    READ      [config_num, flags, RANGE, shard, prefix, low, high or nil, shards, max_pairs, max_bytes, range flags]
                                                                   → [resume key or nil, shards not served, count, keys,
                                                                     values, versions, details, origin]: `RangePage`
    READ      [config_num, flags, CHECK_RANGE, shard, prefix, low, high or nil, shards, origin]
                                                                   → the shards not served; Conflict if a key of the
                                                                     range may have changed in the others since `origin`
    READ      [config_num, flags, OUTCOME, shard, txid]            → [state, revision] or nil: how the transaction ended
                                                                     in the shard; if it is prepared there, also the gid
                                                                     of its coordinators
    READ      [config_num, flags, CHECK, shard, keys]              → [version …]
    READ      [config_num, flags, VERSIONS, shard, keys]           → [version …], for some of the keys or all
    READ      [config_num, flags, EXISTS, shard, keys]             → [whether it exists …], for some of the keys or all
    READ      [config_num, flags, QUEUE, shard, txid, keys]        → answers as to a GET, for some of the keys or all,
                                                                     once their advisory locks are granted; until then
                                                                     the txid of a lock holder, and the client retries.
                                                                     Keys of later groups may follow the group's own
    READ      [config_num, flags, QUERY, shard, key, operations]   → [version, replies], of which both lists are a bin:
                                                                     `machines/collections/operations.py`
    READ      [config_num, flags, NODES, shard, key, version, numbers]
                                                                   → [page …] of a collection, for some numbers or all;
                                                                     Conflict if the key is at another version
    READ      [config_num, flags, SHARDS, 0]                       → [config_num, [[shard, state, gid, since] …]]: the
                                                                     shards that the group holds
    CONFIG    [num (-1: latest), wait_after (-1: don't wait), wait_ms]
                                               → [encoded shard map, map_time_ms, drains_over, [[gid, [address …]] …],
                                                  [level, release that it needs], [address …], [[gid, [address …]] …],
                                                  losses, restore, [user table number, authentication mode]]
    STATUS    []                                                   → a map
    HEALTH    []                                                   → the same, or its public part without `monitor`
    USERS     the user table: `users`
    CONTROL   [command]                                            → the command's result array
    TRANSFER  [target or -1]                                       → []
    SHARD     shard migration: `move_messages`
    DRAIN     [drain, config_num]                                  → [0, drain]
    TXN, COORDINATE    transactions: `txn_messages`
    LEVEL     [level]                                              → []: the controllers are upgraded; groups follow
    RELAY     [verb, … its body]                                   → the leader's reply: the replica forwards the
                                                                     request to its leader
    MEMBERS   membership changes: `member_messages`
    BACKUP    write barriers and copies of a group: `backup_messages`
    RESTORE   [command]                                            → the command's result array
    WATCH     watches, and the queues of named locks: `watch_messages`
    PIN       the states that snapshots read: `pin_messages`
    INSPECT   operators' questions to one daemon: `inspect_messages`
    NODES     nodes' reports, and operators' commands for them: `node_messages`
    GATEWAY   between the Redis gateways: `daemons/redis/pubsub/bus.py`

In a CONFIG reply, the first group list is the coordinators, and `level` is the controllers' cluster version.
`ConfigReply` describes the rest; see `losses` and `restores` for the last items. Earlier releases omit all of these.
In a SHARDS reply, `state` is a `machines.shard_states.ShardState`. If the shard is migrating, `gid` is the other group
and `since` is the configuration that started the migration; otherwise both are 0.
In an OUTCOME reply, `state` is a `txn_messages.State`: COMMITTED, ABORTED, BEGUN (the transaction holds locks in the
shard) or EXPIRED. A READ fails with `Locked` if its result depends on a prepared, undecided transaction.

`command` is bin: a msgpack array [op, shard, client_id, seq, first_unacked, first_sent_map_time_ms,
*args], encoded once, by the client. This module must never do I/O or interpret a command.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import IntEnum
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftkv.protocol.errors import BadVersion, Malformed, RaftKVError, from_wire, show_value
from raftkv.protocol.frames import KIND, decode_body, encode_frame, exact_fields, first_fields
from raftkv.protocol.item_count import check_item_count
from raftkv.protocol.levels import GROUND, PRESENT
from raftkv.protocol.limits import (
    ADVISORY_KEYS_MAX,
    CONFIG_WAIT_MS_MAX,
    GID_MAX,
    ID_BYTES,
    KEY_BYTES_MAX,
    MEMBERS_MAX,
    NUMBER_MAX,
    PAGES_SHARDS_MAX,
    PROTOCOL_VERSION,
    REPLICA_MAX,
    SCAN_BYTES_MAX,
    SCAN_PAIRS_MAX,
    SHARDS_MAX,
    STORE_NUMBER_MAX,
    TXN_KEYS_MAX,
)
from raftkv.protocol.losses import NOTHING_LOST, Losses, decode_losses, encode_losses
from raftkv.protocol.raft_codec import RAFT_KINDS, decode_membership, decode_raft, encode_raft
from raftkv.protocol.restores import NO_RESTORE, Restore, decode_restore
from raftkv.raft.level import Level
from raftkv.raft.membership import Membership

if TYPE_CHECKING:
    from raftkv.protocol.credentials import Credentials

__all__ = [
    "ALREADY_QUEUED",
    "COUNT_ONLY",
    "FOLLOWER_OK",
    "GET_KEY",
    "KEYS_ONLY",
    "KIND_HELLO",
    "KIND_HELLO_REPLY",
    "KIND_INTERIM_REPLY",
    "KIND_REFUSED",
    "KIND_REPLY",
    "KIND_REQUEST",
    "PINNED",
    "PROTOCOL_VERSION",
    "QUEUE_KEYS",
    "RAFT_KINDS",
    "READ_FLAGS",
    "READ_OP",
    "RELAY_VERB",
    "REVERSE",
    "TELL_CONTENDED",
    "TRACED",
    "TYPED",
    "UNCONFIRMED",
    "WRITE_COMMAND",
    "CheckBody",
    "CheckRangeBody",
    "ConfigBody",
    "ConfigReply",
    "ExistsBody",
    "GetBody",
    "GetsBody",
    "Hello",
    "NodesBody",
    "OutcomeBody",
    "PagesBody",
    "QueryBody",
    "QueueBody",
    "RangeBody",
    "ReadOp",
    "ScanBody",
    "ShardsBody",
    "Verb",
    "VersionsBody",
    "credentials_in",
    "decode_config_body",
    "decode_config_reply",
    "decode_control_body",
    "decode_drain_body",
    "decode_hello",
    "decode_level_body",
    "decode_locations",
    "decode_raft",
    "decode_read_body",
    "decode_refused",
    "decode_reply",
    "decode_request",
    "decode_transfer_body",
    "decode_write_body",
    "encode_error_reply",
    "encode_hello",
    "encode_hello_reply",
    "encode_raft",
    "encode_refused",
    "encode_reply",
    "encode_request",
    "hello_array",
    "is_bound",
]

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

WRITE_COMMAND: Final = 1
READ_FLAGS: Final = 1
READ_OP: Final = 2
GET_KEY: Final = 4
QUEUE_KEYS: Final = 5
RELAY_VERB: Final = 0
"""Field positions in request bodies, for code that inspects a request without decoding it."""

ROLES = ("client", "controller", "shardkv", "coordinator")
PURPOSES = ("client", "peer")

RELEASE_CHARACTERS_MAX = 64
ADDRESS_CHARACTERS_MAX = 300
"""A host's name has 253 characters at most."""

HELLO_ITEMS = 19
HELLO_ITEMS_OF_LEVEL_0 = 11

FOLLOWER_OK = 1
"""The flag of a READ that a follower may answer, too. It first asks its leader for the read index: up to which entry it
must have applied the log."""
KEYS_ONLY = 2
"""The flag of a scan whose values may be sent empty. Release 0.1.0 sends them all the same."""
UNCONFIRMED = 4
"""The flag of a READ that the leader may answer without confirming that it still leads. The value may be stale, so the
client has to validate it. Releases before 0.3.0 ignore this flag and the next."""
TELL_CONTENDED = 8
"""The flag of a GET or GETS that accepts [true, possibly stale answer] for a key that transactions queue for."""
TYPED = 32
"""The flag of a GET, GETS or scan that accepts a collection, as [value, version, ttl_ms, expires_ms, type]. Without it
a GET fails with WrongType, and a scan leaves collections out unless it is KEYS_ONLY."""
TRACED = 64
"""The flag of a GET whose third item for an absent key is to be a tight upper bound of the versions that it has had."""
PINNED = 128
"""The flag of a READ of a snapshot, whose token follows the other fields. Sent from cluster version 3."""
ALREADY_QUEUED = 256
"""The flag of a QUEUE request that must not add a waiter, because its client now waits at a later group."""

COUNT_ONLY = 1
REVERSE = 2
"""The range flags of a RANGE that counts keys instead of returning them, and of one that descends. Range flags change
what a reply means, so a server rejects unknown ones, whereas it ignores unknown flags of a READ."""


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


class ReadOp(IntEnum):
    GET = 1
    SCAN = 2
    OUTCOME = 3
    CHECK = 4
    PAGES = 5
    """The first page of a SCAN for each of several shards of one group."""
    GETS = 6
    """Several keys of one group, as many as fit into a reply. Release 0.1.0 knows neither this nor PAGES."""
    SHARDS = 7
    """Which shards the group has. Groups at level 0 may not know this."""
    EXISTS = 8
    """Which of several keys of one group exist. Groups at level 0 may not know this."""
    QUEUE = 9
    """Takes advisory locks on keys of one group, or releases them if there are no keys. Since release 0.3.0."""
    QUERY = 10
    NODES = 11
    """Operations that read a collection, and pages of its trees. Since release 0.3.0."""
    RANGE = 12
    """A page of the merged keys of several shards of one group, or their number. Sent from cluster version 3."""
    CHECK_RANGE = 13
    """Validates a RANGE of a transaction that writes nothing. Sent from cluster version 3."""
    VERSIONS = 14
    """Like CHECK, for keys in several shards of one group. Sent from cluster version 3."""


# Hello ---------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Hello:
    """How one end of a connection introduces itself.

    `cluster_id` has 16 bytes, or none while it is unknown. `store_id`, the id of the data directory, has 16 bytes, or
    none for a client. `gid` is 0 for a node without a group, and `replica` -1 for a client. The `purpose` is "peer" if
    the connection is for Raft messages, and "client" if it is for requests. `peers` are the replica ids with which the
    node was started. With `formed` the node knows its group's membership, and `stores` has its pairs (replica, store
    id).

    `level` is that of the group, and `highest` the highest level that the node's `release` knows. `number` is the one
    by which Raft knows the node, or -1 while it belongs to no group; `replica` is its place. `address` is where others
    reach it, and `boot` a random id of its process. To its peers it also tells the latest committed `membership` that
    it knows, and the id of the store that is `meant`, since another one may be at that address. Release 0.1.0 leaves
    out all that are named in this paragraph.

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
    stores: list[tuple[int, bytes]] | tuple[tuple[int, bytes], ...] = ()
    peers: list[int] | tuple[int, ...] = ()
    level: int = 0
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


def hello_array(hello: Hello) -> list[Any]:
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

    A daemon that supports cluster version 3 handles it after its hello reply; earlier ones ignore it. A separate frame
    would not do, because releases before 0.3.0 refuse one that arrives together with the hello.
    """
    encoded = array[HELLO_ITEMS + 2] if len(array) > HELLO_ITEMS + 2 else None
    return decode_body(encoded, True) if type(encoded) is bytes else None


def encode_hello_reply(hello: Hello) -> bytes:
    return encode_frame(_hello_array(KIND_HELLO_REPLY, hello))


def _hello_array(kind: int, hello: Hello) -> list[Any]:
    return [
        kind, hello.version, hello.cluster_id, hello.role, hello.gid, hello.replica, hello.store_id,
        hello.purpose, hello.formed, [list(store) for store in hello.stores], list(hello.peers),
        hello.level, hello.highest, hello.release, hello.number, hello.address, hello.boot,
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
    if len(array) < HELLO_ITEMS and len(array) != HELLO_ITEMS_OF_LEVEL_0:
        raise Malformed(f"handshake with {len(array)} items instead of {HELLO_ITEMS}")
    cluster_id, role, gid, replica, store_id, purpose, formed, stores, peers = array[2:11]
    _require(_is_id(cluster_id), "handshake: bad cluster id", cluster_id)
    _require(type(role) is str and role in ROLES, "handshake: bad role", role)
    _require(_in_range(gid, 0, GID_MAX), "handshake: bad group id", gid)
    _require(_in_range(replica, -1, REPLICA_MAX), "handshake: bad replica id", replica)
    _require(_is_id(store_id), "handshake: bad store id", store_id)
    _require(type(purpose) is str and purpose in PURPOSES, "handshake: bad purpose", purpose)
    _require(type(formed) is bool, "handshake: bad flag", formed)
    _require(type(stores) is list and len(stores) <= MEMBERS_MAX, "handshake: bad stores", stores)
    for store in stores:
        its_replica, its_id = exact_fields(store, 2)
        _require(_in_range(its_replica, 0, REPLICA_MAX) and _is_id(its_id), "handshake: bad store", store)
    _require(type(peers) is list and len(peers) <= MEMBERS_MAX, "handshake: bad peers", peers)
    _require(all(_in_range(peer, 0, REPLICA_MAX) for peer in peers), "handshake: bad peers", peers)
    of_level_0 = 0, 0, GROUND.release, -1, "", b"", b"", b""
    level, highest, release, number, address, boot, encoded, meant = (
        array[HELLO_ITEMS_OF_LEVEL_0:HELLO_ITEMS] if len(array) >= HELLO_ITEMS else of_level_0
    )
    _require(
        _in_range(highest, 0, NUMBER_MAX) and _in_range(level, 0, highest), "handshake: bad cluster version", level
    )
    _require(_is_release(release), "handshake: bad release", release)
    _require(_in_range(number, -1, STORE_NUMBER_MAX), "handshake: bad member id", number)
    _require(type(address) is str and len(address) <= ADDRESS_CHARACTERS_MAX, "handshake: bad address", address)
    _require(type(boot) is bytes and len(boot) <= ID_BYTES, "handshake: bad boot id", boot)
    membership = decode_membership(encoded) if encoded != b"" else None
    _require(_is_id(meant), "handshake: bad store id", meant)
    breaks_leases = len(array) > HELLO_ITEMS and array[HELLO_ITEMS] is True
    return Hello(
        version, cluster_id, role, gid, replica, store_id, purpose, formed,
        [(member, store) for member, store in stores], peers, level, highest, release, number, address, boot,
        membership, meant, breaks_leases,
    )  # fmt: skip


def encode_refused(error: RaftKVError) -> bytes:
    code, fields = error.to_wire()
    return encode_frame([KIND_REFUSED, code, fields])


def decode_refused(array: list[Any]) -> RaftKVError:
    if len(array) < 3:
        raise Malformed(f"a refusal with {len(array)} items instead of 3")
    _, code, fields = array[:3]
    return from_wire(code, fields)


# Requests and replies --------------------------------------------------------------------------------


def encode_request(request_id: int, verb: int, body: list[Any] | tuple[Any, ...]) -> bytes:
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


def encode_error_reply(request_id: int, code: int, fields: list[Any]) -> bytes:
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


# Bodies ----------------------------------------------------------------------------------------------


class GetBody(NamedTuple):
    config_num: int
    flags: int
    shard: int
    key: bytes


class GetsBody(NamedTuple):
    """Asks for the values of several keys of one group.

    `shard` is that of the first key, by which the client found the group.
    """

    config_num: int
    flags: int
    shard: int
    keys: list[bytes]


class ExistsBody(NamedTuple):
    """Asks which of several keys of one group exist. `shard` is as in `GetsBody`."""

    config_num: int
    flags: int
    shard: int
    keys: list[bytes]


class ScanBody(NamedTuple):
    """Asks for a page of the pairs whose keys begin with `prefix` and come after `after_key`.

    `max_pairs` and `max_bytes` are cut to the protocol's limits already.
    """

    config_num: int
    flags: int
    shard: int
    prefix: bytes
    after_key: bytes | None
    max_pairs: int
    max_bytes: int


class PagesBody(NamedTuple):
    """Asks for the page of a `ScanBody` from each of several `shards` of one group.

    `shard` is one of them, by which the client found the group.
    """

    config_num: int
    flags: int
    shard: int
    prefix: bytes
    after_key: bytes | None
    max_pairs: int
    max_bytes: int
    shards: list[int]


class RangeBody(NamedTuple):
    """Asks for the keys of `shards` that begin with `prefix`, from `low` up to but excluding `high`.

    `shard` is the first of `shards`, by which the client found the group. The limits are as in `ScanBody`.
    """

    config_num: int
    flags: int
    shard: int
    prefix: bytes
    low: bytes
    high: bytes | None
    shards: list[int]
    max_pairs: int
    max_bytes: int
    range_flags: int


class CheckRangeBody(NamedTuple):
    """Asks whether a range has changed since group `gid` read it, in its configuration `read_in`, at `position`."""

    config_num: int
    flags: int
    shard: int
    prefix: bytes
    low: bytes
    high: bytes | None
    shards: list[int]
    gid: int
    read_in: int
    position: int


class OutcomeBody(NamedTuple):
    config_num: int
    flags: int
    shard: int
    txid: bytes


class CheckBody(NamedTuple):
    config_num: int
    flags: int
    shard: int
    keys: list[bytes]


class VersionsBody(NamedTuple):
    """Asks for the versions of several keys of one group. `shard` is as in `GetsBody`."""

    config_num: int
    flags: int
    shard: int
    keys: list[bytes]


class ShardsBody(NamedTuple):
    """Asks which shards the group has. `shard` is always 0."""

    config_num: int
    flags: int
    shard: int


class QueueBody(NamedTuple):
    """Asks for advisory locks on `keys`, or releases those of `txid`. `shard` is as in `GetsBody`."""

    config_num: int
    flags: int
    shard: int
    txid: bytes
    keys: list[bytes]


class QueryBody(NamedTuple):
    config_num: int
    flags: int
    shard: int
    key: bytes
    operations: bytes


class NodesBody(NamedTuple):
    config_num: int
    flags: int
    shard: int
    key: bytes
    version: int
    numbers: list[int]


ReadBody = (
    GetBody | GetsBody | ExistsBody | ScanBody | PagesBody | OutcomeBody | CheckBody | ShardsBody | QueueBody
    | QueryBody | NodesBody | RangeBody | CheckRangeBody | VersionsBody
)  # fmt: skip


_KEYS_BODIES: dict[int, Callable[[int, int, int, list[bytes]], ReadBody]] = {
    ReadOp.CHECK: CheckBody,
    ReadOp.GETS: GetsBody,
    ReadOp.EXISTS: ExistsBody,
    ReadOp.VERSIONS: VersionsBody,
}
"""What is asked of several keys."""


class ConfigBody(NamedTuple):
    """A request for the shard map (CONFIG): for configuration `num`, or for the latest if that is -1.

    The controller waits up to `wait_ms` for a configuration above `wait_after`, unless that is -1. If `map_digest`
    names the map that the caller has, the latest one may come as a delta (`daemons/map_deltas.py`).
    """

    num: int
    wait_after: int
    wait_ms: int
    map_digest: bytes


class ConfigReply(NamedTuple):
    """A controller's answer to a request for the shard map (CONFIG).

    `encoded_map` is the shard map, for `ShardMap.decode`. `map_time_ms` is the controllers' clock. `drains_over` is the
    number of the last drain that is over: a group that has closed its shards for that or an earlier one opens them
    again. `coordinators` has the addresses of each group of coordinators, by gid. `level` is that of the controllers,
    which all groups follow.

    `controllers` are the present addresses of the controllers. `locations` has those of groups that have left the map
    and have moved since they joined, by gid. The latest map itself names the others at their present addresses.
    `losses` says what was given up as lost, and `restore` how far the latest restore of a backup is. `users_num` is the
    number of the controllers' user table, and `auth_mode` its `users.Mode`.
    """

    encoded_map: bytes
    map_time_ms: int
    drains_over: int
    coordinators: dict[int, tuple[str, ...]]
    level: Level = GROUND
    controllers: tuple[str, ...] = ()
    locations: Mapping[int, tuple[str, ...]] = {}
    losses: Losses = NOTHING_LOST
    restore: Restore = NO_RESTORE
    users_num: int = 0
    auth_mode: int = 0


def decode_write_body(body: list[Any]) -> tuple[int, bytes]:
    """Decode the body of a WRITE: the number of the client's configuration, and the command. Raise Malformed."""
    if len(body) == 2:
        config_num, command = body
        if _in_range(config_num, -1, NUMBER_MAX) and type(command) is bytes:
            return config_num, command
    raise Malformed("the body of a WRITE is [config_num, command]")


def decode_read_body(body: list[Any]) -> ReadBody:
    config_num, flags, op, shard = first_fields(body, 4)
    rest = body[4:]
    if not (_in_range(config_num, -1, NUMBER_MAX) and _in_range(flags, 0, NUMBER_MAX)):
        raise Malformed("the body of a READ begins with [config_num, flags, op, shard]")
    _require(_in_range(shard, 0, SHARDS_MAX - 1), "READ: bad shard", shard)
    if op == ReadOp.GET:
        if len(rest) != 1 or not _is_key(body[GET_KEY]):
            raise Malformed(f"READ GET: expected one key, as a bin of at most {KEY_BYTES_MAX} bytes")
        return GetBody(config_num, flags, shard, body[GET_KEY])
    if op in (ReadOp.SCAN, ReadOp.PAGES):
        _require(len(rest) == (4 if op == ReadOp.SCAN else 5), "READ SCAN: bad arguments", rest)
        prefix, after_key, max_pairs, max_bytes = rest[:4]
        _require(_is_key(prefix), "READ SCAN: bad prefix", prefix)
        _require(after_key is None or _is_key(after_key), "READ SCAN: bad key", after_key)
        _require(_in_range(max_pairs, 1, NUMBER_MAX), "READ SCAN: bad limit", max_pairs)
        _require(_in_range(max_bytes, 1, NUMBER_MAX), "READ SCAN: bad limit", max_bytes)
        bounds = min(max_pairs, SCAN_PAIRS_MAX), min(max_bytes, SCAN_BYTES_MAX)
        if op == ReadOp.SCAN:
            return ScanBody(config_num, flags, shard, prefix, after_key, *bounds)
        (shards,) = rest[4:]
        good = type(shards) is list and 0 < len(shards) <= PAGES_SHARDS_MAX
        _require(good and all(_in_range(n, 0, SHARDS_MAX - 1) for n in shards), "READ SCAN: bad shards", shards)
        return PagesBody(config_num, flags, shard, prefix, after_key, *bounds, shards)
    if op == ReadOp.RANGE:
        return _decode_range(config_num, flags, shard, rest)
    if op == ReadOp.CHECK_RANGE:
        return _decode_range_check(config_num, flags, shard, rest)
    if op == ReadOp.OUTCOME:
        (txid,) = exact_fields(rest, 1)
        _require(type(txid) is bytes and len(txid) == ID_BYTES, "READ OUTCOME: bad id", rest)
        return OutcomeBody(config_num, flags, shard, txid)
    if type(op) is int and op in _KEYS_BODIES:
        (keys,) = exact_fields(rest, 1)
        good = type(keys) is list and 0 < len(keys) <= TXN_KEYS_MAX and all(map(_is_key, keys))
        _require(good, "READ: bad keys", rest)
        return _KEYS_BODIES[op](config_num, flags, shard, keys)
    if op == ReadOp.QUEUE:
        txid, keys = exact_fields(rest, 2)
        good = type(txid) is bytes and len(txid) == ID_BYTES and type(keys) is list
        _require(good and len(keys) <= ADVISORY_KEYS_MAX and all(map(_is_key, keys)), "READ: bad keys", rest)
        return QueueBody(config_num, flags, shard, txid, keys)
    if op == ReadOp.QUERY:
        key, operations = exact_fields(rest, 2)
        _require(_is_key(key) and type(operations) is bytes, "READ QUERY: bad arguments", rest)
        check_item_count(operations)
        return QueryBody(config_num, flags, shard, key, operations)
    if op == ReadOp.NODES:
        key, version, pages = exact_fields(rest, 3)
        good = _is_key(key) and type(pages) is list and 0 < len(pages) <= SCAN_PAIRS_MAX
        _require(good and all(_in_range(n, 0, NUMBER_MAX) for n in [version, *pages]), "READ NODES: bad pages", rest)
        return NodesBody(config_num, flags, shard, key, version, pages)
    if op == ReadOp.SHARDS:
        return ShardsBody(config_num, flags, shard)
    raise Malformed(f"READ: unknown operation {show_value(op)}")


def _decode_range(config_num: int, flags: int, shard: int, fields: list[Any]) -> RangeBody:
    prefix, low, high, shards, max_pairs, max_bytes, range_flags = exact_fields(fields, 7)
    _require_range(prefix, low, high, shard, shards)
    good = _in_range(max_pairs, 1, NUMBER_MAX) and _in_range(max_bytes, 1, NUMBER_MAX)
    _require(good, "READ RANGE: bad limit", fields)
    _require(_in_range(range_flags, 0, REVERSE), "READ RANGE: unknown range flags", range_flags)
    max_pairs, max_bytes = min(max_pairs, SCAN_PAIRS_MAX), min(max_bytes, SCAN_BYTES_MAX)
    return RangeBody(config_num, flags, shard, prefix, low, high, shards, max_pairs, max_bytes, range_flags)


def _decode_range_check(config_num: int, flags: int, shard: int, fields: list[Any]) -> CheckRangeBody:
    prefix, low, high, shards, origin = exact_fields(fields, 5)
    _require_range(prefix, low, high, shard, shards)
    gid, read_in, position = exact_fields(origin, 3)
    good = all(_in_range(n, 0, NUMBER_MAX) for n in (gid, read_in, position))
    _require(good, "READ CHECK_RANGE: bad origin", origin)
    return CheckRangeBody(config_num, flags, shard, prefix, low, high, shards, gid, read_in, position)


def _require_range(prefix: Any, low: Any, high: Any, shard: int, shards: Any) -> None:
    _require(_is_key(prefix), "READ RANGE: bad prefix", prefix)
    _require(is_bound(low) and (high is None or is_bound(high)), "READ RANGE: bad bounds", low)
    good = type(shards) is list and shards[:1] == [shard] and len(shards) <= PAGES_SHARDS_MAX
    good = good and all(_in_range(n, 0, SHARDS_MAX - 1) for n in shards) and len(set(shards)) == len(shards)
    _require(good, "READ RANGE: bad shards", shards)


def is_bound(value: Any) -> bool:
    """Whether the value can bound a range. The successor of the longest key is one byte longer."""
    return type(value) is bytes and len(value) <= KEY_BYTES_MAX + 1


def decode_config_body(body: list[Any]) -> ConfigBody:
    """Decode the body of a CONFIG, and cut its wait to CONFIG_WAIT_MS_MAX. Raise Malformed."""
    num, wait_after, wait_ms, map_digest = exact_fields([*body, b""] if len(body) == 3 else body, 4)
    good = _in_range(num, -1, NUMBER_MAX) and _in_range(wait_after, -1, NUMBER_MAX)
    if not good or not _in_range(wait_ms, 0, NUMBER_MAX) or type(map_digest) is not bytes or len(map_digest) > ID_BYTES:
        raise Malformed("the body of a CONFIG is [num, wait_after, wait_ms], optionally followed by a map's digest")
    return ConfigBody(num, wait_after, min(wait_ms, CONFIG_WAIT_MS_MAX), map_digest)


def decode_config_reply(body: Any) -> ConfigReply:
    """Decode a controller's answer to a request for the shard map (CONFIG). Raise Malformed.

    Fields that an earlier release leaves out are empty, and those that a later one has appended are ignored.
    """
    encoded_map, map_time_ms = first_fields(body, 2)
    if type(encoded_map) is not bytes:
        raise Malformed("invalid CONFIG reply")
    left_out: list[Any] = [
        0,
        [],
        [GROUND.number, GROUND.release],
        [],
        [],
        encode_losses(NOTHING_LOST),
        list(NO_RESTORE),
        [0, 0],
    ]
    optional = [*body[2:], *left_out[len(body) - 2 :]]
    drains_over, coordinators, level, controllers, locations, losses, restore, auth = optional[: len(left_out)]
    users_num, auth_mode = first_fields(auth, 2)
    good = all(_in_range(number, 0, NUMBER_MAX) for number in [map_time_ms, drains_over, users_num, auth_mode])
    _require(good and _are_addresses(controllers), "invalid CONFIG reply:", body)
    return ConfigReply(
        encoded_map,
        map_time_ms,
        drains_over,
        decode_locations(coordinators),
        _level(level),
        tuple(controllers),
        decode_locations(locations),
        decode_losses(losses),
        decode_restore(restore),
        users_num,
        auth_mode,
    )


def decode_locations(groups: Any) -> dict[int, tuple[str, ...]]:
    """Return the addresses of groups by gid, from an array of [gid, [address, …]]. Raise Malformed."""
    locations: dict[int, tuple[str, ...]] = {}
    for group in groups if type(groups) is list else (groups,):
        gid, addresses = exact_fields(group, 2)
        _require(_in_range(gid, 1, GID_MAX) and _are_addresses(addresses), "not a group and its addresses:", group)
        locations[gid] = tuple(addresses)
    return locations


def _are_addresses(value: Any) -> bool:
    return type(value) is list and all(type(address) is str for address in value)


def _level(value: Any) -> Level:
    """Decode a level: [number, first release that knows the level]. Raise Malformed."""
    number, release = first_fields(value, 2)
    _require(_in_range(number, 0, NUMBER_MAX) and _is_release(release), "invalid cluster version:", value)
    return Level(number, release)


def decode_level_body(body: list[Any]) -> int:
    (level,) = exact_fields(body, 1)
    if not _in_range(level, 0, NUMBER_MAX):
        raise Malformed("the body of a LEVEL is [level]")
    return int(level)


def decode_drain_body(body: list[Any]) -> tuple[int, int]:
    """Decode the body of a DRAIN, which has the last group stop serving, if it is empty, so that it may leave.

    Return the number of this drain, and that of the configuration for which it was begun. Raise Malformed.
    """
    drain, config_num = exact_fields(body, 2)
    if not (_in_range(drain, 1, NUMBER_MAX) and _in_range(config_num, 1, NUMBER_MAX)):
        raise Malformed("the body of a DRAIN is [drain, config_num]")
    return drain, config_num


def decode_control_body(body: list[Any]) -> bytes:
    (command,) = exact_fields(body, 1)
    if type(command) is not bytes:
        raise Malformed("the body of a CONTROL is [command]")
    return command


def decode_transfer_body(body: list[Any]) -> int:
    """Decode the body of a TRANSFER: the id of the replica that is to lead, or -1 for any replica. Raise Malformed."""
    (target,) = exact_fields(body, 1)
    if not _in_range(target, -1, REPLICA_MAX):
        raise Malformed("the body of a TRANSFER is [target]")
    return int(target)


def _in_range(value: Any, low: int, high: int) -> bool:
    return type(value) is int and low <= value <= high


def _is_id(value: Any) -> bool:
    return type(value) is bytes and len(value) in (0, ID_BYTES)


def _is_release(value: Any) -> bool:
    return type(value) is str and 0 < len(value) <= RELEASE_CHARACTERS_MAX


def _is_key(value: Any) -> bool:
    return type(value) is bytes and len(value) <= KEY_BYTES_MAX


def _require(good: bool, what: str, value: Any) -> None:
    if not good:
        raise Malformed(f"{what} {show_value(value)}")
