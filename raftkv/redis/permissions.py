"""Compares a command with a user's permissions. The command table says what each command needs.

Keys are compared as they are stored, with their database's prefix. A pattern is never filtered: one grant must cover
its literal beginning. This module has no side effects; `session/login.py` audits refusals.
"""

from __future__ import annotations

from contextlib import suppress

from raftkv.protocol.users import ANYONE, BY_PREFIX, CHANNEL, READ, SCRIPT, USER, WRITE, Permissions
from raftkv.redis.execution.command import Command, Needs
from raftkv.redis.execution.databases import PREFIXES
from raftkv.redis.pubsub.subscriptions import Topic
from raftkv.redis.session.login import Lack
from raftkv.redis.session.state import Session
from raftkv.redis.wire.globs import literal_prefix, scan_options
from raftkv.redis.wire.replies import Refusal


class Forbidden(Refusal):
    """A valid `command` lacks a permission. It may be executed only if `login.refuse` returns, as in trial mode."""

    def __init__(self, command: Command, lack: Lack) -> None:
        super().__init__(lack.reply)
        self.command = command
        self.lack = lack


def lack_of(command: Command, permissions: Permissions) -> Lack | None:
    """Return the first permission that the command needs and doesn't have."""
    spec = command.spec
    name, permission = spec.permission_of(command.args)
    if permission == ANYONE:
        return None
    if not permissions.allows(USER):
        return Lack(name, USER)
    if spec.find_needs is not None:
        needs = spec.find_needs(command)
    else:
        needs = [(permission, key) for key in command.keys] if permission & BY_PREFIX else [(permission, b"")]
    return next((Lack(name, *need) for need in needs if not permissions.allows(*need)), None)


def is_within(session: Session) -> bool:
    """Whether the session's permissions cover its transaction, its subscriptions and what its scripts have called."""
    permissions, channels = session.login.permissions, []
    if session.subscriber is not None:
        names = session.subscriber.names
        channels = [*names[Topic.CHANNEL], *names[Topic.SHARDED], *map(literal_prefix, names[Topic.PATTERN])]
    return (
        not session.script_lacks
        and all(permissions.allows(CHANNEL, channel) for channel in channels)
        and all(permissions.allows(READ, key) for key in session.multi.watched)
        and all(lack_of(command, permissions) is None for command in session.multi.queued)
    )


# ---- what commands need that isn't one permission on each of their keys


def copy(command: Command) -> Needs:
    return list(zip((READ, WRITE), command.keys, strict=False))


def store(command: Command) -> Needs:
    return [(WRITE, command.keys[0]), *((READ, key) for key in command.keys[1:])]


def script(command: Command) -> Needs:
    """Declared keys are read ahead. Each call of the script is checked when it is made."""
    return [(SCRIPT, b""), *((READ, key) for key in command.keys)]


def keys(command: Command) -> Needs:
    return [(READ, PREFIXES[command.database] + literal_prefix(command.args[1]))]


def scan(command: Command) -> Needs:
    """A cursor is only a position: each step lists the keys of its own pattern, whichever SCAN returned the cursor."""
    pattern = b"*"
    with suppress(Refusal):
        pattern = scan_options(command.args)[0]
    return [(READ, PREFIXES[command.database] + literal_prefix(pattern))]


def database(command: Command) -> Needs:
    return [(command.spec.needs, PREFIXES[command.database])]


def all_databases(command: Command) -> Needs:
    return [(command.spec.needs, b"")]


def channel(command: Command) -> Needs:
    return [(CHANNEL, command.args[1])]


def channels(command: Command) -> Needs:
    return [(CHANNEL, name) for name in command.args[1:]]


def patterns(command: Command) -> Needs:
    return [(CHANNEL, literal_prefix(pattern)) for pattern in command.args[1:]]
