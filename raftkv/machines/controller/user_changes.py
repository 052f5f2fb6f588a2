"""The controllers' commands that change the user table, and their rules.

Each command returns [0, a packed `Outcome`]. A command that changes nothing succeeds, so that an operator can repeat it
and wait for the replicas again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.machines.commands.controller import AddUser, Allow, Deny, RemoveUser, SetAuthMode, SetSecret
from raftkv.machines.results import OK, Result, bad_request
from raftkv.machines.users import UserTable, size_of
from raftkv.machines.versioned import on
from raftkv.protocol.errors import show
from raftkv.protocol.limits import CREDENTIALS_MAX, GRANTS_MAX, USER_TABLE_BYTES_MAX, USERS_MAX
from raftkv.protocol.users import (
    ADMIN,
    BY_PREFIX,
    CLUSTER_WIDE,
    Mode,
    Outcome,
    Permissions,
    User,
    names_of,
    with_implied,
)

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay


class UserChanges:
    def __init__(self, table: UserTable) -> None:
        self._table = table
        self.handlers = [
            on(SetSecret, self._secret),
            on(Allow, self._allow),
            on(Deny, self._deny),
            on(RemoveUser, self._remove),
            on(AddUser, self._add),
            on(SetAuthMode, self._auth),
        ]

    def set_mode(self, view: Overlay, mode: Mode) -> Result:
        table = self._table
        if mode == table.mode:
            return [OK, Outcome(table.num).pack()]
        table.mode = mode
        return self._changed(view, revokes=mode == Mode.ON)

    def _auth(self, view: Overlay, command: SetAuthMode) -> Result:
        if command.mode == Mode.ON != self._table.mode and not self._has_admin():
            return bad_request("no user is an admin; run `secret NAME` and `allow NAME admin` first")
        return self.set_mode(view, Mode(command.mode))

    def _secret(self, view: Overlay, command: SetSecret) -> Result:
        name, credential = command.name, command.credential
        user = self._table.users.get(name)
        if credential is None:
            if user is None:
                return _no_such_user(name)
            return self._store(view, name, User(user.credentials[-1:], user.grants))
        user = user or User((), {})
        kept = [each for each in user.credentials if each != credential] if command.keeps_old else []
        if len(kept) >= CREDENTIALS_MAX:
            return bad_request(f"user '{name}' already has {CREDENTIALS_MAX} credentials; use --drop-old first")
        return self._store(view, name, User((*kept, credential), user.grants))

    def _allow(self, view: Overlay, command: Allow) -> Result:
        name, permissions, prefix = command.name, command.permissions, command.prefix
        user = self._table.users.get(name)
        if user is None:
            return _no_such_user(name)
        grants = dict(user.grants)
        for where, bits in ((prefix, permissions & BY_PREFIX), (b"", permissions & CLUSTER_WIDE)):
            if bits:
                grants[where] = grants.get(where, 0) | bits
        if len(grants) > GRANTS_MAX:
            return bad_request(f"a user can have permissions on at most {GRANTS_MAX} prefixes; use a shorter prefix")
        return self._store(view, name, User(user.credentials, grants))

    def _deny(self, view: Overlay, command: Deny) -> Result:
        """Grants are additive, so this is refused if another grant would still give one of the permissions."""
        name, permissions, prefix = command.name, command.permissions, command.prefix
        user = self._table.users.get(name)
        if user is None:
            return _no_such_user(name)
        grants: dict[bytes, int] = {}
        for where in sorted(user.grants):
            bits = user.grants[where] & ~(permissions if where.startswith(prefix) else permissions & CLUSTER_WIDE)
            overlaps = where.startswith(prefix) or prefix.startswith(where)
            still = with_implied(bits) & permissions
            if overlaps and still:
                return _still_granted(name, still, bits, where)
            if bits:
                grants[where] = bits
        return self._store(view, name, User(user.credentials, grants))

    def _remove(self, view: Overlay, command: RemoveUser) -> Result:
        name = command.name
        return self._store(view, name, None) if name in self._table.users else _no_such_user(name)

    def _add(self, view: Overlay, command: AddUser) -> Result:
        """An existing user is left unchanged, because the backup may hold revoked secrets."""
        if command.name in self._table.users:
            return [OK, Outcome(self._table.num).pack()]
        return self._store(view, command.name, User(tuple(command.credentials), dict(command.grants)))

    def _store(self, view: Overlay, name: str, user: User | None) -> Result:
        table = self._table
        before = table.users.get(name)
        if before and user and before.credentials == user.credentials and before.grants == user.grants:
            return [OK, Outcome(table.num).pack()]
        if before is None and len(table.users) >= USERS_MAX:
            return bad_request(f"the cluster can't have more than {USERS_MAX} users")
        if table.size_bytes + size_of(name, user) - size_of(name, before) > USER_TABLE_BYTES_MAX:
            return bad_request(f"the user table is limited to {USER_TABLE_BYTES_MAX} bytes of names and prefixes")
        if table.mode != Mode.OFF and _is_admin(before) and not _is_admin(user) and not self._has_admin(name):
            return bad_request(f"user '{name}' is the last admin; make another user an admin first")
        table.put(view, name, None if user is None else User(user.credentials, user.grants, table.num + 1))
        if user is None:
            table.removed_num = table.num + 1
        return self._changed(view, revokes=before is not None and (user is None or _revokes(before, user)))

    def _changed(self, view: Overlay, *, revokes: bool) -> Result:
        table = self._table
        table.num += 1
        if revokes and table.mode == Mode.ON:
            table.revoked_num = table.num
        table.save(view)
        return [OK, Outcome(table.num, True, revokes).pack()]

    def _has_admin(self, other_than: str = "") -> bool:
        return any(_is_admin(user) and name != other_than for name, user in self._table.users.items())


def _is_admin(user: User | None) -> bool:
    return user is not None and user.grants.get(b"", 0) & ADMIN != 0


def _revokes(before: User, after: User) -> bool:
    keeps_credentials = set(before.credentials) <= set(after.credentials)
    return not keeps_credentials or not Permissions(after.grants).includes(Permissions(before.grants))


def _no_such_user(name: str) -> Result:
    return bad_request(f"there is no user '{name}'; `users` lists the users, and `secret NAME` creates one")


def _still_granted(name: str, still: int, bits: int, prefix: bytes) -> Result:
    giving = sum(bit for bit in (1 << shift for shift in range(bits.bit_length())) if with_implied(bits & bit) & still)
    where = f" on prefix {show(prefix)}" if prefix else " on everything" if giving & BY_PREFIX else ""
    return bad_request(
        f"user '{name}' would keep {','.join(names_of(still))} through the grant of {','.join(names_of(giving))}"
        f"{where}; nothing was changed; deny that grant too, and allow again what the user should keep"
    )
