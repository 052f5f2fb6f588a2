"""The recorded data directories of every release can be salvaged."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.compatibility.data import KILLED, RECORDINGS, unpack
from tests.salvage.on_disk import pairs_in, salvage


@pytest.mark.long
@pytest.mark.parametrize("name", RECORDINGS)
def test_salvage_finds_every_key(name: str, tmp_path: Path) -> None:
    data, backup = tmp_path / "data", tmp_path / "backup"
    expected = unpack(name, data)
    pairs = {key.encode("latin-1"): value.encode("latin-1") for key, value, _ in expected["pairs"]}
    if name in KILLED:
        pairs |= {key.encode(): b"after" for key in expected["committed"]}
    else:
        pairs[b"expires:soon"] = b"x"  # its time does not pass while the cluster is stopped
    for directory in [*data.glob("*-2"), *data.glob("backup")]:  # a majority is enough
        shutil.rmtree(directory)
    report = salvage(data, to=backup)
    assert report["problems"] == [] and report["complete"]
    found = pairs_in(backup)
    collections = {command.split()[1].encode() for command, _ in expected.get("redis", ()) if ":" in command}
    assert found.keys() == pairs.keys() | collections
    assert {key: found[key] for key in pairs} == pairs
