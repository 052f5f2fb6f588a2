"""gzip and zstd: several members, damage, and little memory for what unpacks to much."""

from __future__ import annotations

import gzip
import tarfile

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.cli.files.compression import PART_BYTES_MAX, check_is_text, decompressor_of
from raftkv.cli.files.records import Unreadable
from tests.cli.files.compressors import COMPRESS, zstd


def unpacked(data: bytes, part_bytes: int = 1 << 30) -> bytes:
    decompressor = decompressor_of(data)
    assert decompressor is not None
    found = b"".join(
        text for at in range(0, len(data), part_bytes) for text in decompressor.feed(data[at : at + part_bytes])
    )
    decompressor.end()
    return found


@pytest.mark.long
@pytest.mark.parametrize("kind", COMPRESS)
@given(parts=st.lists(st.binary(max_size=50), min_size=1, max_size=3), part_bytes=st.integers(1, 100))
def test_members_one_after_another(kind: str, parts: list[bytes], part_bytes: int) -> None:
    assert unpacked(b"".join(map(COMPRESS[kind], parts)), part_bytes) == b"".join(parts)


@pytest.mark.long
@pytest.mark.parametrize("kind", COMPRESS)
def test_little_that_unpacks_to_much_comes_in_parts(kind: str) -> None:
    data = COMPRESS[kind](bytes(20 * PART_BYTES_MAX))
    decompressor = decompressor_of(data)
    assert decompressor is not None
    sizes = [len(text) for text in decompressor.feed(data)]
    assert sum(sizes) == 20 * PART_BYTES_MAX
    assert max(sizes) <= PART_BYTES_MAX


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
    assert decompressor_of(b"BZh\t1\n") is None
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
