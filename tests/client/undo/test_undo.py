"""Retention, old values and undo in both clients, on a real cluster with two groups."""

import asyncio
import pickle
import sqlite3
import time
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import pytest

import raftkv
from raftkv import NotRetained, UndoConflict, Undone, UndoRefused
from raftkv.client.ranges.scan import Scanner
from raftkv.client.rpc.cluster import Cluster
from raftkv.client.undo import prefixes, steps
from raftkv.machines.shardkv.keys.clearing import FEW_KEYS_MAX
from tests.client.clients import blocking, kv, other  # noqa: F401
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("raftkv_cluster")]
# ruff: noqa: F811

HOUR_S = 3_600
TREE = {f"a/{number:02}": str(number + 1) for number in range(40)}


def stored(client, prefix=""):
    return {key.decode(): found.text for key, found in client.scan(prefix)}


def planted(client, prefix="a/"):
    """Store TREE under a rule, and return a time after that."""
    client.retain(prefix, HOUR_S, all=not prefix)
    client.commit_if({}, TREE)
    return time.time()


@pytest.fixture
def batched(monkeypatch):
    monkeypatch.setattr(prefixes, "TXN_KEYS_MAX", 5)
    monkeypatch.setattr(prefixes, "BATCH_KEYS", 2)


@contextmanager
def before_commit(monkeypatch, number, action):
    """Await `action(client, batch)` before the undo's commit with this number."""
    commit, calls = prefixes.UndoPlan._commit, []

    async def interposed(self, batch):
        calls.append(batch)
        if len(calls) == number:
            await action(self._kv, batch)
        return await commit(self, batch)

    with monkeypatch.context() as patch:
        patch.setattr(prefixes.UndoPlan, "_commit", interposed)
        yield


def test_a_keys_old_values_are_listed_read_and_restored(kv):
    assert (kv.retain("a/", timedelta(hours=1)), kv.retain("a/", HOUR_S)) == (False, True)
    began = time.time()
    first, second = kv.put("a/k", "1"), kv.put("a/k", "")
    kv.put("a/kk", "another key")
    kv.delete("a/k")
    changes = list(kv.changes(key="a/k"))
    assert [(each.kind, each.replaced, each.old_version, each.old_value) for each in changes] == [
        ("delete", "string", second, b""),
        ("put", "string", first, b"1"),
        ("put", "absent", 0, None),
    ]
    assert began <= changes[2].time <= changes[0].time <= time.time()
    assert [each.key for each in kv.changes(limit=2)] == [b"a/k", b"a/kk"]
    assert len(list(kv.changes("a/", since=datetime.fromtimestamp(changes[1].time, UTC)))) == 3
    assert kv.get("a/k", at_version=first) == (b"1", first)
    assert kv.undo("a/k") == kv.get("a/k") and kv.get("a/k").value == b""
    assert kv.undo("a/k") is None is kv.get("a/k")
    restored = kv.undo("a/k", to_version=first)
    assert restored.value == b"1" and restored.version > second
    assert kv.undo("a/k", to_version=restored.version) == restored == kv.get("a/k", at_version=restored.version)
    with pytest.raises(NotRetained, match="there is no version"):
        kv.get("a/k", at_version=restored.version + 1)


def test_requests_without_a_rule_or_below_the_floor_write_nothing(blocking):
    old = blocking.put("a/k", "before the rule")
    blocking.put("a/k", "too")
    calls = (
        lambda: blocking.undo("a/k"),
        lambda: blocking.get("a/k", at_version=old),
        lambda: list(blocking.changes("a/", since=timedelta(hours=1))),
        lambda: blocking.undo_prefix("a/", since=timedelta(hours=1)),
    )
    for call in calls:
        with pytest.raises(NotRetained, match="raftkv-ctl retain"):
            call()
    blocking.retain("a/", HOUR_S)
    for call in calls:
        with pytest.raises(NotRetained) as raised:
            call()
    (rule,) = blocking.retention()
    assert rule.floor - 0.001 <= pickle.loads(pickle.dumps(raised.value)).floor_us / 1e6 <= rule.floor
    assert blocking.undo_prefix("a/", since=rule.floor) == Undone(0, 0, 0, True)
    with pytest.raises(NotRetained, match="only those of 'a/'"):
        blocking.undo_prefix(all=True, since=rule.floor)
    assert stored(blocking) == {"a/k": "too"}


@pytest.mark.parametrize("since", [600, datetime(2027, 1, 1), timedelta(-1), float("nan"), 1.8e12, "10m", None])
def test_doubtful_times_are_refused(since):
    with raftkv.SyncRaftKV(["127.0.0.1:1"]) as client, pytest.raises((raftkv.BadRequest, TypeError), match="since"):
        client.undo_prefix("a/", since=since)


def test_a_prefix_is_undone_and_the_undo_is_undone(kv):
    since = planted(kv)
    kv.delete_prefix("a/1")
    kv.commit_if({}, {"a/20": "changed", "a/new": "1", "a/21": "22", "outside": "stays"})
    damaged, damaged_at = stored(kv), time.time()
    assert kv.undo_prefix("a/", since=since, dry_run=True) == Undone(11, 1, 0, True)
    assert stored(kv) == damaged
    assert kv.undo_prefix("a/", since=since) == Undone(11, 1, 0, True)
    assert stored(kv) == TREE | {"outside": "stays"}
    assert kv.undo_prefix("a/", since=since) == Undone(0, 0, 0, True)
    kv.undo_prefix("a/", since=damaged_at)
    assert stored(kv) == damaged


def test_the_time_of_any_of_its_changes_selects_a_whole_transaction(blocking):
    planted(blocking)
    blocking.commit_if({}, dict.fromkeys(TREE, "wrong"))
    times = {each.time for each in blocking.changes(limit=len(TREE))}
    assert len(times) > 1
    for moment in times:
        assert blocking.undo_prefix("a/", since=moment, until=moment, dry_run=True).restored == len(TREE)


def script(redis):
    redis.eval("redis.call('set', KEYS[1], 'x'); redis.call('del', KEYS[2])", 2, "a/01", "a/02")


def multi(redis):
    redis.pipeline().incr("a/01").rename("a/02", "a/03").execute()


WRITES = {
    "transaction": lambda kv, redis: kv.commit_if({}, dict.fromkeys(TREE, "x")),
    "put_many": lambda kv, redis: kv.put_many({f"a/{number}": "x" for number in range(99)}),
    "move": lambda kv, redis: kv.move("a/0", "a/moved", recursive=True),
    "SET": lambda kv, redis: redis.set("a/01", "x"),
    "MSET": lambda kv, redis: redis.mset(dict.fromkeys(TREE, "x")),
    "APPEND": lambda kv, redis: redis.append("a/01", "x"),
    "SETRANGE": lambda kv, redis: redis.setrange("a/01", 3, "x"),
    "SETBIT": lambda kv, redis: redis.setbit("a/01", 0, 0) or redis.setbit("a/01", 7, 1),
    "INCRBYFLOAT": lambda kv, redis: redis.incrbyfloat("a/01", 0.5),
    "GETDEL": lambda kv, redis: redis.getdel("a/01"),
    "UNLINK": lambda kv, redis: redis.unlink(*TREE),
    "MOVE": lambda kv, redis: redis.move("a/01", 1),
    "RESTORE": lambda kv, redis: redis.restore("a/01", 0, redis.dump("a/02"), replace=True),
    "EXPIRE now": lambda kv, redis: redis.expire("a/01", 0),
    "MULTI": lambda kv, redis: multi(redis),
    "EVAL": lambda kv, redis: script(redis),
    "FLUSHDB": lambda kv, redis: redis.flushdb(),
    "FLUSHALL": lambda kv, redis: redis.flushall(),
}


def test_every_way_to_write_is_undone(blocking, other):
    planted(blocking)
    for name, write in WRITES.items():
        since = time.time()
        write(blocking, other)
        assert stored(blocking, "a/") != TREE, name
        blocking.undo_prefix("a/", since=since)
        assert stored(blocking, "a/") == TREE, name


def test_flush_of_many_keys_is_recorded_and_spares_other_databases(blocking, other):
    keys = {f"{{a}}{number}": "v" for number in range(FEW_KEYS_MAX + 1)}
    blocking.retain("", HOUR_S, all=True)
    blocking.put_many(keys)
    other.set("{a}elsewhere", "stays")
    other.move("{a}elsewhere", 1)
    before, since = dict(blocking.scan()), time.time()
    other.flushdb()
    assert [found.text for _, found in blocking.scan()] == ["stays"]
    assert blocking.undo_prefix(all=True, since=since).restored == len(keys)
    assert dict(blocking.scan()).keys() == before.keys()


@pytest.mark.long
def test_concurrent_writes_keep_large_old_values(blocking):
    keys = [f"{{a}}{number}" for number in range(40)]
    blocking.retain("{a}", HOUR_S)
    blocking.put_many((key, bytes(1 << 20)) for key in keys)

    async def overwrite():
        async with raftkv.connect_async(timeout_s=HANG_S) as kv:
            await kv.get(keys[0])
            await asyncio.gather(*(kv.put(key, "oops") for key in keys))

    asyncio.run(overwrite())
    assert {each.replaced for each in blocking.changes(limit=len(keys))} == {"string"}


def test_collections_are_refused_or_skipped(blocking, other):
    planted(blocking)
    other.sadd("a/old set", "m")
    since = time.time()
    other.delete("a/01")
    assert blocking.undo_prefix("a/", since=since, dry_run=True) == Undone(1, 0, 0, True)
    other.sadd("a/old set", "not recorded")
    other.pipeline().sadd("a/old set", "with a string").set("a/02", "x").execute()
    other.rpush("a/list", "x")
    other.delete("a/list")
    with pytest.raises(UndoRefused, match="2 keys can't be undone: key 'a/list' is or was a collection") as raised:
        blocking.undo_prefix("a/", since=since)
    assert pickle.loads(pickle.dumps(raised.value)).examples == {"collection": b"a/list"}
    for key in ("a/list", "a/old set"):
        with pytest.raises(UndoRefused):
            blocking.undo(key)
    assert blocking.get("a/01") is None
    assert blocking.undo_prefix("a/", since=since, skip=True) == Undone(2, 0, 2, True)
    assert stored(blocking) == TREE and other.scard("a/old set") == 3


def expire(redis, key):
    redis.pexpire(key, 1)
    wait_until(lambda: not redis.exists(key))


EDITS = {
    "HSET": lambda redis, key: redis.hset(key, "f", "wrong"),
    "HDEL": lambda redis, key: redis.hdel(key, "f"),
    "HDEL of all": lambda redis, key: redis.hdel(key, "f", "g"),
    "TTL": lambda redis, key: redis.expire(key, 1_000),
    "expiry": expire,
    "expiry and SET": lambda redis, key: (expire(redis, key), redis.set(key, "x")),
    "RENAME": lambda redis, key: redis.rename(key, f"renamed {key}"),
    "SET": lambda redis, key: redis.set(key, "x"),
}


def test_every_change_of_a_collection_is_refused(blocking, other):
    blocking.retain("a/", HOUR_S)
    for name, edit in EDITS.items():
        key = f"a/{name}."
        other.hset(key, mapping={"f": "1", "g": "2"})
        since = time.time()
        edit(other, key)
        for until in (None, time.time()):
            with pytest.raises(UndoRefused, match=f"^key '{key}' is .*collection"):
                blocking.undo_prefix(key, since=since, until=until, dry_run=True)
            other.delete(key)
        assert blocking.undo_prefix(key, since=since, skip=True) == Undone(0, 0, 1, True), name


def test_collections_from_before_the_rule_are_compared_with_the_floor(blocking, other):
    for key in ("a/edited", "a/same", "outside"):
        other.rpush(key, "x")
        other.rpush(key, "y")
    blocking.retain("a/", HOUR_S)
    since = time.time()
    for key in ("a/edited", "outside"):
        other.lpop(key)
    with pytest.raises(UndoRefused, match=r"^key 'a/edited' is a collection that may have changed"):
        blocking.undo_prefix("a/", since=since)


def test_collections_that_cannot_have_changed_in_the_period_are_no_obstacle(blocking, other):
    blocking.retain("{a}/", HOUR_S)
    for key in ("{a}/edited", "{a}/deleted later", "{a}/transaction later"):
        other.sadd(key, "x")
        other.sadd(key, "y")
    blocking.put("{a}/k", "good")
    other.sadd("{a}/created", "x")
    blocking.put("{a}/expires", "v", ttl_s=0.001)
    since = time.time()
    blocking.put("{a} has no record", "v")
    blocking.put("{a}/k", "wrong")
    until = time.time()
    other.delete("{a}/deleted later")
    other.pipeline().sadd("{a}/transaction later", "z").set("{a}/later", "v").execute()
    for key in ("{a}/transaction later", "{a}/created later", "{a}/created later"):
        other.sadd(key, str(time.time()))
    assert blocking.undo_prefix("{a}/", since=since, until=until) == Undone(1, 0, 0, True)


def test_keys_are_listed_only_in_shards_with_unrecorded_changes(blocking, monkeypatch):
    since, listed, stored = planted(blocking), [], Scanner.stored
    monkeypatch.setattr(Scanner, "stored", lambda self, only: listed.append(len(only)) or stored(self, only))
    blocking.delete_prefix("a/1")
    blocking.undo_prefix("a/", since=since)
    blocking.put("outside", "v")
    blocking.undo_prefix("a/", since=since)
    assert listed == [0, 1]


@pytest.mark.long
def test_large_replaced_values_are_undone_in_batches(blocking, monkeypatch):
    blocking.retain("{a}", HOUR_S)
    since, sizes, commit = time.time(), [], prefixes.UndoPlan._commit
    blocking.put_many((f"{{a}}{number}", bytes(1 << 20)) for number in range(34))
    monkeypatch.setattr(
        prefixes.UndoPlan, "_commit", lambda self, batch: sizes.append(len(batch)) or commit(self, batch)
    )
    assert blocking.undo_prefix("{a}", since=since) == Undone(0, 34, 0, False)
    assert max(sizes) << 20 <= prefixes.REPLACED_BYTES_MAX
    assert {each.replaced for each in blocking.changes(limit=34)} == {"string"}


def test_locks_are_not_recreated_deleted_handed_back_or_shortened(blocking):
    blocking.retain("a/", HOUR_S)
    for key in ("a/released", "a/handed over", "a/renewed", "a/persisted", "a/overwritten"):
        blocking.put(key, "first", ttl_s=1_000)
    since = time.time()
    for key in ("a/released", "a/handed over"):
        blocking.delete(key)
    for key in ("a/acquired", "a/handed over", "a/overwritten"):
        blocking.put(key, "second", ttl_s=2_000)
    blocking.expire("a/renewed", 2_000)
    blocking.expire("a/persisted", None)
    for key in ("a/released", "a/acquired", "a/renewed", "a/persisted"):
        with pytest.raises(UndoRefused, match="may be a lock"):
            blocking.undo(key)
    assert blocking.undo_prefix("a/", since=since, skip=True) == Undone(1, 0, 5, True)
    assert blocking.undo_prefix("a/", since=since, with_ttl=True) == Undone(4, 1, 0, True)
    assert {(found.text, 500 < found.ttl_s < 1_500) for _, found in blocking.scan()} == {("first", True)}
    assert blocking.undo_prefix("a/", since=since) == Undone(0, 0, 0, True)


@pytest.mark.parametrize("error_s", [-5_000, 5_000])
def test_a_deadline_does_not_depend_on_the_clients_clock(blocking, monkeypatch, error_s):
    blocking.retain("a/", HOUR_S)
    blocking.put_many({"a/1": "v", "a/2": "v"}, ttl_s=1_000)
    since = time.time()
    blocking.delete_prefix("a/")
    monkeypatch.setattr("raftkv.client.undo.changes.wall_clock", lambda: lambda: time.time() + error_s)
    blocking.undo("a/1", with_ttl=True)
    blocking.undo_prefix("a/", since=since, with_ttl=True)
    assert [500 < found.ttl_s < 1_500 for _, found in blocking.scan()] == [True, True]


def test_the_longest_ttl_is_restored(blocking):
    blocking.retain("a/", HOUR_S)
    blocking.put("a/k", "old", ttl_s=2**61 / 1000)
    since = time.time()
    blocking.put("a/k", "new")
    assert blocking.undo_prefix("a/", since=since).restored == 1 and blocking.get("a/k").ttl_s > 10**12


def test_an_expired_value_stays_gone_but_a_mistaken_ttl_is_undone(blocking, monkeypatch):
    blocking.retain("a/", HOUR_S)
    blocking.put("a/late", "v", ttl_s=1_000)
    since = planted(blocking)
    version = blocking.expire("a/01", 0.001)
    blocking.delete("a/late")
    wait_until(lambda: next(blocking.changes(key="a/01")).kind == "expire")
    with pytest.raises(NotRetained, match="an expiry keeps no value"):
        blocking.get("a/01", at_version=version)
    monkeypatch.setattr(prefixes, "ReadTime", lambda local, leader: steps.ReadTime(local, leader + 2_000 * 10**6))
    assert blocking.undo_prefix("a/", since=since, with_ttl=True) == Undone(1, 0, 0, True)
    assert stored(blocking) == TREE and blocking.get("a/01").ttl_s is None


def test_undo_of_an_expired_key_names_the_version_that_outlives_it(blocking, other):
    blocking.retain("a/", HOUR_S)
    kept, lasting = blocking.put("a/kept", "v"), blocking.put("a/lasting", "v", ttl_s=1_000)
    blocking.put("a/lock", "an earlier life")
    blocking.delete("a/lock")
    blocking.put("a/lock", "me", ttl_s=0.001)
    other.sadd("a/set", "m")
    for key in ("a/kept", "a/lasting", "a/set"):
        other.pexpire(key, 1)
    wait_until(lambda: sum(each.kind == "expire" for each in blocking.changes()) == 4)
    advice = {"a/kept": f"version {kept} restores", "a/lasting": f"version {lasting} --with-ttl", "a/lock": "no value"}
    for key, text in (advice | {"a/set": "collection", "a/absent": "backup", "no rule": "backup"}).items():
        with pytest.raises((NotRetained, UndoRefused), match=text):
            blocking.undo(key)
    assert blocking.undo("a/kept", to_version=kept).text == "v"
    assert blocking.undo("a/lasting", to_version=lasting, with_ttl=True).text == "v"


def test_keys_that_changed_after_the_period_are_refused_or_skipped(blocking):
    since = planted(blocking)
    blocking.commit_if({}, dict.fromkeys(["a/01", "a/02", "a/03", "a/04"], "wrong"))
    until = time.time()
    blocking.put("a/01", "corrected")
    blocking.put("a/02", TREE["a/02"])
    blocking.commit_if({}, {"a/03": TREE["a/03"], "a/10": "tied to that"})
    with pytest.raises(UndoRefused, match="2 keys can't be undone: key 'a/01' changed again"):
        blocking.undo_prefix("a/", since=since, until=until)
    assert blocking.undo_prefix("a/", since=since, until=until, skip=True) == Undone(1, 0, 2, True)
    assert stored(blocking) == TREE | {"a/01": "corrected", "a/10": "tied to that"}


@pytest.mark.parametrize("key", ["a/01", "a/02"])
def test_a_write_between_plan_and_commit_is_a_conflict(blocking, monkeypatch, key):
    since = planted(blocking)
    blocking.commit_if({}, {"a/01": None, "a/02": "wrong", "a/03": None})
    with before_commit(monkeypatch, 1, lambda kv, batch: kv.put(key, "theirs")), pytest.raises(UndoConflict) as raised:
        blocking.undo_prefix("a/", since=since)
    assert (raised.value.keys, raised.value.written) == ([key.encode()], 0)
    assert blocking.get(key).text == "theirs" and blocking.get("a/03") is None


def test_batches_stop_at_a_conflict_and_resume(blocking, monkeypatch, batched):
    since, counts = planted(blocking), []
    blocking.delete_prefix("a/")
    until = time.time()
    conflicting = before_commit(monkeypatch, 4, lambda kv, batch: kv.put(batch[0].key, "theirs"))
    with conflicting, pytest.raises(UndoConflict) as raised:
        blocking.undo_prefix("a/", since=since, until=until, progress=counts.append)
    assert 0 < raised.value.written == counts[-1] == blocking.count("a/") - 1
    undone = blocking.undo_prefix("a/", since=since, until=until, skip=True)
    assert (undone.restored, undone.skipped) == (len(TREE) - 1 - counts[-1], 1)
    assert stored(blocking) == TREE | {raised.value.keys[0].decode(): "theirs"}


@pytest.mark.parametrize("writes", [1, 12, 17])
def test_an_interrupted_retain_is_reported_until_it_is_repeated(blocking, monkeypatch, writes):
    write, left = Cluster.write, iter(range(writes))

    async def failing(self, *arguments):
        if next(left, None) is None:
            raise raftkv.Timeout("a group is down")
        return await write(self, *arguments)

    with monkeypatch.context() as patch, pytest.raises(raftkv.OutcomeUnknown):
        patch.setattr(Cluster, "write", failing)
        patch.setattr("raftkv.client.undo.rules.REQUESTS_AT_ONCE", 1)
        blocking.retain("a/", HOUR_S)
    (rule,) = blocking.retention()
    assert rule.missing and rule.floor is None
    with pytest.raises(NotRetained, match="lacks the retention rule for 'a/'"):
        blocking.undo_prefix("a/", since=time.time())
    blocking.retain("a/", HOUR_S)
    assert blocking.retention()[0].missing == ()


def test_a_journal_is_trimmed_after_its_retention_time(blocking):
    planted(blocking)
    assert len(list(blocking.changes())) == len(TREE)
    assert blocking.retention()[0].size_bytes > 50 * len(TREE)
    blocking.retain("a/", 1)
    wait_until(lambda: blocking.retention()[0].size_bytes == 0)
    assert list(blocking.changes()) == []


def test_a_failed_spool_names_the_cause(blocking, monkeypatch):
    since, connect = planted(blocking), sqlite3.connect

    def small(*arguments, **keywords):
        database = connect(*arguments, **keywords)
        database.execute("PRAGMA max_page_count = 2")
        return database

    monkeypatch.setattr(sqlite3, "connect", small)
    with pytest.raises(raftkv.RaftKVError, match="disk is full; set TMPDIR"):
        blocking.undo_prefix("a/", since=since)


def test_the_next_test_starts_without_rules(blocking, raftkv_cluster):
    planted(blocking)
    assert raftkv_cluster.reset() and blocking.retention() == []
