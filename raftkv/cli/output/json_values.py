"""Indents and colours values that are JSON, for a terminal.

It works on the value's tokens, because decoding would alter numbers, escapes and duplicate member names.
"""

from __future__ import annotations

import json
import re

DEPTH_MAX = 32
"""A deeper value is shown as it is, because its indentation could be a thousand times its size."""
_STRING = r'"[^"\\]*(?:\\.[^"\\]*)*"'
_SCALAR = r'[^\s"\[\]{},:]+'
_TOKEN = re.compile(rf"{_STRING}|\[\s*\]|\{{\s*\}}|{_SCALAR}|\S")
_COLOURED = re.compile(rf"({_STRING})(:)?|{_SCALAR}")
_BLUE, _GREEN, _CYAN = 34, 32, 36


def indented(value: bytes) -> list[str] | None:
    """Return the lines of a JSON object or array; None for any other value."""
    if value.lstrip()[:1] not in (b"{", b"["):
        return None
    try:
        text = value.decode()
        json.loads(text, parse_int=str, parse_float=str)
    except (ValueError, RecursionError):
        return None
    lines, depth = [""], 0
    for token in _TOKEN.findall(text):
        if token in ("}", "]"):
            depth -= 1
            lines.append("  " * depth + token)
        elif token in ("{", "[", ","):
            depth += token != ","
            if depth > DEPTH_MAX:
                return None
            lines[-1] += token
            lines.append("  " * depth)
        else:
            lines[-1] += ": " if token == ":" else token[0] + token[-1] if token[0] in "[{" else token
    return lines


def coloured(line: str) -> str:
    """Colour the member names, strings and other scalars in one of the `indented` lines."""

    def paint(token: re.Match[str]) -> str:
        colour = _BLUE if token[2] else _GREEN if token[1] else _CYAN
        return f"\x1b[{colour}m{token[1] or token[0]}\x1b[0m{token[2] or ''}"

    return _COLOURED.sub(paint, line)
