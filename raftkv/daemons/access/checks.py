"""Checks a native request against its connection's permissions, and audits administrative requests."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

from raftkv.daemons.access.operations import ANYONE, OPERATIONS, Operation, fields_of, operation_of
from raftkv.machines.codec import GROUP_COMMANDS
from raftkv.machines.commands.base import Invalid
from raftkv.machines.commands.controller import SetAuthMode
from raftkv.machines.commands.keys import KeyWrite
from raftkv.machines.commands.transactions import TxnDecide, TxnHeartbeat, TxnLock, TxnStep, shards_of
from raftkv.protocol.errors import BadRequest, Malformed, NotLeader, RaftKVError, from_result
from raftkv.protocol.messages import GET_KEY, QUEUE_KEYS, READ_OP, RELAY_VERB, WRITE_COMMAND, ReadOp, Verb
from raftkv.protocol.users import ADMIN, MONITOR, READ, WRITE, Mode, Permissions, UsersOp

if TYPE_CHECKING:
    from raftkv.daemons.access.logins import Login, Logins
    from raftkv.daemons.client_connection import ClientConnection

_READ: Final = int(Verb.READ)
_WRITE: Final = int(Verb.WRITE)
_GET: Final = int(ReadOp.GET)
_KEY_WRITES: Final = frozenset([kind for kind in GROUP_COMMANDS.kinds.values() if issubclass(kind, KeyWrite)])
AUDITED_VERBS: Final = frozenset(
    [int(Verb.RELAY), *[int(verb) for (verb, _), row in OPERATIONS.items() if row.details is not None]]
)
"""`check` must see requests with these verbs even if the connection may do everything."""
_STATUS: Final = operation_of(Verb.STATUS, [])
_QUEUE: Final = OPERATIONS[Verb.READ, ReadOp.QUEUE]
_FORWARDS: Final = OPERATIONS[Verb.USERS, UsersOp.FORWARDS]
_GATEWAY: Final = operation_of(Verb.GATEWAY, [])


def check(logins: Logins, client: ClientConnection, request_id: int, verb: int, body: list[Any]) -> int | None:
    """Raise the refusal of a request that isn't allowed. Return the ID for its handler; None if it is answered."""
    login = client.login
    permissions = login.permissions
    if _is_allowed_key_request(client, permissions, verb, body):
        return request_id
    is_relayed = verb == Verb.RELAY and len(body) > 0 and type(body[RELAY_VERB]) is int
    if is_relayed:
        verb, *body = body
    fields = fields_of(verb, body, client.decode)
    operation = operation_of(verb, fields)
    if operation.needs_key:
        logins.require_key(login, operation.name)
    if is_relayed:
        client.forget_command()
        operation = Operation(operation.name, ADMIN) if operation.is_filtered else operation
    if login.is_checked and not _is_exempt(logins, login, operation):
        _require(logins, login, operation, fields)
        if operation is _QUEUE and logins.is_enforced(login):
            return request_id if _may_queue(client, request_id, permissions, fields) else None
    details = operation.details if login.users_num < 0 else None  # otherwise the daemon that forwards it audits it
    if isinstance(fields, Invalid):  # a relay must not pass on what it hasn't checked
        error = from_result(fields.refusal)
        if details is not None:
            _audit(logins, login, operation.name, {}, error)
        raise error
    if (
        isinstance(fields, SetAuthMode)
        and fields.mode == Mode.ON
        and not login.is_node
        and not _is_granted(login, ADMIN)
    ):
        raise BadRequest(  # the caller would be locked out
            "only an admin can turn authentication on; set RAFTKV_USER and RAFTKV_PASSWORD, or use --cluster-key"
        )
    if details is not None:
        return client.watch(request_id, partial(_audit, logins, login, operation.name, details(fields)))
    return request_id


def _is_allowed_key_request(client: ClientConnection, permissions: Permissions, verb: int, body: list[Any]) -> bool:
    """Whether this is an allowed get or write of one key. It is a shortcut: the table gives the same answer."""
    if verb == _READ:
        if len(body) == 5 and type(body[READ_OP]) is int and body[READ_OP] == _GET and type(body[GET_KEY]) is bytes:
            key: bytes = body[GET_KEY]
            return key.startswith(permissions.read)
    elif verb == _WRITE and len(body) == 2 and type(body[WRITE_COMMAND]) is bytes:
        command = client.decode(body[WRITE_COMMAND], GROUP_COMMANDS)
        return type(command) in _KEY_WRITES and cast(KeyWrite, command).key.startswith(permissions.write)
    return False


def _is_exempt(logins: Logins, login: Login, operation: Operation) -> bool:
    """Whether a request passes although its connection has no permissions at present.

    Operators need the status of a replica that can't confirm its table, and so can't serve users. The table at hand
    decides who may see it. A daemon that has no table has no data either, and shows its status to anyone.

    Such a replica also accepts Pub/Sub traffic. It has no subscribers, and a refusal would look like an outage.
    """
    if login.is_node:
        return operation is _FORWARDS or (operation is _GATEWAY and not logins.is_stale_forwarder(login))
    if operation is _STATUS and not logins.is_ready:
        return not logins.table.num or _is_granted(login, MONITOR)
    return operation.permission == ANYONE


def _is_granted(login: Login, permission: int) -> bool:
    """Whether the user's row has the permission, whatever the mode."""
    return login.user is not None and Permissions(login.user.grants).allows(permission)


def _require(logins: Logins, login: Login, operation: Operation, fields: Any) -> None:
    permissions = login.permissions
    if not permissions.allows(operation.permission):
        logins.refuse(login, operation.name, operation.permission)
        return
    if isinstance(fields, Invalid):
        return
    if operation.needs is not None:
        for permission, subject in operation.needs(fields):
            if not permissions.allows(permission, subject):
                logins.refuse(login, operation.name, permission, subject)
                return
    revoked = _revoked_lock(logins, permissions, fields) if isinstance(fields, (TxnLock, TxnHeartbeat)) else None
    if revoked is not None:
        logins.refuse(login, operation.name, WRITE, revoked)
    elif (
        operation.needs_grant
        and not permissions.read
        and not (isinstance(fields, TxnDecide) and _releases(logins, fields))
    ):
        logins.refuse(login, operation.name, READ, None)


def _revoked_lock(logins: Logins, permissions: Permissions, command: TxnLock | TxnHeartbeat) -> bytes | None:
    """Return a key that the command's transaction has locked in these shards, and that the user may not write.

    A follower that relays the command decides by its own state. If that has a revocation, it has the earlier locks too.
    """
    writable = permissions.write
    if b"" in writable:
        return None
    revoked = [key for keys in _locks(logins, command) for key in keys if not key.startswith(writable)]
    return min(revoked) if revoked else None


def _releases(logins: Logins, abort: TxnDecide) -> bool:
    """Whether an abort releases locks in each of its shards. A user who has lost all grants may still do that."""
    locks = _locks(logins, abort)
    return len(locks) > 0 and all(locks)


def _locks(logins: Logins, command: TxnStep) -> list[Collection[bytes]]:
    """Return the keys that the command's transaction has locked in each of the command's shards."""
    return [logins.locked_keys(shard, command.txid) for shard in dict.fromkeys(shards_of(command))]


def _may_queue(client: ClientConnection, request_id: int, permissions: Permissions, body: list[Any]) -> bool:
    """Only writers may make other transactions wait for a key. A reader is told to proceed without the locks."""
    if len(body) != 6:
        raise Malformed("READ: bad keys")
    if not all(key.startswith(permissions.write) for key in body[QUEUE_KEYS]):
        client.reply(request_id, [])
        return False
    return True


def _audit(logins: Logins, login: Login, name: str, details: dict[str, Any], error: RaftKVError | None) -> None:
    if error is None:
        logins.changed(login, name, "ok", details)
    elif not isinstance(error, NotLeader):
        logins.changed(login, name, f"{'failed' if error.definite else 'unknown'}: {error}", details)
