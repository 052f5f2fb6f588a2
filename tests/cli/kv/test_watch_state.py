"""The file of `Watch --state`."""

import os
import re

import pytest

from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.kv.watch_state import StateFile
from raftkv.client.watch.cursors import Cursor, Scope, encode_token

OLD, NEW = (encode_token(Scope(b"cluster", 1), {1: Cursor(position, 1, 1)}) for position in (1, 2))


@pytest.fixture
def path(tmp_path):
    return tmp_path / "state"


def save(path, token=NEW):
    """Save a token, and return the previous one."""
    with StateFile(str(path)) as state:
        before = state.token
        state.save(token)
    return before


def test_a_missing_file_is_created_and_keeps_its_mode_when_replaced(path):
    assert save(path, OLD) is None
    path.chmod(0o600)
    assert save(path) == OLD
    assert (path.read_text("ascii"), path.stat().st_mode & 0o777) == (NEW + "\n", 0o600)
    assert list(path.parent.iterdir()) == [path]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("layout", ["{}", "{}\r\n", "\n {} \r"])
def test_a_file_saved_by_an_editor_is_accepted(path, encoding, layout):
    path.write_bytes(layout.format(OLD).encode(encoding))
    assert save(path) == OLD


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b"", "is empty"),
        (b"\0" * 70, "is empty"),
        (b"port = 1\n", "does not contain a watch token"),
        (b"\x89PNG\xff", "does not contain a watch token"),
        (OLD[:-3].encode(), "has a damaged token"),
        (f"{OLD}\nmy notes é".encode(), "has a damaged token, or other text after it"),
    ],
)
def test_other_content_is_left_alone(path, content, problem):
    path.write_bytes(content)
    with pytest.raises(LocalFailure, match=re.escape(f"state file {path} {problem}")):
        save(path)
    assert path.read_bytes() == content


def test_unusable_paths_are_reported(path, tmp_path):
    os.mkfifo(path)
    (tmp_path / "loop").symlink_to("loop")
    for name, problem in {
        tmp_path: "is a directory",
        f"{tmp_path}/new/": "is a directory",
        path: "is not a regular file",
        tmp_path / "new" / "state": "can't be written: No such file or directory; create the directory",
        tmp_path / "loop": "can't be opened: Too many levels of symbolic links",
    }.items():
        with pytest.raises(LocalFailure, match=problem):
            save(name)


def test_a_symbolic_link_is_preserved(path, tmp_path):
    path.symlink_to("target")
    assert (save(path, OLD), save(path)) == (None, OLD)
    assert path.is_symlink()
    assert (tmp_path / "target").read_text("ascii") == NEW + "\n"


def test_two_watchers_cannot_share_a_file(path):
    with StateFile(str(path)) as first, StateFile(str(path)) as simultaneous:
        first.save(NEW)
        with pytest.raises(LocalFailure, match="was written by another watcher"):
            simultaneous.save(NEW)
        first.save(OLD)
        with pytest.raises(LocalFailure, match="is in use by another watcher"):
            save(path)
    assert save(path) == OLD


def test_a_deleted_file_is_recreated_but_an_edited_one_is_kept(path):
    with StateFile(str(path)) as state:
        state.save(OLD)
        path.unlink()
        state.save(NEW)
        assert path.read_text("ascii") == NEW + "\n"
        path.write_bytes(b"notes")
        with pytest.raises(LocalFailure, match="was written by another watcher or program"):
            state.save(OLD)
    assert (path.read_bytes(), list(path.parent.iterdir())) == (b"notes", [path])
