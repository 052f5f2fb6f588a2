"""The CLIENT command: sets a connection's name and attributes, and lists, closes, pauses and unblocks connections.

Outside cluster mode all daemons appear as one server, so KILL, PAUSE and UNBLOCK act on every daemon.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from raftkv.redis.commands.strings import integer
from raftkv.redis.pubsub.subscriptions import Topic
from raftkv.redis.session.login import DEFAULT_USER, is_stranger, user_of
from raftkv.redis.session.state import Buffers, Session
from raftkv.redis.wire.parser import Request, parse_int
from raftkv.redis.wire.replies import NO_ARRAY, OK, SYNTAX, Refusal, Status, shown

if TYPE_CHECKING:
    from raftkv.redis.gateway import Gateway

NAME_BYTES_MAX = 128
"""How many bytes the name may have that a client gives itself."""
PAUSE_MS_MAX = 365 * 24 * 3_600_000

_TOPICS: Final = (Topic.CHANNEL, Topic.PATTERN, Topic.SHARDED)
_UNBLOCKED: Final = "UNBLOCKED client unblocked via CLIENT UNBLOCK"
_SILENCE: Final = {b"ON": 0, b"OFF": -1, b"SKIP": 2}
"""How many replies each form of CLIENT REPLY suppresses, its own included; -1 means all from now on. The client doesn't
expect them: it would take them for the replies to other commands."""


def client(gateway: Gateway, session: Session, args: Request) -> Any:
    option = args[2].upper() if len(args) > 2 else b""
    match args[1].upper():
        case b"ID":
            return session.id
        case b"GETNAME":
            return session.name or None
        case b"SETNAME":
            session.name = checked_name(args[2], "Client names")
        case b"SETINFO":
            if option not in (b"LIB-NAME", b"LIB-VER"):
                raise Refusal(f"ERR Unrecognized option '{shown(args[2])}'")
            session.library[option] = checked_name(args[3], shown(option).lower())
        case b"INFO":
            return _described(gateway, session)
        case b"LIST":
            is_listed = _listed(gateway, args[2:])
            return b"".join(_described(gateway, each) for each in filter(is_listed, gateway.sessions))
        case b"NO-EVICT" | b"NO-TOUCH" if option in (b"ON", b"OFF"):
            pass
        case b"REPLY" if option in _SILENCE:
            if option != b"SKIP" or session.silent_for >= 0:
                session.silent_for = _SILENCE[option]
        case b"UNBLOCK":
            return _unblock(gateway, args)
        case b"KILL":
            return _kill(gateway, session, args[2:])
        case b"PAUSE" | b"UNPAUSE":
            return _pause(gateway, args)
        case _:
            raise Refusal(SYNTAX)
    return OK


def checked_name(name: bytes, what: str) -> bytes:
    if len(name) > NAME_BYTES_MAX or any(not 33 <= byte <= 126 for byte in name):
        raise Refusal(f"ERR {what} cannot contain spaces, newlines or special characters.")
    return name


def is_waiting(session: Session) -> bool:
    """Whether a blocking command has found nothing and joined its keys' queues, so that it sees every later write."""
    return session.wake is not None


def answer_here(gateway: Gateway, args: Request) -> int:
    """Do this daemon's part of a command for all daemons. A KILL's filters follow the requesting client's ID."""
    match args[1].upper(), args[2:]:
        case b"UNBLOCK", [number, *reasons] if len(reasons) < 2:
            return _unblock_here(gateway, number, reasons[0].upper() if reasons else b"TIMEOUT")
        case b"KILL", [asker, *filters]:
            return _kill_here(gateway, parse_int(asker), filters)
        case b"UNPAUSE", []:
            gateway.pause.end()
        case b"PAUSE", [duration, *kinds] if len(kinds) < 2:
            kind = kinds[0].upper() if kinds else b"ALL"
            if kind not in (b"ALL", b"WRITE"):
                raise Refusal("ERR CLIENT PAUSE mode must be WRITE or ALL")
            duration_ms = parse_int(duration)
            if duration_ms is None or duration_ms > PAUSE_MS_MAX:
                raise Refusal("ERR timeout is not an integer or out of range")
            if duration_ms < 0:
                raise Refusal("ERR timeout is negative")
            gateway.pause.begin(duration_ms / 1000, holds_all=kind == b"ALL")
        case _:
            raise Refusal(SYNTAX)
    return 0


async def _pause(gateway: Gateway, args: Request) -> Status:
    _, silent = await gateway.broadcast(args)
    _check_all_answered(silent)
    return OK


async def _unblock(gateway: Gateway, args: Request) -> int:
    counts, silent = await gateway.broadcast(args)
    if not any(counts):
        _check_all_answered(silent)
    return int(any(counts))


def _unblock_here(gateway: Gateway, number: bytes, reason: bytes) -> int:
    if reason not in (b"TIMEOUT", b"ERROR"):
        raise Refusal("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
    wanted = integer(number)
    for session in gateway.sessions:
        if session.id == wanted and session.is_blocked and session.unblocked_with is None:
            session.unblock(NO_ARRAY if reason == b"TIMEOUT" else Refusal(_UNBLOCKED))
            return 1
    return 0


def _check_all_answered(silent: list[str]) -> None:
    if silent:
        raise Refusal(
            f"ERR the command was executed, except on these daemons, which are not responding: {', '.join(silent)}"
        )


async def _kill(gateway: Gateway, session: Session, filters: Request) -> Any:
    is_old_form = len(filters) == 1
    if is_old_form:
        filters = [b"ADDR", filters[0], b"SKIPME", b"no"]
    for name, word in zip(filters[::2], filters[1::2], strict=False):
        is_user = word.decode("utf-8", "surrogateescape") in gateway.logins.table.users
        if name.upper() == b"USER" and not is_user and (word != DEFAULT_USER or gateway.logins.is_on):
            raise Refusal(f"ERR No such user '{shown(word)}'")
    counts, silent = await gateway.broadcast([b"client", b"kill", b"%d" % session.id, *filters])
    _check_all_answered(silent)
    if is_old_form and not any(counts):
        raise Refusal("ERR No such client")
    return OK if is_old_form else sum(counts)


def _kill_here(gateway: Gateway, asker: int | None, filters: Request) -> int:
    if len(filters) % 2:
        raise Refusal(SYNTAX)
    given = {b"SKIPME": b"yes"} | {name.upper(): word for name, word in zip(filters[::2], filters[1::2], strict=True)}
    tests = [_test_for(gateway, name, word, asker) for name, word in given.items()]
    found = [each for each in gateway.sessions if each.client is not None and all(test(each) for test in tests)]
    for session in found:
        if session.id == asker:
            session.close_after_reply = True
        else:
            session.close()
    return len(found)


def _test_for(gateway: Gateway, name: bytes, word: bytes, asker: int | None = None) -> Callable[[Session], bool]:
    """Return a function that says whether a connection passes one filter."""
    match name, word.lower():
        case b"ID", _:
            if (number := parse_int(word) or 0) < 1:
                raise Refusal("ERR client-id should be greater than 0")
            return lambda session: session.id == number
        case b"ADDR", _:
            return lambda session: session.peername.encode() == word
        case b"LADDR", _:
            return lambda session: session.sockname.encode() == word
        case b"TYPE", kind:
            if kind not in (b"normal", b"pubsub", b"master", b"replica", b"slave"):
                raise Refusal(f"ERR Unknown client type '{shown(word)}'")
            return lambda session: kind == (b"pubsub" if session.subscriber else b"normal")
        case b"USER", _:
            return lambda session: _user(gateway, session) == word
        case b"SKIPME", b"yes" | b"no" as skips:
            return lambda session: skips == b"no" or session.id != asker
    raise Refusal(SYNTAX)


def _listed(gateway: Gateway, filters: Request) -> Callable[[Session], bool]:
    if not filters:
        return lambda session: True
    if filters[0].upper() == b"TYPE" and len(filters) == 2:
        return _test_for(gateway, b"TYPE", filters[1])
    if filters[0].upper() != b"ID" or len(filters) < 2:
        raise Refusal(SYNTAX)
    ids = set(map(parse_int, filters[1:]))
    if None in ids:
        raise Refusal("ERR Invalid client ID")
    return lambda session: session.id in ids


def _user(gateway: Gateway, session: Session) -> bytes:
    """Return the name of the connection's user; empty if it still has to log in."""
    return b"" if is_stranger(gateway.logins, session.login) else user_of(session)


def _described(gateway: Gateway, session: Session) -> bytes:
    """Return a connection's line in the reply to CLIENT LIST.

    Some clients read the fields by position, so those of Redis 7.0 come first, in its order. The fields that are
    always 0 describe preallocated buffers, which don't exist here.
    """
    multi, subscriber, now_s = session.multi, session.subscriber, gateway.now_s()
    buffers = Buffers() if session.client is None else session.client.buffers()
    is_blocked = is_waiting(session) or session.id in gateway.pause.waiting
    flags = "P" * (subscriber is not None) + "x" * multi.is_open + "b" * is_blocked
    flags += "c" * session.close_after_reply + "r" * session.reads_followers
    sub, psub, ssub = [len(subscriber.names[topic]) for topic in _TOPICS] if subscriber else (0, 0, 0)
    buffered_bytes = buffers.unparsed_bytes + buffers.request_bytes + buffers.reply_bytes + buffers.unsent_bytes
    user = _user(gateway, session).decode().replace(" ", r"\x20")
    return (
        f"id={session.id} addr={session.peername} laddr={session.sockname} fd={buffers.descriptor} "
        f"name={session.name.decode()} age={int(now_s - session.opened_s)} idle={int(now_s - session.active_s)} "
        f"flags={flags or 'N'} db={session.database} sub={sub} psub={psub} ssub={ssub} "
        f"multi={len(multi.queued) if multi.is_open else -1} qbuf={buffers.unparsed_bytes} qbuf-free=0 "
        f"argv-mem={buffers.request_bytes} multi-mem={multi.held_bytes} rbs=0 rbp=0 obl={buffers.reply_bytes} "
        f"oll={int(buffers.unsent_bytes > 0)} omem={buffers.unsent_bytes} "
        f"tot-mem={buffered_bytes + session.held_bytes} "
        f"events={'r' * buffers.is_reading}{'w' * (buffers.unsent_bytes > 0)} cmd={session.last_command} user={user} "
        f"redir=-1 resp={3 if session.resp3 else 2} lib-name={session.library.get(b'LIB-NAME', b'').decode()} "
        f"lib-ver={session.library.get(b'LIB-VER', b'').decode()} watch={len(multi.watched)}\n"
    ).encode()
