"""Increments in a directory, and in a bucket whose objects are a dict. tests/buckets has the real stores."""

from __future__ import annotations

import asyncio
import shutil
from bisect import bisect_right
from pathlib import Path
from typing import Any

import pytest

from raftkv.backup.continuous.shelves import BucketShelf, DirectoryShelf, Shelf, name_of
from raftkv.backup.errors import BackupError
from tests.backup.continuous.stored import CHAIN, NEW, OLD, finish

FOREIGN = ["-", "0000000000010", "00000000003", "000000000004.bak", "notes", "٠٠٠٠٠٠٠٠٠٠٠٩"]


class Objects:
    """The methods of `s3.Objects` that a shelf uses. A listing returns two names."""

    url = "s3://bucket/prefix"

    def __init__(self) -> None:
        self.contents: dict[str, bytes] = {}

    def _below(self, folder: str) -> list[str]:
        return sorted(name.removeprefix(f"{folder}/") for name in self.contents if name.startswith(f"{folder}/"))

    async def list_folders(self, folder: str) -> list[str]:
        return sorted({name.partition("/")[0] for name in self._below(folder) if "/" in name})

    async def list_after(self, folder: str, after: str) -> list[str]:
        return [name for name in self._below(folder) if name > after][:2]

    async def read_range(self, name: str, start: int, length: int) -> bytes | None:
        return self.contents[name][start : start + length] if name in self.contents else None

    async def put_if(self, name: str, content: bytes, version: None) -> bool:
        return self.contents.setdefault(name, content) is content

    async def delete(self, names: list[str]) -> None:
        self.contents = {name: content for name, content in self.contents.items() if name not in names}


async def use(shelf: Shelf) -> None:
    assert await shelf.numbers(CHAIN) == range(0)
    for chain, number in [(NEW, 1), *((CHAIN, number) for number in (1, 2, 3, 7))]:
        assert await shelf.create(chain, number, b"content %d" % number)
    assert not await shelf.create(CHAIN, 2, b"other")
    assert (await shelf.chains(), await shelf.numbers(CHAIN)) == ([CHAIN, NEW], range(1, 8))
    parts = [(2, 0, 1 << 32), (2, 3, 4), (2, 9, 5), (2, 99, 5), (4, 0, 5)]
    assert [await shelf.read(CHAIN, *part) for part in parts] == [b"content 2", b"tent", b"", b"", None]
    await shelf.delete(CHAIN, range(1, 3))
    assert await shelf.numbers(CHAIN) == range(3, 8)
    await shelf.delete(NEW, [1])
    await shelf.delete(CHAIN, range(1, 8))
    assert (await shelf.numbers(CHAIN), NEW in await shelf.chains()) == (range(0), False)


NAMES = {"changes/README", "changes/other/000000000001", *(f"changes/{CHAIN.hex()}/{name}" for name in FOREIGN)}


def test_a_directory_stores_each_increment_once_and_spares_foreign_files(tmp_path: Path) -> None:
    for path in (tmp_path / name for name in NAMES):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    asyncio.run(use(DirectoryShelf(tmp_path)))
    assert {str(path.relative_to(tmp_path)) for path in tmp_path.glob("changes/**/*") if path.is_file()} == NAMES


def test_a_bucket_stores_each_increment_once_and_spares_foreign_objects() -> None:
    objects: Any = Objects()
    objects.contents = dict.fromkeys(NAMES, b"")
    finish(use(BucketShelf(objects)))
    assert objects.contents.keys() == NAMES


def test_a_chain_does_not_go_on_in_a_directory_that_has_disappeared(tmp_path: Path) -> None:
    shelf = DirectoryShelf(tmp_path)
    asyncio.run(shelf.create(OLD, 1, b"first"))
    shutil.rmtree(tmp_path / "changes")
    with pytest.raises(BackupError, match="has disappeared: mount it"):
        asyncio.run(shelf.create(OLD, 2, b"second"))
    assert not (tmp_path / name_of(OLD, 2)).parent.exists()


class Listed(Objects):
    """Only lists these numbers, a thousand at a time."""

    def __init__(self, numbers: Any) -> None:
        self.numbers, self.requests = numbers, 0

    async def list_after(self, folder: str, after: str) -> list[str]:
        self.requests += 1
        start = bisect_right(self.numbers, int(after or 0))
        return [f"{number:012}" for number in self.numbers[start : start + 1000]]


@pytest.mark.parametrize(
    ("numbers", "requests_max"),
    [(range(5, 6), 2), (range(1, 1002), 12), (range(86_400, 691_200), 32), ([*range(1, 3000), 10**6], 32)],
    ids=["one", "two pages", "a week", "a hole"],
)
def test_a_bucket_finds_the_ends_of_a_chain_with_few_requests(numbers: Any, requests_max: int) -> None:
    objects: Any = Listed(numbers)
    assert finish(BucketShelf(objects).numbers(CHAIN)) == range(numbers[0], numbers[-1] + 1)
    assert objects.requests <= requests_max
