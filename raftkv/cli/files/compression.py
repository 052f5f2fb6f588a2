"""Streaming gzip and zstd decompression. Output chunks have a bounded size, whatever the compression ratio."""

from __future__ import annotations

import re
import sys
import zlib
from collections.abc import Iterator
from typing import Protocol

from raftkv.cli.files.records import Unreadable

PART_BYTES_MAX = 1 << 20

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


class Decompressor(Protocol):
    """Turns the parts of a compressed file into its content. `end` raises Unreadable if a part is missing."""

    def feed(self, data: bytes) -> Iterator[bytes]: ...
    def end(self) -> None: ...


def decompressor_of(start: bytes) -> Decompressor | None:
    """Return what decompresses a file that begins with `start`; None if it isn't compressed."""
    if start.startswith(_GZIP):
        return _Gzip()
    return _Zstd() if _ZSTD.match(start) else None


def check_is_text(start: bytes) -> None:
    """Raise Unreadable if the decompressed content that begins with `start` is a known binary format."""
    for pattern, problem in _STORES.items():
        if re.match(pattern, start, re.DOTALL):
            raise Unreadable(f"the file is {problem}; see `raftkv manual moving-in`")
    if _TAR.match(start):
        raise Unreadable("the file is a tar archive: extract it, as in tar -xOf FILE | raftkv-kv import -")
    if start.startswith(_GZIP) or _ZSTD.match(start):
        raise Unreadable("the file is compressed twice: decompress it once first")
    for mark, problem in _OTHERS.items():
        if start.startswith(mark) and not start.isascii():  # a key may begin so, too
            raise Unreadable(problem)


class _Gzip:
    """A file may hold several members one after another, as `cat a.gz b.gz` makes it."""

    def __init__(self) -> None:
        self._member = zlib.decompressobj(wbits=31)
        self._is_between = False

    def feed(self, data: bytes) -> Iterator[bytes]:
        while data:
            if self._is_between:
                data = data.lstrip(b"\0")  # padding, as tapes have it
                if not data:
                    return
                self._member, self._is_between = zlib.decompressobj(wbits=31), False
            try:
                yield self._member.decompress(data, PART_BYTES_MAX)
            except zlib.error as error:
                raise Unreadable(f"the gzip data is damaged: {error}") from None
            self._is_between = self._member.eof
            data = self._member.unused_data if self._is_between else self._member.unconsumed_tail

    def end(self) -> None:
        if not self._is_between:
            raise Unreadable("the gzip data is truncated")


class _Zstd:
    """A file may hold several frames one after another."""

    def __init__(self) -> None:
        if sys.version_info >= (3, 14):
            from compression import zstd
        else:
            from backports import zstd
        self._zstd = zstd
        self._frame = zstd.ZstdDecompressor()

    def feed(self, data: bytes) -> Iterator[bytes]:
        try:
            while data or not (self._frame.needs_input or self._frame.eof):
                if self._frame.eof:
                    self._frame = self._zstd.ZstdDecompressor()
                yield self._frame.decompress(data, PART_BYTES_MAX)
                data = self._frame.unused_data if self._frame.eof else b""
        except self._zstd.ZstdError as error:
            raise Unreadable(f"the zstd data is damaged: {error}") from None

    def end(self) -> None:
        if not self._frame.eof:
            raise Unreadable("the zstd data is truncated")
