"""Takes over the terminal for a live display, and restores it afterwards, and during Ctrl-Z."""

from __future__ import annotations

import asyncio
import io
import os
import signal
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager

from rich.console import Console, RenderableType

from raftkv.cli.tools.top.keyboard import Keyboard

ENDING_SIGNALS = (signal.SIGTERM, signal.SIGHUP)


def live_console() -> Console | None:
    """Return a console for standard output if that is a terminal that can be redrawn."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")  # arrows, where the terminal's encoding has none
    # Exported COLUMNS and LINES would override the size of the window, even after a resize.
    console = Console(_environ={name: value for name, value in os.environ.items() if name not in ("COLUMNS", "LINES")})
    return console if sys.stdout.isatty() and not console.is_dumb_terminal else None


def has_keyboard() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()


@contextmanager
def handling(numbers: Iterable[signal.Signals], handler: Callable[[int], object]) -> Iterator[None]:
    """During the block, the running loop passes these signals to `handler`."""
    loop = asyncio.get_running_loop()
    with ExitStack() as stack:
        for number in numbers:
            stack.callback(signal.signal, number, signal.getsignal(number))
            loop.add_signal_handler(number, handler, number)
            stack.callback(loop.remove_signal_handler, number)
        yield


@contextmanager
def full_screen(
    console: Console, pressed: Callable[[str], None], redraw: Callable[[], None]
) -> Iterator[Callable[[RenderableType], None]]:
    """Provide the function that draws the screen. `pressed` gets the keys, and `redraw` asks for another drawing."""
    with ExitStack() as stack:
        keyboard = stack.enter_context(Keyboard(sys.stdin.fileno(), pressed)) if has_keyboard() else None
        screen = stack.enter_context(console.screen(hide_cursor=True))

        def suspend(_: int) -> None:
            console.show_cursor(True)
            console.set_alt_screen(False)
            if keyboard is not None:
                keyboard.give_back()
            os.kill(os.getpid(), signal.SIGSTOP)
            if keyboard is not None:
                keyboard.take()
            console.set_alt_screen(True)
            console.show_cursor(False)
            redraw()

        stack.enter_context(handling([signal.SIGTSTP], suspend))
        stack.enter_context(handling([signal.SIGWINCH], lambda _: redraw()))
        yield screen.update
