"""SCAN, KEYS and DBSIZE on fake shards: cursors, and shards that move meanwhile."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import msgpack
import pytest

from raftkv.client.ranges.scan import Tally
from raftkv.redis.execution import cursors, scanning
from raftkv.redis.execution.cursors import Cursors, ScanPosition
from raftkv.redis.execution.scanning import EVERYTHING, Scanner
from raftkv.redis.wire.replies import Refusal
from tests.virtual import run_virtual


class Shards:
    """Three shards of some keys; those of the second have expired."""

    def __init__(self) -> None:
        self.keys = {
            0: [b"a%d" % n for n in range(5)],
            1: [b"a-expired", b"b-expired"],
            2: [b"b%d" % n for n in range(4)],
        }

    async def shard_count(self) -> int:
        return 3

    async def scan_shard(
        self, shard: int, prefix: bytes, *, after: bytes | None, limit: int, keys_only: bool = True
    ) -> Any:
        keys = [key for key in self.keys[shard] if key.startswith(prefix) and (after is None or key > after)]
        shown = [(key, None) for key in keys[:limit] if not key.endswith(b"expired")]
        return shown, keys[limit - 1] if len(keys) > limit else None

    async def scan_shards(self, shards: list[int], prefix: bytes, *, limit: int, keys_only: bool) -> Any:
        """Not of the first: as if that were too much."""
        return {shard: await self.scan_shard(shard, prefix, after=None, limit=limit) for shard in shards[1:]}

    def _scanner(self, keys: Any, keys_only: bool) -> Any:
        async def count(tally: Tally, only: set[int] | None) -> None:
            await tally.add(sum(len(self.keys[shard]) for shard in (0, 2) if only is None or shard in only))

        return SimpleNamespace(count=count)


class Daemons:
    """The cursors of several daemons, by boot ID. None stands for a daemon that doesn't respond."""

    def __init__(self, *boots: int) -> None:
        self.of: dict[int, Any] = {boot: Cursors(boot, random.Random(boot), self.ask) for boot in boots}
        self.asked: list[int] = []

    async def ask(self, words: list[bytes], timeout_s: float, has_boot: Any) -> Any:
        self.asked = list(filter(has_boot, self.of))
        answers = [self.of[boot].answer(words) for boot in self.asked if self.of[boot]]
        return msgpack.unpackb(msgpack.packb(answers)), [f"d:{boot}" for boot in self.asked if not self.of[boot]]


def scanner_of(here: Any = None, boot: int = 0) -> Scanner:
    return Scanner(Shards(), random.Random(1), here, Daemons(boot).of[boot], 4.0)  # type: ignore[arg-type]


async def all_of(scanner: Scanner, *options: bytes) -> list[bytes]:
    cursor, found = b"0", []
    while True:
        cursor, page = await scanner.scan([b"scan", cursor, *options])
        found += page
        if cursor == b"0":
            return found


def run(coroutine: Any) -> Any:
    return run_virtual(coroutine)


def test_a_scan_finds_every_key_once() -> None:
    scanner = scanner_of()
    for count in (b"1", b"2", b"100"):
        assert run(all_of(scanner, b"COUNT", count)) == [b"a0", b"a1", b"a2", b"a3", b"a4", b"b0", b"b1", b"b2", b"b3"]
    assert run(all_of(scanner, b"MATCH", b"?3", b"COUNT", b"2")) == [b"a3", b"b3"]
    assert run(all_of(scanner, b"TYPE", b"hash")) == []
    assert run(scanner.count(EVERYTHING)) == 9
    assert run(scanner.keys(b"b*")) == [b"b0", b"b1", b"b2", b"b3"]


def test_a_cursor_can_be_used_twice_and_a_strange_one_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cursors, "CURSORS_MAX", 3)
    scanner = scanner_of()

    async def script() -> None:
        cursor, first = await scanner.scan([b"scan", b"0", b"count", b"2"])
        assert first == [b"a0", b"a1"]
        for _ in range(5):  # each makes a new one; this stays the youngest but one
            assert (await scanner.scan([b"scan", cursor, b"count", b"2"]))[1] == [b"a2", b"a3"]
        with pytest.raises(Refusal, match="unknown or expired cursor"):
            await scanner.scan([b"scan", b"12345"])
        for _ in range(3):
            await scanner.scan([b"scan", b"0", b"count", b"2"])
        with pytest.raises(Refusal, match="unknown or expired cursor"):
            await scanner.scan([b"scan", cursor])

    run(script())


def test_cursors_survive_a_double_that_lua_prints() -> None:
    scanner = scanner_of(boot=cursors.ISSUERS - 1)

    async def script() -> None:
        for _ in range(200):
            cursor, _ = await scanner.scan([b"scan", b"0", b"count", b"1"])
            assert b"%.14g" % float(cursor) == cursor

    run(script())


def test_a_new_cursor_is_neither_zero_nor_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cursors, "SERIALS", 9)
    scanner = scanner_of()
    issued = [run(scanner.scan([b"scan", b"0", b"count", b"1"]))[0] for _ in range(8)]
    assert sorted(map(int, issued)) == list(range(1, 9))


@pytest.mark.parametrize("position", [ScanPosition(3, 1), ScanPosition((1 << 16_384) - 1, 255, 8, b"\xff" * 8_192)])
def test_a_position_is_fetched_from_the_daemons_that_may_have_issued_the_cursor(position: ScanPosition) -> None:
    daemons = Daemons(1_007, 2_007, 8, 9)
    cursor = daemons.of[2_007].issue(position)
    assert run(daemons.of[8].resolve(cursor)) == position
    assert daemons.asked == [1_007, 2_007]


def test_a_cursor_is_refused_if_its_issuer_is_silent_or_has_restarted() -> None:
    daemons = Daemons(7, 8)
    cursor = daemons.of[7].issue(ScanPosition(3, 1))
    daemons.of[7] = None
    with pytest.raises(Refusal, match="the daemon at d:7 may have issued it, and did not answer; restart the scan"):
        run(daemons.of[8].resolve(cursor))
    daemons.of[7] = Daemons(7).of[7]
    for unknown in (cursor, 10**20 - 1):
        with pytest.raises(Refusal, match="unknown or expired cursor; restart the scan"):
            run(daemons.of[8].resolve(unknown))


class Here:
    """Which shards a node answers for, changed by the test; (served, being handed over)."""

    def __init__(self, *answers: tuple[int, int]) -> None:
        self.answers = list(answers)

    async def __call__(self, timeout_s: float) -> tuple[int, int]:
        return self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]


def test_a_scan_goes_on_where_shards_have_gone_and_takes_in_what_comes() -> None:
    for here in (
        Here((0b101, 0)),
        Here((0b101, 0), (0b001, 0b100), (0b001, 0)),  # one leaves
        Here((0b001, 0), (0b101, 0), (0, 0)),  # one comes, and all leave
        Here((0b001, 0), (0b001, 0), (0b001, 0), (0b101, 0)),  # when the rest has been gone through
    ):
        scanner = scanner_of(here)
        assert run(all_of(scanner, b"COUNT", b"2")) == [b"a0", b"a1", b"a2", b"a3", b"a4", b"b0", b"b1", b"b2", b"b3"]


def test_keys_and_dbsize_are_of_one_moment() -> None:
    scanner = scanner_of(Here((0b001, 0), (0b101, 0), (0b100, 0b001), (0b100, 0)))
    assert run(scanner.count(EVERYTHING)) == 4
    assert run(scanner.keys(b"*")) == [b"b0", b"b1", b"b2", b"b3"]
    scanner = scanner_of(Here((0b100, 0b001)))
    scanner._timeout_s = 0.1
    with pytest.raises(Refusal, match="TRYAGAIN"):
        run(scanner.count(EVERYTHING))


@pytest.mark.parametrize(("limit", "cause"), [("KEYS_MAX", "keys to examine"), ("KEYS_BYTES_MAX", "exceed 8 bytes")])
def test_keys_has_a_bound(monkeypatch: pytest.MonkeyPatch, limit: str, cause: str) -> None:
    monkeypatch.setattr(scanning, limit, 8)
    scanner = scanner_of()
    with pytest.raises(Refusal, match=f"{cause}; use SCAN"):
        run(scanner.keys(b"*"))
