"""The commands that read or change the session, such as PING, HELLO, AUTH and SELECT."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftkv.daemons.server.access.logins import name_of
from raftkv.protocol.users import USER
from raftkv.redis.commands import clients, pubsub, server
from raftkv.redis.commands.expiry import time_of_day
from raftkv.redis.execution import databases
from raftkv.redis.session import login
from raftkv.redis.session.state import Session
from raftkv.redis.wire.parser import Request, parse_int
from raftkv.redis.wire.replies import OK, PONG, SYNTAX, Refusal, Status, shown, without_secrets

if TYPE_CHECKING:
    from raftkv.redis.gateway import Gateway

NO_PASSWORD = (
    "ERR AUTH <password> called without any password configured for the default user. "
    "Are you sure your configuration is correct?"
)
HELLO_NOAUTH = (
    "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO AUTH <user> <pass> option "
    "can be used to authenticate the client and select the RESP protocol version at the same time"
)


def ping(session: Session, args: Request) -> Any:
    if len(args) > 2:
        raise Refusal("ERR wrong number of arguments for 'ping' command")
    if session.subscriber is not None and not session.resp3:
        return [b"pong", b"".join(args[1:])]
    return args[1] if len(args) == 2 else PONG


def echo(session: Session, args: Request) -> Any:
    return args[1]


def select(session: Session, args: Request) -> Any:
    try:
        session.database = databases.selected(args[1], session.is_cluster)
    except Refusal:
        session.refused_database = shown(args[1])
        raise
    session.refused_database = None
    return OK


def hello(gateway: Gateway, session: Session, args: Request) -> Any:
    resp3 = session.resp3
    if len(args) > 1:
        version = parse_int(args[1])
        if version is None:
            raise Refusal("ERR Protocol version is not an integer or out of range")
        if version not in (2, 3):
            raise Refusal("NOPROTO unsupported protocol version")
        resp3 = version == 3
    name = session.name
    credentials: Request = []
    at = 2
    while at < len(args):
        option = args[at].upper()
        if option == b"AUTH" and at + 2 < len(args):
            credentials = args[at + 1 : at + 3]
            at += 3
        elif option == b"SETNAME" and at + 1 < len(args):
            name = clients.checked_name(args[at + 1], "Client names")
            at += 2
        else:
            text = without_secrets(args[at]).decode("utf-8", "surrogateescape")
            raise Refusal(f"ERR Syntax error in HELLO option '{text}'")
    if credentials:
        auth(gateway, session, [b"auth", *credentials])
    elif login.is_stranger(gateway.logins, session.login):
        login.refuse(gateway.logins, session, login.Lack("hello", USER), HELLO_NOAUTH)
    session.resp3, session.name = resp3, name
    return {
        b"server": b"redis",
        b"version": server.LIKE_REDIS.encode(),
        b"proto": 3 if resp3 else 2,
        b"id": session.id,
        b"mode": b"cluster" if gateway.is_cluster else b"standalone",
        b"role": b"master" if gateway.acts_as_master else b"replica",
        b"modules": [],
    }


def auth(gateway: Gateway, session: Session, args: Request) -> Any:
    if len(args) > 3:
        raise Refusal(SYNTAX)
    name = args[1] if len(args) == 3 else login.DEFAULT_USER
    if login.has_no_users(gateway.logins, session.login):
        if len(args) == 2 or name != login.DEFAULT_USER:
            raise Refusal(NO_PASSWORD if len(args) == 2 else login.WRONGPASS)
        return OK
    before = name_of(session.login)
    try:
        login.log_in(gateway.logins, session, name, args[-1])
    finally:
        _login_changed(gateway, session, before)
    return OK


def _login_changed(gateway: Gateway, session: Session, before: str) -> None:
    """End the subscriptions and watches of the user `before`, unless it is still the session's user."""
    if name_of(session.login) != before:
        pubsub.end_subscriptions(gateway, session)
        session.multi.is_unguarded |= bool(session.multi.watched)
        session.multi.watched = {}
    if session.client is not None:
        session.client.login_changed()


def whoami(session: Session, args: Request) -> Any:
    return login.user_of(session)


def quit_(session: Session, args: Request) -> Any:
    session.close_after_reply = True
    return OK


def reset(gateway: Gateway, session: Session, args: Request) -> Any:
    session.name, session.resp3, session.reads_followers = b"", False, False
    session.database, session.refused_database, session.silent_for = 0, None, 0
    gateway.unsubscribe_all(session)
    session.end_transaction()
    gateway.logins.log_out(session.login)
    _login_changed(gateway, session, "")
    return Status(b"RESET")


def readonly(gateway: Gateway, session: Session, args: Request) -> Any:
    """READONLY and READWRITE."""
    if not gateway.is_cluster:
        raise Refusal(server.NO_CLUSTER)
    session.reads_followers = args[0].upper() == b"READONLY"
    return OK


def time(session: Session, args: Request) -> Any:
    if not session.is_script:
        return time_of_day()
    session.script_time = session.script_time or time_of_day()
    return session.script_time


def swapdb(session: Session, args: Request) -> Any:
    raise Refusal("ERR SWAPDB is not supported: databases are key prefixes, so every key would have to be moved")
