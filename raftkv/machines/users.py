"""The user table: users, their permissions, and the authentication mode. Every state machine has one.

The controllers change their table (`user_changes.py`). Each change increases its number. Groups and coordinators log
the changed rows, so their copies don't depend on the controllers being up.

Only a daemon's entrances read the table. Applying a command must never depend on it: a replica's result would then
depend on which user asked, and the log doesn't say that.

A new group takes the whole table in one entry, while its event loop is blocked. So grants are encoded as a msgpack map,
and no Python code runs per grant. Their order is the same on all replicas, because rows preserve it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgpack

from raftkv.machines.results import OK, Result, bad_request
from raftkv.machines.rows import AUTH_KEY, USER_PREFIX, prefix_end
from raftkv.protocol.limits import NUMBER_MAX
from raftkv.protocol.users import CERTIFICATE, Mode, User, name_problem

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine


class UserTable:
    """The table at number `num`; 0 if nothing was ever changed.

    `revoked_num` is the number of the last change that took something away while authentication was on, or turned it
    on. `removed_num` is that of the last change that removed a user; only the controllers keep it.
    """

    def __init__(self) -> None:
        self.users: dict[str, User] = {}
        self.num = self.revoked_num = self.removed_num = self.size_bytes = 0
        self.mode = Mode.OFF

    def load(self, engine: StorageEngine | None) -> None:
        row = None if engine is None else engine.get(AUTH_KEY)
        self.num, mode, self.revoked_num, self.removed_num = (0, 0, 0, 0) if row is None else msgpack.unpackb(row)
        self.mode = Mode(mode)
        self.users, self.size_bytes = {}, 0
        if engine is not None and row is not None:
            for key, value in engine.scan(USER_PREFIX, prefix_end(USER_PREFIX)):
                name, user = key[len(USER_PREFIX) :].decode(), _from_wire(*msgpack.unpackb(value))
                self.users[name] = user
                self.size_bytes += size_of(name, user)

    def put(self, view: Overlay, name: str, user: User | None) -> None:
        """Store a row, or with None delete it."""
        self.size_bytes += size_of(name, user) - size_of(name, self.users.get(name))
        if user is None:
            del self.users[name]
            view.delete(USER_PREFIX + name.encode())
        else:
            self.users[name] = user
            view.put(USER_PREFIX + name.encode(), msgpack.packb(_to_wire(user)))

    def save(self, view: Overlay) -> None:
        """Store the numbers and the mode."""
        view.put(AUTH_KEY, msgpack.packb([self.num, int(self.mode), self.revoked_num, self.removed_num]))

    def listing(self) -> list[Any]:
        """Return the reply to a LIST, which has no hashes."""
        rows = []
        for name in sorted(self.users):
            credentials, grants, _ = self.users[name]
            rows.append([name, len(credentials) - credentials.count(CERTIFICATE), CERTIFICATE in credentials, grants])
        return [self.num, int(self.mode), rows]

    def changes_since(self, since: int) -> list[Any]:
        """Return the fields of the USERS command that brings a copy at number `since` up to date."""
        names = sorted(self.users)
        rows = [[name, *_to_wire(self.users[name])] for name in names if self.users[name].num > since]
        return [since, self.num, int(self.mode), self.revoked_num, rows, names if self.removed_num > since else None]

    def take(
        self, view: Overlay, since: int, num: int, mode: int, revoked_num: int, rows: list[Any], names: list[str] | None
    ) -> Result:
        """Execute USERS. `rows` have changed after number `since`. If users were removed, `names` lists all others."""
        if since > self.num:
            return bad_request("the changes of the user table begin after this group's copy")
        if num > self.num:
            for name in [] if names is None else sorted(self.users.keys() - set(names)):
                self.put(view, name, None)
            for name, *fields in rows:
                self.put(view, name, _from_wire(*fields))
            self.num, self.mode, self.revoked_num = num, Mode(mode), revoked_num
            self.save(view)
        return [OK, self.num]


def size_of(name: str, user: User | None) -> int:
    """Return what a row counts towards the table's size limit."""
    if user is None:
        return 0
    return len(name.encode()) + sum(map(len, user.credentials)) + sum(map(len, user.grants))


def users_problem(since: Any, num: Any, mode: Any, revoked_num: Any, rows: Any, names: Any) -> str | None:
    """Return what is wrong with the fields of USERS, or None."""
    if not all(_is_number(number) for number in (since, num, mode, revoked_num)) or mode > Mode.ON:
        return "malformed user table: invalid number or mode"
    if names is not None and (type(names) is not list or not all(type(name) is str for name in names)):
        return "malformed user table: invalid list of names"
    good = type(rows) is list and all(type(row) is list and len(row) == 4 and _is_row(*row) for row in rows)
    return None if good else "malformed user table: invalid row"


def _is_row(name: Any, credentials: Any, grants: Any, num: Any) -> bool:
    if type(credentials) is not list or type(grants) is not dict or name_problem(name) is not None:
        return False
    return (
        {*map(type, credentials), *map(type, grants)} <= {bytes}
        and {*map(type, grants.values())} <= {int}
        and _is_number(num)
    )


def _is_number(value: Any) -> bool:
    return type(value) is int and 0 <= value <= NUMBER_MAX


def _to_wire(user: User) -> list[Any]:
    return [list(user.credentials), user.grants, user.num]


def _from_wire(credentials: list[bytes], grants: dict[bytes, int], num: int) -> User:
    return User(tuple(credentials), grants, num)
