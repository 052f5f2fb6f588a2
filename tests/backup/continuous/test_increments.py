"""The format of increments, the errors for damaged ones, and how changes add up."""

from __future__ import annotations

import asyncio
import copy
import random

import pytest
from msgspec.structs import replace

from raftkv.backup.continuous import chains, increments
from raftkv.backup.continuous.chains import Chain
from raftkv.backup.continuous.increments import Body, Header, add_changes, select
from raftkv.backup.continuous.shelves import name_of
from raftkv.backup.errors import IncrementDamaged, NewerRelease
from raftkv.machines.collections.operations import LIST
from raftkv.machines.rows import pack_value
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.replies.trails import Changes, Pages
from tests.backup.continuous.stored import CHAIN, OLD, MemoryShelf, finish, increment

FORMAT_1 = bytes.fromhex(
    "524b56494e43520a000000ecee067820de0011a6666f726d617401a772656c65617365a5302e372e30af636c75737465725f76657273696f"
    "6e06a5636861696ec41000000000000000020000000000000000a66e756d62657207a6737461727473920102a9706f736974696f6e73921e"
    "02a86c6173745f63757407a76d6164655f6d73cf000001a3185c5001a874616b656e5f6d73cf000001a3185c5000af636c75737465725f74"
    "696d655f6d73cd1388a9636c6f636b735f6d73922832a975736572735f6e756d03a875736572735f617407a572756c65739192c402612fcd"
    "0384aa626f64795f62797465736aa8626f64795f637263cea7a59df4928100949292c40161c4016292c40178c082c4016bc4120100000000"
    "00000009000000000000004d76c404676f6e65c081c4046c69737492088201c4047061676502c081c4147272727272727272727272727272"
    "72726c697374c40772656365697074c4057573657273"
)
"""Every later release must read these bytes, so never record them again."""
HEADER = Header(
    1, "0.7.0", 6, chain=CHAIN, number=7, starts=[1, 2], positions=[30, 2], last_cut=7, made_ms=1_800_000_000_001,
    taken_ms=1_800_000_000_000, cluster_time_ms=5_000, clocks_ms=[40, 50], users_num=3, users_at=7,
    rules=[(b"a/", 900)],
)  # fmt: skip
CHANGES = Changes(
    [(b"a", b"b"), (b"x", None)],
    {b"k": pack_value(9, b"v", 77), b"gone": None},
    {b"list": Pages(8, {1: b"page", 2: None})},
    {b"r" * 16 + b"list": b"receipt"},
)
BODY = Body({0: CHANGES}, b"users")


def read(content: bytes, number: int = 7) -> tuple[Header, Body]:
    shelf = MemoryShelf()
    shelf.files[CHAIN, number] = content
    return finish(Chain(shelf, CHAIN, range(0)).read(number))


def test_format_1_stays_readable() -> None:
    header, body = read(FORMAT_1)
    header.body_bytes = header.body_crc = 0
    assert (header, body) == (HEADER, BODY)
    assert increments.encode(HEADER, BODY) == FORMAT_1, "another encoding needs another FORMAT"


def test_the_followers_period_is_an_optional_field() -> None:
    content = increments.encode(replace(HEADER, keep_ms=9), BODY)
    assert b"\xa7keep_ms\x09" in content and read(content)[0].keep_ms == 9


@pytest.mark.parametrize("first_read_bytes", [20, len(FORMAT_1) - 9, len(FORMAT_1), 1 << 20])
def test_any_damage_is_an_error_that_names_the_file(first_read_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chains, "FIRST_READ_BYTES", first_read_bytes)
    assert read(FORMAT_1)[1] == BODY
    cases = [(FORMAT_1[:length], "is truncated") for length in range(len(FORMAT_1))]
    cases += [(FORMAT_1 + extra, "too long") for extra in (b"\n", FORMAT_1)]
    cases += [
        (FORMAT_1[:at] + bytes([byte ^ bit]) + FORMAT_1[at + 1 :], "has been changed|is truncated")
        for at, byte in enumerate(FORMAT_1)
        for bit in (1, 128)
    ]
    cases += [(FORMAT_1.replace(b"\n", b"\r\n"), "has been changed"), (bytes(len(FORMAT_1)), "is not an increment")]
    for content, problem in cases:
        with pytest.raises(IncrementDamaged, match=problem) as caught:
            read(content)
        assert str(caught.value).startswith(f"place/changes/{CHAIN.hex()}/000000000007 ")


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (None, "is missing"),
        (increment(4), f"has been replaced by {name_of(CHAIN, 4)}"),
        (increment(3, OLD), f"has been replaced by {name_of(OLD, 3)}"),
        (increment(3, starts=[21, 1]), "does not continue the increment before it"),
        (increment(3, positions=[30]), "has an invalid header"),
        (increment(3, made_ms="now"), "has an invalid header"),
    ],
    ids=range(6),
)
def test_a_missing_or_misplaced_increment_stops_the_verification(content: bytes | None, problem: str) -> None:
    shelf, verified = MemoryShelf().add([1, 2, 4, 5]), []
    shelf.files |= {(CHAIN, 3): content} if content else {}
    with pytest.raises(IncrementDamaged) as caught:
        asyncio.run(Chain(shelf, CHAIN, range(1, 6)).verify(range(1, 6), verified.append))
    remedy = "recover that file, or restore the state before it with --at 2027-01-15T08:00:02.000Z"
    assert (str(caught.value), verified) == (f"place/{name_of(CHAIN, 3)} {problem}: {remedy}", [1, 1])


@pytest.mark.parametrize("newer", [{"format": increments.FORMAT + 1}, {"cluster_version": PRESENT.highest + 1}])
def test_an_increment_of_a_later_release_is_not_taken_for_damage(newer: dict[str, int]) -> None:
    shelf = MemoryShelf().add([1]).add([2], release="9.0.0", starts="another type", **newer)
    with pytest.raises(NewerRelease, match=f"{name_of(CHAIN, 2)} was written by release 9.0.0"):
        finish(Chain(shelf, CHAIN, range(1, 3)).last_cut(None))


def test_a_selection_has_the_rows_of_its_keys_and_all_ranges() -> None:
    assert select(CHANGES, b"list".__eq__) == Changes(CHANGES.cleared, {}, CHANGES.pages, CHANGES.receipts)
    assert select(CHANGES, b"gone".__eq__) == Changes(CHANGES.cleared, {b"gone": None})


def test_steps_skip_the_shards_whose_changes_the_full_backup_has(monkeypatch: pytest.MonkeyPatch) -> None:
    async def steps() -> list[tuple[int, list[bytes]]]:
        found = Chain(shelf, CHAIN, range(1, 7)).steps(range(1, 7), [20, 1])
        return [(step.last.number, list(step.changes[0].values)) async for step in found]

    monkeypatch.setattr(increments, "WEIGHT_MAX", 3 * increments.ROW_WEIGHT)
    shelf = MemoryShelf().add(range(1, 7))
    assert asyncio.run(steps()) == [(5, [b"3", b"4", b"5"]), (6, [b"6"])]


# ---- sums

KEYS = [b"a", b"b", b"c"]


class Model:
    """A restored shard. Its `rows` are values by (key,), pages by (key, generation, number), and receipts."""

    def __init__(self) -> None:
        self.generations: dict[bytes, int] = {}
        self.rows: dict[tuple[object, ...], bytes | None] = {}

    def apply(self, changes: Changes) -> None:
        cleared = [key for low, high in changes.cleared for key in KEYS if low <= key < (high or b"z")]
        for key, row in [*dict.fromkeys(cleared).items(), *changes.values.items()]:
            old, new = self.generations.get(key, 0), int.from_bytes(row[9:17]) if row and row[0] else 0
            self.rows |= {name: None for name in self.rows if name[:2] == (key, old) and old != new}
            self.rows[key,], self.generations[key] = row, new
        for key, pages in changes.pages.items():
            self.rows |= {(key, pages.generation, number): page for number, page in pages.rows.items()}
        self.rows |= {("receipt", name): row for name, row in changes.receipts.items()}
        self.rows = {name: row for name, row in self.rows.items() if row}


def random_changes(rng: random.Random, model: Model, revision: int) -> Changes:
    """Like a shard, give pages only to a key's present generation, and never reuse one."""
    changes = Changes(receipts={rng.choice(KEYS): rng.choice([None, rng.randbytes(2)])})
    if rng.random() < 0.2:
        changes.cleared.append((rng.choice(KEYS), rng.choice([*KEYS, None])))
        model.apply(changes)
    for key in rng.sample(KEYS, rng.randrange(3)):
        present = model.generations.get(key, 0)
        generation = rng.choice([0, present, present, revision])
        if not generation:
            changes.values[key] = rng.choice([None, pack_value(revision, b"string", 0)])
            continue
        if generation != present or rng.random() < 0.5:
            changes.values[key] = pack_value(revision, generation.to_bytes(8) + b"root", 0, LIST)
        changes.pages[key] = Pages(generation, {rng.randrange(3): rng.choice([None, rng.randbytes(2)])})
    return changes


def test_a_sum_has_the_effect_of_its_parts() -> None:
    for seed in range(400):
        rng, one_by_one, summed, total = random.Random(seed), Model(), Model(), Changes()
        for revision in range(1, 13):
            changes = random_changes(rng, one_by_one, revision)
            one_by_one.apply(changes)
            add_changes(total, copy.deepcopy(changes))
            if revision % 6 == 0:
                summed.apply(total)
                assert summed.rows == one_by_one.rows, seed
                total = Changes()
