"""The child process of `inspector.py`: verifies, hashes and samples RocksDB's files. It must never modify one.

rocksdict has no VerifyChecksum, and a scan skips blocks that are cached or covered by a range delete. So each table is
linked into an empty directory, where RocksDB's repair reads all of it, and keeps the link only if the rows are intact.
"""

from __future__ import annotations

import os
import re
import socket
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import msgpack
import rocksdict

from raftkv.storage.disk import FILL_BYTES
from raftkv.storage.errors import UNREADABLE, Corruption
from raftkv.storage.inspection import STATE_ROWS, Damage, OnRead, Section, sections_of
from raftkv.storage.rocks.engine import BLOOM_BITS_PER_KEY, RocksEngine
from raftkv.storage.rocks.inspector import FAILURE, PROGRESS, RESULT
from raftkv.storage.rocks.manifest import read_listing
from raftkv.storage.rocks.samples import sample_rows


def check_tables(directory: str, names: Sequence[str], scratch: str) -> list[Damage]:
    Path(scratch).mkdir(parents=True, exist_ok=True)
    found = []
    for name in names:
        path = Path(directory, name).absolute()
        if reason := _read_from_device(path) or _repair_alone(path, scratch):
            found.append(Damage(name, reason))
    return found


def _read_from_device(path: Path) -> str | None:
    """Replace the file's cached pages with what the device holds. Return the reason if it is unreadable."""
    try:
        with path.open("rb", buffering=0) as file:
            if sys.platform == "linux":
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            while file.read(FILL_BYTES):
                pass
    except OSError as error:
        if error.errno not in UNREADABLE:
            raise
        return error.strerror
    return None


def _repair_alone(table: Path, scratch: str) -> str | None:
    """Return why a table is damaged, or None if it is intact."""
    options, blocks = rocksdict.Options(raw_mode=True), rocksdict.BlockBasedOptions()
    blocks.set_bloom_filter(BLOOM_BITS_PER_KEY, False)  # or the filter block isn't read
    options.set_block_based_table_factory(blocks)
    options.enable_statistics()
    with tempfile.TemporaryDirectory(dir=scratch) as directory:
        link = Path(directory, table.name)
        link.symlink_to(table)
        try:
            rocksdict.Rdict.repair(directory, options)
        except Exception:  # rocksdict raises bare Exception
            if reason := _read_from_device(table):  # a compaction may have deleted it meanwhile
                return reason
            raise
        # Repair keeps a table whose filter is damaged. Only this counter shows it.
        if re.search(r"checksum\.mismatch\.count COUNT : [1-9]", options.get_statistics() or ""):
            return "block checksum mismatch"
        if link.is_symlink():
            return None
        report = Path(directory, "LOG").read_text(errors="replace")
    if corruption := re.search(r"Corruption: ([^:/\n]+)", report):
        return corruption[1].removesuffix(" in ").strip()
    if reason := _read_from_device(table):  # a compaction may have deleted it meanwhile
        return reason
    raise OSError(f"RocksDB can't read {table.name}: {' '.join(re.findall(r'ignoring (.*)', report))}")


def listed_tables(directory: str) -> tuple[list[str], Damage | None]:
    for path in (Path(directory, "CURRENT"), *Path(directory).glob("MANIFEST-*")):
        _read_from_device(path)  # only `read_listing` can tell whether an unreadable file is still in use
    try:
        listing = read_listing(directory)
    except Corruption as error:
        return [], Damage(Path(error.path).name, error.reason)
    for table in listing.live:
        with suppress(FileNotFoundError):  # a compaction may have deleted it; `check_tables` reports missing files
            if (size_bytes := Path(directory, table.name).stat().st_size) != table.size_bytes:
                return [], Damage(table.name, f"it has {size_bytes} bytes instead of {table.size_bytes}")
    return sorted(listing.ever), None


def digest(on_read: OnRead, directory: str, prefix_bytes: Mapping[bytes, int]) -> list[Section]:
    with closing(RocksEngine(directory, read_only=True)) as engine:
        return sections_of(engine.scan(*STATE_ROWS), prefix_bytes, on_read)


def main() -> None:
    """Serve requests. If the daemon has exited, the next read or reply ends this process too."""
    channel = socket.socket(fileno=0)

    def reply(kind: int, value: object) -> None:
        channel.sendall(msgpack.packb([kind, value], unicode_errors="surrogateescape"))

    functions: dict[str, Callable[..., object]] = {
        "check_tables": check_tables,
        "listed_tables": listed_tables,
        "digest": partial(digest, partial(reply, PROGRESS)),
        "sample_rows": partial(sample_rows, partial(reply, PROGRESS)),
    }
    for name, *arguments in msgpack.Unpacker(channel.makefile("rb", buffering=0), unicode_errors="surrogateescape"):
        try:
            reply(RESULT, functions[name](*arguments))
        except Exception as error:  # rocksdict raises bare Exception
            reply(FAILURE, " ".join(str(error).split()))


if __name__ == "__main__":
    main()
