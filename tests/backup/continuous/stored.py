"""Made-up chains of two shards and their full backups, in memory. Increment N is made N seconds after START_MS."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from raftkv.backup.catalog import Catalog
from raftkv.backup.continuous import increments
from raftkv.backup.continuous.increments import Body, Header
from raftkv.backup.manifest import GroupFiles, Manifest
from raftkv.protocol.replies.trails import Changes, chain_id

OLD, CHAIN, NEW = map(chain_id, (1, 2, 3))
START_MS = 1_800_000_000_000


class MemoryShelf:
    """A `Shelf` that has its `files` by (chain, number)."""

    place = "place"

    def __init__(self) -> None:
        self.files: dict[tuple[bytes, int], bytes] = {}

    def add(self, numbers: Iterable[int], chain: bytes = CHAIN, **fields: Any) -> MemoryShelf:
        self.files |= {(chain, number): increment(number, chain, **fields) for number in numbers}
        return self

    def of(self, chain: bytes = CHAIN) -> list[int]:
        return sorted(number for id, number in self.files if id == chain)

    async def chains(self) -> list[bytes]:
        return sorted({chain for chain, _ in self.files})

    async def numbers(self, chain: bytes) -> range:
        numbers = self.of(chain)
        return range(numbers[0], numbers[-1] + 1) if numbers else range(0)

    async def read(self, chain: bytes, number: int, start: int, length: int) -> bytes | None:
        content = self.files.get((chain, number))
        return None if content is None else content[start : start + length]

    async def create(self, chain: bytes, number: int, content: bytes) -> bool:
        return self.files.setdefault((chain, number), content) is content

    async def delete(self, chain: bytes, numbers: Sequence[int]) -> None:
        for number in numbers:
            self.files.pop((chain, number), None)


def at(seconds: float) -> int:
    return START_MS + round(1000 * seconds)


def positions_at(seconds: float) -> list[int]:
    """Shard 0 records ten bytes a second, and shard 1 none."""
    return [round(10 * seconds), 1]


def increment(number: int, chain: bytes = CHAIN, value: bytes = b"v", **fields: Any) -> bytes:
    header = {
        "format": 1, "release": "0.7.0", "cluster_version": 6, "chain": chain, "number": number, "last_cut": number,
        "starts": positions_at(number - 1), "positions": positions_at(number), "made_ms": at(number),
        "clocks_ms": [0, 0],
    }  # fmt: skip
    return increments.encode(Header(**header | fields), Body({0: Changes(values={b"%d" % number: value})}))


def backup(number: int, seconds: float, chain: bytes = CHAIN) -> Manifest:
    groups, positions = (GroupFiles("shardkv", 1, 0, "5" * 32, ()),), tuple(positions_at(seconds)) if chain else ()
    return Manifest(
        "c" * 32,
        6,
        number,
        at(seconds) - START_MS,
        at(seconds),
        (1, 1),
        groups,
        number,
        chain=chain,
        positions=positions,
    )


def catalog_of(*numbered: Manifest, **renamed: Manifest) -> Catalog:
    files = {each.file_name: each for each in numbered} | {f"{name}.json": each for name, each in renamed.items()}
    catalog = Catalog("place", {name: each.encode() for name, each in files.items()})
    assert not catalog.problems
    return catalog


def finish(work: Any) -> Any:
    """Run a coroutine that never waits."""
    try:
        work.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("it waits")
