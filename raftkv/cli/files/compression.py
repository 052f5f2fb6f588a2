"""Decompresses gzip and zstd in chunks of bounded size, and names the binary formats that can't be imported."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from typing import IO, Literal

from raftkv.cli.files.records import Unreadable
from raftkv.cli.interpreter.lines import CHUNK_BYTES

Compression = Literal["gzip", "zstd"]

_GZIP = b"\x1f\x8b"
_ZSTD = re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18")
"""A frame, or a skippable frame, with which the output of `pzstd` begins (RFC 8878, 3.1)."""
_TAR = re.compile(rb".{257}ustar(?:\0|  \0)", re.DOTALL)
_OTHERS = {
    b"PK\x03\x04": "the file is a zip archive or an Excel workbook: save the sheet as CSV, or unpack it",
    b"BZh": "the file is compressed with bzip2: bzcat FILE | raftkv-kv import -",
    b"\xfd7zXZ": "the file is compressed with xz: xzcat FILE | raftkv-kv import -",
    b"SQLite format 3\0": "the file is an SQLite database: export its table as CSV",
}
_STORES = {
    rb"(?:REDIS\d{4}|VALKEY\d{3})[\xf4-\xff]": (
        "a Redis dump: serve it with `redis-server --port 6380 --bind 127.0.0.1 --save '' --dir DIR --dbfilename "
        "FILE`, and run `raftkv-kv import redis://127.0.0.1:6380`"
    ),
    rb"(?:#TS:\d+\r\n)?\*2\r\n\$6\r\nSELECT\r\n|file \S+ seq \d+ type [bi]\s": (
        "part of a Redis append-only log: start a Redis server on a copy of it, and run `raftkv-kv import redis://HOST:PORT`"
    ),
    rb"\0{8}.{8}\xed\xda\x0c\xed": (
        "an etcd snapshot, or another bbolt database: run `etcdutl snapshot restore`, start etcd on the result, and "
        'import the output of `etcdctl get "" --prefix -w json`'
    ),
    rb"meta\.json\0.{247}ustar.{250}\{\"Version\":": (
        "a Consul snapshot: restore it into a Consul server, and import the output of `consul kv export`"
    ),
}
"""The beginnings of other stores' own files."""


def compression_of(start: bytes) -> Compression | None:
    """Return the compression of a file that begins with `start`; None if it isn't compressed."""
    return "gzip" if start.startswith(_GZIP) else "zstd" if _ZSTD.match(start) else None


def decompressed(file: IO[bytes], compression: Compression) -> Iterator[bytes]:
    """Yield the content of all members or frames in `file`. Raises OSError, and Unreadable if it is not intact."""
    import gzip
    import zlib

    if sys.version_info >= (3, 14):
        from compression import zstd
    else:
        from backports import zstd

    try:
        with gzip.open(file) if compression == "gzip" else zstd.open(file) as content:
            while part := content.read(CHUNK_BYTES):
                yield part
    except EOFError:
        raise Unreadable(f"the {compression} data is truncated") from None
    except (gzip.BadGzipFile, zlib.error, zstd.ZstdError) as error:
        raise Unreadable(f"the {compression} data is damaged: {error}") from None


def check_is_text(start: bytes) -> None:
    """Raise Unreadable if the decompressed content that begins with `start` is a known binary format."""
    for pattern, problem in _STORES.items():
        if re.match(pattern, start, re.DOTALL):
            raise Unreadable(f"the file is {problem}; see `raftkv manual moving-in`")
    if _TAR.match(start):
        raise Unreadable("the file is a tar archive: extract it, as in tar -xOf FILE | raftkv-kv import -")
    if compression_of(start):
        raise Unreadable("the file is compressed twice: decompress it once first")
    for mark, problem in _OTHERS.items():
        if start.startswith(mark) and not start.isascii():  # a key may begin so, too
            raise Unreadable(problem)
