"""Implements `raftkv-ctl Backup`, and the progress and error reporting that `Restore` shares."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import signal
import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, TextIO

from raftkv.backup.at_rest import SavedCollection
from raftkv.backup.contents import Contents
from raftkv.backup.directory import Advance, Directory
from raftkv.backup.errors import BackupError, RestoreInProgress
from raftkv.backup.fetching import Fetcher
from raftkv.backup.instant import Instant, take
from raftkv.backup.requests import BackupClient
from raftkv.backup.stream import write_stream
from raftkv.backup.throttle import Throttle
from raftkv.cli.command_table import Call
from raftkv.cli.commands.admin.backup_table import BACKUP_BYTES_PER_S
from raftkv.cli.commands.progress import progress
from raftkv.cli.denials import for_command
from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError, describe, exit_code_of
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Done, Nothing, Result, count
from raftkv.protocol.errors import OutcomeUnknown, RaftKVError
from raftkv.storage.errors import StorageError

if TYPE_CHECKING:
    from raftkv.cli.session import Session

SHOWN_EVERY = 1_024

Stand = Callable[[str], None]
"""A function that is told how things stand if the command ends from then on, and how to go on."""


async def back_up(session: Session, call: Call) -> Result:
    throttle = Throttle(call.options.get("rate", BACKUP_BYTES_PER_S))
    write = _to_stream if call.words[0] == b"-" else _to_directory
    async with session.own_backup_client(call.options) as client:
        return await write(session, call, client, throttle)


async def _to_directory(session: Session, call: Call, client: BackupClient, throttle: Throttle) -> Result:
    directory = Directory(path_in(call))
    with explained(session, call, str(directory.path)) as stand, directory.writing():
        async with take(client, time.time, directory.stores()) as instant:
            directory.check_cluster(instant.manifest.cluster_id)
            stand("no backup was made; run the same command again to fetch the remaining files")
            fetcher = Fetcher(client, instant, throttle)
            with bytes_bar("Backup", instant.manifest.size_bytes) as advance:
                await directory.fetch(fetcher, advance)
        # A file's checksum is made when it is sent. Only the engine's own show what a disk has done to it before.
        stand("no backup was made")
        with directory.contents(instant.manifest) as contents:
            keys, _, _ = await tally(contents)
        path = directory.complete(instant.manifest)
        stand(f"{path} is complete")
        await _tell_controllers(session, call, client, instant)
        try:
            removed = directory.prune(call.options.get("keep"), also_needed=instant.manifest.files)
        except BackupError as error:
            if "keep" in call.options and not isinstance(error, RestoreInProgress):
                stand(f"{path} is complete, but --keep removed nothing")
                raise
            note(f"{session.settings.program}: {call}: old backups were not removed: {error}")
            removed = 0
    fields = _fields(instant, fetcher)
    summary = f"{shown(path)}: {count(keys, 'key')} {fields['summary']}"
    summary += f", {count(removed, 'old backup')} removed" if removed else ""
    return Done({**fields, "summary": summary, "manifest": shown(path), "keys": keys, "removed": removed})


async def _to_stream(session: Session, call: Call, client: BackupClient, throttle: Throttle) -> Result:
    if "keep" in call.options:
        raise UsageError("Backup: --keep requires a directory; it can't be used with - (standard output)")
    descriptor = pipe_of(session, call, sys.stdout, "standard output")
    with explained(session, call, "standard output") as stand:
        async with take(client, time.time) as instant:
            stand("the output is not a usable backup: start again")
            fetcher = Fetcher(client, instant, throttle)
            with bytes_bar("Backup", instant.manifest.size_bytes) as advance:
                await write_stream(fetcher, descriptor, advance)
            stand("the backup is complete")
        await _tell_controllers(session, call, client, instant)
    fields = _fields(instant, fetcher)
    as_json = call.options.get("output", session.settings.output) == "json"
    note(json.dumps({"ok": True, **fields}) if as_json else f"OK {fields['summary']}")
    return Nothing()


async def _tell_controllers(session: Session, call: Call, client: BackupClient, instant: Instant) -> None:
    try:
        await client.backed_up(instant.manifest.map_time_ms)
    except RaftKVError as error:
        note(
            f"{session.settings.program}: {call}: the backup is complete, but the controllers could not be notified: "
            f"{describe(error)}"
        )


def _fields(instant: Instant, fetcher: Fetcher) -> dict[str, object]:
    made, size_bytes, sent_bytes = instant.manifest.made, instant.manifest.size_bytes, fetcher.sent_bytes
    halted_ms = round(instant.halted_s * 1000)
    summary = f"as of {made}, {size_text(size_bytes)}, {size_text(sent_bytes)} sent, halted for {halted_ms} ms"
    return {"summary": summary, "made": made, "bytes": size_bytes, "sent_bytes": sent_bytes, "halted_ms": halted_ms}


async def tally(contents: Contents, prefix: bytes = b"", shards: Collection[int] | None = None) -> tuple[int, int, int]:
    """Read the keys of a backup, with all pages. Return how many there are, how many expire, and their bytes."""
    keys = expiring = size_bytes = 0
    with progress("Checking", len(contents.manifest.places), counted=False) as show:
        for keys, (shard, pair) in enumerate(contents.pairs(prefix, shards=shards), 1):
            expiring += bool(pair.left_ms)
            size_bytes += len(pair.key) + len(pair.value)
            if isinstance(pair, SavedCollection):
                for pages, (_, page) in enumerate(pair.pages(), 1):
                    size_bytes += len(page)
                    if pages % SHOWN_EVERY == 0:
                        await asyncio.sleep(0)
            if keys % SHOWN_EVERY == 0:
                show(shard, count(keys, "key"))
                await asyncio.sleep(0)
    return keys, expiring, size_bytes


def path_in(call: Call) -> Path:
    """Return the path that is the command's argument. Raises UsageError."""
    name = os.fsdecode(call.words[0])
    if not name or "\0" in name:
        raise UsageError(f"{call.command.name}: empty or invalid directory name; is a shell variable unset?")
    if "://" in name:
        raise UsageError(
            f"{call}: URLs are not supported; specify a directory, or use - and a pipe to or from a client for that "
            "storage"
        )
    return Path(os.path.expanduser(name))  # noqa: PTH111 - Path's own fails for a user that there isn't


def shown(path: Path) -> str:
    return os.fsencode(path).decode(errors="backslashreplace")


def pipe_of(session: Session, call: Call, stream: TextIO | None, name: str) -> int:
    """Return the descriptor of a standard stream that is to carry a backup. Raises UsageError if it can't."""
    if not session.one_shot:
        raise UsageError(f"{call}: - ({name}) can't be used in a script or the shell: specify a directory")
    if stream is None or stream.isatty():
        raise UsageError(f"{call}: - ({name}) must be a pipe or a file, not a terminal")
    return stream.fileno()


@contextmanager
def explained(session: Session, call: Call, where: str) -> Iterator[Stand]:
    """Make one line of any error in the block, which ends with how things stand. So does the line after Ctrl-C.

    `where` is what the block writes to, for errors that name no file.
    """
    standing = ""

    def stand(text: str) -> None:
        nonlocal standing
        standing = text

    try:
        with terminated_as_by_ctrl_c() if session.one_shot else nullcontext():
            yield stand
    except asyncio.CancelledError:
        session.go_on = standing or None
        raise
    except (BackupError, StorageError, OSError, RaftKVError) as error:
        text, code = str(error), exit_code_of(error)
        if isinstance(error, OutcomeUnknown):  # all of it may be repeated
            text, code = f"no response to the {error.request}", ExitCode.UNAVAILABLE
        elif isinstance(error, RaftKVError):
            text = describe(
                for_command(call, error), controllers=session.settings.controllers, command=call.command.name
            )
        elif isinstance(error, OSError) and error.strerror:
            text = os_error_text(error, where)
        raise LocalFailure(f"{call}: {'; '.join(filter(None, (text, standing)))}", code) from None


@contextmanager
def terminated_as_by_ctrl_c() -> Iterator[None]:
    """Let SIGTERM and SIGHUP clean up as Ctrl-C does during the block: resume the groups, delete temporary files."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGHUP)}
    for number, handler in handlers.items():
        if number == signal.SIGTERM or handler is not signal.SIG_IGN:  # nohup
            signal.signal(number, lambda *_: signal.raise_signal(signal.SIGINT))
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


def os_error_text(error: OSError, where: str) -> str:
    """Describe an error of the file system. `where` is named if the error names no file."""
    advice = ": free some disk space" if error.errno in (errno.ENOSPC, errno.EDQUOT) else ""
    return f"{error.filename or where}: {error.strerror or error}{advice}"


@contextmanager
def bytes_bar(what: str, total_bytes: int) -> Iterator[Advance]:
    """Show a progress bar for so many bytes."""
    done_bytes = 0
    with progress(what, total_bytes, counted=False) as show:

        def advance(size_bytes: int) -> None:
            nonlocal done_bytes
            done_bytes += size_bytes
            show(done_bytes, f"{size_text(done_bytes)} of {size_text(total_bytes)}")

        yield advance


def size_text(size_bytes: int) -> str:
    return f"{size_bytes / 1e6:.1f} MB" if size_bytes >= 1_000_000 else f"{size_bytes / 1e3:.1f} kB"
