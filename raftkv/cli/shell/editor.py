"""Opens a value in the user's editor, for `\\e KEY`.

The value is written unchanged to a temporary file that only its owner can read, so binary data is preserved.
"""

from __future__ import annotations

import asyncio
import os
import shlex
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.output.printers import note


def find_editor(environment: Mapping[str, str]) -> list[str]:
    """Return the command in `$VISUAL` or `$EDITOR`, or else an editor that is installed. Raises LocalFailure."""
    for name in ("VISUAL", "EDITOR"):
        if environment.get(name):
            try:
                return shlex.split(environment[name])
            except ValueError as error:
                raise LocalFailure(f"can't parse {name}: {error}") from None
    for name in ("sensible-editor", "nano", "vi"):
        if shutil.which(name):
            return [name]
    raise LocalFailure("no editor found: set EDITOR")


async def edit(value: bytes, editor: list[str]) -> bytes:
    """Open `value` in the editor, and return what the user has saved.

    Most editors add a line end to a text without one: it is taken off again. Raises LocalFailure if the editor can't be
    run, or says by its exit status that it failed.
    """
    with _file_with(value) as path:
        try:
            process = await asyncio.create_subprocess_exec(*editor, str(path))
        except OSError as error:
            raise LocalFailure(f"can't run {editor[0]}: {error.strerror}; set EDITOR to another editor") from None
        status = await process.wait()
        if status != 0:
            raise LocalFailure(f"{editor[0]} exited with status {status}: nothing was changed")
        edited = _read(path)
    if edited.endswith(b"\n") and not value.endswith(b"\n") and not edited.endswith(b"\n\n"):
        return edited[:-1]
    return edited


@contextmanager
def kept_unless_stored(value: bytes) -> Iterator[None]:
    """If the block fails, save `value` to a file and name that in a note: nothing that a user wrote is lost."""
    try:
        yield
    except BaseException:
        note(f"your edited value was saved to {_new_file(value)}")
        raise


@contextmanager
def _file_with(value: bytes) -> Iterator[Path]:
    """Write `value` to a new file, and yield its path. The file is removed after the block."""
    path = _new_file(value)
    try:
        yield path
    finally:
        path.unlink(missing_ok=True)


def _new_file(value: bytes) -> Path:
    """Write `value` to a new file that only its owner can read."""
    descriptor, name = tempfile.mkstemp(prefix="raftkv-", suffix=".txt")
    with os.fdopen(descriptor, "wb") as file:
        file.write(value)
    return Path(name)


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise LocalFailure(f"can't read the edited file {path}: {error.strerror}") from None
