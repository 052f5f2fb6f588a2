"""The page of limits is what is generated, and what it says of refusals is what the source says."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import pytest

import raftkv
from scripts.limits_page import NO_ERROR, SECTIONS, Limit, number, page

SOURCE = Path(raftkv.__file__).parent
ROOT = SOURCE.parent
LIMITS = [limit for limits in SECTIONS.values() for limit in limits]


def test_the_page_is_what_is_generated() -> None:
    command = "python scripts/limits_page.py > docs/reference/limits.md"
    assert (ROOT / "docs/reference/limits.md").read_text(encoding="utf-8") == page(), f"run `{command}`"


@cache
def sources() -> list[str]:
    """The modules, with adjacent string literals joined."""
    return [re.sub(r'"\s+f?"', "", path.read_text(encoding="utf-8")) for path in SOURCE.rglob("*.py")]


@pytest.mark.parametrize("limit", LIMITS, ids=lambda limit: limit.constant)
def test_something_says_the_refusal(limit: Limit) -> None:
    assert number(limit) > 0
    if limit.refusal.startswith(NO_ERROR):
        return
    words = limit.refusal.removeprefix("*busy:* ")
    if words.endswith(" is larger than"):
        words = f'"{words.removesuffix(" is larger than")}"'
    assert any(words in text for text in sources()), words
