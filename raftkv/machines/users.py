"""The user table: users, their permissions, and the authentication mode. Every state machine has one.

The controllers change their table (`user_changes.py`). Each change increases its number. Groups and coordinators log
the changed rows, so their copies don't depend on the controllers being up.

Daemons check permissions when a request arrives. Applying a command must never depend on them: the result would then
depend on which user asked, and the log doesn't say that.

A new group takes the whole table in one entry, while its event loop is blocked. So grants are encoded as a msgpack map,
and no Python code runs per grant. Their order is the same on all replicas, because rows preserve it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgpack

from raftkv.machines.commands.replicated import UpdateUsers, UserRow
from raftkv.machines.results import OK, Result, bad_request
from raftkv.machines.rows import AUTH_KEY, USER_PREFIX, prefix_end
from raftkv.protocol.users import CERTIFICATE, Mode, User

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, RowSource


class UserTable:
    """The table at number `num`; 0 if nothing was ever changed.

    `revoked_num` is the number of the last change that revoked access while authentication was on, or turned it
    on. `removed_num` is that of the last change that removed a user; only the controllers keep it.
    """

    def __init__(self) -> None:
        self.users: dict[str, User] = {}
        self.num = self.revoked_num = self.removed_num = self.size_bytes = 0
        self.mode = Mode.OFF

    def load(self, engine: RowSource | None) -> None:
        row = None if engine is None else engine.get(AUTH_KEY)
        self.num, mode, self.revoked_num, self.removed_num = (0, 0, 0, 0) if row is None else msgpack.unpackb(row)
        self.mode = Mode(mode)
        self.users, self.size_bytes = {}, 0
        if engine is not None and row is not None:
            for key, value in engine.scan(USER_PREFIX, prefix_end(USER_PREFIX)):
                credentials, grants, num = msgpack.unpackb(value)
                name, user = key[len(USER_PREFIX) :].decode(), User(tuple(credentials), grants, num)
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
            view.put(USER_PREFIX + name.encode(), msgpack.packb(user))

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

    def changes_since(self, base_num: int) -> UpdateUsers:
        """Return the command that brings a copy at number `base_num` up to date."""
        users = sorted(self.users.items())
        rows = [
            UserRow(name, list(user.credentials), user.grants, user.num) for name, user in users if user.num > base_num
        ]
        names = [name for name, _ in users] if self.removed_num > base_num else None
        return UpdateUsers(base_num, self.num, int(self.mode), self.revoked_num, rows, names)

    def update(self, view: Overlay, command: UpdateUsers) -> Result:
        if command.base_num > self.num:
            return bad_request("the changes of the user table begin after this group's copy")
        if command.num > self.num:
            for name in [] if command.names is None else sorted(self.users.keys() - set(command.names)):
                self.put(view, name, None)
            for row in command.rows:
                self.put(view, row.name, User(tuple(row.credentials), row.grants, row.num))
            self.num, self.mode, self.revoked_num = command.num, Mode(command.mode), command.revoked_num
            self.save(view)
        return [OK, self.num]


def table_number(rows: RowSource) -> int:
    """Return the `num` of the stored table, without loading it."""
    row = rows.get(AUTH_KEY)
    return 0 if row is None else int(msgpack.unpackb(row)[0])


def size_of(name: str, user: User | None) -> int:
    """Return what a row counts towards the table's size limit."""
    if user is None:
        return 0
    return len(name.encode()) + sum(map(len, user.credentials)) + sum(map(len, user.grants))
