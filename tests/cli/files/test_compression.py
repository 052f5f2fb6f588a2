"""gzip and zstd: several members, damage, and little memory for what unpacks to much."""

from __future__ import annotations

import gzip
import io
import tarfile
from collections.abc import Iterator

import pytest

from raftkv.cli.files.compression import check_is_text, compression_of, decompressed
from raftkv.cli.files.records import Unreadable
from raftkv.cli.interpreter.lines import CHUNK_BYTES
from tests.cli.files.compressors import COMPRESS, zstd


def parts_of(data: bytes) -> Iterator[bytes]:
    compression = compression_of(data)
    assert compression is not None
    return decompressed(io.BytesIO(data), compression)


def unpacked(data: bytes) -> bytes:
    return b"".join(parts_of(data))


@pytest.mark.parametrize("kind", COMPRESS)
def test_concatenated_members_are_all_read(kind: str) -> None:
    assert unpacked(b"".join(map(COMPRESS[kind], (b"a", b"", b"b")))) == b"ab"


def test_gzip_may_be_padded_with_zeros() -> None:
    assert unpacked((gzip.compress(b"a") + bytes(500)) * 2) == b"aa"


@pytest.mark.parametrize("kind", COMPRESS)
def test_parts_are_bounded_whatever_the_compression_ratio(kind: str) -> None:
    assert list(map(len, parts_of(COMPRESS[kind](bytes(20 * CHUNK_BYTES))))) == [CHUNK_BYTES] * 20


@pytest.mark.parametrize("kind", COMPRESS)
def test_damaged_later_member_is_not_taken_for_the_end(kind: str) -> None:
    member = COMPRESS[kind](b"a\t1\n")
    for rest in (b"b\t2\n" * 9, b"\xff" + member[1:], *(member[:size] for size in range(1, len(member)))):
        with pytest.raises(Unreadable, match=f"the {kind} data is (damaged|truncated)"):
            unpacked(member + rest)


@pytest.mark.parametrize("kind", COMPRESS)
def test_damage_is_named(kind: str) -> None:
    data = COMPRESS[kind](b"some text that is long enough " * 20)
    with pytest.raises(Unreadable, match=f"the {kind} data is truncated"):
        unpacked(data[:-3])
    with pytest.raises(Unreadable, match=f"the {kind} data is damaged"):
        unpacked(data[:10] + b"\xff" * 30 + data[40:])


def test_zstd_may_begin_with_a_skippable_frame() -> None:
    assert unpacked((b"\x50\x2a\x4d\x18\x04\0\0\0size" + zstd.compress(b"a\t1\n")) * 2) == b"a\t1\n" * 2


def test_what_is_no_text_at_all() -> None:
    assert compression_of(b"BZh\t1\n") is None
    check_is_text(b"BZh\t1\n")
    for start, why in (
        (b"PK\x03\x04\xff", "an Excel workbook"),
        (b"BZh91AY&SY\xff", "bzcat"),
        (tarfile.TarInfo("pairs").tobuf(tarfile.USTAR_FORMAT), "a tar archive"),
        (tarfile.TarInfo("pairs").tobuf(tarfile.GNU_FORMAT), "a tar archive"),
        (gzip.compress(b""), "compressed twice"),
    ):
        with pytest.raises(Unreadable, match=why):
            check_is_text(start)
