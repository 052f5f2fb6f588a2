"""Runs the COMMAND of `Watch` for one event. Keys and values never become arguments, and no shell is involved."""

from __future__ import annotations

import asyncio
import errno
import os
import signal
from collections.abc import Sequence
from contextlib import suppress
from time import monotonic

from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.forms import as_typed
from raftkv.cli.jobs.executables import cannot_run
from raftkv.cli.jobs.processes import with_descendants
from raftkv.cli.results import WatchEvent
from raftkv.cli.words import show_word

GRACE_S = 5.0
"""How long a command has between SIGTERM and SIGKILL when the watch is interrupted."""
POLL_S = 0.02


async def run_program(program: Sequence[bytes], event: WatchEvent) -> None:
    """Run the command to its end, or stop it if this task is cancelled. Raise LocalFailure unless it succeeds."""
    environment = {
        **os.environb,
        b"RAFTKV_EVENT": event.kind.encode(),
        b"RAFTKV_KEY": as_typed(b" " + (event.key or b""))[2:-1].encode(),  # what would stand between double quotes
        b"RAFTKV_REVISION": b"" if event.revision is None else b"%d" % event.revision,
        b"RAFTKV_TYPE": (event.type or "").encode(),
        b"RAFTKV_OPERATIONS": ",".join(event.operations).encode(),
    }
    # With stdin=PIPE, asyncio would also wait for background processes that have inherited the pipe.
    reading, writing = os.pipe()
    with os.fdopen(reading, "rb", 0) as source, os.fdopen(writing, "wb", 0) as sink:
        pipe, _ = await asyncio.get_running_loop().connect_write_pipe(asyncio.Protocol, sink)
        starting = asyncio.ensure_future(asyncio.create_subprocess_exec(*program, stdin=source, env=environment))
        try:
            process = await asyncio.shield(starting)  # if cancelled, it would kill the command without notice
            source.close()
            pipe.write(event.value or b"")
            pipe.close()
            status = await process.wait()
        except asyncio.CancelledError:
            with suppress(OSError):
                await _stop(await starting)
            raise
        except OSError as error:
            raise cannot_run(program[0], error.errno or errno.EIO, exists=True) from None
        finally:
            if pipe.get_write_buffer_size() or not pipe.is_closing():
                pipe.abort()
    if status:
        how = f"exited with status {status}" if status > 0 else f"was killed by signal {-status}"
        if status < 0:
            how += f" ({signal.strsignal(-status)})"
        what = event.kind if event.key is None else f"{event.kind} {show_word(event.key)}"
        raise LocalFailure(f"command {show_word(program[0])} {how} on the event {what}")


async def _stop(process: asyncio.subprocess.Process) -> None:
    """Stop the command and its descendants. They share the watch's process group, and with it the terminal."""
    pids = with_descendants({process.pid})
    _send(process, pids, signal.SIGTERM)
    deadline_s = monotonic() + GRACE_S
    while monotonic() < deadline_s:
        await asyncio.sleep(POLL_S)
        pids = with_descendants(pids)
        if not pids and process.returncode is not None:
            break
    _send(process, pids, signal.SIGKILL)
    await process.wait()


def _send(process: asyncio.subprocess.Process, pids: set[int], number: int) -> None:
    """Signal the command first, or it could react to a child's death by starting its next step."""
    for pid in [process.pid] * (process.returncode is None) + sorted(pids - {process.pid}):
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)
