"""Redis' numbered databases. Database 0 is the store itself; keys of other databases are ordinary keys with a prefix.

The prefix is added once, before a command is executed, so lower layers are unaware of databases. It contains no braces,
so keys are distributed over the shards by their full names or by their own hash tags.
"""

from __future__ import annotations

from typing import Final

from raftkv.protocol.cluster_versions import DATABASES_PREFIX
from raftkv.redis.wire.parser import parse_int
from raftkv.redis.wire.replies import NOT_AN_INT, Refusal

DATABASES: Final = 16
PREFIXES: Final = (b"", *(b"%b%d:" % (DATABASES_PREFIX, number) for number in range(1, DATABASES)))
"""What stands before the keys of each database."""
_NUMBERS: Final = {prefix: number for number, prefix in enumerate(PREFIXES)}


def number_of(word: bytes) -> int:
    """Return the database that an argument names. Raise Refusal if there is no such database."""
    number = parse_int(word)
    if number is None:
        raise Refusal(NOT_AN_INT)
    if not 0 <= number < DATABASES:
        raise Refusal("ERR DB index is out of range")
    return number


def selected(word: bytes, is_cluster: bool) -> int:
    """Return the database that a SELECT chooses, or raise Refusal. Cluster mode has only database 0."""
    if is_cluster and parse_int(word):
        raise Refusal("ERR SELECT is not allowed in cluster mode")
    return number_of(word)


def split(key: bytes) -> tuple[int, bytes]:
    """Return the database of one of the store's keys, and the key's name there."""
    number = _NUMBERS.get(key[: key.find(b":") + 1], 0)
    return number, key[len(PREFIXES[number]) :]


def moved_to(number: int, key: bytes) -> bytes:
    """Return the store's key that has the same name as `key`, but in database `number`."""
    _, name = split(key)
    return PREFIXES[number] + name
