"""Hints on standard error for a key or prefix that matched nothing, and was probably not meant literally."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from raftkv.cli.interpreter.words import show_word
from raftkv.cli.output.forms import printable
from raftkv.cli.output.printers import note

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session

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
    if looks_escaped(key):
        note(f"{program}: {about_escapes(key)}")


def looks_escaped(key: bytes) -> bool:
    return _ESCAPE.search(key) is not None


def about_escapes(key: bytes) -> str:
    advice = "`scan --keys --null` prints exact keys, for `xargs -0`"
    return f"no key matches {printable(key)}, which looks escaped but is taken literally; {advice}"


def hint_if_absent(session: Session, key: bytes, existed: bool) -> bool:
    if not existed:
        hint_at_absent_key(session.settings.program, key)
    return existed


def hint_at_glob(session: Session, prefix: bytes, *, suggest: bool = True) -> None:
    """Explain on standard error why `prefix` matched no key, if it looks like a glob pattern or escaped.

    Delete must not `suggest` the part before the wildcard: it may match more keys than the pattern was meant to.
    """
    hint_at_escapes(session.settings.program, prefix)
    wildcard = re.search(rb"[*?\[]", prefix)
    if wildcard is None:
        return
    stem = prefix[: wildcard.start()]
    advice = f"; try {show_word(stem)}" if stem else "; omit it to match all keys"
    hint = f"{show_word(prefix)} is a literal prefix, not a glob pattern{advice if suggest else ''}"
    note(f"{session.settings.program}: {hint}")
