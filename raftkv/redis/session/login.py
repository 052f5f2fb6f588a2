"""Logs a session in, and audits and words its refusals as Redis 7.0 does.

`daemons/server/access/logins.py` decides both.
"""

from __future__ import annotations

from typing import Final, NamedTuple, NoReturn

from raftkv.daemons.server.access.logins import Login, Logins, name_of
from raftkv.protocol.credentials import hash_secret
from raftkv.protocol.errors import Denied, NotAuthenticated, Unavailable
from raftkv.protocol.limits import LOGIN_FAILURES_MAX, USER_NAME_BYTES_MAX
from raftkv.protocol.users import BY_PREFIX, CERTIFICATE, CHANNEL, Permissions
from raftkv.redis.session.state import Session
from raftkv.redis.wire.replies import Refusal

DEFAULT_USER: Final = b"default"
NOAUTH: Final = "NOAUTH Authentication required."
WRONGPASS: Final = "WRONGPASS invalid username-password pair or user is disabled."
LOADING: Final = "LOADING this daemon has not confirmed its user table since it started"

_HANDSHAKE: Final = frozenset(("hello", "select", "readonly", "client|setinfo", "client|setname"))
"""Libraries send these on connecting, before the application's first command. Their refusals don't count towards
LOGIN_FAILURES_MAX, or the application would see a closed connection instead of NOAUTH. They test no secret, and
`connection.py` bounds their number."""
_WITHOUT_KEYS: Final = frozenset(("dbsize", "randomkey", "flushdb", "flushall", "swapdb"))
"""These need a permission on a whole database, which no argument names."""


class NotReady(Refusal):
    """This daemon can't tell yet what the user may do. The command had no effect, and can be started again."""


class Lack(NamedTuple):
    """The command `name`, such as `client|kill`, lacks `permission` on `subject`."""

    name: str
    permission: int
    subject: bytes = b""

    @property
    def reply(self) -> str:
        if not self.permission & BY_PREFIX or self.name in _WITHOUT_KEYS:
            return f"NOPERM this user has no permissions to run the '{self.name}' command"
        what = "channels" if self.permission == CHANNEL else "keys"
        return f"NOPERM this user has no permissions to access one of the {what} used as arguments"


def user_of(session: Session) -> bytes:
    """Return the name of the session's user. Redis calls a client that hasn't logged in `default`."""
    return name_of(session.login).encode() or DEFAULT_USER


def is_stranger(logins: Logins, login: Login) -> bool:
    """Whether the client has to log in before anything else."""
    return login.user is None and logins.is_enforced(login)


def has_no_users(logins: Logins, login: Login) -> bool:
    """Whether to answer AUTH like a Redis without passwords. Raise NotReady if the user table may be out of date."""
    if not logins.current.is_set():
        raise NotReady(LOADING)
    return not logins.table.users and not logins.is_enforced(login)


def log_in(logins: Logins, session: Session, name: bytes, secret: bytes) -> None:
    """Authenticate, or log out and raise Refusal. An empty secret stands for the client certificate."""
    login = session.login
    text = name[: USER_NAME_BYTES_MAX + 1].decode("utf-8", "surrogateescape")
    try:
        logins.log_in(login, text or "\0", hash_secret(secret) if secret else CERTIFICATE)  # no user has that name
    except NotAuthenticated:
        _fail(logins, session, WRONGPASS)
    login.failures = 0


def refuse(logins: Logins, session: Session, lack: Lack, noauth: str = NOAUTH) -> None:
    """Audit a missing permission, and raise its Refusal. In trial mode, return instead."""
    try:
        logins.refuse(session.login, f"redis:{lack.name}", lack.permission, lack.subject)
    except Unavailable:
        raise NotReady(LOADING) from None
    except NotAuthenticated:
        if lack.name in _HANDSHAKE:
            raise Refusal(noauth) from None
        _fail(logins, session, noauth)
    except Denied:
        raise Refusal(lack.reply) from None


def may_still_publish(logins: Logins, users_num: int, name: str, credential: bytes, channel: bytes) -> bool:
    """Whether a message that was accepted under table `users_num` may still be sent. Its client may have gone."""
    if logins.table.revoked_num <= users_num or not logins.is_on:
        return True
    user = logins.table.users.get(name)
    return user is not None and credential in user.credentials and Permissions(user.grants).allows(CHANNEL, channel)


def _fail(logins: Logins, session: Session, reply: str) -> NoReturn:
    if logins.is_enforced(session.login):
        session.login.failures += 1
        session.close_after_reply |= session.login.failures >= LOGIN_FAILURES_MAX
    raise Refusal(reply) from None
