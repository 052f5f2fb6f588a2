"""The commands that read or change the session, such as PING, HELLO and SELECT."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftkv.daemons.redis.commands import clients, server
from raftkv.daemons.redis.commands.expiry import time_of_day
from raftkv.daemons.redis.execution import databases
from raftkv.daemons.redis.session.state import Session
from raftkv.daemons.redis.wire.parser import Request, parse_int
from raftkv.daemons.redis.wire.replies import OK, PONG, SYNTAX, Refusal, Status, shown

if TYPE_CHECKING:
    from raftkv.daemons.redis.gateway import Gateway

NO_PASSWORD = (
    "ERR AUTH <password> called without any password configured for the default user. "
    "Are you sure your configuration is correct?"
)
WRONG_PASSWORD = "WRONGPASS invalid username-password pair or user is disabled."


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
        session.database = databases.selected(args[1], session.databases_obstacle())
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
    at = 2
    while at < len(args):
        option = args[at].upper()
        if option == b"AUTH" and at + 2 < len(args):
            _check_user(args[at + 1])
            at += 3
        elif option == b"SETNAME" and at + 1 < len(args):
            name = clients.checked_name(args[at + 1], "Client names")
            at += 2
        else:
            raise Refusal(f"ERR Syntax error in HELLO option '{args[at].decode('utf-8', 'surrogateescape')}'")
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


def auth(session: Session, args: Request) -> Any:
    if len(args) > 3:
        raise Refusal(SYNTAX)
    if len(args) == 2:
        raise Refusal(NO_PASSWORD)
    _check_user(args[1])
    return OK


def _check_user(name: bytes) -> None:
    """Raise Refusal unless `name` is that of the default user. There is no other user, and any password will do."""
    if name != b"default":
        raise Refusal(WRONG_PASSWORD)


def quit_(session: Session, args: Request) -> Any:
    session.close_after_reply = True
    return OK


def reset(gateway: Gateway, session: Session, args: Request) -> Any:
    session.name, session.resp3, session.reads_followers = b"", False, False
    session.database, session.refused_database, session.silent_for = 0, None, 0
    gateway.unsubscribe_all(session)
    session.end_transaction()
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
