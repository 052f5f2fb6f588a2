"""SLOWLOG: this daemon's slow requests, native and Redis. Of the arguments, only the first key is kept."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftkv.protocol.errors import RaftKVError
from raftkv.redis.commands.expiry import time_of_day
from raftkv.redis.execution.databases import split
from raftkv.redis.wire.parser import Request, parse_int
from raftkv.redis.wire.replies import OK, Refusal

if TYPE_CHECKING:
    from raftkv.daemons.monitoring.inspection.slow_log import SlowLog, SlowRecord
    from raftkv.redis.execution.command import Command
    from raftkv.redis.gateway import Gateway
    from raftkv.redis.session.state import Session

COUNT_DEFAULT: Final = 10


def add(slow_log: SlowLog, session: Session, command: Command, result: Any, began_s: float) -> None:
    """Record a slow run under its first command. `result` is its last reply."""
    if slow_log.admits():
        name = command.spec.name if "|" in command.spec.name else command.spec.permission_of(command.request)[0]
        key = command.keys[0] if command.keys else None
        error = type(result).__name__ if isinstance(result, RaftKVError) else None
        arguments = len(command.request) - len(name.split("|")) - (key is not None)
        slow_log.add(name.upper().replace("|", " "), key, session.login, error, began_s, 0.0, session.name, arguments)


def slowlog(gateway: Gateway, session: Session, args: Request) -> Any:
    records = gateway.slow_log.records
    match args[1].upper():
        case b"LEN":
            return len(records)
        case b"RESET":
            records.clear()
            return OK
    if len(args) > 3:
        raise Refusal("ERR unknown subcommand or wrong number of arguments for 'GET'. Try SLOWLOG HELP.")
    count = parse_int(args[2]) if args[2:] else COUNT_DEFAULT
    if count is None or count < -1:
        raise Refusal("ERR count should be greater than or equal to -1")
    seconds, microseconds = time_of_day()
    epoch_s = int(seconds) + int(microseconds) / 1e6 - gateway.slow_log.clock()
    return [_entry(session, record, epoch_s) for record in list(records)[: None if count == -1 else count]]


def _entry(session: Session, record: SlowRecord, epoch_s: float) -> list[object]:
    words = record.request.encode().split()
    if record.key is not None:
        _, name = split(record.key)
        words.append(name if session.login.may_see(record.key) else b"(redacted)")
    if record.arguments:
        words.append(b"... (%d more arguments)" % record.arguments)
    took_us = round(1e6 * sum(record.phases))
    return [record.number, int(epoch_s + record.at_s), took_us, words, record.address.encode(), record.client_name]
