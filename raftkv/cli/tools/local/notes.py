"""A second state file for `raftkv local`, because no field can be added to `cluster.json`.

Unknown fields were written by a later release, and are preserved when the file is updated.
"""

from __future__ import annotations

import codecs
import json
import re
from pathlib import Path
from typing import Any

from raftkv.cli.tools.local.state import write_json

NOTES_FILE = "cluster-notes.json"
RELEASE = "release"
"""The key of the release that last started a process of the cluster, such as "0.6.0"."""
JOINING = "joining"
"""The key of the gids of groups that were added to a running cluster, until they have joined it."""


def load(data_dir: Path) -> dict[str, Any]:
    """Read the notes in `data_dir`; empty if there is no file. Raises OSError, or ValueError if the file is damaged."""
    path = data_dir / NOTES_FILE
    try:
        data = path.read_bytes().removeprefix(codecs.BOM_UTF8)
    except FileNotFoundError:
        return {}
    try:
        notes = json.loads(data) if data.strip() else {}
        if not isinstance(notes, dict):
            raise ValueError("it isn't a JSON object")
    except ValueError as error:
        raise ValueError(f"{path} can't be read: {error}; correct it, or remove it") from None
    return notes


def save(data_dir: Path, notes: dict[str, Any]) -> None:
    """Replace the notes file atomically."""
    write_json(data_dir / NOTES_FILE, notes)


def is_older(release: object, other: object) -> bool:
    """Return whether `release` has a lower number than `other`; False if one of them isn't the number of a release."""
    return () < _numbers(release) < _numbers(other)


def _numbers(release: object) -> tuple[int, ...]:
    found = re.match(r"(\d+)\.(\d+)\.(\d+)", str(release))
    return tuple(int(number) for number in found.groups()) if found else ()
