"""Checks a native request against its connection's permissions, and audits administrative requests.

Permissions belong to operations, not verbs: TXN carries both a client's commit and a coordinator's vote. Each class of
request or command declares its own (`protocol/fields.py`). `check_kind` runs before the fields are decoded, and
`check_fields` afterwards.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

from raftkv.machines.codec import GROUP_COMMANDS
from raftkv.machines.commands.controller import SetAuthMode
from raftkv.machines.commands.keys import KeyWrite
from raftkv.machines.commands.transactions import TxnCommit, TxnDecide, TxnHeartbeat, TxnLock, TxnStep
from raftkv.machines.rules import shards_of
from raftkv.protocol.errors import BadRequest, NotLeader, RaftKVError
from raftkv.protocol.fields import Operation
from raftkv.protocol.parts import emptied_prefixes
from raftkv.protocol.requests.cluster import Forwards, GetStatus
from raftkv.protocol.requests.coordinators import CoordinateCommit, CoordinateSnapshot
from raftkv.protocol.requests.gateway import GatewayRequest
from raftkv.protocol.requests.nodes import InitRequest
from raftkv.protocol.requests.pins import SnapshotOpen
from raftkv.protocol.requests.reads import Get, PinnedRead, Queue
from raftkv.protocol.users import ADMIN, ANYONE, BACKUP, MONITOR, READ, WRITE, Mode, Permissions

if TYPE_CHECKING:
    from raftkv.daemons.server.access.logins import Login, Logins
    from raftkv.daemons.server.client_connection import ClientConnection

COMMITS: Final = frozenset([TxnCommit, CoordinateCommit])
"""These are audited only if they delete a prefix."""
_KEY_WRITES: Final = frozenset([kind for kind in GROUP_COMMANDS.kinds.values() if issubclass(kind, KeyWrite)])


def check_kind(logins: Logins, login: Login, kind: type[Operation], is_relayed: bool) -> bool:
    """Raise the refusal of a request that lacks its cluster-wide permission. Return whether to `check_fields` too."""
    if kind.needs_key and (issubclass(kind, InitRequest) or not logins.admits_keyless_nodes):
        logins.require_key(login, kind.display_name())
    if not login.is_checked:
        return False
    is_for_admins = is_relayed and kind.is_filtered
    permission = ADMIN if is_for_admins else kind.permission
    if login.permissions.allows(permission):
        return True
    if is_for_admins or not _is_exempt(logins, login, kind):
        logins.refuse(login, kind.display_name(), permission)
    return False


def check_fields(logins: Logins, login: Login, kind: type[Operation], operation: Operation) -> None:
    """Raise the refusal of a request that lacks a permission on its keys."""
    permissions = login.permissions
    if _is_allowed_key_request(permissions, operation):
        return
    for permission, subject in operation.needs():
        if not permissions.allows(permission, subject):
            logins.refuse(login, kind.display_name(), permission, subject)
            return
    renews = type(operation) is TxnLock or type(operation) is TxnHeartbeat
    revoked = _revoked_lock(logins, permissions, cast(TxnStep, operation)) if renews else None
    if revoked is not None:
        logins.refuse(login, kind.display_name(), WRITE, revoked)
    elif not permissions.read and operation.needs_grant and not _needs_no_grant(logins, permissions, operation):
        logins.refuse(login, kind.display_name(), READ, None)


def may_queue(logins: Logins, login: Login, request: Queue) -> bool:
    """Only writers may make other transactions wait for a key. A reader is told to proceed without the locks."""
    return not logins.is_enforced(login) or all(key.startswith(login.permissions.write) for key in request.keys)


def begin_audit(
    logins: Logins, client: ClientConnection, request_id: int, kind: type[Operation], operation: Operation
) -> int:
    """Have the result of an administrative request or a deletion audited. Return the request ID for its handler."""
    login = client.login
    turns_auth_on = type(operation) is SetAuthMode and operation.mode == Mode.ON
    if turns_auth_on and not login.is_node and not _is_granted(login, ADMIN):
        raise BadRequest(  # the caller would be locked out
            "only an admin can turn authentication on; set RAFTKV_USER and RAFTKV_PASSWORD, or use --cluster-key"
        )
    if login.users_num >= 0:  # the daemon that forwards the request audits it
        return request_id
    if kind in COMMITS:
        prefixes = emptied_prefixes(operation.parts) if isinstance(operation, (TxnCommit, CoordinateCommit)) else []
        if not prefixes:
            return request_id
        fields: dict[str, object] = {"prefixes": prefixes}
    else:
        fields = operation.audit()
    details = {name: _plain(field) for name, field in fields.items()}
    return client.watch(request_id, partial(_audit, logins, login, kind.display_name(), details))


def _is_allowed_key_request(permissions: Permissions, operation: Operation) -> bool:
    """Whether this is an allowed get or write of one key. It is a shortcut: `needs()` gives the same answer."""
    if type(operation) is Get:
        return operation.key.startswith(permissions.read)
    return type(operation) in _KEY_WRITES and cast(KeyWrite, operation).key.startswith(permissions.write)


def _needs_no_grant(logins: Logins, permissions: Permissions, operation: Operation) -> bool:
    """The follower of a continuous backup takes snapshots, but reads no key by name."""
    is_for_follower = isinstance(operation, (CoordinateSnapshot, SnapshotOpen, PinnedRead)) and permissions.allows(
        BACKUP
    )
    return is_for_follower or _releases(logins, operation)


def _is_exempt(logins: Logins, login: Login, kind: type[Operation]) -> bool:
    """Whether a request passes although its connection has no permissions at present.

    Operators need the status of a replica that can't confirm its table, and so can't serve users. The table at hand
    decides who may see it. A daemon that has no table has no data either, and shows its status to anyone.

    Such a replica also accepts Pub/Sub traffic. It has no subscribers, and a refusal would look like an outage.
    """
    if login.is_node:
        return kind is Forwards or (issubclass(kind, GatewayRequest) and not logins.is_stale_forwarder(login))
    if kind is GetStatus and not logins.is_ready:
        return not logins.table.num or _is_granted(login, MONITOR)
    return kind.permission == ANYONE


def _is_granted(login: Login, permission: int) -> bool:
    """Whether the user's row has the permission, whatever the mode."""
    return login.user is not None and Permissions(login.user.grants).allows(permission)


def _revoked_lock(logins: Logins, permissions: Permissions, command: TxnStep) -> bytes | None:
    """Return a key that the command's transaction has locked in these shards, and that the user may not write.

    The command renews all these locks, which needs write on their keys. A follower that relays the command decides by
    its own state. If that has a revocation, it has the earlier locks too.
    """
    writable = permissions.write
    if b"" in writable:
        return None
    revoked = [key for keys in _locks(logins, command) for key in keys if not key.startswith(writable)]
    return min(revoked) if revoked else None


def _releases(logins: Logins, operation: Operation) -> bool:
    """Whether this is an abort that releases locks in each of its shards. That needs no grant."""
    locks = _locks(logins, operation) if type(operation) is TxnDecide else []
    return len(locks) > 0 and all(locks)


def _locks(logins: Logins, command: TxnStep) -> list[Collection[bytes]]:
    """Return the keys that the command's transaction has locked in each of the command's shards."""
    return [logins.locked_keys(shard, command.txid) for shard in dict.fromkeys(shards_of(command))]


def _plain(value: object, depth: int = 0) -> object:
    """Return a field as JSON, cut to a bounded size."""
    if isinstance(value, (list, tuple)):
        return [_plain(item, depth + 1) for item in value[:16]] if depth < 3 else "…"
    if type(value) is bytes:
        return value[:256].decode("utf-8", "backslashreplace")
    return value[:256] if type(value) is str else value if type(value) in (int, bool) else None


def _audit(logins: Logins, login: Login, name: str, details: dict[str, Any], error: RaftKVError | None) -> None:
    if error is None:
        logins.changed(login, name, "ok", details)
    elif not isinstance(error, NotLeader):
        logins.changed(login, name, f"{'failed' if error.definite else 'unknown'}: {error}", details)
