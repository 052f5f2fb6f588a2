"""Journals in the state machine: what each change records, floors, trimming, and the reads of a journal."""

import pytest

from raftkv.machines.collections.operations import SET_ADD, encode_operations
from raftkv.machines.revisions import EXPIRED_MARK
from raftkv.machines.rows import KIND_JOURNAL, KIND_RULES
from raftkv.machines.shardkv.changes import journals
from raftkv.machines.shardkv.changes.journal_reads import EXAMINED_MAX, read_journal
from raftkv.machines.shardkv.keys.clearing import FEW_KEYS_MAX
from raftkv.machines.shardkv.keys.keyspace import locate
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.txids import make_txid
from raftkv.protocol.cluster_versions import TRAILS_VERSION
from raftkv.protocol.errors import Locked, NotRetained, TooLarge
from raftkv.protocol.limits import NUMBER_MAX, RETAINED_PREFIXES_MAX
from raftkv.protocol.replies.journals import NOT_KEPT, WAS_ABSENT, WAS_COLLECTION, WAS_EXPIRED, WAS_STRING
from raftkv.protocol.replies.watches import COLLECTION, DELETE, EXPIRE, PUT, TTL
from raftkv.protocol.requests.reads import KEYS_ONLY, UNPURGED, Range, ReadJournal
from raftkv.storage.read_plan import VALUE
from tests import wire as op
from tests.machines.shardkv.history_rig import Group, commit, put
from tests.machines.support import cluster_time_command

UNIX_US = 10**15
KEEP_MS = 1_000


class Retaining(Group):
    def __init__(self, *prefixes):
        super().__init__()
        self.at(0)
        for prefix in prefixes or [b"a"]:
            self.retain(prefix)

    def at(self, time_ms, wall_ms=None):
        self.timestamp_ms = time_ms
        self.run([op.WALL_TIME, UNIX_US + 1000 * (time_ms if wall_ms is None else wall_ms), time_ms])

    def write(self, number, *fields):
        return self.client.command(number, *fields, shard=0)

    def retain(self, prefix, keep_ms=KEEP_MS, rounds=(False, True)):
        return [self.run_one(self.write(op.RETAIN, prefix, keep_ms, confirms)) for confirms in rounds]

    @property
    def shard(self):
        return self.machine.shards.serving[0]

    def pages(self, prefix=b"a", rule=b"a", is_key=False, below=(NUMBER_MAX, 0), **fields):
        pages = []
        while not pages or pages[-1].has_more:
            request = ReadJournal(
                0, 0, prefix, rule, is_key, pages[-1].below if pages else below, 999, 1 << 20, **fields
            )
            pages.append(read_journal(self.engine, self.shard, request, self.timestamp_ms))
        return pages

    def records(self, *arguments, **fields):
        return [record for page in self.pages(*arguments, **fields) for record in page.records]

    def journaled(self, *commands):
        before = len(self.records())
        self.run(*commands)
        new = self.records()[::-1][before:]
        return [(each.event, each.key, each.was, each.version, each.value) for each in new]

    def journal_rows(self):
        return [
            key
            for key in self.engine.rows
            if key.startswith((self.shard.prefix + KIND_JOURNAL, self.shard.prefix + KIND_RULES))
        ]

    def restart(self):
        self.machine = KvMachine(1)
        self.machine.load(self.engine)
        self.machine.set_cluster_version(5)


def vote(txid, *writes):
    return [op.TXN_VOTE, txid, 7, 1, [0], [[0, [], list(writes)]]]


def test_each_write_records_what_it_replaces_once():
    group = Retaining()
    group.machine.set_cluster_version(TRAILS_VERSION)
    write, members, applied = group.write, encode_operations([[SET_ADD, b"m"]]), {op.RETAIN}
    for command, *expected in (
        (write(op.SET_TRAIL, bytes(16), 99),),
        (write(op.TRIM_TRAIL, bytes(16), 1),),
        (write(op.PUT, b"a", b"1", None), (PUT, b"a", WAS_ABSENT, 0, b"")),
        (write(op.PUT, b"a", b"x", 9),),
        (write(op.APPEND, b"a", b"2"), (PUT, b"a", WAS_STRING, 1, b"1")),
        (write(op.APPEND_IF, b"a", b"3", 2), (PUT, b"a", WAS_STRING, 2, b"12")),
        (write(op.INCR, b"a", 1), (PUT, b"a", WAS_STRING, 3, b"123")),
        (write(op.INCR_EXPIRING, b"a", 1, 50), (PUT, b"a", WAS_STRING, 4, b"124")),
        (write(op.INCR_CAPPED, b"a", 1, 0, 50), (PUT, b"a", WAS_STRING, 5, b"125")),
        (write(op.OVERWRITE, b"a", b"o", None, None), (PUT, b"a", WAS_STRING, 6, b"126")),
        (write(op.CAS, b"a", b"o", b""), (PUT, b"a", WAS_STRING, 7, b"o")),
        (write(op.EXPIRE_IF, b"a", 8, 50), (TTL, b"a", WAS_STRING, 8, b"")),
        (write(op.DELETE_IF, b"a", 9), (DELETE, b"a", WAS_STRING, 9, b"")),
        (write(op.PUT_EXPIRING, b"a", b"e", None, 70, 0), (PUT, b"a", WAS_ABSENT, 0, b"")),
        (write(op.DELETE_SLICE, b"", b"", None, 9), (DELETE, b"a", WAS_STRING, 11, b"e")),
        (write(op.OPERATE, b"a", members), (COLLECTION, b"a", WAS_ABSENT, 0, b"")),
        (write(op.OPERATE, b"a", encode_operations([[SET_ADD, b"n"]])),),
        (write(op.DELETE, b"a"), (DELETE, b"a", WAS_COLLECTION, 14, b"")),
        (write(op.PUT, b"a", b"c", None), (PUT, b"a", WAS_ABSENT, 0, b"")),
        (write(op.PUT, b"b", b"not retained", None),),
        (write(op.CLEAR, b"", b""), (DELETE, b"a", WAS_STRING, 16, b"c")),
    ):
        assert group.journaled(command, command) == expected, command
        applied.add(command[0])
    assert applied == {kind.number() for kind in group.machine.writes.handlers}, "a new write command needs a line here"


def test_pages_report_the_lowest_revision_without_a_record():
    group = Retaining()
    for time_ms, keys in enumerate(([b"b", b"a", b"b"], [b"a", b"b", b"a"], [b"a", b"a"]), 1):
        group.at(time_ms)
        group.run(*map(put, keys))
    since_us = [UNIX_US + 1000 * time_ms for time_ms in (1, 2, 3, 4)]
    assert [group.pages(since_us=each)[-1].unrecorded for each in since_us] == [1, 3, 0, 0]
    assert group.pages(since_us=since_us[1], below=(4, 0))[-1].unrecorded == 3
    group.run(put(b"b"))
    assert group.pages(since_us=since_us[3])[-1].unrecorded == 9


def test_range_can_include_expired_keys_until_their_purge():
    group = Retaining()
    group.run([op.SET, 0, b"a", b"v", 50, 0])
    group.at(60)
    requests = [Range(flags, 0, b"a", b"", None, [0], 9, 999, 0) for flags in (KEYS_ONLY, KEYS_ONLY | UNPURGED)]
    assert [group.machine.range_reads.read(group.engine, each).versions for each in requests] == [
        [],
        [1 | EXPIRED_MARK],
    ]


def test_expiry_keeps_no_value_but_an_overwrite_keeps_the_remaining_time():
    group = Retaining()
    group.run(*([op.SET, 0, key, b"v", 50, 0] for key in (b"a1", b"a2", b"a3")))
    group.at(20)
    group.run(put(b"a1"))
    assert group.records()[0].ttl_ms == 30
    group.at(60)
    assert group.journaled(put(b"a2"), [op.PURGE, 0, 9]) == [
        (PUT, b"a2", WAS_EXPIRED, 2, b""),
        (EXPIRE, b"a3", WAS_EXPIRED, 3, b""),
    ]


def test_transaction_has_the_time_of_its_vote_and_a_name_that_hides_its_txid():
    group, txid = Retaining(), make_txid(10, b"a secret")
    group.at(5)
    group.run(vote(txid, [b"a1", b"v"], [b"a2", b"v"], [b"b", b"v"]))
    with pytest.raises(Locked):
        group.records()
    assert group.records(b"a3") == group.records(barrier_ms=5) == []
    group.at(9)
    group.restart()
    group.run([op.TXN_DECIDE, txid, True, [0]], put(b"a3"))
    plain, *both = group.records()
    assert {(each.time_us - UNIX_US, each.applied_us - UNIX_US) for each in both} == {(5_000, 9_000)}
    assert both[0].txn == both[1].txn != txid and both[0].txn[:8] == txid[:8] and plain.txn == b""
    assert len(group.journal_rows()) == 1 + 3, "the time of the vote is no longer needed"


@pytest.mark.parametrize("rounds_before", [(), (False,), (False, True)])
def test_vote_before_the_last_confirmation_is_below_the_floor(rounds_before):
    group, txid = Retaining(b"other"), make_txid(10, bytes(8))
    group.retain(b"a", rounds=rounds_before)
    group.run(vote(txid, [b"a", b"v"], [b"other", b"v"]))
    group.retain(b"a")
    group.run([op.TXN_DECIDE, txid, True, [0]])
    assert [each.time_us for each in group.records()] == [0]
    assert [each.time_us for each in group.records(b"other", b"other")] == [UNIX_US]


def test_aborted_vote_leaves_no_row():
    group, txid = Retaining(), make_txid(10, bytes(8))
    before = group.journal_rows()
    group.run(vote(txid, [b"a", b"v"]))
    group.run([op.TXN_ABORT, txid, [0]])
    assert group.journal_rows() == before


def test_unconfirmed_rule_cannot_be_read_and_its_changes_end_up_below_the_floor():
    group = Retaining(b"other")
    assert group.retain(b"a", rounds=(True, False)) == [[0, False]] * 2
    group.at(1, wall_ms=500)
    group.run(put(b"a"))
    with pytest.raises(NotRetained):
        group.records()
    group.at(2)
    assert group.retain(b"a", rounds=(True, False)) == [[0, True]] * 2
    assert len(group.records()) == 1 and group.records(since_us=UNIX_US + 2_000) == []
    with pytest.raises(NotRetained) as raised:
        group.records(since_us=UNIX_US + 1_999)
    assert raised.value.floor_us == UNIX_US + 2_000


@pytest.mark.parametrize(("cluster_version", "last"), [(5, (NOT_KEPT, 0)), (6, (WAS_STRING, 100))])
def test_only_version_5_drops_old_values_beyond_the_budget(monkeypatch, cluster_version, last):
    monkeypatch.setattr(journals, "JOURNAL_ENTRY_BYTES_MAX", 250)
    group, keys = Retaining(), [b"a%d" % number for number in range(5)]
    group.machine.set_cluster_version(cluster_version)
    group.run(*(put(key, bytes(100)) for key in keys))
    deleted = group.journaled(commit([[key, None] for key in keys[:4]]))
    assert [(was, len(value)) for _, _, was, _, value in deleted] == [(WAS_STRING, 100)] * 3 + [last]
    assert group.journaled(put(keys[4])) == [(PUT, keys[4], WAS_STRING, 5, bytes(100))]


def test_overlapping_rules_are_independent_and_limited():
    group = Retaining(b"", b"a")
    group.run(put(b"a"), put(b"b"))
    assert group.retain(b"", 0, [False, False]) == [[0, True], [0, False]]
    assert len(group.records()) == 1 and len(group.journal_rows()) == 2
    for number in range(RETAINED_PREFIXES_MAX - 1):
        group.retain(b"%d" % number)
    assert group.retain(b"one more", rounds=[False])[0][0] == TooLarge.code
    for rule in list(group.shard.rules):
        group.retain(rule.prefix, 0, [False])
    assert group.journal_rows() == [] and not group.machine.shards.journals.retaining


@pytest.mark.parametrize("has_rule", [False, True])
def test_removing_a_rule_restarts_the_copy_of_a_migrating_shard(has_rule):
    group = Retaining(b"a" if has_rule else b"other")
    group.assign(2)
    group.run([op.EXPORT_LIST, 0, 2, 2, 1])
    group.retain(b"a", 0, [False])
    assert not group.machine.exports.change_lists


def test_trim_is_bounded_raises_the_floor_and_ignores_the_wall_clock():
    group = Retaining()
    group.at(100, wall_ms=-(10**9))
    group.run(*(put(b"a%d" % number) for number in range(journals.TRIMMED_ROWS_MAX + 1)))
    group.at(200)
    group.run(put(b"a"))
    group.at(300, wall_ms=10**9)
    assert group.run_one([op.TRIM, 0, b"a", 100 + KEEP_MS]) == [0, False]
    assert len(group.records()) == journals.TRIMMED_ROWS_MAX + 2
    assert group.run(*[[op.TRIM, 0, b"a", 101 + KEEP_MS]] * 2) == [[0, True], [0, False]]
    assert [each.key for each in group.records()] == [b"a"]
    size_bytes = group.shard.rules[0].size_bytes
    group.restart()
    assert 0 < size_bytes == group.shard.rules[0].size_bytes < 100
    group.run([op.TRIM, 0, b"a", 201 + KEEP_MS])
    (rule,) = group.shard.rules
    assert (rule.size_bytes, rule.floor_us, len(group.journal_rows())) == (0, UNIX_US + 200_001, 1)


def test_records_age_from_their_own_time_while_cluster_time_is_not_logged():
    group = Retaining()
    group.at(10)
    group.timestamp_ms = 50_000
    group.run([op.WALL_TIME, UNIX_US, 0], put(b"a"))  # a new leader that has never reached a controller
    group.run(cluster_time_command(50_500), [op.TRIM, 0, b"a", 50_500])
    assert len(group.records()) == 1


@pytest.mark.parametrize(("has_successor", "dated_ms"), [(True, 60_000), (False, 70_000)])
def test_record_without_cluster_time_ages_from_its_successor_or_from_the_first_trim(has_successor, dated_ms):
    group = Retaining()
    group.at(10)
    group.run([op.WALL_TIME, UNIX_US, 0], put(b"a"))  # after an outage, during which group time stood still
    group.run([op.WALL_TIME, UNIX_US, 60_000], put(b"a" if has_successor else b"b"))
    group.run([op.WALL_TIME, UNIX_US, 70_000], [op.TRIM, 0, b"a", 60_000])
    group.restart()
    group.run([op.WALL_TIME, UNIX_US, 80_000], [op.TRIM, 0, b"a", dated_ms + KEEP_MS])
    assert len(group.records()) == 1 + has_successor
    group.run([op.TRIM, 0, b"a", dated_ms + KEEP_MS + 1])
    assert not group.records()


def test_look_back_ends_where_no_transaction_can_be_recent_enough():
    group = Retaining()
    group.at(1)
    for number, txid_ms in enumerate([20, 30, 10, 40]):
        txid = make_txid(txid_ms, b"prepared")
        group.run([op.TXN_PREPARE, txid, 7, 1, [[0, [], [[b"a%d" % number, b"v"]]]]], [op.TXN_DECIDE, txid, True, [0]])
        group.run(put(b"a"), commit([[b"a", b"one shard"]], number))
        group.restart()
    assert [each.key for each in group.records(txn_ms=30)] == [b"a3", b"a2", b"a1"]
    group.run([op.TRIM, 0, b"a", 10**6])
    group.restart()
    assert group.shard.rules[0].trimmed_txn_ms == 40


def test_commit_without_a_record_leaves_nothing_that_a_restart_would_forget():
    running, restarted, txid = Retaining(), Retaining(), make_txid(20, bytes(8))
    for group in (running, restarted):
        group.run([op.TXN_PREPARE, txid, 7, 1, [[0, [], [[b"absent", None]]]]], [op.TXN_DECIDE, txid, True, [0]])
    restarted.restart()
    for group in (running, restarted):
        group.run(put(b"a"))
    assert running.engine.rows == restarted.engine.rows


def test_history_of_a_key_skips_the_changes_of_others():
    group = Retaining()
    for value in (b"1", b"2", b"3"):
        group.run(put(b"a", value), *(put(b"a other") for _ in range(EXAMINED_MAX)))
    version = group.machine.reads.get(group.engine, 0, b"a").version
    pages = group.pages(is_key=True, below=(version + 1, 0), version=1)
    assert [[each.value for each in page.records] for page in pages] == [[b""], [b"1"], [b""]]


@pytest.mark.parametrize(("spared", "is_emptied"), [(b"", True), (b"a", False), (b"a1", True)])
def test_range_delete_that_was_not_refused_restarts_the_journal(spared, is_emptied):
    group = Retaining()
    group.run(put(b"a"), commit([[b"m%d" % n, b""] for n in range(FEW_KEYS_MAX + 1)]))
    group.at(7)
    group.run(group.write(op.CLEAR, b"", spared))
    group.restart()
    assert (not group.records(), group.shard.rules[0].floor_us > UNIX_US) == (is_emptied, is_emptied)


@pytest.mark.parametrize("is_complete", [False, True])
def test_complete_restore_empties_the_journals_and_keeps_the_rules(is_complete):
    group = Retaining()
    group.run(put(b"a"), group.write(op.DELETE, b"a"))
    group.run([op.RESTORE_CLOSE, 1, 1, 5], [op.RESTORE_FILL, 1, [[b"a", b"restored", 0]]])
    group.at(7)
    group.run([op.RESTORE_OPEN, 1, is_complete])
    assert len(group.records()) == (0 if is_complete else 2)
    assert group.shard.rules[0].floor_us == UNIX_US + 7_000 * is_complete
    assert group.journaled(put(b"a"))[0][4] == b"restored" * is_complete


def test_old_values_and_journals_are_prefetched():
    group = Retaining()
    planner, row = group.machine.planner, locate(group.shard, b"a")
    for make in (put, lambda key: group.write(op.PUT, key, b"v", None), lambda key: vote(bytes(16), [key, b"v"])):
        retained, plain = (planner.for_commands([group.decode(make(key))], 0) for key in (b"a", b"b"))
        assert row in retained.rows and retained.need == VALUE and plain.need != VALUE
    group.run(put(b"a"))
    (record,) = [key for key in group.journal_rows() if key != group.shard.prefix + KIND_RULES]
    page = planner.for_request(ReadJournal(0, 0, b"a", b"a", False, (NUMBER_MAX, 0), 9, 99))
    for plan in (page, planner.for_commands([group.decode([op.TRIM, 0, b"a", 1])], 0)):
        assert any(start <= record < end for scan in plan.scans for start, end in scan.ranges)
