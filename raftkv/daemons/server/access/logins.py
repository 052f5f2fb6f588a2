"""Who each connection is and what it may do, by this replica's user table. Both the native and the Redis port use it.

An entrance checks a request against `Login.permissions`, and calls `Logins.refuse` if that fails. Whenever the table
changes, all logins are evaluated again before any further request or read is served.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Any

from raftkv.daemons.server.access.audit import AuditLog
from raftkv.daemons.server.access.node import ForwardingKey
from raftkv.protocol.error_texts import STALE_FORWARDER
from raftkv.protocol.errors import Denied, NotAuthenticated, RaftKVError, Unavailable, show
from raftkv.protocol.replies.nodes import NEEDS_KEY
from raftkv.protocol.users import (
    ADMIN,
    BY_PREFIX,
    CERTIFICATE,
    CHANNEL,
    EVERYTHING,
    NODE,
    NOTHING,
    Mode,
    Permissions,
    User,
    names_of,
)

if TYPE_CHECKING:
    from raftkv.daemons.options import DaemonOptions
    from raftkv.machines.users import UserTable
    from raftkv.protocol.replies.status import AuthStatus
    from raftkv.storage.store import Store

log = logging.getLogger("raftkv.daemons.access")

WRONG_SECRET = "wrong user name or secret"
NO_CREDENTIALS = "the cluster requires a user and a secret; set RAFTKV_USER and RAFTKV_PASSWORD"
SUBJECT_BYTES_MAX = 128
"""How much of a key or channel an audit record has."""


class Login:
    """One connection's identity.

    - `permissions` are those that pass without a call of `Logins.refuse`. They are EVERYTHING unless `is_checked`.
    - `name` and `credential` are what the client presented; `user` is their row if they are valid.
    - `certificate` is the common name of the client certificate; None without one.
    - `is_node` says that the other side has proved the cluster key. If it forwards users' requests, `users_num` is the
      number of the table that it checks them against; otherwise -1.
    - `hides_txids` says that replies must not name other clients' transactions.
    - `lockable` are the prefixes of the keys that a gateway may lock, or queue for, on the client's behalf.
    - `close(reason)` must end the connection at once, and whatever it has queued.
    - `is_within()` says whether what the connection has set up, such as subscriptions, is within its `permissions`. It
      is asked when authentication is turned on.
    """

    __slots__ = (
        "address",
        "certificate",
        "close",
        "credential",
        "failures",
        "hides_txids",
        "is_checked",
        "is_node",
        "is_within",
        "lockable",
        "name",
        "permissions",
        "user",
        "users_num",
    )

    def __init__(self, address: str, certificate: str | None, close: Callable[[RaftKVError], None]) -> None:
        self.address = address
        self.certificate = certificate
        self.close = close
        self.is_within: Callable[[], bool] = lambda: True
        self.failures = 0
        """How many logins and anonymous requests were refused. The entrance counts them."""
        self.name = ""
        self.credential = CERTIFICATE
        self.user: User | None = None
        self.is_node = False
        self.users_num = -1
        self.permissions = NOTHING
        self.is_checked = True
        self.hides_txids = True
        self.lockable = EVERYTHING.write

    @property
    def is_anonymous(self) -> bool:
        return self.user is None and not self.is_node

    def may_see(self, key: bytes) -> bool:
        """Whether the reply to an operator's question may name this key."""
        return not self.hides_txids or key.startswith(self.permissions.read)


def no_locked_keys(shard: int, txid: bytes) -> Collection[bytes]:
    """The `locked_keys` of a daemon that serves no shards."""
    return ()


class Logins:
    """The logins of one daemon.

    A replica that restarts may have an old table. So if authentication may be on, it serves no user until `confirm`
    is called. `current` is set from then on. With `presumes_on`, it also does so if it last knew authentication to be
    off, because it may have missed `auth on`.

    `locked_keys(shard, txid)` returns the keys of a transaction's explicit locks at this replica.
    """

    def __init__(
        self,
        options: DaemonOptions,
        store: Store,
        table: UserTable,
        *,
        presumes_on: bool = False,
        locked_keys: Callable[[int, bytes], Collection[bytes]] = no_locked_keys,
    ) -> None:
        self.table = table
        self._presumes_on = presumes_on
        self.key = options.cluster_key
        self.entropy = store.entropy
        self.audit = AuditLog(options.name)
        self.forwarding_key = None if options.cluster_key is None else ForwardingKey(options.cluster_key, store)
        self.current = asyncio.Event()
        self.refusals = self.failed_logins = 0
        self.locked_keys = locked_keys
        self._options = options
        self._store = store
        self._logins: dict[Login, None] = {}
        self._num = -1
        self._was_on = self.is_on
        if options.cluster_key is None:
            self.current.set()

    # ---- the state of this daemon

    @property
    def is_on(self) -> bool:
        """Whether requests without a permission are refused. It is also true while that isn't known."""
        return self._presumes_on or self._store.identity.requires_key or self.table.mode == Mode.ON

    @property
    def admits_keyless_nodes(self) -> bool:
        """Whether the cluster is in the first stage of being secured, in which its nodes get the key one at a time."""
        return self._options.tls_mode == "accept" and not self.is_on

    @property
    def is_ready(self) -> bool:
        """Whether users are served."""
        return not self.is_on or (self.current.is_set() and self.key is not None)

    def confirm(self) -> None:
        """Note that the table is at least as new as its group's was when this process started."""
        self._presumes_on = False
        self.current.set()
        self._refresh()
        if self._options.auth == "on" and not self.is_on:
            log.warning(
                "%s: authentication is not on, because --cluster-key and --auth on turn it on only in a new cluster; "
                "run `raftkv-ctl auth on`",
                self._options.name,
            )

    def applied(self) -> None:
        """Call this whenever entries have been applied, before any read that waits for them is answered."""
        if self.table.num != self._num:
            self._refresh()

    def status(self) -> AuthStatus:
        return {
            "mode": self.table.mode.name.lower(),
            "table": self.table.num,
            "ready": self.is_ready,
            "keys": [] if self.key is None else self.key.ids,
        }

    # ---- connections

    def connect(self, address: str, certificate: str | None, close: Callable[[RaftKVError], None]) -> Login:
        """Return the login of a new connection. It is anonymous, unless its certificate is a user's credential."""
        login = Login(address, certificate, close)
        self._logins[login] = None
        self._evaluate(login, {})
        return login

    def disconnect(self, login: Login) -> None:
        self._logins.pop(login, None)

    def log_in(self, login: Login, name: str, credential: bytes) -> None:
        """Authenticate with the hash of a secret, or with CERTIFICATE. Raise NotAuthenticated, and log out, if wrong.

        Until the table is `current`, wrong credentials don't raise. The login stays anonymous, and is closed later if
        they turn out to be wrong.
        """
        login.name, login.credential = name, credential
        self._evaluate(login, {})
        if login.user is None and self.current.is_set():
            error = self.failed(login, WRONG_SECRET)
            self.log_out(login)
            raise error

    def log_out(self, login: Login) -> None:
        login.name, login.credential = "", CERTIFICATE
        self._evaluate(login, {})

    def trust(self, login: Login, users_num: int) -> None:
        """Note that the other side holds the cluster key, and which table it checks its users against."""
        login.is_node, login.users_num = True, users_num
        self._evaluate(login, {})

    def is_enforced(self, login: Login) -> bool:
        """Whether this connection's requests are refused if they lack a permission.

        With `--tls-clients optional` a secret replaces the certificate, so one of the two is needed in any mode. After
        that, the mode decides. A secret that may be wrong gives no access in any mode: an HTTP gateway presents its
        certificate along with each caller's secret.
        """
        if self.is_on or (login.name and login.user is None):
            return True
        return login.user is None and login.certificate is None and self._options.needs_secret_or_certificate

    def is_stale_forwarder(self, login: Login) -> bool:
        """Whether this is a daemon that checks its users against a table from before the last revocation."""
        return 0 <= login.users_num < self.table.revoked_num

    # ---- refusals and the audit log

    def refuse(self, login: Login, operation: str, permission: int, subject: bytes | None = b"") -> None:
        """Handle a request that lacks `permission`: audit it, and raise NotAuthenticated or Denied.

        In trial mode, return instead. Raise Unavailable if this replica can't tell yet. `subject` is None if the
        permission on any prefix would do.
        """
        if self.is_stale_forwarder(login):
            raise Unavailable(STALE_FORWARDER)
        if not self.is_ready or (login.is_anonymous and not self.current.is_set() and self.is_enforced(login)):
            raise Unavailable(f"{self._options.name} has not confirmed its user table since it started")
        is_enforced = self.is_enforced(login)
        details = {"needs": _permission_name(permission)}
        if permission & BY_PREFIX and subject is not None:
            details["channel" if permission == CHANNEL else "key"] = _text(subject)
        self.refusals += 1
        self.audit.refusal(self.record(login, "refusal", operation, "refused" if is_enforced else "trial", details))
        if is_enforced:
            raise _error(login, operation, permission, subject)

    def require_key(self, login: Login, operation: str) -> None:
        """Refuse a request without proof of the cluster key, in any mode, unless this daemon has no key."""
        if self.key is not None and not login.is_node:
            self.refusals += 1
            self.audit.refusal(self.record(login, "refusal", operation, "refused", {"needs": _permission_name(NODE)}))
            raise NotAuthenticated(NEEDS_KEY) if login.is_anonymous else Denied(NEEDS_KEY)

    def failed(self, login: Login, reason: str) -> NotAuthenticated:
        """Audit a failed login, and return its error."""
        self.failed_logins += 1
        self.audit.refusal(self.record(login, "login", "login", "refused", {"reason": reason}))
        return NotAuthenticated(reason)

    def changed(self, login: Login, operation: str, result: str, details: dict[str, Any]) -> None:
        """Audit an administrative request. In a cluster that has never had users, this needs `--audit-log`."""
        if self.table.num or self._options.audit_log is not None:
            self.audit.change(self.record(login, "change", operation, result, details))

    def record(self, login: Login, event: str, operation: str, result: str, details: dict[str, Any]) -> dict[str, Any]:
        name = name_of(login) or (login.name if login.name in self.table.users else None)
        return {
            "event": event,
            "user": name,
            **({"cluster_key": True} if login.is_node else {}),
            "address": login.address,
            "operation": operation,
            **details,
            "result": result,
            "table": self.table.num,
        }

    # ---- evaluating

    def _refresh(self) -> None:
        """Close the connections that have lost a credential or a permission, and update all others."""
        table = self.table
        if self.key is not None and (table.mode == Mode.ON or self.current.is_set()):
            self._store.require_key(table.mode == Mode.ON)
        turns_on, self._was_on, self._num = self.is_on and not self._was_on, self.is_on, table.num
        if turns_on and self.key is None:
            log.error(
                "%s: authentication is on, so this daemon serves no user; restart it with --cluster-key",
                self._options.name,
            )
        cache: dict[str, Permissions] = {}
        for login in list(self._logins):
            user, permissions = login.user, login.permissions
            self._evaluate(login, cache)
            reason = self._reason_to_close(login, user, permissions, turns_on)
            if reason is not None:
                self.disconnect(login)
                login.user, login.permissions, login.is_checked = None, NOTHING, True
                login.close(reason)
        if self.forwarding_key is not None:
            self.forwarding_key.advance(table.num)

    def _reason_to_close(
        self, login: Login, user: User | None, before: Permissions, turns_on: bool
    ) -> RaftKVError | None:
        if login.is_node:
            return None
        if login.user is None and user is not None:
            return NotAuthenticated("the user or its secret was removed")
        if login.user is None and login.name and self.current.is_set():
            return self.failed(login, WRONG_SECRET)
        if turns_on and (login.user is None or not login.is_within()):
            return NotAuthenticated("authentication was turned on")
        if not turns_on and self.is_enforced(login) and not login.permissions.includes(before):
            return NotAuthenticated("the user's permissions were reduced")
        return None

    def _evaluate(self, login: Login, cache: dict[str, Permissions]) -> None:
        table = self.table
        if login.is_node:
            login.user = None
            # An unconfirmed table may lack the revocation that would fence a forwarder.
            login.is_checked = self.is_stale_forwarder(login) or (login.users_num >= 0 and not self.is_ready)
            login.permissions = NOTHING if login.is_checked else EVERYTHING
            login.hides_txids = False
            return
        name = login.name or login.certificate or ""
        user = table.users.get(name)
        is_presented = login.credential != CERTIFICATE or name == login.certificate
        login.user = user if user is not None and is_presented and login.credential in user.credentials else None
        login.is_checked = table.mode != Mode.OFF or self.is_enforced(login)
        if not login.is_checked:
            login.permissions = EVERYTHING
        elif login.user is None or not self.is_ready:
            login.permissions = NOTHING
        else:
            if name not in cache:
                cache[name] = Permissions(login.user.grants)
            login.permissions = cache[name]
        login.hides_txids = self.is_enforced(login) and not login.permissions.allows(ADMIN)
        login.lockable = (login.permissions if self.is_enforced(login) else EVERYTHING).write


def name_of(login: Login) -> str:
    """Return the name of the user that is logged in; empty if there is none."""
    return "" if login.user is None else login.name or login.certificate or ""


def _error(login: Login, operation: str, permission: int, subject: bytes | None) -> RaftKVError:
    if login.user is None:
        hint = ", or enable this certificate with `raftkv-ctl secret NAME --certificate`" if login.certificate else ""
        return NotAuthenticated(NO_CREDENTIALS + hint)
    if permission == NODE:
        return Denied(f"only daemons may send {operation}")
    where = f" on {show(subject)}" if subject else " on the empty prefix" if permission & BY_PREFIX else ""
    if subject is None:
        where = " on any key"
    return Denied(f"user '{name_of(login)}' has no {_permission_name(permission)} permission{where}")


def _permission_name(permission: int) -> str:
    return "cluster key" if permission == NODE else ",".join(names_of(permission)) or "login"


def _text(subject: bytes) -> str:
    return subject[:SUBJECT_BYTES_MAX].decode("utf-8", "backslashreplace")
