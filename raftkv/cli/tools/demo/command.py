"""The command `raftkv demo`: runs the stories, and cleans up however they end."""

from __future__ import annotations

import asyncio
from contextlib import closing

import click

from raftkv.cli import interrupts
from raftkv.cli.exit_codes import ExitCode, LocalFailure, describe, exit_code_of
from raftkv.cli.tools.demo.sandbox import Sandbox
from raftkv.cli.tools.demo.stage import LiveStage, Stage
from raftkv.cli.tools.demo.stories import tell
from raftkv.cli.tools.top.fullscreen import ENDING_SIGNALS, full_screen, handling, has_keyboard, live_console
from raftkv.client.tasks import gather_ordered
from raftkv.protocol.errors import RaftKVError

SIGNAL_STATUS = 128


@click.command()
def demo() -> int:
    """Watch a disposable cluster survive three failures and a mistake.

    \b
      raftkv demo
      raftkv demo | cat                       without a terminal: no pauses and no live view

    A leader dies under writes, a group joins and shards move, and a coordinator dies in the middle of a commit. Then
    a wrong deletion is undone. The processes and failures are real, and each step shows its command. Exits with 0 only
    if every check passes. The cluster is removed afterwards, also after Ctrl-C; no other cluster is touched.
    """
    with interrupts.Held():
        sandbox = Sandbox()
    with closing(sandbox):
        try:
            return interrupts.run(_run(sandbox))
        except RaftKVError as error:
            raise LocalFailure(f"demo: {describe(error)}", exit_code_of(error)) from None


async def _run(sandbox: Sandbox) -> int:
    loop = asyncio.get_running_loop()
    ended: asyncio.Future[int] = loop.create_future()

    def end(status: int) -> None:
        if not ended.done():
            ended.set_result(status)

    async def tell_all(stage: Stage) -> None:
        await tell(sandbox, stage)
        end(ExitCode.DONE)

    async def wait_for_end() -> None:
        await ended
        raise _Ended

    console = live_console()
    try:
        with handling(ENDING_SIGNALS, lambda number: end(SIGNAL_STATUS + number)):
            if console is None:
                await gather_ordered([tell_all(Stage()), wait_for_end()], 2)
            else:
                stage = LiveStage(has_keyboard(), lambda: end(ExitCode.DONE))
                try:
                    with full_screen(console, stage.pressed, stage.changed.set) as draw:
                        await gather_ordered([tell_all(stage), wait_for_end(), stage.poll(), stage.run(draw)], 4)
                finally:
                    console.print(*stage.transcript, sep="\n")
    except _Ended:
        pass
    finally:
        await sandbox.stop_commands()
    return ended.result()


class _Ended(Exception):
    """Cancels the demo's other tasks."""
