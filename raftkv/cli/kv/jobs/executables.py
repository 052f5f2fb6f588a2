"""Checks that the command after `--` can be executed, explains why not, and builds its environment."""

from __future__ import annotations

import errno
import os
import shutil
from contextlib import suppress
from pathlib import Path

from raftkv.cli.exit_codes import ExitCode, LocalFailure
from raftkv.cli.interpreter.words import show_word

_OWN_VARIABLES = (b"LC_CTYPE", b"PROMPT_TOOLKIT_NO_CPR")
"""Python sets the first in the C locale, as under cron (PEP 538). The interactive shell sets the second."""


def inherited_environment() -> dict[bytes, bytes]:
    """Return the environment without this process's own changes. Those can be undone only with /proc."""
    environment = dict(os.environb)
    with suppress(OSError):
        initial = dict(each.partition(b"=")[::2] for each in Path("/proc/self/environ").read_bytes().split(b"\0"))
        for name in _OWN_VARIABLES:
            if name in initial:
                environment[name] = initial[name]
            else:
                environment.pop(name, None)
    return environment


def check_program(name: bytes) -> None:
    """Raise LocalFailure if there is no executable file of this name."""
    if name and shutil.which(name) is not None:
        return
    exists = Path(os.fsdecode(name)).exists() if b"/" in name else name and shutil.which(name, os.F_OK)
    raise cannot_run(name, errno.EACCES if exists else errno.ENOENT)


def cannot_run(name: bytes, number: int, *, exists: bool = False) -> LocalFailure:
    """Return the error for the errno `number`, with a Unix shell's exit code. `exists` means that it was found."""
    reasons = {
        errno.ENOENT: "its interpreter was not found; check its #! line" if exists else "command not found",
        errno.EACCES: "not an executable file; check its permissions",
        errno.ENOEXEC: "unknown executable format; a script needs a #! line",
    }
    reason = reasons.get(number) or os.strerror(number).lower()
    if not exists and b" " in name:
        reason += "; pass each argument separately, or use sh -c '…'"
    code = ExitCode.COMMAND_NOT_FOUND if number == errno.ENOENT else ExitCode.CANNOT_EXECUTE
    return LocalFailure(f"can't run {show_word(name)}: {reason}", code)
