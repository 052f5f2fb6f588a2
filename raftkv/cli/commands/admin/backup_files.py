"""A backup's files, for Backup, Restore and `raftkv salvage`: their path or stream, and the keys that they hold."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Collection
from pathlib import Path
from typing import TYPE_CHECKING, TextIO

from raftkv.backup.at_rest import SavedCollection
from raftkv.backup.contents import Contents
from raftkv.cli.command_table import Call
from raftkv.cli.commands.progress import progress
from raftkv.cli.exit_codes import UsageError
from raftkv.cli.output.results import count

if TYPE_CHECKING:
    from raftkv.cli.session import Session

YIELD_EVERY = 1_024
"""`count_contents` yields to the event loop after this many keys or pages, so that Ctrl-C can cancel it."""


def path_argument(call: Call) -> Path:
    """Return the path that is the command's argument. Raises UsageError."""
    name = os.fsdecode(call.words[0])
    if not name or "\0" in name:
        raise UsageError(f"{call.command.name}: empty or invalid directory name; is a shell variable unset?")
    if "://" in name:
        raise UsageError(
            f"{call}: URLs are not supported; specify a directory, or use - and a pipe to or from a client for that "
            "storage"
        )
    return Path(os.path.expanduser(name))  # noqa: PTH111 - Path.expanduser fails for an unknown user


def path_text(path: Path) -> str:
    return os.fsencode(path).decode(errors="backslashreplace")


def stream_descriptor(session: Session, call: Call, stream: TextIO | None, name: str) -> int:
    """Return the descriptor of a standard stream for a backup. Raises UsageError if the stream is unsuitable."""
    if not session.one_shot:
        raise UsageError(f"{call}: - ({name}) can't be used in a script or the shell: specify a directory")
    if stream is None or stream.isatty():
        raise UsageError(f"{call}: - ({name}) must be a pipe or a file, not a terminal")
    return stream.fileno()


async def count_contents(
    contents: Contents, prefix: bytes = b"", shards: Collection[int] | None = None
) -> tuple[int, int, int]:
    """Read a backup's keys with all their pages. Return the numbers of keys, of expiring keys, and of bytes."""
    keys = expiring = size_bytes = 0
    with progress("Checking", len(contents.manifest.places), counted=False) as show:
        for keys, (shard, pair) in enumerate(contents.pairs(prefix, shards=shards), 1):
            expiring += bool(pair.left_ms)
            size_bytes += len(pair.key) + len(pair.value)
            if isinstance(pair, SavedCollection):
                for pages, (_, page) in enumerate(pair.pages(), 1):
                    size_bytes += len(page)
                    if pages % YIELD_EVERY == 0:
                        await asyncio.sleep(0)
            if keys % YIELD_EVERY == 0:
                show(shard, count(keys, "key"))
                await asyncio.sleep(0)
    return keys, expiring, size_bytes
