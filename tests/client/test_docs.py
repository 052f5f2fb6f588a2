"""docs/using/python.md lists exactly the public names."""

from __future__ import annotations

import re
from pathlib import Path

import raftkv

PAGE = (Path(__file__).parents[2] / "docs/using/python.md").read_text(encoding="utf-8")
TABLE = PAGE.partition("## Public API")[2]
NAMED = {name for names in re.findall(r"^\| (`.*?) \|", TABLE, re.MULTILINE) for name in re.findall(r"`(\w+)`", names)}


def test_the_page_lists_exactly_the_public_names() -> None:
    errors = {name for name in raftkv.__all__ if getattr(raftkv, name) in subclasses(raftkv.RaftKVError)}
    assert {*raftkv.__all__, "testing", "__version__"} - errors == NAMED


def subclasses(root: type) -> list[type]:
    return [found for child in root.__subclasses__() for found in (child, *subclasses(child))]
