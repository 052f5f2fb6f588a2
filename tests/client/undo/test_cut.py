"""The database's eras equal those of the four rules, applied naively to random journals."""

import asyncio
import random
import sqlite3
from contextlib import closing

import pytest

from raftkv.client.undo import cut as cutting
from raftkv.client.undo.cut import AFTER, BEFORE, DURING, UndoCut
from raftkv.protocol.replies.journals import JournalRecord

SINCE_US, UNTIL_US, SHARDS = 100, 140, 3


def random_journals(rng):
    """Return each shard's records, newest first. The shards' clocks differ, and decisions come late."""
    journals, skews = [[] for _ in range(SHARDS)], [rng.randint(-15, 15) for _ in range(SHARDS)]
    for now_us in range(80, 170):
        shards = rng.sample(range(SHARDS), rng.choice([1, 1, 2]))
        txn = now_us.to_bytes(8) * 2 if len(shards) > 1 or rng.random() < 0.5 else b""
        for shard in shards:
            applied_us, revision = now_us + skews[shard], now_us
            voted_us = applied_us - (rng.choice([0, 0, 5]) if txn else 0)
            for key in rng.sample(range(12), 2 if txn else 1):
                record = JournalRecord(
                    b"%d/%d" % (shard, key), revision, 0, voted_us, applied_us, 1, 1, b"", 0, txn, len(shards)
                )
                journals[shard].insert(0, record)
    return journals


def naive_histories(records):
    def name(each):
        return each.key, each.revision

    def era_of(record):
        votes_us = [each.time_us for each in records if each.txn == record.txn] if record.txn else [record.time_us]
        is_before = record.applied_us < SINCE_US or max(votes_us) < SINCE_US
        return BEFORE if is_before else DURING if min(votes_us) <= UNTIL_US else AFTER

    eras = {name(each): era_of(each) for each in records}
    pairs = [
        (name(one), name(other))
        for one in records
        for other in records
        if (one.txn and one.txn == other.txn) or (one.key == other.key and one.revision < other.revision)
    ]
    while late := [(one, other) for one, other in pairs if eras[one] > eras[other]]:
        for one, other in late:
            eras[one] = min(eras[one], eras[other])
    planned = {key for (key, _), era in eras.items() if era == DURING}
    foreign = {each.txn for each in records if eras[name(each)] == AFTER and each.key not in planned} - {b""}
    found = {}
    for key in planned:
        own = [each for each in records if each.key == key and eras[name(each)] != BEFORE]
        late = [each for each in own if eras[name(each)] == AFTER]
        found[key] = own[-1].revision, own[0].revision, bool(late), any(each.txn in foreign for each in late)
    return found


@pytest.mark.parametrize("seed", range(12))
def test_cut_is_the_closure_of_its_rules(seed, monkeypatch):
    monkeypatch.setattr(cutting, "ROWS_AT_ONCE", 7)
    journals = random_journals(random.Random(seed))

    async def histories(database):
        cut = UndoCut(database, SINCE_US, UNTIL_US)
        for shard, records in enumerate(journals):
            recent, era = [each for each in records if each.applied_us >= SINCE_US], AFTER
            for at in range(0, len(recent), 5):
                era = cut.add(shard, recent[at : at + 5], era)
            cut.add_earlier(shard, [each for each in records[len(recent) :] if each.txn])
        await cut.close_over_transactions()
        await cut.note_foreign_transactions(range(SHARDS))
        assert await cut.oldest_incomplete_ms() is None
        return [each for shard in range(SHARDS) async for batch in cut.histories(shard, 99) for each in batch]

    with closing(sqlite3.connect("")) as database:
        found = asyncio.run(histories(database))
    expected = naive_histories([each for records in journals for each in records])
    assert len(found) == len(expected) > 5
    assert {span.first.key: (span.first.revision, span.last.revision, *rest) for span, *rest in found} == expected


def change(key, revision, time_us, txn=None, voted_us=None):
    name = b"" if txn is None else txn.to_bytes(8) * 2
    return JournalRecord(b"%d" % key, revision, 0, voted_us or time_us, time_us, 1, 1, b"", 0, name, 1)


def late_transactions_on_one_key(count):
    return [change(0, 1, SINCE_US), *(change(1, 2 + at, UNTIL_US + 1, at) for at in range(count))]


def late_transactions_on_many_keys(count):
    return [change(0, 1, SINCE_US), *(change(at, 2 + at, UNTIL_US + 1, at) for at in range(count))]


def late_decisions_on_one_key(count):
    return [change(0, 1 + at, UNTIL_US + 1, at, UNTIL_US) for at in range(count)]


def large_transaction_before_a_late_decision(count):
    return [change(at, 1 + txn, UNTIL_US + 1, txn, UNTIL_US + 1 - txn) for txn in (0, 1) for at in range(count)]


def chain_of_transactions(count):
    """Each shares a key with the next, and the last one voted in the period."""
    votes_us = [UNTIL_US + 1] * (count - 1) + [UNTIL_US]
    return [change(at + each, 1 + at, UNTIL_US + 1, at, votes_us[at]) for at in range(count) for each in (0, 1)]


def work_of(records):
    """Return SQLite's steps, in hundreds: in total, and the most in one iteration of the event loop."""
    steps = [0]

    def count():
        steps[-1] += 1

    async def plan(database):
        cut = UndoCut(database, SINCE_US, UNTIL_US)
        cut.add(0, records[::-1], AFTER)
        database.set_progress_handler(count, 100)
        await cut.close_over_transactions()
        await cut.note_foreign_transactions([0])
        assert [each async for batch in cut.histories(0, 1 << 20) for each in batch]

    async def measure(database):
        task = asyncio.ensure_future(plan(database))
        while not task.done():
            steps.append(0)
            await asyncio.sleep(0)
        await task

    with closing(sqlite3.connect("")) as database:
        asyncio.run(measure(database))
    return sum(steps), max(steps)


@pytest.mark.parametrize(
    "journal",
    [
        late_transactions_on_one_key,
        late_transactions_on_many_keys,
        late_decisions_on_one_key,
        large_transaction_before_a_late_decision,
        chain_of_transactions,
    ],
)
def test_work_is_linear_and_yields_to_the_event_loop(journal, monkeypatch):
    monkeypatch.setattr(cutting, "ROWS_AT_ONCE", 50)
    (total, longest), (total_of_four, longest_of_four) = work_of(journal(200)), work_of(journal(800))
    assert total_of_four < 5 * total
    if journal is not large_transaction_before_a_late_decision:  # the size of a transaction is limited
        assert longest_of_four < 2 * longest
