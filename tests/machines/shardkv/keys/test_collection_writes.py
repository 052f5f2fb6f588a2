"""OPERATE and the operations of transactions: exactly once, bounded, and the same on every replica."""

from __future__ import annotations

import math
import random
from collections import Counter
from typing import Any

import msgpack
import pytest

from raftkv.machines.collections import operations as op
from raftkv.machines.collections.editor import ABSENT, Editor, digest_of
from raftkv.machines.collections.operations import OPERATIONS, Operation, decode_operations, encode_operations
from raftkv.machines.collections.pages import ELEMENT_WORK_BYTES, WORK_BYTES_MAX, Budget
from raftkv.machines.results import BUSY, CONFLICT, LOCKED, TOO_LARGE
from raftkv.machines.shardkv.keys.receipts import REPLY_MS
from raftkv.protocol import errors
from raftkv.protocol.limits import TXN_KEYS_MAX, VALUE_BYTES_MAX
from tests.machines.collections.group import KEY, MANY, OTHER, SHARD, THIRD, Kv, write_of
from tests.wire import (
    CLEAR,
    DELETE,
    OPERATE,
    PURGE,
    PUT,
    PUT_EXPIRING,
    REAP,
    TXN_COMMIT,
    TXN_DECIDE,
    TXN_PREPARE,
    TXN_VOTE,
)

BAD_REQUEST = errors.BadRequest.code
POP = [op.LIST_POP, op.LEFT, 1]
DATA = b"kxyqe"


def with_list(elements: list[bytes] = MANY) -> Kv:
    kv = Kv()
    kv.operate(KEY, [op.LIST_PUSH, 0, *elements])
    return kv


def with_huge_list() -> Kv:
    kv = Kv()
    for _ in range(10):
        kv.operate(KEY, [op.LIST_PUSH, 0, *[bytes(VALUE_BYTES_MAX)] * 4])
    return kv


# ---- exactly once


@pytest.mark.parametrize("count", [1, 900])
def test_a_retry_gets_the_same_replies_anywhere(count: int) -> None:
    kv = with_list()
    pop = kv.command(KEY, [op.LIST_POP, op.LEFT, count])
    expected = [0, msgpack.packb([MANY[:count]])]
    assert kv.group.run(pop, pop) == [expected, expected]
    for interruption in (kv.restart, kv.migrate):
        interruption()
        kv.pass_time(REPLY_MS // 2 - 1)
        assert kv.group.run_one(pop) == expected
    assert kv.elements() == MANY[count:]


def test_a_retry_that_outlives_a_large_reply_is_not_applied_again() -> None:
    kv = with_list()
    pop = kv.command(KEY, [op.LIST_POP, op.LEFT, 100])
    kv.group.run_one(pop)
    kv.pass_time(REPLY_MS)
    assert kv.group.run_one(pop)[0] == errors.OutcomeUnknown.code
    assert kv.elements() == MANY[100:] and not kv.rows(b"re")


@pytest.mark.long
def test_a_refusal_changes_nothing_and_is_final() -> None:
    kv = with_huge_list()
    rows = kv.rows(DATA)
    for operation in ([op.LIST_POP, 0, 9], [op.LIST_TRIM, 1, 0], [op.LIST_PUSH]):
        command = kv.command(KEY, [op.LIST_PUSH, 0, b"first"], [op.LIST_TAKE, op.LEFT, bytes(16)], operation)
        refusal = kv.group.run_one(command)
        assert refusal[0] in (TOO_LARGE, BAD_REQUEST) and kv.rows(DATA) == rows
    command = kv.command(KEY, [op.LIST_POP, 0, 9])
    refusal = kv.group.run_one(command)
    kv.commit([KEY, None])
    assert kv.group.run_one(command) == refusal


# ---- the work of an entry


@pytest.mark.long
def test_a_full_entry_defers_further_work_on_collections() -> None:
    kv = with_huge_list()
    search = [op.LIST_FIND, b"?", 1, 0, 20]
    commands = [kv.command(KEY, search), kv.command(KEY, search), kv.command(OTHER, [op.SET_ADD, b"m"])]
    commit = [TXN_COMMIT, kv.txid(), [[SHARD, [], [write_of(THIRD, [[op.SET_ADD, b"m"]], [1])]]]]
    plain = [TXN_COMMIT, kv.txid(), [[SHARD, [], [[THIRD, b"v"]]]]]
    assert [result[0] for result in kv.group.run(*commands, commit, plain)] == [0, 0, BUSY, CONFLICT, 0]
    assert kv.group.run_one(commands[2]) == [0, msgpack.packb([1])]


@pytest.mark.long
@pytest.mark.parametrize(("cluster_version", "code"), [(2, CONFLICT), (3, 0)])
def test_a_transaction_may_write_as_many_collections_as_keys(cluster_version: int, code: int) -> None:
    kv = Kv(cluster_version=cluster_version)
    writes = [write_of(b"{%b}%d" % (KEY, number), [[op.SET_ADD, b"m"]], [1]) for number in range(TXN_KEYS_MAX)]
    assert kv.commit(*writes)[0] == code


@pytest.mark.long
def test_decisions_count_as_work_but_are_never_refused() -> None:
    kv = with_huge_list()
    kv.operate(OTHER, [op.LIST_PUSH, 0, b"a"])
    heavy = kv.prepare(write_of(KEY, [[op.LIST_TRIM, 0, 19]], [0]))
    light = kv.prepare(write_of(OTHER, [POP], [[b"a"]]))
    malformed = kv.client.command(OPERATE, THIRD, b"\xc1" * 60_000)
    decisions = [[TXN_DECIDE, txid, True, [SHARD]] for txid in (heavy, light)]
    results = kv.group.run(malformed, *decisions, kv.command(THIRD, POP))
    assert [result[0] for result in results] == [BAD_REQUEST, 0, 0, BUSY]
    assert kv.query(KEY, [op.LENGTH, op.LIST]) == 20 and kv.elements(OTHER) == []


def test_operations_beyond_the_work_budget_are_refused_before_validation() -> None:
    with pytest.raises(errors.TooLarge):
        decode_operations(encode_operations([[op.SET_ADD, *[None] * (WORK_BYTES_MAX // ELEMENT_WORK_BYTES + 2)]]))


# ---- transactions


def test_a_transaction_conflicts_only_with_writes_that_change_its_replies() -> None:
    kv = with_list()
    writes = [write_of(KEY, [POP], [[MANY[0]]]), write_of(OTHER, [[op.LIST_PUSH, op.QUIET, MANY[0]]], [0])]
    kv.operate(KEY, [op.LIST_PUSH, 0, b"last"])
    kv.operate(OTHER, [op.LIST_PUSH, 0, b"first"])
    assert kv.commit(*writes, [THIRD, b"v"]) == [0, [[SHARD, 4]]]
    assert kv.get(KEY).version == kv.get(OTHER).version == kv.get(THIRD).version == 4
    rows = kv.rows(DATA)
    assert kv.commit([THIRD, b"w"], *writes[::-1]) == [CONFLICT, [KEY]]
    assert kv.rows(DATA) == rows and kv.elements(OTHER) == [b"first", MANY[0]]


@pytest.mark.parametrize("commits", [True, False])
def test_prepared_operations_lock_their_key_and_migrate(commits: bool) -> None:
    kv = with_list()
    txid = kv.prepare(write_of(KEY, [POP], [[MANY[0]]]))
    kv.migrate()
    kv.restart()
    assert kv.group.run_one(kv.command(KEY, POP)) == [LOCKED, txid]
    assert kv.commit(write_of(KEY, [POP], [[MANY[0]]])) == [CONFLICT, [KEY]]
    assert kv.run(CLEAR, b"", b"", shard=SHARD)[:2] == [0, [KEY]]
    with pytest.raises(errors.Locked):
        kv.elements()
    kv.decide(txid, commits)
    kv.decide(txid, commits)
    assert kv.elements() == MANY[commits:]


@pytest.mark.parametrize("persists", [True, False])
def test_a_key_that_expires_after_the_vote_is_committed_as_voted(persists: bool) -> None:
    kv = with_list()
    kv.operate(KEY, [op.EXPIRE, 100])
    txid = kv.prepare(write_of(KEY, [POP, *[[op.EXPIRE, 0]] * persists], [[MANY[0]], *[1] * persists]))
    kv.pass_time(200)
    kv.reap_all()
    kv.decide(txid)
    assert kv.elements() == (MANY[1:] if persists else [])
    kv.pass_time(1)
    kv.reap_all()
    assert bool(kv.rows(b"kxy")) == persists


def test_a_key_that_has_expired_before_the_vote_is_absent_at_the_commit() -> None:
    kv = with_list()
    kv.operate(KEY, [op.EXPIRE, 100])
    kv.group.tick(100)
    kv.decide(kv.prepare(write_of(KEY, [[op.LIST_PUSH, 0, b"new"]], [1])))
    kv.pass_time(10)
    assert kv.elements() == [b"new"]


# ---- cluster versions


@pytest.mark.parametrize("cluster_version", [0, 1])
def test_earlier_cluster_versions_refuse_collections_and_write_none_of_their_rows(cluster_version: int) -> None:
    kv = Kv(cluster_version)
    parts = [[SHARD, [], [write_of(KEY, [[op.SET_ADD, b"m"]], [1])]]]
    for command in (
        kv.command(KEY, [op.SET_ADD, b"m"]),
        [REAP, SHARD, bytes(16)],
        [TXN_COMMIT, kv.txid(), parts],
        [TXN_PREPARE, kv.txid(), 9, 1, parts],
    ):
        assert kv.group.run_one(command)[0] == (BUSY if command[0] in (TXN_COMMIT, TXN_PREPARE) else BAD_REQUEST)
    kv.run(PUT, KEY, b"v", None)
    kv.run(PUT_EXPIRING, OTHER, b"v", None, 5, 0)
    assert list(kv.rows(b"e").values()) == [b""]
    assert kv.run(DELETE, KEY)[:2] == [0, True]
    kv.pass_time(5)
    assert not kv.rows(b"kextyqr")


# ---- arbitrary input

NUMBERS = [0, 0, 1, 1, 2, 3, 5, 64, 128, 200, 512, 2**31, 2**63 - 1, 2**63, 2**64 - 1]
TEXTS = [b"", b"a", b"1", b"-0", b"1.5", b"1e400", b"inf", b"nan", b"0x1p9", b"9223372036854775807", b"z" * 3_000]
FIELDS: dict[str, list[Any]] = {
    "b": TEXTS,
    "d": [bytes(16), *[number.to_bytes(16) for number in (1, 2, 2**64 - 1, 2**64)], b"\xff" * 16],
    "f": [0.0, -0.0, 1.0, 1e308, math.inf, -math.inf],
    "n": NUMBERS,
    "i": [*NUMBERS, -1, -1, -2, -50],
    "r": [None, 0, -1, 2**64 - 1, -(2**63), b"", b"a", bytes(8), b"\xff" * 9],
}
JUNK = [None, True, -1, -(2**63), math.nan, "text", [], [[]], {}, b"", msgpack.ExtType(1, b"")]


def arbitrary_operation(rng: random.Random, kind: int) -> Operation:
    number = rng.choice([n for n, spec in OPERATIONS.items() if spec.kind == kind or rng.random() < 0.04])
    spec = OPERATIONS[number]
    operation: Operation = [number, *[rng.choice(FIELDS[letter]) for letter in spec.fields]]
    for _ in range(rng.choice([1, 1, 2, 50])):
        operation += [
            rng.randbytes(rng.randrange(60)) if letter == "b" and rng.random() < 0.5 else rng.choice(FIELDS[letter])
            for letter in spec.repeated
        ]
    if rng.random() < 0.04:
        at = rng.randrange(len(operation))
        operation[at : at + rng.randrange(2)] = [rng.choice(JUNK)] * rng.randrange(2)
    return operation


def expected_digest(kv: Kv, key: bytes, encoded: bytes) -> bytes:
    """Run the operations as a gateway does."""
    try:
        found = kv.get(key)

        def fetch(number: int, _: list[int]) -> bytes:
            return kv.machine.reads.pages(kv.group.engine, SHARD, key, found.version, [number])[0]

        editor, budget = Editor(ABSENT if found.value is None else found.kind, found.value or b"", fetch), Budget()
        return digest_of([editor.apply(operation, budget) for operation in decode_operations(encoded)])
    except errors.RaftKVError:
        return bytes(16)


def arbitrary_command(rng: random.Random, kv: Kv, undecided: list[bytes]) -> list[Any]:
    key, choice = rng.choice([KEY, OTHER, THIRD]), rng.random()
    kind = kv.machine.keyspace.unpurged(kv.group.engine, kv.shard, key).kind or rng.randint(op.HASH, op.STREAM)
    encoded = encode_operations([arbitrary_operation(rng, kind) for _ in range(rng.choice([0, 1, 1, 2, 5]))])
    if encoded and rng.random() < 0.03:
        at = rng.randrange(len(encoded))
        encoded = encoded[:at] + rng.randbytes(1) + encoded[at + 1 :]
    if choice < 0.5:
        return kv.client.command(OPERATE, key, encoded)
    if choice < 0.7:
        undecided.append(kv.txid())
        parts = [[SHARD, [], [[key, [encoded, expected_digest(kv, key, encoded)]]]]]
        head = rng.choice([[TXN_COMMIT], [TXN_PREPARE, 9, 1], [TXN_VOTE, 9, 1, [SHARD, 0]]])
        return [head[0], undecided[-1], *head[1:], parts]
    if choice < 0.92 and undecided:
        return [TXN_DECIDE, undecided.pop(), True, [SHARD]]
    owners = [[REAP, SHARD, row_key[1:]] for row_key in kv.rows(b"y")]
    return rng.choice([*owners, [PURGE, SHARD, 3], [PURGE, SHARD, 99], kv.client.command(DELETE, key)])


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_arbitrary_operations_never_raise_and_a_restarted_replica_writes_the_same_rows(seed: int) -> None:
    rng, kv, restarted = random.Random(seed), Kv(), Kv()
    undecided: list[bytes] = []
    codes: Counter[int] = Counter()
    for _ in range(250):
        kv.group.timestamp_ms += rng.choice([0, 1, 100, 3_000])
        entry = kv.group.entry([arbitrary_command(rng, kv, undecided) for _ in range(rng.choice([1, 3]))])
        if rng.random() < 0.5:
            restarted.restart()
        results = kv.group.apply(entry)
        assert restarted.group.apply(entry) == results and restarted.group.engine.rows == kv.group.engine.rows
        assert "damaged" not in str([result for result in results if result[0]])
        codes.update(result[0] for result in results)
    assert codes[0] > 200 and codes[BAD_REQUEST] and codes[CONFLICT] and codes[LOCKED]
    for txid in undecided:
        kv.group.run_one([TXN_DECIDE, txid, True, [SHARD]])
    kv.pass_time(REPLY_MS)
    kv.run(CLEAR, b"", b"", shard=SHARD)
    kv.reap_all()
    assert not kv.rows(b"kxyqr")
