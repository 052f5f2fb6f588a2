"""Cursors and their tokens."""

from __future__ import annotations

import base64
import random
import re
import string
import zlib
from typing import Any

import msgpack
import pytest

from raftkv.client.watch.cursors import COMPRESSED, PLAIN, Cursor, Scope, covers_once, decode_token, encode_token
from raftkv.protocol.errors import BadRequest
from raftkv.protocol.limits import SHARDS_MAX

SCOPE = Scope(bytes(range(16)), 0xDEADBEEF)
SMALL = {1: Cursor(5 << 20, 3, 0b0011, {1: 9 << 20}), 2: Cursor(7 << 20, 3, 0b0100, {}, {3: 4})}
LARGE = {1: Cursor(5 << 20, 3, (1 << SHARDS_MAX) - 1)}
ARGUMENT_BYTES_MAX = 128 * 1024


@pytest.mark.long
@pytest.mark.parametrize(("cursors", "form"), [({}, PLAIN), (SMALL, PLAIN), (LARGE, COMPRESSED)])
def test_a_token_round_trips_and_every_damage_is_noticed(cursors: dict[int, Cursor], form: str) -> None:
    token = encode_token(SCOPE, cursors)
    assert token.startswith(form) and re.fullmatch(r"[\w.-]+", token, re.ASCII)
    assert decode_token(token) == decode_token(f" {token}\n") == (SCOPE, cursors)
    for index, right in enumerate(token):
        head, tail = token[:index], token[index + 1 :]
        others = (string.ascii_letters + string.digits + "-_+/=. é").replace(right, "")
        for damaged in (head, head + tail, head + right * 2 + tail, *(head + other + tail for other in others)):
            with pytest.raises(BadRequest, match="watch token"):
                decode_token(damaged)


@pytest.mark.parametrize(
    "content",
    [
        None,
        [b"id", 1],
        [b"id", 1, 5],
        ["id", 1, []],
        [b"id", None, []],
        [b"id", 1, [[1, 2, 3, b"\x01" * (SHARDS_MAX // 8 + 1), [], []]]],
        [b"id", 1, [[1, 2, 3]]],
        [b"id", 1, [[1, -1, 3, b"\x01", [], []]]],
        [b"id", 1, [["1", 2, 3, b"\x01", [], []]]],
        [b"id", 1, [[1, 2, 3, 1, [], []]]],
        [b"id", 1, [[1, 2, 3, b"\x01", [[SHARDS_MAX, 1]], []]]],
        [b"id", 1, [[1, 2, 3, b"\x01", [], [[1]]]]],
    ],
)
def test_bad_content_under_a_good_checksum_is_refused(content: Any) -> None:
    data = msgpack.packb(content)
    text = base64.urlsafe_b64encode(data + zlib.crc32(data).to_bytes(4)).rstrip(b"=").decode()
    for form in (PLAIN, COMPRESSED):
        with pytest.raises(BadRequest, match="damaged"):
            decode_token(form + text)


def test_a_token_must_be_text() -> None:
    with pytest.raises(TypeError, match="`after` must be a watch token, which is a str, not bytes"):
        decode_token(b"w1.")  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("shards", "groups", "length_max"), [(10, 3, 120), (SHARDS_MAX, 3, 9000), (SHARDS_MAX, 100, 40_000)]
)
def test_the_length_of_a_token_with_scattered_shards(shards: int, groups: int, length_max: int) -> None:
    rng, owned = random.Random(1), [0] * groups
    for shard in range(shards):
        owned[rng.randrange(groups)] |= 1 << shard
    cursors = {gid: Cursor(rng.getrandbits(50), 9, bits) for gid, bits in enumerate(owned, 1)}
    token = encode_token(SCOPE, cursors)
    assert len(token) <= length_max and decode_token(token) == (SCOPE, cursors)


@pytest.mark.long
def test_a_token_fits_in_an_argument_while_all_shards_move() -> None:
    offsets = {shard: (10**9 + 7 * shard) << 20 for shard in range(SHARDS_MAX)}
    for cursor in (Cursor(awaited=dict.fromkeys(offsets, 9)), LARGE[1]._replace(offsets=offsets)):
        token = encode_token(SCOPE, {1: cursor})
        assert len(token) < ARGUMENT_BYTES_MAX and decode_token(token) == (SCOPE, {1: cursor})


def test_an_arrived_shard_has_its_own_position_until_a_reply_passes_both() -> None:
    assert Cursor().awaiting(1, 4).arrived(1, 50) == Cursor(50, 0, 0b10)
    cursor = Cursor(100, 3, 0b1).awaiting(1, 4).awaiting(2, 4).arrived(1, 50).arrived(2, 150)
    assert cursor == Cursor(100, 3, 0b111, {1: 50, 2: 150})
    assert cursor.advanced(0, 0) == cursor
    assert cursor.advanced(70, 4) == Cursor(100, 4, 0b111, {1: 70, 2: 150})
    assert cursor.advanced(120, 4) == Cursor(120, 4, 0b111, {2: 150})
    assert cursor.advanced(150, 4) == Cursor(150, 4, 0b111)
    assert cursor.without(1) == Cursor(100, 3, 0b101, {2: 150})


def test_each_shard_must_be_in_exactly_one_cursor() -> None:
    assert covers_once(SMALL, 0b1111)
    assert not covers_once(SMALL, 0b0111) and not covers_once(SMALL, 0b11111)
    for third in (Cursor(), Cursor(shards=1), Cursor(awaited={2: 1})):
        assert not covers_once({**SMALL, 3: third}, 0b1111)
    assert not covers_once({1: Cursor(shards=1, awaited={0: 1})}, 1)
