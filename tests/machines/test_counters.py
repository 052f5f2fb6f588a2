"""INCR: its arithmetic, and its interaction with expiry, locks, sessions, shard moves and cluster versions."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.machines.commands.keys import Incr, IncrCapped, IncrExpiring, ShardWrite
from raftkv.machines.counters import COUNTER_MAX, COUNTER_MIN, REPORTED_BYTES_MAX
from raftkv.machines.results import (
    BAD_COUNTER,
    BAD_REQUEST,
    CAS_MISMATCH,
    CONFLICT,
    LOCKED,
    TOO_LARGE,
    VERSION_MISMATCH,
    WRONG_GROUP,
)
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.txids import make_txid
from raftkv.protocol import errors
from raftkv.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from raftkv.redis.commands.strings import parse_int
from tests.machines.shardkv.move_rig import KEYS, SHARD, Group
from tests.machines.support import Client, DictEngine, read_key
from tests.wire import (
    DELETE,
    INCR,
    INCR_CAPPED,
    INCR_EXPIRING,
    OVERWRITE,
    PURGE,
    PUT,
    PUT_EXPIRING,
    TXN_COMMIT,
    TXN_DECIDE,
    TXN_LOCK,
    TXN_PREPARE,
)

KEY, OTHER = KEYS[:2]
TXID = make_txid(5, b"entropy8")


class Counters(Group):
    """A group at the cluster version of INCR, with one client. Group 1 serves SHARD, and group 2 is its next owner."""

    def __init__(self, gid: int = 1) -> None:
        super().__init__(gid, 1, 2)
        self.machine.set_cluster_version(Incr.since)
        self.timestamp_ms = 5_000
        self.client = Client(gid)

    def write(self, op: int, *args: Any) -> list[Any]:
        return self.run_one(self.client.command(op, *args))

    def get(self, key: bytes = KEY) -> tuple[Any, ...]:
        return read_key(self.machine, self.engine, SHARD, key)


@pytest.fixture
def group() -> Counters:
    return Counters()


# ---- arithmetic


def test_an_absent_key_counts_as_zero(group: Counters) -> None:
    assert [group.write(INCR, KEY, by) for by in (5, -7, 2, 0)] == [[0, 5, 1], [0, -2, 2], [0, 0, 3], [0, 0, 4]]
    assert group.get() == (b"0", 4)
    assert group.write(INCR, OTHER, 0) == [0, 0, 5], "an increment by 0 creates the key"
    group.write(DELETE, KEY)
    assert group.write(INCR, KEY, -1) == [0, -1, 7]


def test_increments_in_one_entry_see_each_other(group: Counters) -> None:
    commands = [Client(number).command(INCR, KEY, 10) for number in range(3)]
    assert group.run(*commands, commands[0]) == [[0, 10, 1], [0, 20, 2], [0, 30, 3], [0, 10, 1]]


@pytest.mark.parametrize(
    ("start", "by"),
    [(COUNTER_MAX - 1, 1), (COUNTER_MIN + 1, -1), (0, COUNTER_MAX), (0, COUNTER_MIN), (COUNTER_MAX, COUNTER_MIN)],
)
def test_the_bounds_are_inclusive(group: Counters, start: int, by: int) -> None:
    group.write(PUT, KEY, b"%d" % start, None)
    assert group.write(INCR, KEY, by) == [0, start + by, 2]
    assert group.get() == (b"%d" % (start + by), 2)


@pytest.mark.parametrize(("start", "by"), [(COUNTER_MAX, 1), (COUNTER_MIN, -1), (1, COUNTER_MAX), (-1, COUNTER_MIN)])
def test_an_overflow_is_refused(group: Counters, start: int, by: int) -> None:
    group.write(PUT, KEY, b"%d" % start, None)
    assert group.write(INCR, KEY, by) == [BAD_COUNTER, b"%d" % start, True]
    assert group.get() == (b"%d" % start, 1)


@pytest.mark.parametrize("by", [-1, 1])
@pytest.mark.parametrize(
    "value",
    [b"", b"-", b"-0", b"00", b"01", b"+1", b" 1", b"1 ", b"1\n", b"1\0", b"1_0", b"1.0", b"1e3", b"0x1", b"--1",
     "\N{ARABIC-INDIC DIGIT ONE}".encode(), b"%d" % (COUNTER_MAX + 1), b"%d" % (COUNTER_MIN - 1), b"1" * 20],
)  # fmt: skip
def test_only_canonical_64_bit_integers_are_counters_as_for_redis_clients(
    group: Counters, value: bytes, by: int
) -> None:
    group.write(PUT, KEY, value, None)
    assert group.write(INCR, KEY, by) == [BAD_COUNTER, value, False]
    assert group.get() == (value, 1)
    assert parse_int(value) is None


def test_the_refusal_of_a_large_value_keeps_the_session_small(group: Counters) -> None:
    group.write(PUT, KEY, b"1" * VALUE_BYTES_MAX, None)
    assert group.write(INCR, KEY, 1) == [BAD_COUNTER, b"1" * REPORTED_BYTES_MAX, False]
    (size,) = [len(key) + len(row) for key, row in group.engine.rows.items() if group.client.client_id in key]
    assert size <= 200


# ---- expiry


def test_a_ttl_applies_only_when_the_increment_creates_the_key(group: Counters) -> None:
    group.machine.set_cluster_version(IncrExpiring.since)
    assert group.write(INCR_EXPIRING, KEY, 2, 100) == [0, 2, 1]
    group.tick(99)
    assert group.write(INCR_EXPIRING, KEY, -2, 500) == [0, 0, 2]
    assert group.write(INCR_EXPIRING, KEY, 2, 500) == [0, 2, 3]
    assert group.get() == (b"2", 3, 1, 5_100)
    group.tick(1)  # expired, but not purged
    assert group.write(INCR_EXPIRING, KEY, 1, 500) == [0, 1, 4]
    group.run_one([PURGE, SHARD, 10])
    assert group.get() == (b"1", 4, 500, 5_600)
    assert group.machine.keyspace.expiry.next_due() == 5_600
    group.write(PUT, OTHER, b"7", None)
    assert group.write(INCR_EXPIRING, OTHER, 1, 500) == [0, 8, 6]
    assert group.get(OTHER) == (b"8", 6)
    assert group.write(INCR_EXPIRING, KEY, 1, 0)[0] == BAD_REQUEST


def test_a_cap_sets_a_missing_ttl_shortens_a_longer_one_and_keeps_a_shorter_one(group: Counters) -> None:
    group.machine.set_cluster_version(IncrCapped.since)
    group.write(PUT, KEY, b"7", None)
    assert group.write(INCR_CAPPED, KEY, 1, 10, 500) == [0, 8, 2]
    assert group.get() == (b"8", 2, 500, 5_500)
    group.write(INCR_CAPPED, KEY, 1, 0, 100)
    group.tick(99)
    group.write(INCR_CAPPED, KEY, 1, 0, 100)
    assert group.get() == (b"10", 4, 1, 5_100)
    assert group.machine.keyspace.expiry.next_due() == 5_100
    group.tick(1)  # expired, but not purged
    assert group.write(INCR_CAPPED, KEY, 1, 20, 100) == [0, 1, 5]
    assert group.get() == (b"1", 5, 20, 5_120)
    group.write(INCR_CAPPED, OTHER, 1, 900, 100)
    assert group.get(OTHER) == (b"1", 6, 100, 5_200)
    assert group.write(INCR_CAPPED, KEY, 1, 0, 0)[0] == BAD_REQUEST


def test_overwrite_keeps_the_expiry_of_a_live_key_only(group: Counters) -> None:
    group.machine.set_cluster_version(IncrExpiring.since)
    group.write(PUT_EXPIRING, KEY, b"a", None, 100, 0)
    assert group.write(OVERWRITE, KEY, b"x", 0, None) == [VERSION_MISMATCH, 1]
    assert group.write(OVERWRITE, KEY, b"x", None, b"") == [CAS_MISMATCH, b"a", 1]
    for version, conditions in enumerate([(None, None), (2, None), (None, b"b")], 2):
        assert group.write(OVERWRITE, KEY, b"b", *conditions) == [0, version]
    assert group.get() == (b"b", 4, 100, 5_100)
    group.tick(100)
    assert group.write(OVERWRITE, KEY, b"x", None, b"b") == [CAS_MISMATCH, None, 0]
    assert group.write(OVERWRITE, KEY, b"c", 0, None) == [0, 5]
    group.run_one([PURGE, SHARD, 10])
    assert group.get() == (b"c", 5)


def test_the_key_keeps_its_expiry(group: Counters) -> None:
    group.write(PUT_EXPIRING, KEY, b"41", None, 100, 0)
    group.tick(99)
    assert group.write(INCR, KEY, 1) == [0, 42, 2]
    assert group.get() == (b"42", 2, 1, 5_100)
    assert group.machine.keyspace.expiry.next_due() == 5_100
    group.tick(1)
    assert group.get()[0] is None


@pytest.mark.parametrize("value", [b"41", b"text"])
def test_an_expired_key_counts_as_zero_and_loses_its_expiry(group: Counters, value: bytes) -> None:
    group.write(PUT_EXPIRING, KEY, value, None, 100, 0)
    group.tick(100)
    assert group.write(INCR, KEY, 1) == [0, 1, 2]
    assert group.run_one([PURGE, SHARD, 10]) == [0, 1]
    assert group.get() == (b"1", 2)


# ---- transactions


def test_a_locked_key_refuses_the_attempt_but_not_its_retry(group: Counters) -> None:
    assert group.run_one([TXN_PREPARE, TXID, 1, 1, [[SHARD, [], [[KEY, b"10"]]]]])[0] == 0
    command = group.client.command(INCR, KEY, 1)
    assert group.run_one(command) == [LOCKED, TXID]
    assert group.run_one([TXN_DECIDE, TXID, True, [SHARD]])[0] == 0
    assert group.run_one(command) == [0, 11, 2]


def test_an_explicit_lock_blocks_only_its_key(group: Counters) -> None:
    assert group.run_one([TXN_LOCK, TXID, TXID, SHARD, [KEY]])[0] == 0
    assert group.write(INCR, KEY, 1) == [LOCKED, TXID]
    assert group.write(INCR, OTHER, 1) == [0, 1, 1]


@pytest.mark.parametrize("by", [0, 1])
def test_an_increment_conflicts_with_an_earlier_read(group: Counters, by: int) -> None:
    """Redis' WATCH and the scripts of the gateway rely on the same check of the version."""
    group.write(INCR, KEY, 1)
    group.write(INCR, KEY, by)
    assert group.run_one([TXN_COMMIT, TXID, [[SHARD, [[KEY, 1]], [[KEY, b"2"]]]]])[0] == CONFLICT


# ---- retries


def answered(group: Counters) -> tuple[list[list[Any]], list[list[Any]]]:
    """Return unacknowledged increments and their replies. Executing any of them again would give another reply."""
    group.write(PUT, OTHER, b"text", None)
    steps = [(KEY, COUNTER_MIN), (KEY, -1), (KEY, COUNTER_MAX), (OTHER, 1)]
    commands = [group.client.command(INCR, key, by, first_unacked=1) for key, by in steps]
    replies = group.run(*commands)
    assert replies == [
        [0, COUNTER_MIN, 2],
        [BAD_COUNTER, b"%d" % COUNTER_MIN, True],
        [0, -1, 3],
        [BAD_COUNTER, b"text", False],
    ]
    group.run_one(Client(9).command(PUT, OTHER, b"7", None))
    return commands, replies


def check_retries(group: Counters, commands: list[list[Any]], replies: list[list[Any]]) -> None:
    assert group.run(*commands) == replies
    assert (group.get(KEY), group.get(OTHER)) == ((b"-1", 3), (b"7", 4))


def test_a_retry_gets_the_recorded_reply(group: Counters) -> None:
    check_retries(group, *answered(group))


def test_a_retry_gets_the_recorded_reply_after_a_snapshot(group: Counters) -> None:
    commands, replies = answered(group)
    group.machine, group.engine = KvMachine(1), DictEngine(group.engine.rows)
    group.machine.load(group.engine)
    group.machine.set_cluster_version(Incr.since)
    check_retries(group, commands, replies)


@pytest.mark.parametrize("during_the_copy", [False, True])
def test_a_retry_gets_the_recorded_reply_after_a_shard_move(group: Counters, during_the_copy: bool) -> None:
    target = Counters(2)
    earlier = None if during_the_copy else answered(group)
    (_, list_id) = group.start_list(2, 2)
    claim = (2, 2, 1, list_id)
    rows, _ = group.machine.exports.pull(group.engine, SHARD, claim, b"")
    target.start(2)
    target.chunk(2, 0, rows, None, list_id)
    target.request_handoff(2)
    commands, replies = earlier or answered(group)
    assert group.freeze(2, 2, list_id) == [0]
    assert group.run_one(commands[0])[0] == WRONG_GROUP
    (changed, _), final = group.machine.exports.changed_rows(group.engine, SHARD, claim, list_id, b"")
    assert final is not None
    assert target.install(2, 2, changed, *final) == [0, True]
    check_retries(target, commands, replies)


# ---- refusals before the session


@pytest.mark.parametrize("cluster_version", range(Incr.since))
def test_a_group_below_cluster_version_2_refuses_it_and_records_nothing(group: Counters, cluster_version: int) -> None:
    group.machine.set_cluster_version(cluster_version)
    assert Incr in group.machine.above, "so the leader keeps it out of the log"
    command, rows = group.client.command(INCR, KEY, 1), dict(group.engine.rows)
    code, reason = group.run_one(command)
    assert code == BAD_REQUEST and "INCR requires cluster version 2" in reason
    assert group.engine.rows == rows
    group.machine.set_cluster_version(Incr.since)
    assert group.run_one(command) == [0, 1, 1]


@pytest.mark.parametrize(
    "args",
    [[KEY], [KEY, 1, 1], [KEY, None], [KEY, True], [KEY, 1.0], [KEY, b"1"], [KEY, "1"], [KEY, [1]],
     [KEY, COUNTER_MAX + 1], [KEY.decode(), 1], [b"of another shard", 1]],
)  # fmt: skip
def test_a_malformed_command_changes_nothing(group: Counters, args: list[Any]) -> None:
    command, rows = group.client.command(INCR, *args, shard=SHARD), dict(group.engine.rows)
    with pytest.raises(errors.BadRequest):
        group.validate(command, ShardWrite)
    assert group.run_one(command)[0] == BAD_REQUEST
    assert group.engine.rows == rows


def test_a_key_that_is_too_long_is_refused(group: Counters) -> None:
    assert group.write(INCR, b"k" * (KEY_BYTES_MAX + 1), 1) == [TOO_LARGE, "the key", KEY_BYTES_MAX]
