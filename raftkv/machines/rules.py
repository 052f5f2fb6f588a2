"""The checks of a command that its field types can't express. They run before logging, and again when applying.

A rule depends only on the command, the number of shards and the cluster version. It decides what replicas accept, so
changing one needs a new cluster version. A rule for a base class applies to all its subclasses.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar, cast, get_args

from raftkv.machines.collections.operations import LIST_PUSH, NUMBER, SORTED_ADD, decode_operations
from raftkv.machines.commands.base import Command, Invalid, SessionCommand
from raftkv.machines.commands.controller import (
    AddUser,
    BootstrapGroup,
    DeclareLost,
    GrantCommand,
    Join,
    LeaveCommand,
    RegisterCoordinators,
    SetGroupAddresses,
    SetSecret,
    UpdateNodeTable,
    UpdatePermits,
    UserCommand,
)
from raftkv.machines.commands.coordinator import Begin, End, Fence, RecordCommand
from raftkv.machines.commands.keys import Clear, KeyWrite, Put, PutExpiring, Set, WriteRun
from raftkv.machines.commands.maintenance import ROOT_BYTES_MIN, ApplyConfigWithLoss, RestoreRows
from raftkv.machines.commands.migration import ImportChunk, ImportInstall
from raftkv.machines.commands.replicated import UpdateUsers
from raftkv.machines.commands.transactions import (
    TxnAbort,
    TxnCommit,
    TxnDecide,
    TxnHeartbeat,
    TxnLock,
    TxnPrepare,
    TxnProbe,
    TxnStep,
    TxnSweep,
    TxnVote,
    WithParts,
    WithShards,
)
from raftkv.machines.records import has_operations, value_of
from raftkv.machines.results import BUSY, TOO_LARGE, Result, bad_request
from raftkv.machines.rows import KIND_CHANGE_LIST
from raftkv.machines.shard_map import ADDRESSES_MAX, GROUPS_MAX
from raftkv.machines.slots import shard_of
from raftkv.machines.txids import is_txid
from raftkv.protocol.cluster_versions import COLLECTIONS_VERSION, RANGES_VERSION
from raftkv.protocol.errors import Malformed, RaftKVError
from raftkv.protocol.item_count import check_total_item_count
from raftkv.protocol.limits import (
    GID_MAX,
    GRANT_PREFIX_BYTES_MAX,
    ID_BYTES,
    KEY_BYTES_MAX,
    NUMBER_MAX,
    TXN_BYTES_MAX,
    TXN_KEYS_MAX,
    TXN_RANGES_MAX,
    VALUE_BYTES_MAX,
)
from raftkv.protocol.node_records import COORDINATOR, SHARDKV, Change, PermitChange
from raftkv.protocol.parts import Part, ScannedRange
from raftkv.protocol.runtime.long_work import note_work
from raftkv.protocol.typed import unpack
from raftkv.protocol.users import (
    ADMIN,
    BACKUP,
    BY_PREFIX,
    CERTIFICATE,
    CLUSTER_WIDE,
    SECRET_HASH_BYTES,
    name_problem,
    names_of,
)

ADDRESS_CHARACTERS_MAX: Final = 255
NOT_A_TXID: Final = "the transaction ID is not 16 bytes that begin with a timestamp"
_ADDRESS: Final = re.compile(r"(?:\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+):([0-9]{1,5})", re.ASCII)
_BAD_EXPIRY: Final = "the expiry is neither a time to live nor an absolute time"
WITH_PARTS: Final = frozenset(get_args(WithParts))
_WITH_SHARDS: Final = frozenset(get_args(WithShards))

C = TypeVar("C", bound=Command)
Rule = Callable[[Any, int, int], Result | None]


def refuse(command: Command, shards: int, cluster_version: int) -> Result | None:
    """Return the refusal of a decoded command that breaks a rule; None if it is valid.

    `shards` is the cluster's number of shards, 0 if it isn't known yet. `cluster_version` is the group's.
    """
    kind = type(command)
    if kind is Put:  # compiled code calls a rule faster by name than through the table
        return _session(cast(Put, command), shards, cluster_version) or _key_in_shard(
            cast(Put, command), shards, cluster_version
        )
    if kind is Set:
        return _set(cast(Set, command), shards, cluster_version)
    rules = _rules_by_kind.get(kind)
    if rules is None:
        rules = _rules_by_kind[kind] = [rule for base, rule in _RULES if issubclass(kind, base)]
    for rule in rules:
        refusal = rule(command, shards, cluster_version)
        if refusal is not None:
            return refusal
    return None


def _require(is_valid: bool, reason: str) -> Result | None:
    return None if is_valid else bad_request(reason)


def _are_distinct(items: list[Any]) -> bool:
    return len(items) < 2 or len(set(items)) == len(items)


def _invalid(command: Invalid, shards: int, cluster_version: int) -> Result | None:
    return command.refusal


def _session(command: SessionCommand, shards: int, cluster_version: int) -> Result | None:
    return _require(command.first_unacked <= command.seq, "first_unacked exceeds the request's sequence number")


# ---- keys


def is_valid_expiry(ttl_ms: int, expires_ms: int) -> bool:
    """Whether exactly one of the two is set."""
    return (ttl_ms == 0) != (expires_ms == 0)


def _key_in_shard(command: KeyWrite | Set, shards: int, cluster_version: int) -> Result | None:
    is_valid = not shards or command.shard == shard_of(command.key, shards)
    return _require(is_valid, "the key does not belong to this shard")


def _put_expiring(command: PutExpiring, shards: int, cluster_version: int) -> Result | None:
    return _require(is_valid_expiry(command.ttl_ms, command.expires_ms), _BAD_EXPIRY)


def _set(command: Set, shards: int, cluster_version: int) -> Result | None:
    return (
        bad_request(_BAD_EXPIRY)
        if command.ttl_ms and command.expires_ms
        else _key_in_shard(command, shards, cluster_version)
    )


def _run(command: WriteRun, shards: int, cluster_version: int) -> Result | None:
    bytes_left = TXN_BYTES_MAX
    for step in command.steps:
        key: bytes = step.key
        if step.ttl_ms and step.expires_ms:
            return bad_request(_BAD_EXPIRY)
        if shards and step.shard != shard_of(key, shards):
            return bad_request("a key does not belong to the specified shard")
        bytes_left -= len(key) + len(step.value)
    return _refuse_totals(0, bytes_left)


def _clear(command: Clear, shards: int, cluster_version: int) -> Result | None:
    is_valid = not command.spared or command.spared.startswith(command.prefix)
    return _require(is_valid, "the prefix to keep must start with the prefix to delete")


# ---- transactions


def _txid(command: TxnStep | RecordCommand, shards: int, cluster_version: int) -> Result | None:
    return _require(is_txid(command.txid), NOT_A_TXID)


def _txids(command: End, shards: int, cluster_version: int) -> Result | None:
    return _require(all(map(is_txid, command.txids)), NOT_A_TXID)


def _distinct_shards(command: WithShards | Begin | Fence, shards: int, cluster_version: int) -> Result | None:
    return _require(_are_distinct(command.shards), "malformed transaction command: a shard is listed twice")


def _parts(command: WithParts, shards: int, cluster_version: int) -> Result | None:
    return refuse_parts(command.parts, shards, cluster_version)


def _voters(vote: TxnVote, shards: int, cluster_version: int) -> Result | None:
    voters = vote.voters
    distinct = set(voters)
    is_valid = len(distinct) == len(voters) and not (shards and any(voter >= shards for voter in voters))
    is_valid = is_valid and all(part.shard in distinct for part in vote.parts)
    return _require(is_valid, "malformed transaction command: the voters must list each of its shards once")


def _lock(lock: TxnLock, shards: int, cluster_version: int) -> Result | None:
    if not is_txid(lock.age):
        return bad_request("malformed lock request: its age field is not a transaction ID")
    if not _are_distinct(lock.keys):
        return bad_request("malformed lock request: a key is listed twice")
    if len(lock.keys) > TXN_KEYS_MAX:
        return [TOO_LARGE, "the number of the transaction's keys", TXN_KEYS_MAX]
    return _refuse_keys(lock.keys, lock.shard, shards)


def refuse_parts(parts: list[Part], shards: int, cluster_version: int) -> Result | None:
    """Like `refuse`, for the contents of a transaction.

    At cluster version 0, a key that is both read and written counts twice towards TXN_KEYS_MAX.
    """
    if len(parts) > 1 and not _are_distinct([part.shard for part in parts]):
        return bad_request("malformed transaction command: a shard is listed twice")
    keys_left, bytes_left = TXN_KEYS_MAX, TXN_BYTES_MAX
    ranges: list[ScannedRange] = []
    for part in parts:
        if part.ranges:
            ranges += part.ranges
        writes = part.writes
        read, written = [key for key, _ in part.reads], [key for key, _ in writes]
        if not _are_distinct(read) or not _are_distinct(written):
            return bad_request("malformed transaction: a key is read twice, or written twice")
        for key, item in writes:
            if isinstance(item, list) and not _is_valid_item(item):
                return bad_request("malformed transaction: a write is neither an expiring value nor operations")
            if cluster_version < COLLECTIONS_VERSION and has_operations(item):
                return [
                    BUSY,
                    f"collections require cluster version {COLLECTIONS_VERSION}; this group is at {cluster_version}",
                ]
            size_bytes = len(value_of(item) or b"")
            if size_bytes > VALUE_BYTES_MAX and not has_operations(item):
                return [TOO_LARGE, "the value", VALUE_BYTES_MAX]
            bytes_left -= len(key) + size_bytes
        keys = written if not read or read == written else list(dict.fromkeys(read + written))
        refusal = _refuse_keys(keys, part.shard, shards)
        if refusal is not None:
            return refusal
        keys_left -= len(keys) if cluster_version else len(read) + len(written)
        for key in read:
            bytes_left -= len(key)
    return _refuse_totals(keys_left, bytes_left) or (
        _refuse_ranges(ranges, bytes_left, cluster_version) if ranges else None
    )


def shards_of(command: Command) -> list[int]:
    """Return the shards in which a transaction command acts; none for `TxnResolve`, which concerns the whole group."""
    kind = type(command)
    if kind in WITH_PARTS:
        return [part.shard for part in cast(WithParts, command).parts]
    if kind in _WITH_SHARDS:
        return cast(WithShards, command).shards
    return [command.shard] if type(command) is TxnLock else []


def check_item_counts(parts: list[Part]) -> None:
    """Raise BadRequest if valid parts have operations that would be too expensive to decode once they are logged."""
    encoded = [value_of(item) or b"" for part in parts for _, item in part.writes if has_operations(item)]
    if encoded:
        check_total_item_count(encoded)


def _is_valid_item(item: list[bytes | int]) -> bool:
    """Check the two array forms of `parts.WireItem`. A msgspec union can have only one."""
    match item:
        case [bytes(), bytes() as digest]:
            return len(digest) == ID_BYTES
        case [bytes(), int() as ttl_ms, int() as expires_ms]:
            return 0 <= ttl_ms <= NUMBER_MAX and 0 <= expires_ms <= NUMBER_MAX and is_valid_expiry(ttl_ms, expires_ms)
    return False


def _refuse_keys(keys: list[bytes], shard: int, shards: int) -> Result | None:
    for key in keys:
        note_work()
        if len(key) > KEY_BYTES_MAX:
            return [TOO_LARGE, "the key", KEY_BYTES_MAX]
        if shards and shard_of(key, shards) != shard:
            return bad_request("a key does not belong to the specified shard")
    return None


def _refuse_ranges(ranges: list[ScannedRange], bytes_left: int, cluster_version: int) -> Result | None:
    if cluster_version < RANGES_VERSION:
        return [
            BUSY,
            f"scans in transactions require cluster version {RANGES_VERSION}; this group is at {cluster_version}",
        ]
    if len(ranges) > TXN_RANGES_MAX:
        return [TOO_LARGE, "the number of the transaction's ranges", TXN_RANGES_MAX]
    bytes_left -= sum(len(each.prefix) + len(each.low) + len(each.high or b"") for each in ranges)
    return _refuse_totals(TXN_KEYS_MAX - sum(each.found for each in ranges), bytes_left)


def _refuse_totals(keys_left: int, bytes_left: int) -> Result | None:
    if keys_left < 0:
        return [TOO_LARGE, "the number of the transaction's keys", TXN_KEYS_MAX]
    return [TOO_LARGE, "the transaction", TXN_BYTES_MAX] if bytes_left < 0 else None


# ---- migrations and losses


def _rows(command: ImportChunk | ImportInstall, shards: int, cluster_version: int) -> Result | None:
    is_valid = not any(suffix.startswith(KIND_CHANGE_LIST) for suffix, _ in command.rows)
    return _require(is_valid, "the rows of a change list must stay at the source")


def _loss(command: ApplyConfigWithLoss | DeclareLost, shards: int, cluster_version: int) -> Result | None:
    named = command.shards + [shard for shard, _ in command.kept]
    return _require(_are_distinct(named), "a lost or kept shard is listed twice")


# ---- restores


def _restored_rows(command: RestoreRows, shards: int, cluster_version: int) -> Result | None:
    for _, value, kind, _ in command.values:
        if kind and value is not None and len(value) < ROOT_BYTES_MIN:
            return bad_request("malformed restore command: a collection has no root")
    is_valid = all(undo is None or _puts_back(undo) for _, _, undo in command.receipts)
    return _require(is_valid, "malformed restore command: a receipt does not put one element back")


def _puts_back(encoded: bytes) -> bool:
    try:
        operations = decode_operations(encoded)
    except RaftKVError:
        return False
    return (
        len(operations) == 1 and operations[0][NUMBER] in (LIST_PUSH, SORTED_ADD) and type(operations[0][-1]) is bytes
    )


# ---- groups


def is_address(text: str) -> bool:
    """Whether the text is HOST:PORT in ASCII. Python versions may disagree on other characters; replicas must not."""
    match = _ADDRESS.fullmatch(text) if len(text) <= ADDRESS_CHARACTERS_MAX else None
    return match is not None and 0 < int(match[1]) < 65_536


def _join(join: Join, shards: int, cluster_version: int) -> Result | None:
    refusal = _refuse_gids([gid for gid, _ in join.groups])
    for gid, addresses in join.groups:
        refusal = refusal or _refuse_addresses(gid, addresses)
    return refusal


def _gids(command: LeaveCommand | DeclareLost, shards: int, cluster_version: int) -> Result | None:
    return _refuse_gids(command.gids)


def _role(
    command: DeclareLost | BootstrapGroup | SetGroupAddresses, shards: int, cluster_version: int
) -> Result | None:
    return _require(command.role in (SHARDKV, COORDINATOR), "the role is neither shardkv nor coordinator")


def _register(command: RegisterCoordinators, shards: int, cluster_version: int) -> Result | None:
    return _refuse_addresses(command.gid, command.addresses)


def _bootstrap(command: BootstrapGroup, shards: int, cluster_version: int) -> Result | None:
    return _refuse_replicas(command.gid, [replica for replica, _ in command.stores])


def _group_addresses(command: SetGroupAddresses, shards: int, cluster_version: int) -> Result | None:
    refusal = _refuse_replicas(command.gid, [replica for replica, _ in command.members])
    return refusal or _refuse_addresses(command.gid, [address for _, address in command.members])


def _node_change(command: UpdateNodeTable | UpdatePermits, shards: int, cluster_version: int) -> Result | None:
    try:
        unpack(Change if isinstance(command, UpdateNodeTable) else PermitChange, command.change)
    except Malformed as error:
        return bad_request(f"malformed change: {error}")
    return None


def _refuse_gids(gids: list[int]) -> Result | None:
    if not gids:
        return bad_request("no group is specified")
    if len(gids) > GROUPS_MAX:
        return bad_request(f"more than {GROUPS_MAX} groups are specified")
    return _require(_are_distinct(gids), "a gid is specified twice")


def _refuse_addresses(gid: int, addresses: list[str]) -> Result | None:
    if not 0 < gid <= GID_MAX:
        return bad_request(f"a gid must be in 1 … {GID_MAX}")
    if not addresses:
        return bad_request(f"group {gid} has no addresses")
    if len(addresses) > ADDRESSES_MAX:
        return bad_request(f"group {gid} has more than {ADDRESSES_MAX} addresses")
    if not all(map(is_address, addresses)):
        return bad_request(f"an address of group {gid} is not HOST:PORT")
    return _require(_are_distinct(addresses), f"group {gid} has a duplicate address")


def _refuse_replicas(gid: int, replicas: list[int]) -> Result | None:
    if not 0 < len(replicas) <= ADDRESSES_MAX:
        return bad_request(f"group {gid} doesn't have 1 … {ADDRESSES_MAX} members")
    return _require(replicas == sorted(set(replicas)), f"the replica IDs of group {gid} are not in ascending order")


# ---- users


def _user_name(command: UserCommand, shards: int, cluster_version: int) -> Result | None:
    problem = name_problem(command.name)
    return None if problem is None else bad_request(problem)


def _user_rows(command: UpdateUsers, shards: int, cluster_version: int) -> Result | None:
    return _require(all(name_problem(row.name) is None for row in command.rows), "malformed user table: invalid name")


def _secret(command: SetSecret, shards: int, cluster_version: int) -> Result | None:
    return _require(_is_credential(command.credential or CERTIFICATE), "the credential is not a SHA-256 hash")


def _grant(command: GrantCommand, shards: int, cluster_version: int) -> Result | None:
    problem = _grant_problem(command.prefix, command.permissions)
    return None if problem is None else bad_request(problem)


def _user(user: AddUser, shards: int, cluster_version: int) -> Result | None:
    if not all(map(_is_credential, user.credentials)):
        return bad_request("malformed user: invalid credential")
    for prefix, bits in user.grants:
        if _grant_problem(prefix, bits) is not None or (prefix and bits & CLUSTER_WIDE):
            return bad_request("malformed user: invalid grant")
    return None


def _is_credential(credential: bytes) -> bool:
    return credential == CERTIFICATE or len(credential) == SECRET_HASH_BYTES


def _grant_problem(prefix: bytes, bits: int) -> str | None:
    if not 0 < bits <= BY_PREFIX | CLUSTER_WIDE:
        return "expected at least one known permission, and a prefix"
    if len(prefix) > GRANT_PREFIX_BYTES_MAX:
        return f"the prefix of a permission is limited to {GRANT_PREFIX_BYTES_MAX} bytes"
    if prefix and (bits & (ADMIN | BACKUP) or not bits & BY_PREFIX):
        names = ",".join(names_of(bits & CLUSTER_WIDE))
        return f"{names} applies to the whole cluster, and can't be limited to a prefix; omit the prefix"
    return None


def _for(kind: type[C], *rules: Callable[[C, int, int], Result | None]) -> Sequence[tuple[type[Command], Rule]]:
    return [(kind, rule) for rule in rules]


_RULES: Final[list[tuple[type[Command], Rule]]] = [
    *_for(Invalid, _invalid),
    *_for(SessionCommand, _session),
    *_for(KeyWrite, _key_in_shard),
    *_for(PutExpiring, _put_expiring),
    *_for(WriteRun, _run),
    *_for(Clear, _clear),
    *_for(TxnStep, _txid),
    *_for(TxnCommit, _parts),
    *_for(TxnPrepare, _parts),
    *_for(TxnVote, _parts, _voters),
    *_for(TxnLock, _lock),
    *_for(TxnDecide, _distinct_shards),
    *_for(TxnHeartbeat, _distinct_shards),
    *_for(TxnProbe, _distinct_shards),
    *_for(TxnAbort, _distinct_shards),
    *_for(TxnSweep, _distinct_shards),
    *_for(RecordCommand, _txid),
    *_for(Begin, _distinct_shards),
    *_for(Fence, _distinct_shards),
    *_for(End, _txids),
    *_for(ImportChunk, _rows),
    *_for(ImportInstall, _rows),
    *_for(ApplyConfigWithLoss, _loss),
    *_for(RestoreRows, _restored_rows),
    *_for(Join, _join),
    *_for(LeaveCommand, _gids),
    *_for(DeclareLost, _role, _loss, _gids),
    *_for(RegisterCoordinators, _register),
    *_for(BootstrapGroup, _role, _bootstrap),
    *_for(SetGroupAddresses, _role, _group_addresses),
    *_for(UpdateNodeTable, _node_change),
    *_for(UpdatePermits, _node_change),
    *_for(UpdateUsers, _user_rows),
    *_for(UserCommand, _user_name),
    *_for(SetSecret, _secret),
    *_for(GrantCommand, _grant),
    *_for(AddUser, _user),
]
_rules_by_kind: Final[dict[type[Command], list[Rule]]] = {}
