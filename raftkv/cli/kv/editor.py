"""Opens a value in the user's editor, as git opens a commit message.

The value is written unchanged to a temporary file that only its owner can read, so binary data is preserved. Its
directory is removed afterwards, with the editor's undo, swap and backup files, which hold the value too.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import signal
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from raftkv.cli.exit_codes import ExitCode, LocalFailure
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.output.printers import note

POLL_S = 0.05
_KEYBOARD_SIGNALS = (signal.SIGINT, signal.SIGQUIT)
_EXTENSION = re.compile(rb"\.[A-Za-z0-9]{1,12}\Z")
"""The only part of a key that reaches a file name, so that the editor can choose its highlighting."""


def find_editor(environment: Mapping[str, str]) -> str:
    """Return the command in `$VISUAL` or `$EDITOR`, or else an editor that is installed. Raises LocalFailure."""
    for name in ("VISUAL", "EDITOR"):
        if command := environment.get(name, "").strip():
            return command
    if not os.isatty(2):
        raise LocalFailure("there is no terminal for the default editor: set EDITOR")
    for name in ("sensible-editor", "nano", "vi"):
        if shutil.which(name):
            return name
    raise LocalFailure("no editor found: set EDITOR")


async def edit(key: bytes, value: bytes, editor: str, *, may_read_stdin: bool) -> bytes:
    """Open `value` in the editor, and return what the user has saved. Raises LocalFailure if the editor fails.

    Most editors add a newline to a text that has none, so that newline is removed.
    """
    with _writing():
        directory = tempfile.TemporaryDirectory(prefix="raftkv-", ignore_cleanup_errors=True)
    with directory:
        path = _new_file(key, value, directory.name)
        status = await _run(editor, path, may_read_stdin)
        edited = value if status and not path.exists() else _read(path)
    if status:
        if edited != value:
            keep(key, edited)
        how = f"exited with status {status}" if status > 0 else f"was ended by signal {-status}"
        is_interrupted = status in (-signal.SIGINT, 128 + signal.SIGINT)
        code = ExitCode.INTERRUPTED if is_interrupted else ExitCode.REFUSED
        raise LocalFailure(f"{editor} {how}: nothing was changed", code)
    newline = b"\r\n" if b"\r\n" in value and edited.endswith(b"\r\n") and not value.endswith(b"\r") else b"\n"
    return edited if value.endswith(b"\n") or edited.endswith(2 * newline) else edited.removesuffix(newline)


def keep(key: bytes, value: bytes) -> None:
    """Save an edited value that could not be stored, and tell the user where."""
    note(f"your edited value of {show_word(key)} was saved to {_new_file(key, value)}")


async def _run(editor: str, path: Path, may_read_stdin: bool) -> int:
    """Run the editor, and return its exit status, or minus the signal that ended it.

    Ctrl-C and Ctrl-\\ are left to the editor. It stays in this process group, so Ctrl-Z stops both programs.
    """
    is_name = re.fullmatch(r"[\w./+-]+", editor) or shutil.which(editor)
    command = [editor, str(path)] if is_name else ["/bin/sh", "-c", f'trap : INT QUIT; {editor} "$@"', "sh", str(path)]
    # Standard output carries only data, and a script's standard input has its remaining commands.
    redirections: list[tuple[object, ...]] = [] if os.isatty(1) else [(os.POSIX_SPAWN_DUP2, 2, 1)]
    if not may_read_stdin and not os.isatty(0):
        redirections.append((os.POSIX_SPAWN_OPEN, 0, os.ttyname(2) if os.isatty(2) else os.devnull, os.O_RDWR, 0))
    handlers = {number: signal.signal(number, signal.SIG_IGN) for number in _KEYBOARD_SIGNALS}
    try:
        defaults = (*_KEYBOARD_SIGNALS, signal.SIGPIPE)
        pid = os.posix_spawnp(  # noqa: ASYNC221 - asyncio can't restore the ignored signals in the child
            command[0], command, os.environ, file_actions=redirections, setsigdef=defaults
        )
        while (ended := os.waitpid(pid, os.WNOHANG))[0] != pid:  # noqa: ASYNC110, ASYNC222
            await asyncio.sleep(POLL_S)
    except OSError as error:
        raise LocalFailure(f"can't run {editor}: {error.strerror}; set EDITOR to another editor") from None
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
    return os.waitstatus_to_exitcode(ended[1])


def _new_file(key: bytes, value: bytes, directory: str | None = None) -> Path:
    """Write `value` to a new file that only its owner can read."""
    extension = _EXTENSION.search(key)
    with _writing():
        descriptor, name = tempfile.mkstemp(extension[0].decode() if extension else ".txt", "raftkv-", directory)
        with os.fdopen(descriptor, "wb") as file:
            file.write(value)
    return Path(name)


@contextmanager
def _writing() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise LocalFailure(f"can't write a temporary file: {error.strerror}; set TMPDIR to another directory") from None


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise LocalFailure(f"can't read the edited file {path}: {error.strerror}") from None
