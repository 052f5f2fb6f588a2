"""Applies `--db N` to a call, so that handlers see only stored keys.

The key `k` of Redis database 2 is stored as `\\xffredis-db2:k`, so `Get k --db 2` becomes a Get of that key, and
`Scan --db 2` a Scan of that prefix. Output keeps the stored names: piped into another command, with or without `--db`,
they can't reach a key of another database.
"""

from __future__ import annotations

from msgspec.structs import replace

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.command_table import DATABASE, Call
from raftkv.cli.interpreter.options import ALL, FROM, KEY, PREFIX, TO
from raftkv.protocol.cluster_versions import DATABASES_PREFIX

PRINTED_PREFIX = b"\\xff" + DATABASES_PREFIX[1:]
"""How Scan and the manual print the beginning of such keys."""


def database_prefix(call: Call) -> bytes:
    """Return the prefix of the call's --db, which is empty without one. Raises UsageError."""
    if not (number := call.get(DATABASE)):
        return b""
    from raftkv.redis.execution.databases import PREFIXES

    if number >= len(PREFIXES):
        raise UsageError(f"{call.command.name}: --db: there are only the databases 0 to {len(PREFIXES) - 1}")
    return bytes(PREFIXES[number])


def check_in_database_0(call: Call, prefix: bytes) -> None:
    """Raise UsageError if the call has `--db 0`, but `prefix` reaches other databases. Database 0 has no prefix."""
    if call.get(DATABASE) == 0 and (DATABASES_PREFIX.startswith(prefix) or prefix.startswith(DATABASES_PREFIX)):
        raise UsageError(
            f"{call.command.name}: database 0 has no prefix of its own, so this also covers other databases; specify "
            "a longer prefix, or omit --db to include them"
        )


def in_database(call: Call) -> Call:
    """Return the call with stored keys and prefixes. `--all`, or no PREFIX in a read, means the whole database."""
    command = call.command
    takes_prefix = bool(command.arguments) and command.arguments[0].name == "PREFIX"
    if takes_prefix and call.get(ALL):
        call = replace(call, words=(b"", *call.words), quoted=(True, *call.quoted))
    if DATABASE not in call.options:
        return call
    options = call.options
    if takes_prefix and not call.words and KEY not in options and not command.writes:
        call = replace(call, words=(b"",), quoted=(True,))
    if PREFIX not in options and any(option.key == PREFIX.key for option in command.options):
        takes_keys = any(argument.completes == "keys" for argument in command.arguments)
        has_bounds = FROM in options or TO in options
        if not takes_keys or (not call.words and has_bounds):
            options = options.with_value(PREFIX, b"")
        elif not call.words and ALL in options:
            options = options.with_value(PREFIX, b"").without(ALL)
    start = database_prefix(call)

    def stored(key: bytes) -> bytes:
        check_in_database_0(call, key)
        return key if key.startswith(start) else start + key

    call = replace(call, options=options)
    for option in command.options:
        if option.completes == "keys" and (values := call.values_of(option)):
            if option.many:
                options = options.with_value(option, tuple(map(stored, values)))
            elif not values[0].startswith(PRINTED_PREFIX):  # an --after, which its command decodes
                options = options.with_value(option, stored(values[0]))
    words = tuple(stored(word) if argument.completes == "keys" else word for argument, word in call.arguments())
    return replace(call, words=words, options=options)
