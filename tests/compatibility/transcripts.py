"""The command scripts in clients/, and the comparison of their output between releases."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

CLIENTS = Path(__file__).parent / "clients"
COLLECTIONS = ("HSET c:h f v", "RPUSH c:l a b", "SADD c:s m", "ZADD c:z 1.5 m", "XADD c:x 1-1 f v")
"""Those that kv.txt shows."""


def in_all_forms(name: str) -> bytes:
    lines = (CLIENTS / name).read_text().splitlines()
    return "".join(f"{line} -o {form}\n" for form in ("plain", "json") for line in lines).encode()


def is_same(expected: str, found: str) -> bool:
    return expected == found or (expected[:1] == found[:1] == "{" and holds(json.loads(found), json.loads(expected)))


def holds(found: Any, expected: Any) -> bool:
    if isinstance(expected, dict) and isinstance(found, dict):
        return all(name in found and holds(found[name], value) for name, value in expected.items())
    if isinstance(expected, list) and isinstance(found, list):
        return len(found) == len(expected) and all(map(holds, found, expected))
    return bool(found == expected)
