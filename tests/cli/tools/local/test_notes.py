"""The file beside `cluster.json`, and what `raftkv local up` does with it."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv import __version__
from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.tools.local import cluster as local_cluster
from raftkv.cli.tools.local.notes import is_older, load, save


def start(data_dir: Path, *, is_new: bool = False) -> list[str]:
    """What is said when this release starts processes there."""
    said: list[str] = []
    local_cluster._note_release(data_dir, is_new, said.append)
    return said


def test_the_release_that_starts_a_cluster_is_remembered_with_all_else(tmp_path: Path) -> None:
    assert load(tmp_path) == {}
    assert start(tmp_path) == []
    assert load(tmp_path) == {"release": __version__}
    save(tmp_path, {"later": [1], "release": "0.0.1"})
    assert start(tmp_path) == []
    assert load(tmp_path) == {"later": [1], "release": __version__}


def test_an_older_release_says_so_once(tmp_path: Path) -> None:
    save(tmp_path, {"release": "99.0.0"})
    said = start(tmp_path)
    assert len(said) == 1 and "99.0.0 last started this cluster" in said[0]
    assert start(tmp_path) == []


def test_a_new_cluster_takes_no_notes_of_one_that_is_gone(tmp_path: Path) -> None:
    save(tmp_path, {"release": "99.0.0", "later": True})
    assert start(tmp_path, is_new=True) == []
    assert load(tmp_path) == {"release": __version__}


@pytest.mark.parametrize(
    ("release", "other", "older"),
    [
        ("0.2.0", "0.10.0", True),
        ("0.10.0", "0.2.0", False),
        ("0.2.0", "0.2.0", False),
        ("0.2.0", None, False),
        ("0.2.0", "new", False),
        ("new", "0.2.0", False),
    ],
)
def test_releases_are_compared_by_their_numbers(release: str, other: object, older: bool) -> None:
    assert is_older(release, other) is older


@pytest.mark.parametrize("data", [b"", b"\n", b"\r\n", b"\xef\xbb\xbf", b"\xef\xbb\xbf\r\n", b"{}"])
def test_an_empty_file_has_no_notes(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "cluster-notes.json").write_bytes(data)
    assert load(tmp_path) == {}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_that_an_editor_saved_again_is_read(tmp_path: Path, encoding: str) -> None:
    text = '\r\n{\r\n\t"release": "0.2.0", "name": "Zoë"\r\n}\r\n\r\n'
    (tmp_path / "cluster-notes.json").write_bytes(text.encode(encoding))
    assert load(tmp_path) == {"release": "0.2.0", "name": "Zoë"}


@pytest.mark.parametrize("data", [b"{", b"[]", b"0.2.0", b'{"name": "Zo\xeb"}', b"\0" * 40])
def test_a_file_that_is_something_else_is_one_clear_line_and_stays(tmp_path: Path, data: bytes) -> None:
    path = tmp_path / "cluster-notes.json"
    path.write_bytes(data)
    with pytest.raises(LocalFailure, match=r"cluster-notes\.json can't be read: .*; correct it, or remove it$"):
        start(tmp_path)
    assert path.read_bytes() == data
