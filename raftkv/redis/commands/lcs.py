"""LCS: the longest common subsequence of two strings. It may take a second, so it runs in a worker process.

Each row of the dynamic programming table is one integer, with a zero bit where the length grows (Crochemore,
Iliopoulos, Pinzon, Reid, "A fast and practical bit-vector algorithm for the longest common subsequence problem", 2001).
"""

from __future__ import annotations

from typing import Any

from raftkv.machines.collections.operations import STRING
from raftkv.redis.commands.strings import integer
from raftkv.redis.execution.view import View
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import SYNTAX, Refusal

CELLS_MAX = 128 * 1024 * 1024
"""How large the product of both lengths may be, as in Redis."""


def lcs(view: View, args: Request) -> Any:
    if any(view.has(key) and view.kind(key) != STRING for key in args[1:3]):
        raise Refusal("ERR The specified keys must contain string values")
    one, other = view.get(args[1]) or b"", view.get(args[2]) or b""
    flags, length_min = _options(args)
    if (len(one) + 1) * (len(other) + 1) > CELLS_MAX:
        raise Refusal(f"ERR the strings are too long for LCS: the product of their lengths is above {CELLS_MAX}")
    matches = _matches(one, other)
    common = b"".join(one[at : at + length] for at, _, length in reversed(matches))
    if b"IDX" not in flags:
        return len(common) if b"LEN" in flags else common
    listed = [
        [[at, at + length - 1], [other_at, other_at + length - 1], *([length] if b"WITHMATCHLEN" in flags else [])]
        for at, other_at, length in matches
        if length >= length_min
    ]
    return {b"matches": listed, b"len": len(common)}


def _options(args: Request) -> tuple[set[bytes], int]:
    flags: set[bytes] = set()
    length_min = 0
    rest = iter(args[3:])
    for word in rest:
        if word.upper() in (b"IDX", b"LEN", b"WITHMATCHLEN"):
            flags.add(word.upper())
        elif word.upper() == b"MINMATCHLEN" and (number := next(rest, None)) is not None:
            length_min = integer(number)
        else:
            raise Refusal(SYNTAX)
    if flags >= {b"IDX", b"LEN"}:
        raise Refusal("ERR If you want both the length and indexes, please just use IDX.")
    return flags, length_min


def _matches(one: bytes, other: bytes) -> list[tuple[int, int, int]]:
    """Return the stretches of the subsequence that Redis picks, the last first: (start in each string, length)."""
    if not one or not other:
        return []
    places = {byte: int(other[::-1].translate(b"0" * byte + b"1" + b"0" * (255 - byte)), 2) for byte in set(one)}
    row = ones = (1 << len(other)) - 1
    rows = []
    for byte in one:
        hits = row & places[byte]
        row = ((row + hits) | (row - hits)) & ones
        rows.append(row.to_bytes((len(other) + 7) // 8, "little"))
    matches: list[tuple[int, int, int]] = []
    at, other_at = len(one) - 1, len(other) - 1
    while at >= 0 and other_at >= 0:
        if one[at] == other[other_at]:
            goes_on = bool(matches) and matches[-1][:2] == (at + 1, other_at + 1)
            matches.append((at, other_at, matches.pop()[2] + 1 if goes_on else 1))
            at, other_at = at - 1, other_at - 1
        elif rows[at][other_at // 8] >> other_at % 8 & 1:
            other_at -= 1
        else:
            at -= 1
    return matches
