"""Runs the COMMAND of `Watch` for one event. Keys and values never become arguments, and no shell is involved."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
from collections.abc import Sequence
from contextlib import suppress

from raftkv.cli.exit_codes import LocalFailure, UsageError
from raftkv.cli.forms import as_typed
from raftkv.cli.results import WatchEvent
from raftkv.cli.words import show_word

GRACE_S = 5.0
"""How long a command has between SIGTERM and SIGKILL when the watch is interrupted."""


def check_program(name: bytes) -> None:
    """Raise UsageError if the command can't be run. Otherwise only the first event would show that."""
    if shutil.which(os.fsdecode(name)) is None:
        advice = "for a shell command, use -- sh -c '…'" if b" " in name else "check its name and PATH"
        raise UsageError(f"command {show_word(name)} was not found, or is not executable; {advice}")


async def run_program(program: Sequence[bytes], event: WatchEvent) -> None:
    """Run the command to its end, or stop it if this task is cancelled. Raise LocalFailure unless it succeeds."""
    environment = {
        **os.environb,
        b"RAFTKV_EVENT": event.kind.encode(),
        b"RAFTKV_KEY": as_typed(b" " + (event.key or b""))[2:-1].encode(),  # what would stand between double quotes
        b"RAFTKV_REVISION": b"" if event.revision is None else b"%d" % event.revision,
    }
    # With stdin=PIPE, asyncio would also wait for background processes that have inherited the pipe.
    reading, writing = os.pipe()
    with os.fdopen(reading, "rb", 0) as source, os.fdopen(writing, "wb", 0) as sink:
        pipe, _ = await asyncio.get_running_loop().connect_write_pipe(asyncio.Protocol, sink)
        try:
            process = await asyncio.create_subprocess_exec(*program, stdin=source, env=environment)
            source.close()
            pipe.write(event.value or b"")
            pipe.close()
            status = await _wait(process)
        except OSError as error:
            raise LocalFailure(f"can't run command {show_word(program[0])}: {error.strerror}") from None
        finally:
            if pipe.get_write_buffer_size() or not pipe.is_closing():
                pipe.abort()
    if status:
        how = f"exited with status {status}" if status > 0 else f"was killed by signal {-status}"
        if status < 0:
            how += f" ({signal.strsignal(-status)})"
        what = event.kind if event.key is None else f"{event.kind} {show_word(event.key)}"
        raise LocalFailure(f"command {show_word(program[0])} {how} on the event {what}")


async def _wait(process: asyncio.subprocess.Process) -> int:
    try:
        return await process.wait()
    except asyncio.CancelledError:
        with suppress(ProcessLookupError):
            process.terminate()
            try:
                await asyncio.wait_for(process.wait(), GRACE_S)
            except TimeoutError:
                process.kill()
                await process.wait()
        raise
