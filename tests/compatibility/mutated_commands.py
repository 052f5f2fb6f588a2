"""One valid sample of each command of the baseline, and mutations of them at every field and every bound.

`python -m tests.compatibility.mutated_commands ROLE NUMBER…` writes the imported release's verdicts on those commands.
"""

from __future__ import annotations

import sys
from collections.abc import Container, Iterator
from typing import Any

import msgpack

from raftkv.machines import codec
from raftkv.machines.rules import refuse
from raftkv.protocol.cluster_versions import PRESENT
from tests import wire as w

SHARDS, SHARD = 16, 15  # the keys' hash tag is in this shard
KEY, OTHER, ID, TXID, HASH = b"{a}key", b"{a}other", b"i" * 16, b"\0" * 7 + b"t" * 9, b"h" * 32
SESSION, CONTROL = [SHARD, ID, 5, 3, 1000], [w.COMMAND_SHARD, ID, 5, 3, 1000]
PARTS = [[SHARD, [[KEY, 3]], [[KEY, b"v"], [OTHER, None], [b"{a}t", [b"v", 5, 0]]]], [2, [], []]]
LATER_PARTS = [[SHARD, [], [[KEY, [b"\x90", ID]]], [[b"p", b"a", None, 2], [b"", b"", b"z", 0]]]]
ROWS = [[b"vk", b"row"], [b"vl", None]]
CHANGE = msgpack.packb(["reason", [3, 2], [[b"n" * 8, "a:1", "zone"]], [[["shardkv", 1], 2]]])
SHARED = [
    [w.MAP_TIME, 1000],
    [w.LOCATED, ["a:1"], [[1, ["b:1"]]]],
    [w.USERS, 0, 2, 1, 0, [["ann", [HASH], {b"p": 3}, 2]], ["ann"]],
]
SAMPLES: dict[str, list[list[Any]]] = {
    "group": [
        *SHARED,
        [w.PUT, *SESSION, KEY, b"v", None],
        [w.APPEND, *SESSION, KEY, b"v"],
        [w.DELETE, *SESSION, KEY],
        [w.CAS, *SESSION, KEY, b"old", b"new"],
        [w.PUT_EXPIRING, *SESSION, KEY, b"v", 7, 100, 0],
        [w.APPEND_IF, *SESSION, KEY, b"v", 7],
        [w.EXPIRE_IF, *SESSION, KEY, 7, 100],
        [w.SET, SHARD, KEY, b"v", 0, 100],
        [w.DELETE_IF, *SESSION, KEY, 7],
        [w.CLEAR, *SESSION, b"p", b"pq"],
        [w.CLEAR, *SESSION, b"p", b""],
        [w.INCR, *SESSION, KEY, -2],
        [w.OPERATE, *SESSION, KEY, b"\x90"],
        [w.DELETE_SLICE, *SESSION, b"p", b"pa", b"pz", 10],
        [w.INCR_EXPIRING, *SESSION, KEY, -2, 100],
        [w.OVERWRITE, *SESSION, KEY, b"v", 7, None],
        [w.OVERWRITE, *SESSION, KEY, b"v", None, b"old"],
        [w.INCR_CAPPED, *SESSION, KEY, -2, 100, 200],
        [w.RETAIN, *SESSION, b"p", 1000, False],
        [w.WALL_TIME, 1_800_000_000_000_000, 1000],
        [w.TRIM, SHARD, b"p", 1000],
        [w.CONFIG, b"map"],
        [w.CONFIG_LOST, b"map", 1000, [2], [1, 2], [[3, 1]]],
        [w.IMPORT_START, 1, 2, 3, 4, 5],
        [w.IMPORT_CHUNK, 1, 2, 3, 4, 5, ROWS, b"vl", 6],
        [w.IMPORT_ASK, 1, 2, 3, 4],
        [w.IMPORT_INSTALL, 1, 2, 3, 4, 5, ROWS, 6, 7, 8, 9],
        [w.IMPORT_INSTALL, 1, 2, 3, 4, 5, [], 6, 7, 8, 9, 10],
        [w.IMPORT_DROP, 1, 2, 3, 4],
        [w.IMPORT_RELEASED, 1, 2],
        [w.EXPORT_LIST, 1, 2, 3, 4],
        [w.EXPORT_ASK, 1, 2, 3, 4, 5, 6],
        [w.EXPORT_RELEASE, 1, 2, 3],
        [w.STOP_SERVING, 1, 2],
        [w.SERVE_AGAIN, 1],
        [w.PURGE, 1, 2],
        [w.REAP, 1, ID],
        [w.TXN_COMMIT, TXID, PARTS],
        [w.TXN_COMMIT, TXID, LATER_PARTS],
        [w.TXN_PREPARE, TXID, 1, 2, PARTS],
        [w.TXN_VOTE, TXID, 1, 2, [2, 7, SHARD], PARTS],
        [w.TXN_DECIDE, TXID, True, [1, 2]],
        [w.TXN_RESOLVE, 1, 2],
        [w.TXN_LOCK, TXID, TXID, SHARD, [KEY, OTHER]],
        [w.TXN_BEAT, TXID, [1, 2]],
        [w.TXN_PROBE, TXID, 1, 2, [1, 2]],
        [w.TXN_ABORT, TXID, [1, 2]],
        [w.TXN_SWEEP, 1000, [1, 2]],
        [w.RESTORE_CLOSE, 1, 2, 3],
        [w.RESTORE_FILL, 1, [[KEY, b"v", 0]]],
        [w.RESTORE_PIECES, 1, [[KEY, b"root of a hash", 0, 1, [[1, b"page"]]]]],
        [w.RESTORE_OPEN, 1, True],
    ],
    "controller": [
        [w.INIT, ID, SHARDS],
        [w.INIT_CLOSED, ID, SHARDS],
        [w.PLACE, 1, 2, CHANGE],
        [w.PERMIT, 1, msgpack.packb(["reason", [[b"n" * 8, b"boot"]]])],
        [w.JOIN, *CONTROL, [[1, ["a:1", "b:1"]], [2, ["c:1"]]]],
        [w.CORRECT_JOIN, *CONTROL, [[1, ["a:1", "b:1"]]], 2, [[1, "a:1"]]],
        [w.LEAVE, *CONTROL, [1, 2]],
        [w.MOVE, *CONTROL, 1, 2],
        [w.GIVE_UP, *CONTROL, [1, 2]],
        [w.DRAIN, *CONTROL, [1, 2], 3],
        [w.LIFT, *CONTROL, 1],
        [w.LEAVE_DRAINED, *CONTROL, [1, 2], 3],
        [w.REGISTER, *CONTROL, 1, ["a:1", "b:1"]],
        [w.FOUND, *CONTROL, "shardkv", 1, [[0, ID], [1, ID]]],
        [w.LOCATE, *CONTROL, "coordinator", 1, 2, [[0, "a:1"], [1, "b:1"]]],
        [w.LOSE, *CONTROL, "shardkv", [1, 2], 3, [1, 2], [[3, 1]]],
        [w.RESTORE_BEGIN, *CONTROL, ID, 1000],
        [w.RESTORE_MARK, *CONTROL, 1, b"mark"],
        [w.RESTORE_END, *CONTROL, 1, False],
        [w.BACKED_UP, *CONTROL, 1000],
        [w.SECRET, *CONTROL, "ann", HASH, False],
        [w.ALLOW, *CONTROL, "ann", 3, b"p"],
        [w.DENY, *CONTROL, "ann", 64, b""],
        [w.REMOVE_USER, *CONTROL, "ann"],
        [w.ADD_USER, *CONTROL, "ann", [HASH, b""], [[b"p", 3], [b"", 64]]],
        [w.AUTH, *CONTROL, 2],
    ],
    "coordinator": [
        *SHARED,
        [w.BEGIN, TXID, ID, [1, 2]],
        [w.DECIDE, TXID, True],
        [w.FENCE, TXID, [1, 2]],
        [w.SETTLE, TXID, False],
        [w.END, [TXID]],
        [w.TAKE_OVER],
        [w.UNFENCE, TXID],
    ],
}

_BOUNDS = (0, 2, 5, 16, 64, 127, 256, 512, 10_000, 16_384, 2**31, 2**32, 2**48, 2**62, 2**63)
NUMBERS = sorted({-(2**63), -2, 2**64 - 1, *(bound + step for bound in _BOUNDS for step in (-1, 0, 1))})
SIZES = [size + step for size in (1, 8, 16, 32, 1024, 8192, 16_384) for step in (-1, 0, 1, 2)]
LARGE_SIZES = [2**20, 2**20 + 1, 2**23 - 6, 2**23, 2**23 + 1]
COUNTS = [count + step for count in (2, 16, 64, 1024) for step in (0, 1)]
LARGE_COUNTS = {
    w.TXN_COMMIT: 10_000,
    w.TXN_LOCK: 10_000,
    w.IMPORT_CHUNK: 65_536,
    w.IMPORT_INSTALL: 65_536,
    w.END: 65_536,
}
"""Long arrays are slow, so only the commands with such a limit get them."""
TEXTS = ["", "a:0", "a:65535", "a:65536", "[::1]:1", "é:1", "a:1\n", "\x00", "controller", "YWJj"]
TEXTS += ["x" * (size - 2) + ":1" for size in (32, 33, 64, 65, 255, 256)]
OTHER_TYPES = [None, True, False, 1, 1.0, "s", b"b", [], [1], [[]], {}, {b"k": 1}, {"k": 1}, {1: 1}]
OTHER_TYPES += [msgpack.ExtType(1, ID), msgpack.Timestamp(1)]


def variants(value: Any, counts: list[int]) -> Iterator[Any]:
    """Yield values that differ from `value` in one place."""
    yield from OTHER_TYPES
    if type(value) is int:
        yield from NUMBERS
    elif type(value) is bytes:
        yield from (value.ljust(size, b"\0")[:size] for size in SIZES + (LARGE_SIZES if len(value) < 16 else []))
        yield from (bytes([first]) + value[1:] for first in (0x3F, 0x40, 0x41, 0xFF, *b"cde"))
    elif type(value) is str:
        yield from TEXTS
    elif type(value) is dict:
        ((key, item),) = value.items()
        yield from ({key: each} for each in variants(item, counts))
    elif type(value) is list:
        yield from edits(value, counts)
        yield from ([numbered(value[0], n) for n in range(count)] for count in counts if len({*map(type, value)}) == 1)


def edits(items: list[Any], counts: list[int]) -> Iterator[list[Any]]:
    yield from (items[::-1], [*items, 0], [*items, []], [*items, None])
    for at, item in enumerate(items):
        before, after = items[:at], items[at + 1 :]
        yield from ([*before, *after], [*before, item, item, *after], before)
        yield from ([*before, each, *after] for each in variants(item, counts))


def numbered(model: Any, n: int) -> Any:
    """Return the nth of many distinct items like `model`."""
    if type(model) is list and model:
        return [numbered(model[0], n), *model[1:]]
    if type(model) is bytes:
        return model if len(model) in (16, 32) else model + b"%d" % n
    return f"h{n}:1" if type(model) is str else n + 1


def mutations(sample: list[Any]) -> Iterator[bytes]:
    """Yield the encoded sample, its edits, and damaged encodings of it."""
    yield (encoded := msgpack.packb(sample))
    large = LARGE_COUNTS.get(sample[w.NUMBER])
    yield from map(msgpack.packb, edits(sample, [*COUNTS, large, large + 1] if large else COUNTS))
    for at in range(len(encoded)):
        yield encoded[:at]
        yield from (encoded[:at] + bytes([encoded[at] ^ bit]) + encoded[at + 1 :] for bit in (1, 16, 32, 128))
    yield encoded + b"\0"


def mutated(role: str, numbers: Container[int]) -> Iterator[bytes]:
    return (each for sample in SAMPLES[role] if sample[w.NUMBER] in numbers for each in mutations(sample))


def states(role: str, cluster_version: int) -> list[tuple[int, int]]:
    """Return the shard counts and cluster versions under which a release at this version validates each command."""
    return [(SHARDS, cluster_version), (0, cluster_version), (SHARDS, 0)] if role == "group" else [(0, cluster_version)]


def verdict(refusal: list[Any] | None) -> list[Any]:
    """Return a refusal's code, with its fields unless they are only a text; nothing for a valid command."""
    return [] if refusal is None else refusal if len(refusal) > 2 else refusal[:1]


def main() -> None:
    role, *numbers = sys.argv[1:]
    decode = getattr(codec, f"{role.upper()}_COMMANDS").decode
    for command in map(decode, mutated(role, {*map(int, numbers)})):
        verdicts = [verdict(refuse(command, *state)) for state in states(role, PRESENT.highest)]
        sys.stdout.buffer.write(msgpack.packb(verdicts))


if __name__ == "__main__":
    main()
