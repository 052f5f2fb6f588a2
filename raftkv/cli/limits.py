"""The page of limits: `python -m raftkv.cli.limits > docs/limits.md`. It has every limit that a user can meet.

A test fails if the page isn't what this module prints, as after a change of a limit, or if no error has the text that
the page promises.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from typing import NamedTuple

_HEAD = """\
# Limits

Made by `python -m raftkv.cli.limits > docs/limits.md`; don't edit it. Exceeding a limit causes the error in the last
column, and memory doesn't grow. *Busy* errors are transient: clients retry until their timeout. *No error* marks a
limit that only affects performance. Some limits apply from a [level](upgrading.md) on.
"""

NO_ERROR = "*no error:* "


class Limit(NamedTuple):
    """One limit: what is counted, and a part of the error that there is beyond it (`refusal`).

    `constant` names the constant that has the number, with its module. The limit holds from `level` on. A `refusal`
    that starts with `NO_ERROR` describes what happens instead of an error.
    """

    constant: str
    what: str
    refusal: str
    level: int = 0


_DATA = (
    Limit("protocol.limits.KEY_BYTES_MAX", "bytes of a key", "the key is larger than"),
    Limit("protocol.limits.VALUE_BYTES_MAX", "bytes of a value", "the value is larger than"),
    Limit(
        "machines.counters.COUNTER_MAX",
        "the value of a counter (`Incr`), a signed 64-bit integer; at lower levels the client enforces the same",
        "the sum would overflow 64 bits",
        2,
    ),
    Limit("protocol.limits.SHARDS_MAX", "shards of a cluster; their number never changes", "--shards"),
    Limit("machines.controller.GROUPS_MAX", "groups that serve shards", "there would be more than"),
)
_TRANSACTIONS = (
    Limit(
        "protocol.limits.TXN_KEYS_MAX",
        "keys of a transaction; one that is read and written counts once (twice at level 0)",
        "the number of the transaction's keys is larger than",
    ),
    Limit("protocol.limits.TXN_BYTES_MAX", "bytes of its keys and values", "the transaction is larger than"),
    Limit(
        "machines.locks.LOCKS_MAX",
        "keys of one group that explicit locks hold together",
        "*busy:* transactions hold all of the",
        1,
    ),
    Limit(
        "protocol.limits.ADVISORY_KEYS_MAX",
        "keys for which one transaction queues (advisory locks) before a retry",
        f"{NO_ERROR}the transaction proceeds without queueing for its other keys",
    ),
    Limit(
        "daemons.shardkv.advisory_locks.KEYS_MAX",
        "positions in all advisory-lock queues of one group",
        f"{NO_ERROR}further transactions proceed without queueing",
    ),
    Limit(
        "daemons.coordinator.open_transactions.OPEN_MAX",
        "transactions over several groups in progress",
        "*busy:* too many transactions are in progress",
    ),
    Limit(
        "daemons.coordinator.open_transactions.OPEN_BYTES_MAX",
        "bytes of their keys and values",
        "*busy:* too many transactions are in progress",
    ),
)
_DAEMON = (
    Limit(
        "protocol.limits.CONNECTIONS_MAX",
        "connections of native clients, and as many of Redis clients",
        "connections are open",
    ),
    Limit(
        "protocol.limits.CLIENTS_HELD_BYTES_MAX",
        "bytes that all clients hold together: unfinished and waiting requests, open MULTIs, unread replies; "
        "who holds the most is cut off",
        "clients hold too many bytes",
    ),
    Limit("protocol.limits.FRAME_BYTES_MAX", "bytes of one message", "exceeds the limit of"),
    Limit(
        "daemons.replica.writes.PENDING_COMMANDS_MAX",
        "commands that wait for the log",
        "*busy:* too many commands wait for the log",
    ),
    Limit("daemons.replica.writes.PENDING_BYTES_MAX", "bytes of them", "*busy:* too many commands wait for the log"),
    Limit("daemons.replica.reads.PENDING_READS_MAX", "reads that wait", "*busy:* too many reads wait"),
)
_REDIS = (
    Limit("daemons.redis.wire.parser.ARGUMENTS_MAX", "words of a command", "invalid multibulk length"),
    Limit("daemons.redis.wire.parser.REQUEST_BYTES_MAX", "bytes of a command", "the request has more than"),
    Limit(
        "daemons.redis.execution.view.REPLY_BYTES_MAX", "bytes of values in a reply", "the reply would have more than"
    ),
    Limit(
        "daemons.redis.execution.remote.LOADED_BYTES_MAX",
        "bytes of values that a command looks at, if their keys are at several nodes; EXISTS and DEL look at them, too",
        "the command would read more than",
    ),
    Limit("daemons.redis.wire.globs.PATTERN_BYTES_MAX", "bytes of a pattern", "the pattern is longer than"),
    Limit(
        "daemons.redis.wire.globs.WILD_BYTES_MAX",
        "characters between two stars of a pattern with ? or [",
        "characters between two stars",
    ),
    Limit(
        "daemons.redis.execution.scanning.KEYS_MAX",
        "keys that KEYS and DBSIZE go through",
        "keys to go through: use SCAN",
    ),
    Limit("daemons.redis.session.multi.QUEUED_MAX", "commands in a MULTI", "a MULTI holds at most"),
    Limit("daemons.redis.session.multi.QUEUED_ARGUMENTS_MAX", "words in a MULTI", "a MULTI holds at most"),
    Limit("daemons.redis.session.multi.QUEUED_BYTES_MAX", "bytes in a MULTI", "a MULTI holds at most"),
    Limit("daemons.redis.session.multi.WATCHED_MAX", "keys that a connection watches", "keys can be watched"),
    Limit("daemons.redis.scripting.sources.SOURCE_BYTES_MAX", "bytes of a script", "the script is longer than"),
    Limit(
        "daemons.redis.scripting.sources.LOADED_BYTES_MAX",
        "bytes of all loaded scripts",
        "the loaded scripts would take",
    ),
    Limit(
        "daemons.redis.scripting.messages.CPU_S_MAX",
        "seconds of processor time of a script",
        "it has computed for more than",
    ),
    Limit("daemons.redis.scripting.messages.MEMORY_BYTES_MAX", "memory of a script", "it needs more than"),
    Limit("daemons.redis.scripting.runner.READ_BYTES_MAX", "bytes that a script reads", "the script reads more than"),
    Limit(
        "daemons.redis.scripting.pool.WORKERS_MAX",
        "scripts that run at one node at once",
        "all processes for scripts are in use",
    ),
    Limit(
        "daemons.redis.commands.lcs.CELLS_MAX", "the product of the lengths in LCS", "the strings are too long for LCS"
    ),
    Limit(
        "daemons.redis.commands.pubsub.CHANNEL_BYTES_MAX",
        "bytes of a channel's name",
        "the channel's name is longer than",
    ),
    Limit("daemons.redis.commands.pubsub.MESSAGE_BYTES_MAX", "bytes of a message", "the message is longer than"),
    Limit(
        "daemons.redis.pubsub.subscriptions.PATTERNS_MAX",
        "patterns subscribed to at one node",
        "the clients of one node may listen to",
    ),
    Limit(
        "daemons.redis.connection.UNREAD_BYTES_MAX",
        "bytes of messages that a subscriber hasn't read",
        "reads its messages too slowly",
    ),
)
SECTIONS = {
    "Data": _DATA,
    "Transactions": _TRANSACTIONS,
    "One daemon": _DAEMON,
    "Redis clients": _REDIS,
}


def number(limit: Limit) -> int:
    module, name = limit.constant.rsplit(".", 1)
    value: int = getattr(importlib.import_module(f"raftkv.{module}"), name)
    return value


def page() -> str:
    """Return the text of docs/limits.md."""
    return "\n".join([_HEAD, *(line for title, limits in SECTIONS.items() for line in _section(title, limits))])


def _section(title: str, limits: tuple[Limit, ...]) -> Iterator[str]:
    yield f"## {title}"
    yield ""
    yield "| at most | | beyond it |"
    yield "|---:|---|---|"
    for limit in limits:
        since = f" (from level {limit.level} on)" if limit.level else ""
        beyond = limit.refusal if limit.refusal.startswith(NO_ERROR) else f"{limit.refusal} …"
        yield f"| {_shown(limit)} | {limit.what}{since} | {beyond} |"
    yield ""


def _shown(limit: Limit) -> str:
    value = number(limit)
    for unit, size in (("MiB", 1 << 20), ("KiB", 1 << 10)):
        if "_BYTES_" in limit.constant and value % size == 0:
            return f"{value // size} {unit}"
    return f"{value:,}"


if __name__ == "__main__":
    sys.stdout.write(page())
