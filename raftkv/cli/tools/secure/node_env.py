"""Reads and edits a node's environment file, in the syntax that systemd and the shell share."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from contextlib import suppress


def parse(text: str) -> dict[str, str]:
    """Return the variables of raftkv that have a value. The `Environment=` lines of a unit are understood too."""
    found: dict[str, str] = {}
    for line in re.findall(r"(?m)^[ \t]*(?:Environment=|export )?([^#;\s].*)", text):
        with suppress(ValueError):  # an open quote
            found |= dict(word.partition("=")[::2] for word in shlex.split(line, comments=True))
    return {name: value for name, value in found.items() if name.startswith("RAFTKV_") and value}


def edited(text: str, values: Mapping[str, str]) -> str:
    """Set each variable on its last line, or else in place of its commented example, or else at the end."""
    for name, value in values.items():
        line = f"{name}={shlex.quote(value)}"
        places = [*re.finditer(rf"(?m)^#{name}=.*", text), *re.finditer(rf"(?m)^[ \t]*(export )?{name}=.*", text)]
        if places:
            text = text[: places[-1].start()] + line + text[places[-1].end() :]
        else:
            text = text.removesuffix("\n") + f"\n{line}\n"
    return text
