"""Runs one-shot commands of `raftkv-kv` against an SDK in memory that holds a few keys."""

from __future__ import annotations

import asyncio

from raftkv.cli.interpreter.oneshot import run_one
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.words import split_words
from tests.cli.fakes import FakeValue, Shell


def stored(output: str = "plain") -> Shell:
    shell = Shell(output=output)
    kv = shell.fakes.kv_client
    kv.data = {key: FakeValue(b"of " + key, 1) for key in (b"a", b"user:1", b"user:2", b"user:3", b"z")}
    kv.data[b"n"] = FakeValue(b"41", 2, 90.5, 90_500)
    return shell


def run(shell: Shell, line: str) -> tuple[int, str]:
    """Run a one-shot command; return its exit code and what it printed."""
    shell.out.truncate(shell.out.seek(0))
    call = parse(shell.table, split_words(line.encode()), environment={}).call()
    code = asyncio.run(run_one(shell.session, shell.printer, call))
    return int(code), shell.out.getvalue().decode()
