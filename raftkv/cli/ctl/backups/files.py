"""For Backup, Restore and `raftkv salvage`: a backup's path, bucket or stream, and the keys that it holds."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, TextIO

from raftkv.backup.at_rest import Saved, SavedCollection
from raftkv.backup.contents import Contents
from raftkv.backup.errors import OTHER_STORES, BackupError
from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.output.printers import note
from raftkv.cli.output.progress import progress
from raftkv.cli.output.results import count

if TYPE_CHECKING:
    from raftkv.backup.bucket import Bucket
    from raftkv.cli.interpreter.session import Session

YIELD_EVERY = 1_024
YIELD_BYTES = 256 << 10
"""`count_contents` yields to the event loop after this many keys or bytes, for Ctrl-C and the renewal of a lease."""
_BUCKET_URL = re.compile(r"(?i:s3)://([A-Za-z0-9][A-Za-z0-9._-]*)((?:/[^/?]+)*)/?")


def path_argument(call: Call) -> Path:
    """Return the path that is the command's argument. Raises UsageError."""
    name = os.fsdecode(call.words[0])
    if not name or "\0" in name:
        raise UsageError(f"{call.command.name}: empty or invalid directory name; is a shell variable unset?")
    if re.match(r"(?i)(gs|gcs|az|azure|abfss?|wasbs?|b2)://", name):
        raise UsageError(f"{call.command.name}: URLs are not supported, except s3://BUCKET/PREFIX. {OTHER_STORES}")
    if "://" in name:
        raise UsageError(
            f"{call.command.name}: URLs are not supported, except s3://BUCKET/PREFIX; specify a directory, or use - "
            "and a pipe to or from a client for that storage"
        )
    return Path(os.path.expanduser(name))  # noqa: PTH111 - Path.expanduser fails for an unknown user


def is_bucket(call: Call) -> bool:
    return call.words[0][:5].lower() == b"s3://"


async def bucket_argument(session: Session, call: Call, *, may_name_manifest: bool = False) -> tuple[Bucket, str]:
    """Return the bucket that the command's argument names, and the name of a manifest in it or "".

    Raises UsageError and BackupError. Neither repeats an invalid URL, which may contain credentials.
    """
    found = _BUCKET_URL.fullmatch(os.fsdecode(call.words[0]))
    if found is None or not found[0].isprintable() or {".", ".."} & set(segments := found[2].split("/")[1:]):
        raise UsageError(
            f"{call.command.name}: invalid URL; write s3://BUCKET/PREFIX, without `?`, `..` or empty parts, and set "
            "AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL in the environment"
        )
    if find_spec("obstore") is None:
        raise BackupError("s3:// needs the package obstore; install `raftkv[s3]` (see `raftkv manual install`)")
    from raftkv.backup.bucket import Bucket
    from raftkv.backup.s3 import Objects

    name = segments.pop() if segments and segments[-1].endswith(".json") else ""
    if name and not may_name_manifest:
        raise UsageError(f"{call}: a URL that ends in .json names one backup; specify a prefix")
    # A profile's credential_process may hang. After Ctrl-C, asyncio.run would wait for the default executor.
    opening = ThreadPoolExecutor(1).submit(Objects, found[1], "/".join(segments), noter(session, call))
    return Bucket(await asyncio.wrap_future(opening)), name


def noter(session: Session, call: Call) -> Callable[[str], None]:
    """Return a function that prints a remark on a command to standard error."""
    return lambda text: note(f"{session.settings.program}: {call}: {text}")


def path_text(path: Path | str) -> str:
    return os.fsencode(path).decode(errors="backslashreplace")


def stream_descriptor(session: Session, call: Call, stream: TextIO | None, name: str) -> int:
    """Return the descriptor of a standard stream for a backup. Raises UsageError if the stream is unsuitable."""
    if not session.one_shot:
        raise UsageError(f"{call}: - ({name}) can't be used in a script or the shell: specify a directory")
    if stream is None or stream.isatty():
        raise UsageError(f"{call}: - ({name}) must be a pipe or a file, not a terminal")
    return stream.fileno()


async def count_contents(
    contents: Contents, pairs: Iterator[tuple[int, Saved]] | None = None, *, has_bar: bool = True
) -> tuple[int, int, int]:
    """Read all or some `pairs` with their pages. Return the numbers of keys, of expiring keys, and of bytes."""
    keys = expiring = size_bytes = yielded_bytes = 0
    with progress("Checking", len(contents.manifest.places), counted=False, wanted=has_bar) as show:
        for keys, (shard, pair) in enumerate(pairs or contents.pairs(), 1):
            expiring += bool(pair.left_ms)
            size_bytes += len(pair.key) + len(pair.value)
            if isinstance(pair, SavedCollection):
                for _, page in pair.pages():
                    size_bytes += len(page)
                    if size_bytes - yielded_bytes >= YIELD_BYTES:
                        yielded_bytes = size_bytes
                        await asyncio.sleep(0)
            if keys % YIELD_EVERY == 0 or size_bytes - yielded_bytes >= YIELD_BYTES:
                yielded_bytes = size_bytes
                show(shard, count(keys, "key"))
                await asyncio.sleep(0)
    return keys, expiring, size_bytes
