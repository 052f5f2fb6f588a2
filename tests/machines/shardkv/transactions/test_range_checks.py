"""Ranges in commits and votes, and CHECK_RANGE."""

import pytest

from raftkv.machines.rules import refuse_parts
from raftkv.machines.shardkv.transactions import range_checks
from raftkv.machines.txids import make_txid
from raftkv.protocol import errors
from raftkv.protocol.cluster_versions import RANGES_VERSION
from raftkv.protocol.limits import KEY_BYTES_MAX, TXN_BYTES_MAX, TXN_KEYS_MAX, TXN_RANGES_MAX
from raftkv.protocol.parts import Part, ScannedRange
from tests import wire as op
from tests.machines.shardkv.move_rig import SHARD
from tests.machines.shardkv.range_rig import KEYS, NEW, OTHER, OUTSIDE, RANGE, TXID, Scanning


@pytest.fixture
def group():
    return Scanning()


@pytest.fixture(params=[Scanning.vote, Scanning.commit])
def finish(request):
    return request.param


def conflict(key):
    return [errors.Conflict.code, [key]]


def test_writes_outside_the_range_are_no_conflict(group, finish):
    assert group.put(KEYS[0]) == group.put(KEYS[5]) == 0
    assert group.check() == []
    assert finish(group)[0] == 0


def test_insert_is_a_conflict_even_if_the_transaction_then_read_it(group, finish):
    group.put(NEW)
    assert finish(group) == conflict(NEW)
    group.part[1].append([NEW, group.machine.reads.get(group.engine, SHARD, NEW).version])
    assert finish(group, TXID) == conflict(b"key-")


def test_prepared_or_locked_insert_is_a_conflict(group, finish):
    group.prepare([], [NEW])
    assert group.machine.participants.commit_blocked_by(group.decode([op.TXN_COMMIT, OTHER, [group.part]])) == (
        SHARD,
        TXID,
    )
    assert finish(group) == conflict(NEW)
    with pytest.raises(errors.Locked):
        group.check()
    group = Scanning()
    group.run_one([op.TXN_LOCK, TXID, TXID, SHARD, [NEW]])
    assert finish(group) == conflict(NEW)


def test_key_that_came_and_went_fails_only_the_unlogged_check(group, finish):
    group.put(NEW)
    group.write(op.DELETE, NEW)
    with pytest.raises(errors.Conflict, match=NEW.decode()):
        group.check()
    assert finish(group)[0] == 0


def test_prepared_range_blocks_writes_across_a_restart(group):
    assert group.vote()[0] == 0
    group.machine.load(group.engine)
    assert group.vote()[0] == 0
    assert (group.put(NEW), group.put(OUTSIDE)) == (errors.Locked.code, 0)
    assert group.run_one([op.TXN_LOCK, TXID, TXID, SHARD, [NEW]]) == [errors.Locked.code, OTHER]
    assert group.run_one([op.TXN_COMMIT, TXID, [[SHARD, [], [[NEW, b""]]]]]) == conflict(NEW)
    assert group.vote(make_txid(0, b"a reader"))[0] == 0
    group.run([op.TXN_DECIDE, OTHER, True, [SHARD]], [op.TXN_ABORT, make_txid(0, b"a reader"), [SHARD]])
    assert group.put(NEW) == 0


def test_retried_vote_must_have_the_same_ranges(group):
    group.vote()
    group.part[3][0][2] = None
    assert group.vote()[0] == errors.BadRequest.code


def test_expired_keys(group, finish, monkeypatch):
    group.write(op.PUT_EXPIRING, NEW, b"", None, 50, 0)
    group.prepare([NEW], [])
    group.tick(100)
    assert finish(group) == conflict(NEW)
    group.run_one([op.TXN_DECIDE, TXID, True, [SHARD]])
    with monkeypatch.context() as patch:
        patch.setattr(range_checks, "EXPIRED_ROWS_MAX", 0)
        assert finish(group, make_txid(0, b"too many")) == conflict(b"key-")
    assert finish(group, make_txid(0, b"the next"))[0] == 0


@pytest.mark.parametrize("doubt", ["other group", "arrived later", "gap", "many changes", "cleared"])
def test_check_fails_if_the_history_proves_nothing(group, doubt, monkeypatch):
    history = group.machine.shards.history
    group.put(OUTSIDE)
    assert group.check() == []
    if doubt == "other group":
        group.origin[0] += 1
    elif doubt == "arrived later":
        group.origin[1] = 0
    elif doubt == "gap":
        history.floor = history.end
    elif doubt == "many changes":
        monkeypatch.setattr(range_checks, "RECORDS_MAX", 0)
    else:
        monkeypatch.setattr("raftkv.machines.shardkv.keys.clearing.FEW_KEYS_MAX", 0)
        group.run_one(group.client.command(op.CLEAR, b"key-", b"", shard=SHARD))
    with pytest.raises(errors.Conflict):
        group.check()


@pytest.mark.parametrize(
    ("ranges", "error"),
    [
        ([], errors.BadRequest),
        ([RANGE], errors.BadRequest),
        ([["k", b"", None, 0]], errors.BadRequest),
        ([[*RANGE, -1]], errors.BadRequest),
        ([[*RANGE, TXN_KEYS_MAX + 1]], errors.TooLarge),
        ([[*RANGE, 0]] * (TXN_RANGES_MAX + 1), errors.TooLarge),
    ],
)
def test_malformed_ranges_are_refused(group, finish, ranges, error):
    group.part[3] = ranges
    assert finish(group)[0] == error.code


@pytest.mark.parametrize("excess", [0, 1])
def test_limits_of_ranges_are_exact(excess):
    def refusal(ranges):
        return refuse_parts([Part(SHARD, [], [], [ScannedRange(*each) for each in ranges])], 0, RANGES_VERSION)

    refusals = [
        refusal([[*RANGE, 0]] * (TXN_RANGES_MAX + excess)),
        refusal([[*RANGE, TXN_KEYS_MAX - 1], [b"other", b"", None, 1 + excess]]),
        refusal([[bytes(KEY_BYTES_MAX), b"k" * excess, None, 0]] * (TXN_BYTES_MAX // KEY_BYTES_MAX)),
    ]
    limits = [TXN_RANGES_MAX, TXN_KEYS_MAX, TXN_BYTES_MAX]
    assert [each and each[-1] for each in refusals] == (limits if excess else [None] * 3)


@pytest.mark.long
def test_check_passes_up_to_the_limit_of_other_writes(group):
    writes = [[b"{%b}%d" % (OUTSIDE, number), b""] for number in range(range_checks.RECORDS_MAX)]
    assert group.run_one([op.TXN_COMMIT, TXID, [[SHARD, [], writes]]])[0] == 0
    assert group.check() == []
    group.put(OUTSIDE)
    with pytest.raises(errors.Conflict):
        group.check()


def test_ranges_need_cluster_version_3(group, finish):
    group.machine.set_cluster_version(2)
    assert finish(group)[0] == errors.Busy.code
    assert group.put(NEW) == 0
