"""Parses a script's optional shebang line, `#!lua flags=...`."""

from __future__ import annotations

from typing import Final

from raftkv.redis.wire.parser import split_words
from raftkv.redis.wire.replies import Refusal

FLAGS: Final = frozenset({b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"})


def split(source: bytes) -> tuple[frozenset[bytes], bytes]:
    """Return the script's flags and its Lua code, whose lines keep their numbers. Raise Refusal for a bad shebang."""
    if not source.startswith(b"#!"):
        return frozenset(), source
    line, newline, body = source.partition(b"\n")
    if not newline or b"\0" in line:
        raise Refusal("ERR Invalid script shebang")
    words = split_words(line)
    if not words:
        raise Refusal("ERR Invalid engine in script shebang")
    if words[0] != b"#!lua":
        raise _refusal("Unexpected engine in script shebang", words[0])
    flags = set()
    for option in words[1:]:
        if not option.startswith(b"flags="):
            raise _refusal("Unknown lua shebang option", option)
        listed = option.removeprefix(b"flags=")
        for flag in listed.split(b",") if listed else ():
            if flag not in FLAGS:
                raise _refusal("Unexpected flag in script shebang", flag)
            flags.add(flag)
    return frozenset(flags), newline + body


def _refusal(problem: str, word: bytes) -> Refusal:
    return Refusal(f"ERR {problem}: {word.decode('utf-8', 'surrogateescape')}")
