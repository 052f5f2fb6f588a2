"""`copy`, `move` and `incr(max_ttl_s=…)` of both clients, on a real cluster with two groups."""

import pickle
from math import inf

import pytest

import raftkv
from raftkv.client.ranges import copying
from raftkv.client.txn.transaction import Transaction
from raftkv.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from tests.client.clients import blocking, kv, other  # noqa: F401

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("raftkv_cluster")]
# ruff: noqa: F811


def stored(client, prefix=""):
    return {key.decode(): found.text for key, found in client.scan(prefix)}


@pytest.mark.parametrize("batches", [False, True])
def test_keys_are_copied_and_moved_with_their_ttls(kv, batches):
    kv.put_many({"a/1": "one", "a/": "root", "ab": "no", "b/other": "stays"})
    kv.put("a/2", "two", ttl_s=5_000)
    assert kv.copy("a/", "b/", recursive=True, batches=batches) == 3
    assert kv.move("a/", "c:", recursive=True, batches=batches) == 3
    assert (kv.move("ab", "a"), kv.copy("ab", "x"), kv.move("z/", "y/", recursive=True, batches=batches)) == (1, 0, 0)
    copies = {"b/": "root", "b/1": "one", "b/2": "two", "c:": "root", "c:1": "one", "c:2": "two"}
    assert stored(kv) == {"a": "no", "b/other": "stays", **copies}
    assert 4_000 < kv.get("b/2").ttl_s <= 5_000 and 4_000 < kv.get("c:2").ttl_s <= 5_000
    assert kv.get("b/1").ttl_s is None


@pytest.mark.parametrize("batches", [False, True])
def test_an_existing_target_is_refused_before_any_write(blocking, monkeypatch, batches):
    monkeypatch.setattr(copying, "BATCH_KEYS", 2)
    before = {f"a/{number:02}": "new" for number in range(30)} | {"b/29": "old"}
    blocking.put_many(before)
    for method in (blocking.copy, blocking.move):
        with pytest.raises(raftkv.TargetExists, match="the target 'b/29' exists") as raised:
            method("a/", "b/", recursive=True, batches=batches)
    assert pickle.loads(pickle.dumps(raised.value)).key == b"b/29"
    assert stored(blocking) == before
    assert blocking.move("a/", "b/", recursive=True, overwrite=True, batches=batches) == 30
    assert set(stored(blocking).items()) == {(f"b/{number:02}", "new") for number in range(30)}


@pytest.mark.parametrize(("source", "target"), [("a/", "a/b/"), ("a/b/", "a/"), ("a", "a"), ("", "a"), ("a", "")])
def test_overlapping_prefixes_are_refused(source, target):
    with raftkv.SyncRaftKV(["127.0.0.1:1"]) as client, pytest.raises(raftkv.BadRequest, match="overlap"):
        client.move(source, target, recursive=True)


def collections(other, prefix):
    return (
        other.lrange(f"{prefix}list", 0, -1),
        other.hgetall(f"{prefix}hash"),
        other.smembers(f"{prefix}set"),
        other.zrange(f"{prefix}zset", 0, -1, withscores=True),
        other.xrange(f"{prefix}stream"),
        other.type(f"{prefix}empty"),
    )


@pytest.mark.parametrize("batches", [False, True])
def test_collections_are_copied_whole(blocking, other, batches):
    other.rpush("a/list", *range(2_500))
    other.hset("a/hash", mapping=dict.fromkeys(range(1_200), "v"))
    other.sadd("a/set", "m", b"\xff")
    other.zadd("a/zset", {"low": -inf, "tenth": 0.1})
    for key in ("a/stream", "a/empty"):
        other.xadd(key, {"f": "v"}, id="9-1")
    other.xdel("a/empty", "9-1")
    other.expire("a/set", 5_000)
    expected = collections(other, "a/")
    assert blocking.copy("a/", "b/", recursive=True, batches=batches) == 6
    if batches:
        assert blocking.copy("a/", "b/", recursive=True, batches=True) == 0
    other.set("c/list", "a string")
    other.hset("c/hash", "stale", "field")
    assert blocking.move("b/", "c/", recursive=True, overwrite=True, batches=batches) == 6
    assert collections(other, "a/") == collections(other, "c/") == expected
    assert 4_000 < other.ttl("c/set") <= 5_000
    assert other.xadd("c/empty", {"f": "v"}, id="9-*") == b"9-2"
    assert blocking.count("b/") == 0


def test_a_transaction_sees_its_copies(blocking, other):
    other.rpush("a/list", "x", "y")
    blocking.put_many({"a/gone": "1", "b/kept": "old"})
    with blocking.transaction() as txn:
        txn.put("a/kept", "new", ttl_s=5_000)
        txn.delete("a/gone")
        with pytest.raises(raftkv.TargetExists):
            txn.move("a/", "b/", recursive=True)
        txn.delete("b/kept")
        assert txn.move("a/", "b/", recursive=True) == 2
        assert [key for key, _ in txn.scan(keys_only=True)] == [b"b/kept", b"b/list"]
        with pytest.raises(raftkv.WrongType):
            txn.get("b/list")
        txn.expire("b/list", 7_000)
        assert txn.move("b/", "c/", recursive=True) == 2
        assert blocking.count("c/") == 0
    assert sorted(other.keys()) == [b"c/kept", b"c/list"]
    assert other.lrange("c/list", 0, -1) == [b"x", b"y"]
    assert other.ttl("c/kept") <= 5_000 < other.ttl("c/list") <= 7_000


def test_a_copy_beyond_the_limits_adds_no_write_and_names_batches(blocking):
    blocking.put_many({f"a/{number}": b"x" * VALUE_BYTES_MAX for number in range(9)})
    with blocking.transaction() as txn, pytest.raises(raftkv.TooLarge, match="batches=True"):
        try:
            txn.move("a/", "b/", recursive=True)
        finally:
            txn.commit()
    with pytest.raises(raftkv.TooLarge, match=r"the key is larger than the limit of 8192 bytes$"):
        blocking.move("a/", "b" * KEY_BYTES_MAX, recursive=True)
    assert (blocking.count("a/"), blocking.count()) == (9, 9)
    reports = []
    assert blocking.move("a/", "b/", recursive=True, batches=True, progress=reports.append) == reports[-1] == 9


@pytest.mark.parametrize("batches", [False, True])
def test_a_collection_beyond_the_limits_is_named(blocking, other, batches):
    for _ in range(3):
        other.rpush("a/huge", *[b"x" * VALUE_BYTES_MAX] * 3)
    blocking.put_many({"a/a": "1", "a/z": "2"})
    with pytest.raises(raftkv.TooLarge, match=r"'a/huge'.*export --format jsonl"):
        blocking.move("a/", "b/", recursive=True, batches=batches)
    assert sorted(other.keys()) == ([b"a/huge", b"b/a", b"b/z"] if batches else [b"a/a", b"a/huge", b"a/z"])


@pytest.mark.parametrize("batches", [False, True])
@pytest.mark.parametrize("key", ["a/1", "a/new", "b/1"])
def test_a_write_between_the_reads_and_the_commit_is_not_lost(blocking, other, monkeypatch, key, batches):
    commit, pending = Transaction._commit, [key]

    async def write_then_commit(self):
        while pending:
            other.set(pending.pop(), "late")
        await commit(self)

    blocking.put_many({"a/1": "1", "a/2": "2"})
    monkeypatch.setattr(Transaction, "_commit", write_then_commit)
    if key == "b/1":
        with pytest.raises(raftkv.TargetExists):
            blocking.move("a/", "b/", recursive=True, batches=batches)
        assert stored(blocking) == {"a/1": "1", "a/2": "2", "b/1": "late"}
    else:
        blocking.move("a/", "b/", recursive=True, batches=batches)
        where = key if batches and key == "a/new" else f"b/{key[2:]}"
        assert stored(blocking) == {"b/1": "1", "b/2": "2", where: "late"}


@pytest.mark.parametrize("in_transaction", [False, True])
def test_max_ttl_sets_a_missing_ttl_shortens_a_longer_one_and_keeps_a_shorter_one(blocking, in_transaction):
    def incr(key, **times):
        call = lambda target: target.incr(key, **times)  # noqa: E731
        return blocking.run_transaction(call) if in_transaction else call(blocking), blocking.get(key)

    blocking.put("n", "7")
    total, found = incr("n", max_ttl_s=9_000)
    assert total == 8 and 8_000 < found.ttl_s <= 9_000
    _, found = incr("n", max_ttl_s=5_000)
    assert 4_000 < found.ttl_s <= 5_000
    assert incr("n", max_ttl_s=9_000)[1].expires_ms == found.expires_ms
    assert 2_000 < incr("new", ttl_s=3_000, max_ttl_s=9_000)[1].ttl_s <= 3_000
    assert 2_000 < incr("newer", ttl_s=9_000, max_ttl_s=3_000)[1].ttl_s <= 3_000
    with pytest.raises(raftkv.BadRequest, match="max_ttl_s must be more than 0"):
        incr("n", max_ttl_s=0)
