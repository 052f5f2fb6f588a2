"""Malformed commands are refused before the log. In the log they get an answer, and change nothing."""

from __future__ import annotations

import random
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.machines.codec import GROUP_COMMANDS
from raftkv.machines.commands.base import Command, SessionCommand
from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.machines.revisions import ABSENT_MARK
from raftkv.machines.rules import refuse
from raftkv.machines.slots import shard_of
from raftkv.machines.txids import make_txid
from raftkv.protocol import errors
from raftkv.protocol.cluster_versions import PRESENT, VOTES_VERSION
from raftkv.raft.entry import Entry, EntryKind
from tests import wire as op
from tests.machines.streams import junk, known_commands, spoil
from tests.machines.support import Client, Controllers, Replica, kv_replica
from tests.wire import (
    APPEND,
    BEGIN,
    CAS,
    CONFIG,
    DECIDE,
    DELETE,
    END,
    FENCE,
    JOIN,
    LEAVE,
    MAP_TIME,
    MOVE,
    PURGE,
    PUT,
    PUT_EXPIRING,
    REGISTER,
    SET,
    SETTLE,
    TAKE_OVER,
    TXN_ABORT,
    TXN_BEAT,
    TXN_COMMIT,
    TXN_DECIDE,
    TXN_LOCK,
    TXN_PREPARE,
    TXN_PROBE,
    TXN_RESOLVE,
    TXN_SWEEP,
    TXN_VOTE,
)


def good_kv_commands(client: Client) -> list[list[Any]]:
    return [
        client.command(PUT, b"k", b"v", None),
        client.command(PUT, b"k", b"v", 3),
        client.command(APPEND, b"k", b"v"),
        client.command(DELETE, b"k"),
        client.command(CAS, b"k", b"v", b"w"),
        client.command(PUT_EXPIRING, b"k", b"v", None, 5, 0),
        client.command(PUT_EXPIRING, b"k", b"v", 3, 0, 99),
        [SET, K_SHARD, b"k", b"v", 0, 0],
        [PURGE, 3, 10],
        [MAP_TIME, 77],
        [CONFIG, b"\x93\x01"],
        [op.IMPORT_START, 3, 1, 1, 2, 70],
        [op.IMPORT_CHUNK, 3, 1, 1, 70, 0, [[b"kx", bytes(10)], [b"ky", None]], b"ky", 71],
        [op.IMPORT_ASK, 3, 1, 1, 70],
        [op.IMPORT_INSTALL, 3, 1, 1, 70, 2, [], 5, 4, 0, 90],
        [op.IMPORT_INSTALL, 3, 1, 1, 70, 2, [], 5, 4, 0, 90, 80],
        [op.IMPORT_DROP, 3, 1, 1, 70],
        [op.IMPORT_RELEASED, 3, 1],
        [op.EXPORT_LIST, 3, 2, 1, 1],
        [op.EXPORT_ASK, 3, 2, 1, 1, 70, 71],
        [op.EXPORT_RELEASE, 3, 2, 1],
        *good_txn_commands(),
    ]


TXID = make_txid(5, b"entropy8")
K_SHARD = shard_of(b"k", 10)


def good_txn_commands() -> list[list[Any]]:
    part = [K_SHARD, [[b"k", 0]], [[b"k", b"v"]]]
    return [
        [TXN_COMMIT, TXID, [part]],
        [TXN_COMMIT, TXID, [[K_SHARD, [], [[b"k", [b"v", 5, 0]]]]]],
        [TXN_PREPARE, TXID, 1, 3, [part, [(K_SHARD + 1) % 10, [], []]]],
        [TXN_DECIDE, TXID, True, [K_SHARD]],
        [TXN_DECIDE, TXID, False, [0, K_SHARD + 1]],
        [TXN_RESOLVE, 1, 3],
        [TXN_LOCK, TXID, TXID, K_SHARD, [b"k"]],
        [TXN_BEAT, TXID, [K_SHARD]],
    ]


def good_vote_commands() -> list[list[Any]]:
    return [
        [TXN_VOTE, TXID, 1, 3, [K_SHARD, (K_SHARD + 1) % 10], [[K_SHARD, [[b"k", ABSENT_MARK]], [[b"k", b"v"]]]]],
        [TXN_PROBE, TXID, 1, 4, [K_SHARD]],
        [TXN_ABORT, TXID, [K_SHARD]],
        [TXN_SWEEP, 77, [K_SHARD]],
        [TXN_SWEEP, 0, []],
    ]


def good_coordinator_commands() -> list[list[Any]]:
    return [
        [BEGIN, TXID, b"d" * 16, [1, 2]],
        [DECIDE, TXID, True],
        [FENCE, TXID, [1, 2]],
        [FENCE, TXID, []],
        [SETTLE, TXID, False],
        [END, [TXID]],
        [MAP_TIME, 77],
        [TAKE_OVER],
    ]


def good_controller_commands(client: Client) -> list[list[Any]]:
    return [
        client.command(JOIN, [[7, ["h:1"]], [8, ["h:2", "h:3"]]], shard=-1),
        client.command(LEAVE, [1], shard=-1),
        client.command(MOVE, 3, 2, shard=-1),
        client.command(REGISTER, 1, ["t:1", "t:2"], shard=-1),
        [64, bytes(16), 10],
    ]


def check_refusal(replica: Replica[Any], command: Any) -> None:
    """Check that a command is refused before the log, or at least answered in it.

    If it is refused, it gets the same answer in the log, and changes nothing.
    """
    rows = dict(replica.engine.rows)
    try:
        replica.validate(command, SessionCommand)
        refusal = None
    except errors.RaftKVError as error:
        assert isinstance(error, (errors.BadRequest, errors.TooLarge))
        refusal = error.to_result()
    (result,) = replica.run(command)
    assert type(result) is list
    assert type(result[0]) is int
    if refusal is None:
        assert result[0] != 8 or "did not assign shard" in result[1], (command, result)
    elif refusal[1] != "this command may not be sent in this request":
        assert result == refusal
        assert replica.engine.rows == rows


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_spoiled_commands(seed: int) -> None:
    rng = random.Random(seed)
    controllers = Controllers()
    controllers.join(1, 2)
    for replica, good in ((kv_replica(), good_kv_commands), (controllers, good_controller_commands)):
        client = Client(5)
        for _ in range(150):
            for command in good(client):
                check_refusal(replica, spoil(rng, command))


@pytest.mark.parametrize("seed", range(6))
def test_spoiled_commands_of_coordinators(seed: int) -> None:
    """Only the leader makes them; whatever is in the log is answered all the same, and only what is right counts."""
    rng = random.Random(seed)
    replica = Replica(CoordinatorMachine())
    for _ in range(300):
        for good in good_coordinator_commands():
            rows, command = dict(replica.engine.rows), spoil(rng, good)
            (result,) = replica.run(command)
            assert type(result) is list and type(result[0]) is int
            assert result[0] in (0, 9) or replica.engine.rows == rows, command


@pytest.mark.parametrize("command", good_txn_commands())
def test_well_formed_transactions_are_accepted(command: list[Any]) -> None:
    """So their spoiled variants are refused only because of the change."""
    assert all(
        refuse(REPLICA.decode(command), 10, cluster_version) is None for cluster_version in range(PRESENT.highest + 1)
    )
    assert kv_replica().run_one(command)[0] in (0, 5)


@pytest.mark.parametrize("command", good_vote_commands())
def test_commands_of_votes_need_cluster_version_2(command: list[Any]) -> None:
    assert refuse(REPLICA.decode(command), 10, VOTES_VERSION) is None
    replica = kv_replica()
    rows = dict(replica.engine.rows)
    for cluster_version in range(VOTES_VERSION):
        replica.machine.set_cluster_version(cluster_version)
        assert "requires cluster version 2" in replica.run_one(command)[1]
        assert replica.engine.rows == rows
    replica.machine.set_cluster_version(VOTES_VERSION)
    assert replica.run_one(command)[0] == 0


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_spoiled_commands_of_votes(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(150):
        replica = kv_replica()
        replica.machine.set_cluster_version(VOTES_VERSION)
        for good in good_vote_commands():
            command = spoil(rng, good)
            if known_commands(replica.machine, replica.entry([command])):
                check_refusal(replica, command)


@pytest.mark.parametrize(
    "command",
    [
        [TXN_VOTE, TXID, 1, 3, [], [[K_SHARD, [], []]]],
        [TXN_VOTE, TXID, 1, 3, [K_SHARD, K_SHARD], [[K_SHARD, [], []]]],
        [TXN_VOTE, TXID, 1, 3, [K_SHARD, 10], [[K_SHARD, [], []]]],
        [TXN_VOTE, TXID, 1, 3, [(K_SHARD + 1) % 10], [[K_SHARD, [], []]]],
        [TXN_VOTE, TXID, 1, 0, [K_SHARD], [[K_SHARD, [], []]]],
        [TXN_PROBE, TXID, 1, 0, [K_SHARD]],  # term 0 would own every sealed vote
        [TXN_PROBE, TXID, 1, 3, []],
        [TXN_ABORT, b"short", [K_SHARD]],
        [TXN_SWEEP, -1, []],
        [TXN_SWEEP, 2**64 - 1, []],
    ],
)
def test_malformed_commands_of_votes(command: list[Any]) -> None:
    replica = kv_replica()
    replica.machine.set_cluster_version(VOTES_VERSION)
    rows = dict(replica.engine.rows)
    assert replica.run_one(command)[0] == 8
    assert replica.engine.rows == rows


@pytest.mark.parametrize("seed", range(3))
def test_junk(seed: int) -> None:
    rng = random.Random(seed)
    for replica in (kv_replica(), Controllers()):
        for _ in range(400):
            check_refusal(replica, junk(rng))


@given(st.binary(max_size=80))
def test_any_bytes_as_a_clients_command(encoded: bytes) -> None:
    try:
        command = msgpack.unpackb(encoded)
    except (ValueError, TypeError):
        with pytest.raises(errors.BadRequest):
            validate(encoded)
        return
    for replica in (REPLICA, CONTROLLERS):
        check_refusal(replica, command)


@given(st.binary(max_size=80))
def test_any_bytes_as_an_entry(data: bytes) -> None:
    for replica in (REPLICA, CONTROLLERS):
        results = replica.apply(Entry.make(1, 1, EntryKind.COMMANDS, 0, data))
        assert all(type(result) is list for result in results)


REPLICA = kv_replica()
CONTROLLERS = Controllers()


def validate(encoded: bytes) -> Command:
    return REPLICA.machine.validate(GROUP_COMMANDS.decode_untrusted(encoded), Command)


def test_neighbours_in_an_entry_are_not_hurt() -> None:
    rng = random.Random(1)
    alone, mixed, client = kv_replica(), kv_replica(), Client(1)
    for turn in range(100):
        good = [client.command(APPEND, b"k", b"%d" % turn), client.command(PUT, b"%d" % turn, b"v", None)]
        bad = [[PUT, junk(rng)], junk(rng), good[0][: rng.randrange(8)]]
        results = mixed.run(bad[0], good[0], bad[1], good[1], bad[2])
        assert results[1::2] == alone.run(*good)
    assert mixed.engine.rows == alone.engine.rows


@pytest.mark.parametrize(
    "encoded",
    [
        b"",
        b"\xc1",
        b"\x91",
        b"\x91\x01\x01",
        b"\xdd\xff\xff\xff\xff",
        b"\x92\x01\xa2\xff\xff",
        b"\x91\x81\x01\x02",
        b"\x91\x81\x91\x01\x02",
        b"\x01",
        b"\xc4\x01x",
        b"\x80",
        b"\x91" * 2000 + b"\x01",
    ],
)
def test_bytes_that_are_no_command(encoded: bytes) -> None:
    with pytest.raises(errors.BadRequest):
        validate(encoded)


def test_deep_nesting_can_not_spoil_an_entry() -> None:
    """Just below the decoder's own limit a command decodes alone but not inside an entry's array."""
    for depth in range(500, 1100, 7):
        encoded = b"\x91" * depth + b"\x01"
        with pytest.raises(errors.BadRequest):
            validate(encoded)


def test_what_passes_decodes_inside_an_entry() -> None:
    rng = random.Random(2)
    client = Client(1)
    for _ in range(2000):
        command = spoil(rng, rng.choice(good_kv_commands(client)))
        encoded = msgpack.packb(command)
        try:
            decoded = validate(encoded)
        except errors.RaftKVError:
            continue
        assert GROUP_COMMANDS.decode_entry(b"\x91" + encoded) == [decoded]
        assert msgpack.unpackb(decoded.encode()) == command or decoded.clock_ms == 0, "only that is omitted"
