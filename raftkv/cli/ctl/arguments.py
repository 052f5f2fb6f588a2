"""Parses the arguments of Join, Leave, Move, Plan, Query and Scale."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.command_table import parse_count
from raftkv.cli.interpreter.words import show_word
from raftkv.protocol.addresses import split_address

if TYPE_CHECKING:
    from collections.abc import Sequence

_INTEGER_MAX = (1 << 63) - 1


def parse_groups(words: Sequence[bytes]) -> dict[int, list[str]]:
    """Parse the groups of a Join, such as `1:h1:7001,h2:7001`, and return the addresses of each by gid.

    A gid alone has no addresses. Raises UsageError.
    """
    groups: dict[int, list[str]] = {}
    for word in words:
        gid, addresses = _parse_group(word)
        if gid in groups:
            raise UsageError(f"Join: group {gid} is listed twice")
        groups[gid] = addresses
    return groups


def parse_gids(words: Sequence[bytes]) -> list[int]:
    """Parse gids with spaces or commas between them, such as `1 2,3`. Raises UsageError."""
    gids = [parse_number("GID", part) for word in words for part in word.split(b",")]
    if len(set(gids)) != len(gids):
        raise UsageError("Leave: a group is listed twice")
    return gids


def _parse_group(word: bytes) -> tuple[int, list[str]]:
    """Parse one group of a Join, `GID:ADDR,ADDR,…`: return its gid and addresses. Raises UsageError."""
    gid_text, colon, rest = word.partition(b":")
    if word.isdigit():
        return parse_number("GID", word), []
    if not colon:
        raise UsageError(f"Join: {show_word(word)} is not GID:HOST:PORT,HOST:PORT,…")
    gid = parse_number("GID", gid_text)
    addresses = rest.decode("utf-8", "replace").split(",")
    for address in addresses:
        try:
            split_address(address)
        except ValueError as error:
            raise UsageError(f"Join: group {gid}: {error}") from None
    if len(set(addresses)) != len(addresses):
        raise UsageError(f"Join: group {gid} lists an address twice")
    return gid, addresses


def parse_number(name: str, word: bytes, least: int = -_INTEGER_MAX) -> int:
    """Parse a gid, shard number or configuration number. Raises UsageError, whose message begins with `name`.

    The controllers check whether it exists.
    """
    try:
        return parse_count(word.decode("utf-8", "replace"), least, _INTEGER_MAX)
    except ValueError as error:
        raise UsageError(f"{name}: {error}") from None
