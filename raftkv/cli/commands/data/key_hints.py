"""Hints on standard error for a key or prefix that matched nothing, and was probably not meant literally."""

from __future__ import annotations

import re

from raftkv.cli.output.forms import printable
from raftkv.cli.output.printers import note
from raftkv.cli.words import show_word

_ESCAPE = re.compile(rb"\\x(?:[0189a-f][0-9a-f]|7f)")
"""The escapes in Scan's plain output. `quick.py` must leave every key that may get a hint to the general path."""


def unescape_plain(key: bytes) -> bytes:
    """Undo the escapes of Scan's plain output. The result is wrong for a key whose own text looks like one."""
    return _ESCAPE.sub(lambda escape: bytes.fromhex(escape[0][2:].decode()), key)


def hint_at_absent_key(program: str, key: bytes) -> None:
    """Print a hint if `key` looks escaped, or like a glob pattern."""
    hint_at_escapes(program, key)
    if key.endswith(b"*"):
        advice = "Scan and `Delete --prefix` take a prefix, without the *"
        note(f"{program}: {show_word(key)} is a literal key, not a glob pattern; {advice}")


def hint_at_escapes(program: str, key: bytes) -> None:
    """Print a hint if `key` seems to come from Scan's plain output."""
    if _ESCAPE.search(key):
        advice = "`scan --keys --null` prints exact keys, for `xargs -0`"
        note(f"{program}: no key matches {printable(key)}, which looks escaped but is taken literally; {advice}")
