"""What the processes of daemons and nodes share: standard descriptors, signals and the exit status.

- SIGTERM or SIGINT starts a graceful shutdown, which ends with status 0. A second signal ends the process immediately.
- SIGHUP is ignored, so that the process outlives its terminal.
- After a failure the status is 1, or EX_CONFIG (78) if a restart would fail in the same way.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
from collections.abc import Callable
from typing import NoReturn

from raftkv.daemons.process.fatal import ForGood
from raftkv.daemons.process.logs import say_last

log = logging.getLogger("raftkv.daemons.process")

before_end: list[Callable[[str], None]] = []
"""Functions that `end` calls with its text."""


def fill_standard_descriptors() -> None:
    """Open /dev/null in place of standard input, output or error if one of them is closed. Otherwise the next file that
    is opened would get its number, and what is printed would go there."""
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        pass
    os.close(descriptor)


def handle_signals(name: str, on_second: Callable[[], None] = lambda: None) -> asyncio.Event:
    """Let the loop handle signals, and return an event that is set when the process has to stop."""
    loop = asyncio.get_running_loop()
    stopping = asyncio.Event()
    is_signalled = False

    def stop(signal_name: str) -> None:
        nonlocal is_signalled
        if is_signalled:
            on_second()
            end(f"{name}: received a second signal; exiting immediately")
        log.info("%s: received %s; transferring leadership and shutting down", name, signal_name)
        is_signalled = True
        stopping.set()

    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop, number.name)
    loop.add_signal_handler(signal.SIGHUP, log.info, "%s: ignoring SIGHUP; send SIGTERM to stop the daemon", name)
    return stopping


def end(text: str) -> NoReturn:
    """Log `text`, which says why, and end the process without cleaning up, as a crash would."""
    try:
        for tell in before_end:
            tell(text)
        say_last(text)
    finally:
        os._exit(os.EX_CONFIG if isinstance(text, ForGood) else 1)
