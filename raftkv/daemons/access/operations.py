"""The permission that each operation of the native protocol needs; `checks.py` checks requests against it.

Permissions belong to operations, not verbs: TXN carries both a client's commit and a coordinator's vote. A request that
has no row is refused. The check runs before the handler has validated the request, so it must accept any body.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftkv.machines.codec import CONTROLLER_COMMANDS, GROUP_COMMANDS, Codec
from raftkv.machines.commands.base import Command, Invalid
from raftkv.machines.commands.controller import ControlCommand
from raftkv.machines.commands.keys import ShardWrite
from raftkv.machines.commands.transactions import TxnCommand, TxnCommit
from raftkv.protocol.backup_messages import BackupOp
from raftkv.protocol.errors import Malformed, RaftKVError
from raftkv.protocol.fields import Need, from_array
from raftkv.protocol.inspect_messages import InspectOp
from raftkv.protocol.member_messages import MemberOp
from raftkv.protocol.messages import PINNED, READ_FLAGS, ReadOp, Verb
from raftkv.protocol.node_messages import NodesOp
from raftkv.protocol.parts import needs_of
from raftkv.protocol.pin_messages import PinOp
from raftkv.protocol.txn_messages import CoordinateOp
from raftkv.protocol.users import ADMIN, BACKUP, MONITOR, NODE, READ, USER, WRITE, UsersOp
from raftkv.protocol.watch_messages import WatchOp

ANYONE: Final = 0
WHOLE_VERB: Final = -1
"""In place of an operation's number: the verb has no operations, or they all need the same permission."""


class Operation(NamedTuple):
    """One row of the table.

    A request needs `permission` cluster-wide, and all that `needs(fields)` yields. `fields` is the command if the verb
    carries one, and otherwise the body. If `details` is given, the request is audited with `details(fields)`.

    A request that occupies storage, and may name no key, `needs_grant`: read on at least one prefix. `renews(fields)`
    returns the shards in which a request extends its transaction's locks. It needs write on all their keys.

    If the reply `is_filtered` by the user's permissions, only admins may send the request inside a RELAY: the leader
    takes the relay for a daemon, and shows it everything. That also keeps anonymous clients from using up the relay.

    If the daemon has a cluster key, a request that `needs_key` must prove it even while authentication is off.
    """

    name: str
    permission: int
    needs: Callable[[Any], Iterable[Need]] | None = None
    details: Callable[[Any], dict[str, Any]] | None = None
    needs_grant: bool = False
    is_filtered: bool = False
    needs_key: bool = False


def _at(index: int, permission: int) -> Callable[[list[Any]], Iterator[Need]]:
    """Need `permission` on the key or prefix in this field."""
    return lambda fields: _each(fields[index : index + 1] or [None], permission)


def _all_at(index: int, permission: int) -> Callable[[list[Any]], Iterator[Need]]:
    """Need `permission` on all keys in this field."""
    return lambda fields: _each(fields[index] if index < len(fields) else None, permission)


def _each(keys: Any, permission: int) -> Iterator[Need]:
    for key in _array(keys):
        if type(key) is not bytes:
            raise Malformed("a key or prefix is not a bin")
        yield permission, key


def _parts(fields: list[Any]) -> Iterator[Need]:
    return needs_of(from_array(TxnCommit, fields[1:]).parts)


def _array(value: Any, length: int = -1) -> list[Any]:
    if type(value) is not list or length not in (-1, len(value)):
        raise Malformed("a field of the request is not an array of the expected length")
    return value


def _named(start: int, *names: str) -> Callable[[list[Any]], dict[str, Any]]:
    """Audit the fields from `start` on under these names. A field without a name is left out."""
    return lambda fields: {name: _plain(field) for name, field in zip(names, fields[start:], strict=False) if name}


def _plain(value: Any, depth: int = 0) -> Any:
    """Return a field as JSON, cut to a bounded size."""
    if isinstance(value, (list, tuple)):
        return [_plain(item, depth + 1) for item in value[:16]] if depth < 3 else "…"
    if type(value) is bytes:
        return value[:256].decode("utf-8", "backslashreplace")
    return value[:256] if type(value) is str else value if type(value) in (int, bool) else None


def _details(command: Command) -> dict[str, Any]:
    return {name: _plain(field) for name, field in command.audit().items()}


def _commands(verb: Verb, base: type[Command]) -> dict[tuple[int, int], Operation]:
    return {
        (verb, number): Operation(
            kind.display_name(), kind.permission, kind.needs, _details if kind.is_audited else None, kind.needs_grant
        )
        for number, kind in CODECS[verb].kinds.items()
        if issubclass(kind, base)
    }


CODECS: Final[dict[int, Codec]] = {
    Verb.WRITE: GROUP_COMMANDS,
    Verb.TXN: GROUP_COMMANDS,
    Verb.CONTROL: CONTROLLER_COMMANDS,
}
_NO_DETAILS: Final = _named(0)

OPERATIONS: Final[dict[tuple[int, int], Operation]] = {
    # keys
    **_commands(Verb.WRITE, ShardWrite),
    **_commands(Verb.TXN, TxnCommand),
    **_commands(Verb.CONTROL, ControlCommand),
    (Verb.READ, ReadOp.GET): Operation("get", USER, _at(4, READ)),
    (Verb.READ, ReadOp.SCAN): Operation("scan", USER, _at(4, READ)),
    (Verb.READ, ReadOp.PAGES): Operation("scan", USER, _at(4, READ)),
    (Verb.READ, ReadOp.RANGE): Operation("scan", USER, _at(4, READ)),
    (Verb.READ, ReadOp.GETS): Operation("get", USER, _all_at(4, READ)),
    (Verb.READ, ReadOp.EXISTS): Operation("exists", USER, _all_at(4, READ)),
    (Verb.READ, ReadOp.CHECK): Operation("check", USER, _all_at(4, READ)),
    (Verb.READ, ReadOp.VERSIONS): Operation("check", USER, _all_at(4, READ)),
    (Verb.READ, ReadOp.CHECK_RANGE): Operation("check", USER, _at(4, READ)),
    (Verb.READ, ReadOp.QUERY): Operation("read", USER, _at(4, READ)),
    (Verb.READ, ReadOp.NODES): Operation("read", USER, _at(4, READ)),
    (Verb.READ, ReadOp.SHARDS): Operation("shards", USER),
    (Verb.WATCH, WatchOp.START): Operation("watch", USER, _at(2, READ)),
    (Verb.WATCH, WatchOp.POLL): Operation("watch", USER, _at(2, READ)),
    (Verb.WATCH, WatchOp.CHANGE): Operation("wait", USER, _at(2, READ)),
    (Verb.WATCH, WatchOp.TURN): Operation("lock", USER, _at(2, WRITE)),
    # transactions; a request that has only a txid needs no particular key, because other users' txids are secret
    (Verb.READ, ReadOp.QUEUE): Operation("queue", USER, _all_at(5, READ)),
    (Verb.READ, ReadOp.OUTCOME): Operation("txn_status", USER),
    (Verb.COORDINATE, CoordinateOp.COMMIT): Operation("txn_commit", USER, _parts, needs_grant=True),
    (Verb.COORDINATE, CoordinateOp.RESOLVE): Operation("txn_resolve", USER, needs_grant=True),
    (Verb.COORDINATE, CoordinateOp.STATUS): Operation("txn_status", USER),
    (Verb.COORDINATE, CoordinateOp.DOUBT): Operation("txn_doubt", NODE),
    (Verb.COORDINATE, CoordinateOp.RECOVER): Operation("txn_recover", NODE),
    # snapshots; each of their reads needs its own permission
    (Verb.COORDINATE, CoordinateOp.SNAPSHOT): Operation("snapshot", USER, needs_grant=True),
    (Verb.COORDINATE, CoordinateOp.DEFER): Operation("snapshot_defer", NODE),
    **{
        (Verb.PIN, each): Operation(
            f"snapshot_{each.name.lower()}",
            USER if each in (PinOp.OPEN, PinOp.RELEASE) else NODE,
            needs_grant=each == PinOp.OPEN,
        )
        for each in PinOp
    },
    # the cluster
    (Verb.HEALTH, WHOLE_VERB): Operation("health", ANYONE, is_filtered=True),
    (Verb.CONFIG, WHOLE_VERB): Operation("query", USER),
    (Verb.STATUS, WHOLE_VERB): Operation("status", MONITOR, is_filtered=True),
    **{(Verb.INSPECT, each): Operation(each.name.lower(), MONITOR, is_filtered=True) for each in InspectOp},
    (Verb.INSPECT, InspectOp.LOCKS): Operation("locks", USER, is_filtered=True),
    (Verb.INSPECT, InspectOp.HOLDER): Operation("lock", USER, _at(2, READ)),
    (Verb.INSPECT, InspectOp.HOLD): Operation("lock", USER, _at(2, WRITE)),
    (Verb.DRAIN, WHOLE_VERB): Operation("stop_serving", ADMIN, details=_NO_DETAILS),
    (Verb.TRANSFER, WHOLE_VERB): Operation("transfer", ADMIN, details=_named(0, "replica")),
    (Verb.LEVEL, WHOLE_VERB): Operation("upgrade", ADMIN, details=_named(0, "level")),
    **{
        (Verb.MEMBERS, each): Operation(f"{each.name.lower()}_replica", ADMIN, details=_named(1, "replica", "at"))
        for each in MemberOp
    },
    # nodes
    (Verb.NODES, NodesOp.DESCRIBE): Operation("init", NODE, needs_key=True),
    (Verb.NODES, NodesOp.START): Operation("init", NODE, needs_key=True),
    (Verb.NODES, NodesOp.CREATE): Operation("init", NODE, details=_NO_DETAILS, needs_key=True),
    (Verb.NODES, NodesOp.REPORT): Operation("node_report", NODE, needs_key=True),
    (Verb.NODES, NodesOp.OVERVIEW): Operation("nodes", MONITOR),
    (Verb.NODES, NodesOp.SCALE): Operation("scale", ADMIN, details=_named(1, "groups")),
    (Verb.NODES, NodesOp.DECOMMISSION): Operation("decommission", ADMIN, details=_named(1, "node_and_cancel")),
    (Verb.NODES, NodesOp.REPAIR): Operation("repair", ADMIN, details=_named(1, "is_on_and_after_ms")),
    # users
    (Verb.USERS, UsersOp.LIST): Operation("users", ADMIN),
    # backup and restore; a backup has all keys and the hashes of all secrets
    **{
        (Verb.BACKUP, each): Operation(
            f"backup_{each.name.lower()}",
            BACKUP,
            details=_NO_DETAILS if each in (BackupOp.HALT, BackupOp.PREPARE) else None,
        )
        for each in BackupOp
    },
    (Verb.RESTORE, WHOLE_VERB): Operation("restore", ADMIN),
    # between daemons
    (Verb.USERS, UsersOp.FETCH): Operation("fetch_users", NODE),
    (Verb.USERS, UsersOp.FORWARDS): Operation("forward", NODE),
    (Verb.SHARD, WHOLE_VERB): Operation("migration", NODE),
    (Verb.GATEWAY, WHOLE_VERB): Operation("gateway", NODE),
}
"""The row of each operation, by its verb and its number. A RELAY needs what the request inside it needs."""

UNKNOWN: Final = Operation("an internal or unknown request", NODE)

COMMAND_AT: Final[dict[int, int]] = {Verb.WRITE: 1, Verb.TXN: 1, Verb.CONTROL: 0}
"""Where the body has the encoded command, for verbs whose operation is the command's number."""
_NUMBER_AT: Final[dict[int, int]] = {Verb.READ: 2, Verb.PIN: 1}


def fields_of(verb: int, body: list[Any], decode: Callable[[bytes, Codec], Command]) -> Any:
    """Return a request's command if the verb is in COMMAND_AT, and otherwise its body."""
    index = COMMAND_AT.get(verb)
    if index is None:
        return body
    if len(body) != index + 1 or type(body[index]) is not bytes:  # further items would double the limit on decoding
        return []
    return decode(body[index], CODECS[verb])


def operation_of(verb: int, fields: Any) -> Operation:
    """Return the row of a request. `fields` is the result of `fields_of`."""
    if isinstance(fields, Command):
        kind = fields.kind if isinstance(fields, Invalid) else type(fields)
        return UNKNOWN if kind is None else OPERATIONS.get((verb, kind.number()), UNKNOWN)
    index = _NUMBER_AT.get(verb, 0)
    number = fields[index] if index < len(fields) and type(fields[index]) is int else WHOLE_VERB
    operation = OPERATIONS.get((verb, number)) or OPERATIONS.get((verb, WHOLE_VERB), UNKNOWN)
    flags = fields[READ_FLAGS] if verb == Verb.READ and len(fields) > READ_FLAGS else 0
    if type(flags) is int and flags & PINNED:  # any read of a snapshot renews it
        return operation._replace(needs_grant=True)
    return operation


def first_key(verb: int, body: list[Any]) -> tuple[str, bytes | None]:
    """Return the name of any request's operation, and the first key or prefix in it."""
    operation = UNKNOWN
    with suppress(RaftKVError):
        fields = fields_of(verb, body, lambda encoded, codec: codec.decode_untrusted(encoded))
        operation = operation_of(verb, fields)
        needs = None if isinstance(fields, Invalid) else operation.needs
        for permission, key in needs(fields) if needs is not None else ():
            if permission != NODE:
                return operation.name, key
    return operation.name, None
