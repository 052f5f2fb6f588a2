"""What the native SDK does with collections that a Redis client has stored, on a real cluster."""

import asyncio

import pytest

import raftkv
from raftkv.client.collections import Collections
from raftkv.client.ranges.groups import RANGE_PAIRS_MAX
from raftkv.machines.collections import operations as op
from tests.client.clients import blocking, kv, other  # noqa: F401
from tests.waiting import HANG_S

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("raftkv_cluster")]
# ruff: noqa: F811


def test_calls_that_need_a_string_raise_wrong_type(kv, other):
    other.rpush("jobs", "a")
    kv.put("text", "1")
    for _ in range(2):  # the blocking client takes its shortcut once it knows the leader
        for call in (
            lambda: kv.get("jobs"),
            lambda: kv.append("jobs", "x"),
            lambda: kv.cas("jobs", "a", "b"),
            lambda: kv.incr("jobs"),
        ):
            with pytest.raises(raftkv.WrongType, match="holds a list, not a string"):
                call()
    with pytest.raises(raftkv.WrongType, match="key 'jobs' holds a list") as raised:
        kv.get_many(["text", "jobs", "missing"])
    assert (raised.value.key, raised.value.type_name) == (b"jobs", "list")
    assert other.lrange("jobs", 0, -1) == [b"a"]


def test_other_calls_work_on_any_type(kv, other):
    for key in ("c:1", "c:2", "c:3", "c:4", "c:5"):
        other.hset(key, "f", "v")
    assert kv.existing(["c:1", "c:9"]) == {b"c:1"}
    version = kv.expire("c:1", 1000)
    assert other.ttl("c:1") > 0
    assert other.hgetall("c:1") == {b"f": b"v"}
    with pytest.raises(raftkv.VersionMismatch):
        kv.commit_if({"c:1": 0}, {"c:1": "taken"})
    kv.commit_if({"c:1": version}, {"c:1": None})
    kv.put("c:2", "text")
    assert kv.get("c:2").text == "text"
    assert kv.delete("c:3") is True
    assert kv.count("c:") == kv.delete_prefix("c:") == 3
    assert other.dbsize() == 0


def test_a_transaction_that_has_seen_a_collection_depends_on_it(blocking, other):
    other.sadd("key", "a")
    txn = blocking.transaction().begin()
    txn.read_ahead(["key"])
    for call in (txn.get, txn.incr, lambda key: txn.append(key, "x")):
        with pytest.raises(raftkv.WrongType, match="key 'key' holds a set"):
            call("key")
    txn.put("verdict", "it is a set")
    blocking.put("key", "a string")
    with pytest.raises(raftkv.Conflict):
        txn.commit()


@pytest.mark.parametrize("page_pairs", [2, RANGE_PAIRS_MAX])
def test_scan_reports_the_collections_in_the_range_that_it_has_passed(kv, other, monkeypatch, page_pairs):
    monkeypatch.setattr("raftkv.client.ranges.groups.RANGE_PAIRS_MAX", page_pairs)
    for key in "abdeg":
        other.rpush(f"{{t}}{key}", "x")
    kv.put_many({"{t}c": "1", "{t}f": "2"})
    for bounds, strings, collections in [
        ({}, b"cf", b"abdeg"),
        ({"limit": 1}, b"c", b"ab"),
        ({"limit": 2}, b"cf", b"abde"),
        ({"start": "{t}b", "end": "{t}e"}, b"c", b"bd"),
    ]:
        skipped = []
        assert bytes(key[-1] for key, _ in kv.scan(skipped=skipped.append, **bounds)) == strings
        assert bytes(key[-1] for key in skipped) == collections
        assert bytes(key[-1] for key, _ in kv.scan(**bounds)) == strings


def test_contents_are_of_the_current_version(other):
    async def check():
        async with raftkv.connect_async(timeout_s=HANG_S) as kv:
            client = Collections(kv)
            other.rpush("jobs", "a")
            stale = await client.get(b"jobs")
            other.rpush("jobs", "b", "c")
            other.expire("jobs", 1000)
            whole, begun = await client.contents(b"jobs", stale), await client.contents(b"jobs", stale, 2)
            await client.operate(b"jobs", [[op.LIST_POP, op.LEFT, 1]])
            assert (whole.length, [chunk async for chunk in whole.chunks]) == (3, [[b"a", b"b", b"c"]])
            assert whole.found.ttl_s > 0
            assert await anext(begun.chunks) == [b"a", b"b"]
            with pytest.raises(raftkv.Conflict):
                await anext(begun.chunks)
            await kv.put("jobs", "text")
            with pytest.raises(raftkv.Conflict):
                await client.contents(b"jobs", stale)
            await kv.delete("jobs")
            assert await client.contents(b"jobs", stale) is None

    asyncio.run(check())
