"""Implements `raftkv-ctl Backup --follow` and `--unfollow`."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING

from raftkv.backup.catalog import Catalog
from raftkv.backup.continuous.follower import Follower, Schedule, check_trails_version, unfollow
from raftkv.backup.manifest import utc_text
from raftkv.cli.ctl.backups.backup import Destination, destination_text, followers_keep_ms, open_destination
from raftkv.cli.ctl.backups.errors import errors_with_advice
from raftkv.cli.ctl.backups.files import noter, path_text
from raftkv.cli.ctl.backups.options import EVERY, EVERY_S
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.output.printers import OutputClosed, OutputFailed
from raftkv.cli.output.results import Done, Emit, Feed, Result

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session

STILL_RECORDING = (
    "the shards keep recording their changes: run the same command to continue, or `raftkv-ctl Backup --unfollow` to "
    "end the continuous backup"
)


async def follow(session: Session, call: Call) -> Result:
    return Feed(partial(_follow, session, call))


async def end_following(session: Session, call: Call) -> Result:
    with errors_with_advice(session, call, "the cluster"), session.on_interrupt("run the command again"):
        async with session.own_backup_client(call.options) as client:
            await unfollow(client, session.kv(call.options))
    return Done()


async def _follow(session: Session, call: Call, emit: Emit) -> None:
    async with session.own_backup_client(call.options) as client:
        with (
            errors_with_advice(session, call, destination_text(call)),
            _until_terminated(session, call) if session.one_shot else nullcontext(),
            session.on_interrupt() as advice,
        ):
            destination = await open_destination(session, call, client)
            check_trails_version(standing := await client.standing())
            if standing.auth.users_num:
                await client.check_secrecy()
            (await destination.catalog()).check_cluster((await client.cluster_id()).hex())
            await destination.check_writable()
            place = _Place(session, call, destination, emit)
            schedule = Schedule(call.get(EVERY, EVERY_S), keep_ms=followers_keep_ms(call))
            advice.text = STILL_RECORDING
            kv, note = session.kv(call.options), noter(session, call)
            await Follower(client, kv, place, note, schedule, on_restorable=place.announce).run()


@contextmanager
def _until_terminated(session: Session, call: Call) -> Iterator[None]:
    """Let SIGTERM cancel the block without an error, because systemd takes only exit code 0 for a clean stop."""
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task is not None
    is_terminated = False

    def terminate(*_: object) -> None:
        nonlocal is_terminated
        if not is_terminated:
            is_terminated = True
            loop.call_soon_threadsafe(task.cancel)

    before = signal.signal(signal.SIGTERM, terminate)
    try:
        yield
    except asyncio.CancelledError:
        if not is_terminated or task.uncancel():
            raise
        noter(session, call)("; ".join(filter(None, ("stopped", session.take_interrupt_advice()))))
    finally:
        signal.signal(signal.SIGTERM, before)


class _Place:
    """The follower's `Place`, which prints a line for each event."""

    def __init__(self, session: Session, call: Call, destination: Destination, emit: Emit) -> None:
        self.shelf = destination.shelf
        self._destination = destination
        self._emit = emit
        self._note = noter(session, call)

    async def catalog(self) -> Catalog:
        return await self._destination.catalog()

    async def back_up(self) -> None:
        done = await self._destination.back_up(lambda _: None)
        await self._print(Done({"event": "backup", **done.fields}))

    async def announce(self, made_ms: int) -> None:
        place, made = path_text(self.shelf.place), utc_text(made_ms)
        summary = f"following: {place} can be restored as of {made}"
        await self._print(Done({"event": "following", "summary": summary, "place": place, "made": made}))

    async def _print(self, event: Done) -> None:
        try:
            await self._emit([event])
        except (OutputClosed, OutputFailed):  # a lost log must not end the backup
            self._note(f"can't write to standard output: {event.fields['summary']}")
