"""Rewords the output of Status and Upgrade for a terminal. Piped output keeps the words that scripts depend on."""

from __future__ import annotations

import re
from collections.abc import Iterable

from raftkv.cli.output.forms import Paragraph, Row


def without_jargon(text: str) -> str:
    """Reword text of piped output for a terminal: `level` becomes the manual's term."""
    return re.sub(r"(?<!\S)level(?= \d| waits)", "cluster version", text).replace("is at cluster v", "is at v")


def terminal_lines(lines: Iterable[str]) -> list[str]:
    return [line if isinstance(line, Row) else Paragraph(without_jargon(line)) for line in lines]
