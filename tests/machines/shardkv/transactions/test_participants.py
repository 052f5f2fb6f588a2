"""Transactions at one group, command by command: votes, locks, outcomes, and how old ones are dropped."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.machines import rules, sweeps
from raftkv.machines.results import raise_if_refused
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.transactions import participants
from raftkv.machines.shardkv.transactions.locks import LOCK_MS, Outcome
from raftkv.machines.shardkv.transactions.participants import COMMITTED, NO, NOT_HERE, OUTCOME_LIFETIME_MS, YES
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Busy, Locked, WrongGroup
from tests.machines.shardkv.participant_rig import (
    ABORTED,
    BAD,
    BUSY,
    CONFLICT,
    EXPIRED,
    LOCKED,
    NOW_MS,
    OK,
    ONE,
    S1,
    S2,
    SHARDS,
    TOO_LARGE,
    TWO,
    WRONG_GROUP,
    A,
    B,
    C,
    group,
    part,
    prepare,
    txid_of,
    value,
)
from tests.machines.support import Client, Replica, addresses_of, cluster_time_command, outcome_in
from tests.wire import PUT, TXN_BEAT, TXN_COMMIT, TXN_DECIDE, TXN_LOCK, TXN_RESOLVE

KEYS_OF_S1 = [key for key in map(str.encode, map(str, range(1_000))) if shard_of(key, SHARDS) == S1]


def test_the_keys_are_of_different_shards() -> None:
    assert S1 != S2


# ---- one group


def test_a_single_group_commit_is_one_entry() -> None:
    replica = group()
    result = replica.run_one([TXN_COMMIT, A, [part(ONE, b"a", 0), part(TWO, b"b")]])
    assert result == [OK, [[S1, 1], [S2, 1]]]
    assert value(replica, ONE) == (b"a", 1)
    assert replica.run_one([TXN_COMMIT, A, [part(ONE, b"other")]]) == [OK, [[S1, 1]]], "it is already committed"
    assert value(replica, ONE) == (b"a", 1)


def test_a_conflict_aborts_the_transaction_in_all_shards() -> None:
    replica = group()
    replica.run_one([TXN_COMMIT, A, [part(ONE, b"a")]])
    assert replica.run_one([TXN_COMMIT, B, [part(ONE, b"b", 0), part(TWO, b"b")]]) == [CONFLICT, [ONE]]
    assert replica.run_one([TXN_COMMIT, B, [part(TWO, b"b")]])[0] == ABORTED
    assert value(replica, TWO) == (None, 0)


def test_nothing_changes_if_only_absent_keys_are_deleted() -> None:
    replica = group()
    assert replica.run_one([TXN_COMMIT, A, [part(ONE, None)]]) == [OK, [[S1, 0]]]
    assert value(replica, ONE) == (None, 0)


def test_a_prepared_transaction_cannot_be_committed_directly() -> None:
    replica = group()
    replica.run_one(prepare(A, part(ONE, b"a")))
    assert replica.run_one([TXN_COMMIT, A, [part(ONE, b"a")]])[0] == BAD
    assert replica.machine.participants.in_doubt() == [(A, 7, S1, NOW_MS)]


# ---- votes


def test_a_yes_vote_locks_the_keys_and_blocks_reads_of_its_writes() -> None:
    replica = group()
    assert replica.run_one(prepare(A, part(ONE, b"a", 0), part(TWO, version=0, write=False))) == [OK, YES]
    assert replica.run_one(prepare(A, part(ONE, b"a", 0), part(TWO, version=0, write=False))) == [OK, YES], "again"
    with pytest.raises(Locked) as locked:
        value(replica, ONE)
    assert locked.value.txn == A
    assert value(replica, TWO) == (None, 0), "a read lock doesn't block reads"
    client = Client(1)
    for key in (ONE, TWO):
        assert replica.run_one(client.command(PUT, key, b"v", None, timestamp_ms=NOW_MS)) == [LOCKED, A]
        assert replica.run_one(prepare(B, part(key, b"b"))) == [CONFLICT, [key]]
    assert replica.run_one(prepare(B, part(TWO, version=0, write=False))) == [OK, YES], "read locks are shared"
    assert replica.machine.participants.writer_blocked_by(S1, ONE) == A
    assert replica.machine.participants.is_prepared(S1, A) and not replica.machine.participants.is_prepared(S1, B)


def test_a_no_vote_takes_no_lock() -> None:
    replica = group()
    replica.run_one(prepare(A, part(ONE, b"a")))
    assert replica.run_one(prepare(B, part(ONE, b"b"), part(TWO, b"b"))) == [CONFLICT, [ONE]]
    assert [txid for txid, *_ in replica.machine.participants.in_doubt()] == [A]


def test_a_repeated_prepare_succeeds_only_with_the_same_content() -> None:
    replica = group()
    ours = prepare(A, part(ONE, b"1", 0), part(TWO, b"2"))
    assert [replica.run_one(ours) for _ in range(2)] == [[OK, YES]] * 2
    assert replica.run_one(prepare(A, part(ONE, b"1", 0), term=2)) == [OK, YES]
    for other in (part(ONE, b"x", 0), part(ONE, b"1"), part(ONE, write=False, version=0)):
        assert replica.run_one(prepare(A, other, term=2))[0] == BAD
    assert replica.run_one([TXN_DECIDE, A, True, [S1, S2]])[0] == OK
    assert value(replica, ONE)[0] == b"1"


def test_a_decision_applies_the_writes_and_records_a_final_outcome() -> None:
    replica = group()
    replica.run_one(prepare(A, part(ONE, b"a"), part(TWO, b"a")))
    unlocks = replica.machine.participants.unlocks
    assert replica.run_one([TXN_DECIDE, A, True, [S1]]) == [OK, [[S1, YES, 1]]]
    assert replica.machine.participants.unlocks != unlocks
    assert value(replica, ONE) == (b"a", 1)
    assert replica.run_one([TXN_DECIDE, A, False, [S1]]) == [OK, [[S1, YES, 1]]], "an outcome never changes"
    assert replica.run_one([TXN_DECIDE, A, True, [S2]]) == [OK, [[S2, YES, 1]]]
    assert outcome_in(replica, S2, A) == Outcome(True, 1, NOW_MS)
    assert replica.run_one(prepare(A, part(ONE, b"a"))) == [OK, COMMITTED]
    assert replica.machine.participants.in_doubt() == []


def test_an_abort_leaves_a_tombstone_even_before_the_prepare() -> None:
    replica = group()
    assert replica.run_one([TXN_DECIDE, A, False, [S1, S2]]) == [OK, [[S1, NO, 0], [S2, NO, 0]]]
    assert replica.run_one(prepare(A, part(ONE, b"a")))[0] == ABORTED
    assert replica.run_one([TXN_DECIDE, A, True, [S1]]) == [OK, [[S1, NO, 0]]]
    assert replica.run_one([TXN_DECIDE, B, True, [S1]]) == [OK, [[S1, YES, 0]]], (
        "a commit is acknowledged without a prepare"
    )


def test_commands_for_another_groups_shard_are_not_acknowledged() -> None:
    replica = Replica(KvMachine(1))
    owners = tuple(2 if shard == S2 else 1 for shard in range(SHARDS))
    config = ShardMap(1, owners, {gid: tuple(addresses_of(gid)) for gid in (1, 2)})
    replica.run_one([32, config.encode()])
    replica.run_one(cluster_time_command(NOW_MS))
    assert replica.run_one([TXN_DECIDE, A, False, [S1, S2]]) == [OK, [[S1, NO, 0], [S2, NOT_HERE, 0]]]
    for command in (
        prepare(B, part(ONE, b"b"), part(TWO, b"b")),
        [TXN_COMMIT, B, [part(TWO, b"b")]],
        [TXN_LOCK, B, B, S2, [TWO]],
        [TXN_BEAT, B, [S2]],
    ):
        assert replica.run_one(command) == [WRONG_GROUP, 1, 2]
    with pytest.raises(WrongGroup):
        outcome_in(replica, S2, B)
    with pytest.raises(WrongGroup):
        replica.machine.reads.versions(replica.engine, S2, [TWO])


def test_resolve_fences_earlier_terms_and_returns_their_prepared_transactions() -> None:
    replica = group()
    replica.run_one(prepare(A, part(ONE, b"a"), part(TWO, b"a"), term=3))
    replica.run_one(prepare(B, part(b"9", b"b"), term=4))
    replica.run_one(prepare(C, part(b"xyz", b"b"), term=1, gid=8))
    assert replica.run_one([TXN_RESOLVE, 7, 4]) == [OK, [[A, sorted([S1, S2])]]]
    assert replica.run_one(prepare(txid_of(4), part(b"q", b"q"), term=3))[0] == ABORTED
    assert replica.run_one(prepare(txid_of(5), part(b"q", b"q"), term=4)) == [OK, YES]
    assert replica.run_one([TXN_RESOLVE, 7, 2])[0] == OK, "a delayed resolve doesn't lower the fence"
    assert replica.run_one(prepare(txid_of(6), part(b"r", b"r"), term=3))[0] == ABORTED
    replica.machine.load(replica.engine)
    assert replica.run_one(prepare(txid_of(6), part(b"r", b"r"), term=3))[0] == ABORTED


# ---- the horizon


def test_a_txid_behind_the_horizon_without_an_outcome_is_expired() -> None:
    replica = group()
    old, just_not = txid_of(1, OUTCOME_LIFETIME_MS + 1), txid_of(2, OUTCOME_LIFETIME_MS)
    rows = dict(replica.engine.rows)
    for command in (
        prepare(old, part(ONE, b"a")),
        [TXN_COMMIT, old, [part(ONE, b"a")]],
        [TXN_LOCK, old, old, S1, [ONE]],
    ):
        assert replica.run_one(command)[0] == EXPIRED
    assert replica.engine.rows == rows
    assert replica.run_one(prepare(just_not, part(ONE, b"a"))) == [OK, YES]
    replica.run_one(cluster_time_command(2 * NOW_MS))
    assert replica.run_one(prepare(just_not, part(ONE, b"a"))) == [OK, YES], "a prepared transaction never expires"
    assert replica.run_one([TXN_DECIDE, just_not, True, [S1]]) == [OK, [[S1, YES, 1]]]


def test_outcomes_are_dropped_an_hour_after_they_were_recorded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sweeps, "SWEEP_ROWS_MAX", 4)
    replica = group()
    keys = [b"%d" % n for n in range(10)]
    for number, key in enumerate(keys):
        assert replica.run_one([TXN_COMMIT, txid_of(number, 5_000), [part(key, b"v")]])[0] == OK

    def left() -> int:
        shards = [shard_of(key, SHARDS) for key in keys]
        found = [outcome_in(replica, shard, txid_of(n, 5_000)) for n, shard in enumerate(shards)]
        return sum(outcome is not None for outcome in found)

    replica.run_one(cluster_time_command(NOW_MS + OUTCOME_LIFETIME_MS))
    assert left() == 10
    while replica.machine.sweep_pending:  # this sweep began before any outcome was old enough; let it end
        replica.run_one(cluster_time_command(NOW_MS + OUTCOME_LIFETIME_MS))
    counts = [10]
    for _ in range(3):
        replica.run_one(cluster_time_command(NOW_MS + OUTCOME_LIFETIME_MS + 1))
        counts.append(left())
        assert replica.machine.sweep_pending == (counts[-1] > 0)
    assert counts == [10, 6, 2, 0]
    assert replica.run_one([TXN_COMMIT, txid_of(1, 5_000), [part(b"1", b"v")]])[0] == EXPIRED


# ---- explicit locks


def test_an_explicit_lock_blocks_writers_but_not_readers() -> None:
    replica = group()
    assert replica.run_one([TXN_LOCK, A, A, S1, [ONE]]) == [OK, [0]]
    assert replica.machine.participants.explicit_locks == 1
    assert value(replica, ONE) == (None, 0)
    assert replica.run_one(Client(1).command(PUT, ONE, b"v", None, timestamp_ms=NOW_MS)) == [LOCKED, A]
    assert replica.run_one(prepare(B, part(ONE, b"b"))) == [CONFLICT, [ONE]]
    assert replica.run_one([TXN_COMMIT, A, [part(ONE, b"a", 0)]]) == [OK, [[S1, 1]]]
    assert replica.machine.participants.explicit_locks == 0


def test_an_older_transaction_wounds_a_younger_one_unless_it_is_prepared() -> None:
    replica = group()
    old, young = txid_of(1, 5_000), txid_of(2)
    replica.run_one([TXN_LOCK, young, young, S1, [ONE]])
    assert replica.run_one([TXN_LOCK, old, old, S1, [ONE]]) == [OK, [0]]
    assert replica.run_one([TXN_BEAT, young, [S1]])[0] == ABORTED
    assert replica.run_one([TXN_LOCK, young, young, S1, [ONE]])[0] == ABORTED
    third = txid_of(3)
    assert replica.run_one([TXN_LOCK, third, third, S1, [ONE]]) == [LOCKED, old], "the younger one waits"
    assert replica.run_one(prepare(old, part(ONE, b"o"))) == [OK, YES]
    oldest = txid_of(4, 9_000)
    assert replica.run_one([TXN_LOCK, oldest, oldest, S1, [ONE]]) == [LOCKED, old]


def test_an_explicit_lock_expires_without_heartbeats() -> None:
    replica = group()
    replica.run_one([TXN_LOCK, A, A, S1, [ONE]])
    replica.run_one(cluster_time_command(NOW_MS + 5_000))
    assert replica.run_one([TXN_BEAT, A, [S1]]) == [OK, NOW_MS + 5_000 + LOCK_MS]
    replica.run_one(cluster_time_command(NOW_MS + 5_000 + LOCK_MS))
    assert replica.machine.participants.explicit_locks == 1
    unlocks = replica.machine.participants.unlocks
    replica.run_one(cluster_time_command(NOW_MS + 5_001 + LOCK_MS))
    assert replica.machine.participants.explicit_locks == 0 and replica.machine.participants.unlocks != unlocks
    assert replica.run_one([TXN_BEAT, A, [S1]])[0] == ABORTED


def rows_written(replica: Replica[KvMachine], command: list[Any]) -> int:
    before = dict(replica.engine.rows)
    assert replica.run_one(command)[0] == OK
    return sum(before.get(key) != row for key, row in replica.engine.rows.items())


def test_a_heartbeat_writes_one_row_from_cluster_version_1_on() -> None:
    keys = KEYS_OF_S1
    replica = group()
    replica.run_one([TXN_LOCK, A, A, S1, keys[1:]])
    replica.run_one(cluster_time_command(NOW_MS + 1_000))
    assert rows_written(replica, [TXN_BEAT, A, [S1]]) == len(keys) - 1
    replica.machine.set_cluster_version(1)
    replica.run_one(cluster_time_command(NOW_MS + 2_000))
    assert rows_written(replica, [TXN_LOCK, A, A, S1, keys[:1]]) == 1
    replica.run_one(cluster_time_command(NOW_MS + 3_000))
    assert rows_written(replica, [TXN_BEAT, A, [S1]]) == 1
    replica.machine = KvMachine(1)
    replica.machine.load(replica.engine)
    replica.machine.set_cluster_version(1)
    replica.run_one(cluster_time_command(NOW_MS + 3_000 + LOCK_MS))
    assert replica.machine.participants.explicit_locks == len(keys)
    assert replica.machine.participants.writer_blocked_by(S1, keys[-1]) == A
    replica.run_one(cluster_time_command(NOW_MS + 3_001 + LOCK_MS))
    assert replica.machine.participants.explicit_locks == 0


def test_explicit_locks_are_limited_from_cluster_version_1_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(participants, "LOCKS_MAX", 4)
    keys = KEYS_OF_S1
    replica = group()
    replica.run_one([TXN_LOCK, A, A, S1, keys[:3]])
    replica.machine.set_cluster_version(1)
    assert replica.run_one([TXN_LOCK, B, B, S2, [TWO]])[0] == OK, "exactly at the limit"
    refusal = replica.run_one([TXN_LOCK, A, A, S1, keys[:4]])
    assert refusal[0] == BUSY and "4 transaction locks" in refusal[1]
    assert replica.run_one([TXN_LOCK, A, A, S1, keys[:3]])[0] == OK, "held already"
    with pytest.raises(Busy):
        raise_if_refused(replica.machine.participants.refuse_locks(S1, keys[3:4]))
    replica.run_one([TXN_DECIDE, B, False, [S2]])
    assert replica.run_one([TXN_LOCK, A, A, S1, keys[:4]])[0] == OK


def test_a_read_and_written_key_counts_once_from_cluster_version_1_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rules, "TXN_KEYS_MAX", 2)
    commands = [[TXN_COMMIT, txid_of(n), [part(ONE, b"v", 0), part(TWO, b"v", 0)]] for n in (1, 2)]
    replica = group()
    assert replica.run_one(commands[0])[0] == TOO_LARGE
    replica.machine.set_cluster_version(1)
    assert replica.run_one(commands[1])[0] == OK
    three = [S1, [[KEYS_OF_S1[0], 0]], [[key, b"v"] for key in KEYS_OF_S1[:3]]]
    assert replica.run_one([TXN_COMMIT, A, [three]])[0] == TOO_LARGE


def test_locks_and_prepared_transactions_survive_a_restart() -> None:
    replica = group()
    replica.run_one(prepare(A, part(ONE, b"a", 0), part(TWO, version=0, write=False)))
    replica.run_one([TXN_LOCK, B, B, shard_of(b"x", SHARDS), [b"x"]])
    before = replica.machine.participants.in_doubt(), replica.machine.participants.explicit_locks
    replica.machine = KvMachine(1)
    replica.machine.load(replica.engine)
    assert (replica.machine.participants.in_doubt(), replica.machine.participants.explicit_locks) == before
    assert replica.machine.participants.writer_blocked_by(S2, TWO) == A


def test_validation_returns_the_versions_or_raises_locked() -> None:
    replica = group()
    replica.run_one([TXN_COMMIT, A, [part(ONE, b"a")]])
    replica.run_one([TXN_COMMIT, B, [part(ONE, None)]])
    assert replica.machine.reads.versions(replica.engine, S1, [ONE]) == [2], (
        "an absent key's version is the last delete's"
    )
    replica.run_one(prepare(C, part(ONE, b"c")))
    with pytest.raises(Locked):
        replica.machine.reads.versions(replica.engine, S1, [ONE])
