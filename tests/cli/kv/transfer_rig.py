"""Runs `raftkv-kv` commands that import or export files, against an SDK in memory."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

from raftkv.cli.exit_codes import ExitCode
from raftkv.cli.interpreter.oneshot import run_one
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.words import Word
from tests.cli.fakes import FakeValue, Shell


def run(shell: Shell, *words: str | Path) -> ExitCode:
    """Run one command as `raftkv-kv WORDS…` does."""
    return asyncio.run(one(shell, *words))


async def one(shell: Shell, *words: str | Path) -> ExitCode:
    parsed = parse(shell.table, [Word(os.fsencode(word)) for word in words], environment={})
    return await run_one(shell.session, shell.printer, parsed.call())


def stored(shell: Shell) -> dict[bytes, bytes]:
    return {key: found.value for key, found in shell.fakes.kv_client.data.items()}


def filled(pairs: dict[bytes, bytes], output: str = "plain") -> Shell:
    shell = Shell(output=output)
    shell.fakes.kv_client.data = {key: FakeValue(value, 1) for key, value in pairs.items()}
    return shell
