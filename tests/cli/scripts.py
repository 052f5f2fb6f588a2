"""Runs a script of commands in this process."""

from __future__ import annotations

import asyncio
from pathlib import Path

from raftkv.cli.exit_codes import ExitCode
from raftkv.cli.interpreter.script import Script
from tests.cli.fakes import Shell


def make_script(shell: Shell, *, keep_going: bool = False, window: int = 1) -> Script:
    return Script(shell.session, shell.printer, shell.table, environment={}, keep_going=keep_going, window=window)


def run(
    shell: Shell, text: bytes, tmp_path: Path, *, keep_going: bool = False, window: int = 1
) -> tuple[ExitCode, bytes]:
    """Run a script from a file."""
    path = tmp_path / "script"
    path.write_bytes(text)
    with path.open("rb") as file:
        code = asyncio.run(make_script(shell, keep_going=keep_going, window=window).run(file.fileno()))
    return code, shell.out.getvalue()
