"""Import from a directory and Export to one, with an in-memory client."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from raftkv.cli.exit_codes import ExitCode
from raftkv.cli.files import directories
from raftkv.cli.files.records import Unreadable
from raftkv.protocol.errors import Busy
from raftkv.protocol.limits import VALUE_BYTES_MAX
from tests.cli.fakes import Shell
from tests.cli.kv.transfer_rig import filled, run, stored

Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def make(files: dict[str, bytes | str]) -> None:
    """Create files below conf/. A str is the target of a symbolic link."""
    for name, content in files.items():
        path = Path("conf", name)
        path.parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, str):
            path.symlink_to(content)
        else:
            path.write_bytes(content)


def imported(*options: str, code: ExitCode = ExitCode.DONE) -> dict[bytes, bytes]:
    shell = Shell()
    assert run(shell, "import", "conf", *options) == code
    return stored(shell)


def test_paths_are_keys_and_git_is_skipped(capsys: Capture) -> None:
    make({"a": b"\xef\xbb\xbf1\r\n", "d/.env": b"", ".git/HEAD": b"x", "d/.git": b"gitdir: x", ".gitignore": b"i"})
    assert imported("--prefix", "p/", "--hidden", "include") == {
        b"p/a": b"\xef\xbb\xbf1\r\n",
        b"p/d/.env": b"",
        b"p/.gitignore": b"i",
    }
    assert "a directory of 3 files, with their paths as keys; skipped .git" in capsys.readouterr().err


@pytest.mark.parametrize("name", [".env", "d/.env", ".secrets/key", "..data"])
def test_a_hidden_entry_needs_an_option(name: str, capsys: Capture) -> None:
    make({"a": b"1", name: b"secret"})
    assert imported(code=ExitCode.USAGE) == {}
    assert "--hidden skip or --hidden include" in capsys.readouterr().err
    assert imported("--hidden", "skip") == {b"a": b"1"}
    assert imported("--hidden", "include") == {b"a": b"1", name.encode(): b"secret"}


@pytest.mark.parametrize("target", [".env", ".secrets", ".secrets/key"])
def test_a_link_does_not_publish_a_skipped_entry(target: str, capsys: Capture) -> None:
    make({".env": b"secret", ".secrets/key": b"secret", "z": target})
    assert imported("--hidden", "skip", code=ExitCode.USAGE) == {}
    assert f"a symbolic link leads to the hidden {target}" in capsys.readouterr().err


def test_a_key_of_a_kubernetes_volume_may_begin_with_a_dot() -> None:
    make({"..2027_01/.a": b"1", "..data": "..2027_01", ".a": "..data/.a"})
    assert (imported(), imported("--hidden", "skip")) == ({b".a": b"1"}, {})


def test_links_within_the_directory_are_followed() -> None:
    make({"v2/a": b"1", "current": "v2", "b": "current/a"})
    assert imported() == {b"v2/a": b"1", b"current/a": b"1", b"b": b"1"}


def test_a_kubernetes_volume_gives_each_key_once() -> None:
    make({"..2027_01/a": b"1", "..2027_01/d/b": b"2", "..data": "..2027_01", "a": "..data/a", "d": "..data/d"})
    assert imported() == {b"a": b"1", b"d/b": b"2"}


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"z": "nothing"}, "z: the symbolic link is dangling or loops"),
        ({"y": "z", "z": "y"}, "y: the symbolic link is dangling or loops"),
        ({"z/up": ".."}, "z/up: the symbolic link loops"),
        ({"y/l": "../z", "z/l": "../y"}, "y/l/l: the symbolic link loops"),
        ({"../conf-secret": b"s", "z": "../conf-secret"}, "z: the symbolic link leads out"),
        ({".git/config": b"s", "z": ".git/config"}, "z: the symbolic link leads out"),
        ({"z": b"x" * (VALUE_BYTES_MAX + 1)}, "key z: the file is larger than 1,048,576 bytes (it has 1,048,577)"),
        ({"z/" * 70 + "z": b""}, "nested more than 64 levels"),
        (
            {"d30/f": b"", **{f"d{n}/{name}": f"../d{n + 1}" for n in range(30) for name in "xy"}},
            "more than 200 entries",
        ),
    ],
)
def test_a_refused_directory_stores_nothing(
    files: dict[str, bytes | str], message: str, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(directories, "LINKED_ENTRIES_MAX", 200)
    make({"a": b"1", **files})
    assert imported(code=ExitCode.USAGE) == {}
    assert message in capsys.readouterr().err


def test_a_named_pipe_is_refused_without_waiting(capsys: Capture) -> None:
    make({"a": b"1"})
    os.mkfifo("conf/pipe")
    assert imported(code=ExitCode.USAGE) == {}
    assert "pipe: a named pipe, socket or device" in capsys.readouterr().err


@pytest.mark.parametrize(("function", "name"), [("open", "d/b"), ("scandir", "d")])
def test_an_unreadable_entry_is_named(
    function: str, name: str, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    make({"a": b"1", "d/b": b"2"})
    real: Callable[..., object] = getattr(os, function)

    def denying(path: bytes, *arguments: int) -> object:  # file modes don't stop root
        if os.fsdecode(path).endswith(f"conf/{name}"):
            raise PermissionError(13, "Permission denied")
        return real(path, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(os, function, denying)
        assert imported(code=ExitCode.USAGE) == {}
    assert f"{name}: can't read it: Permission denied" in capsys.readouterr().err


def test_a_link_that_appears_after_the_listing_is_not_followed() -> None:
    make({"d/a": b"1", "../elsewhere/a": b"secret"})
    directory = directories.Directory(b"conf")
    asyncio.run(directory.open())
    Path("conf/d").rename("old")
    make({"d": "../elsewhere"})
    with pytest.raises(Unreadable, match="d/a: the file was replaced"):
        asyncio.run(directory.more())


def test_a_failed_write_names_the_key_and_no_line(capsys: Capture) -> None:
    make({"a": b"1", "d/b": b"2"})
    shell = Shell()
    shell.fakes.kv_client.errors = {b"d/b": Busy("queue")}
    assert run(shell, "import", "conf") == ExitCode.REFUSED
    error = capsys.readouterr().err.splitlines()[-1]
    assert "Import conf: key d/b: the server is busy" in error
    assert error.endswith("it is safe to run the same command again")


@pytest.mark.parametrize("options", [("--format", "yaml"), ("--from-line", "2"), ("--encoding", "raw")])
def test_options_for_files_are_refused(options: tuple[str, str]) -> None:
    make({"a": b"1"})
    assert imported(*options, code=ExitCode.USAGE) == {}


def test_an_exported_directory_imports_as_the_same_pairs() -> None:
    names = [b"a-b", b"a/b", b"a/c/d", b"a/e", b"a0", b"b/c/d", b"..data", b"-x \n\\", "é".encode()]
    pairs = {b"app/" + name: name + b"\0\xff" for name in names}
    make({".git/HEAD": b"x"})
    assert run(filled({**pairs, b"other": b""}), "export", "app/", "--directory", "conf") is ExitCode.DONE
    assert imported("--prefix", "app/", "--hidden", "include") == pairs
    assert Path("conf/.git/HEAD").read_bytes() == b"x"


@pytest.mark.parametrize(
    "name", [b"", b"../x", b"/x", b"b//c", b"b/", b"b/./c", b"b\0", b".git/config", b"b/.GIT", b"a/b", b"n" * 300]
)
def test_a_key_that_is_not_a_safe_path_leaves_nothing(name: bytes, tmp_path: Path, capsys: Capture) -> None:
    assert run(filled({b"p/a": b"1", b"p/" + name: b"2"}), "export", "p/", "--directory", "conf") == ExitCode.REFUSED
    assert "nothing was written" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_export_refuses_a_directory_that_is_not_empty(capsys: Capture) -> None:
    make({"a": b"mine"})
    assert run(filled({b"a": b"1"}), "export", "--directory", "conf") == ExitCode.REFUSED
    assert "it is not empty" in capsys.readouterr().err
    assert imported() == {b"a": b"mine"}


def test_a_prefix_without_its_slash_gets_a_hint(capsys: Capture) -> None:
    assert run(filled({b"app/a": b"1"}), "export", "app", "--directory", "conf") == ExitCode.REFUSED
    assert "end PREFIX with /" in capsys.readouterr().err
