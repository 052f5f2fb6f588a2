"""Runs commands of `raftkv-ctl` in this process, against fake controllers."""

from __future__ import annotations

import asyncio

from raftkv.cli.exit_codes import ExitCode
from raftkv.cli.interpreter.oneshot import execute
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.session import Settings
from raftkv.cli.interpreter.words import split_words
from tests.cli.ctl.statuses import CONTROLLERS
from tests.cli.fakes import FakeControllers, Shell


def run(shell: Shell, line: str) -> tuple[ExitCode, str]:
    call = parse(shell.table, split_words(line.encode()), environment={}).call()
    code = asyncio.run(execute(shell.session, shell.printer, call))
    return code, shell.out.getvalue().decode()


def shell_on(fake: FakeControllers) -> Shell:
    shell = Shell("raftkv-ctl")
    shell.session.settings = Settings("raftkv-ctl", CONTROLLERS)
    shell.fakes.controllers_client = fake
    return shell
