"""Runs the COMMAND of `Watch` for one event. Keys and values never become arguments, and no shell is involved."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable

from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.kv.jobs.job import TICK_S_MAX, Job, Wrapper
from raftkv.cli.kv.watch_events import WatchEvent
from raftkv.cli.output.forms import as_typed


async def run_program(wrapper: Wrapper, event: WatchEvent, on_success: Callable[[], None]) -> None:
    """Run the command to completion, or stop it if this task is cancelled. Raise LocalFailure unless it succeeds."""
    variables = {
        b"RAFTKV_EVENT": event.kind.encode(),
        b"RAFTKV_KEY": as_typed(b" " + (event.key or b""))[2:-1].encode(),  # escaped as if between double quotes
        b"RAFTKV_REVISION": b"" if event.revision is None else b"%d" % event.revision,
        b"RAFTKV_TYPE": (event.type or "").encode(),
        b"RAFTKV_OPERATIONS": ",".join(event.operations).encode(),
    }
    job = Job(wrapper)
    reading, writing = os.pipe()
    with os.fdopen(reading, "rb", 0), os.fdopen(writing, "wb", 0) as sink:
        pipe, _ = await asyncio.get_running_loop().connect_write_pipe(asyncio.Protocol, sink)
        try:
            pipe.write(event.value or b"")
            pipe.close()
            status = await job.run(variables, reading)
        except asyncio.CancelledError:
            if wrapper.is_mixed and job.status == 0:  # otherwise a script may report success for steps that were killed
                on_success()
            raise
        finally:
            if pipe.get_write_buffer_size():
                pipe.abort()
    if wrapper.signals.is_ctrl_c:
        await asyncio.sleep(TICK_S_MAX)  # the job has passed SIGINT on, which cancels this task
    if status:
        how = f"exited with status {status}" if status > 0 else f"was killed by signal {-status}"
        if status < 0:
            how += f" ({signal.strsignal(-status)})"
        what = event.kind if event.key is None else f"{event.kind} {show_word(event.key)}"
        raise LocalFailure(f"command {show_word(wrapper.program[0])} {how} on the event {what}")
    on_success()
