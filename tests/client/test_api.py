"""The multi-key calls, counters and str keys of both clients, on a real cluster. test_batches.py injects faults."""

import asyncio
import pickle
import re
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from itertools import product

import pytest

import raftkv
from raftkv.client.batches import BulkWrite
from raftkv.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from tests.client.clients import Awaited, blocking, kv  # noqa: F401
from tests.waiting import HANG_S, wait_until

# ruff: noqa: F811

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("raftkv_cluster"), pytest.mark.filterwarnings("error")]


def stored(kv, *arguments, **keywords):
    return {key: found.value for key, found in kv.scan(*arguments, **keywords)}


def test_str_is_utf_8(kv):
    class Digest(bytes):
        pass

    kv.put("clé", "é")
    kv.append("clé", "è")
    kv.cas("clé", "éè", "ü")
    kv.expire("clé", 1000)
    assert kv.get(Digest("clé".encode())).text == "ü"
    assert stored(kv, "cl") == {"clé".encode(): "ü".encode()}
    assert kv.delete("clé")


def test_get_many(kv):
    class Array(list):
        def __bool__(self):
            raise ValueError("the truth value of an array is ambiguous")

    kv.put_many({"a": "1", b"b": b"", "": "empty"})
    values = kv.get_many(key for key in ("b", "absent", b"a", "a", ""))
    assert list(values.items()) == [(key, kv.get(key)) for key in (b"b", b"a", b"")]
    for found in (values, pickle.loads(pickle.dumps(values))):
        assert found["a"] is found[b"a"] is found.get("a")
        assert "a" in found and "absent" not in found and found.get("absent", 0) == 0
    assert kv.existing(Array(["a", "absent"])) == {b"a"}
    assert kv.get_many([]) == {}
    with pytest.raises(TypeError, match="put it in a list"):
        kv.get_many("ab")


def test_results_can_be_searched_for_str_keys(kv):
    kv.put("bob", "1")
    keys = kv.existing(["bob", "ann"])
    assert ("bob" in keys, "ann" in keys, repr(keys)) == (True, False, "{b'bob'}")
    assert kv.get_many(["bob"]).pop("bob").text == "1"


def test_run_transaction_refuses_a_generator(kv):
    def body(txn):
        yield txn.put("k", "v")

    with pytest.raises(TypeError, match="nothing was written"):
        kv.run_transaction(body)


def test_more_keys_than_one_request_takes(kv):
    pairs = {b"n:%04d" % number: b"%d" % number for number in range(1200)} | {b"n:{t}%d" % n: b"" for n in range(600)}
    kv.put_many(pairs)
    kv.put_many({"n": "", "n;": ""})
    assert {key: found.value for key, found in kv.get_many(pairs).items()} == stored(kv, "n:") == pairs
    counted, deleted = [], []
    assert (kv.count(), kv.count("n:{t}"), kv.count("n:", progress=counted.append)) == (1802, 600, 1800)
    assert kv.delete_prefix("n:", progress=deleted.append) == 1800
    for sums in (counted, deleted):
        assert sums == sorted(set(sums)) and sums[-1] == 1800
    assert (kv.delete_prefix("n:"), kv.count("n:"), kv.delete_prefix(all=True), kv.count()) == (0, 0, 2, 0)


def test_more_bytes_than_one_transaction_takes(blocking):
    pairs = {b"{t}%d" % n: bytes([n]) * VALUE_BYTES_MAX for n in range(9)}
    pairs |= {(b"{t}-%d" % n).ljust(KEY_BYTES_MAX): b"" for n in range(520)}
    blocking.put_many(pairs)
    assert {key: found.value for key, found in blocking.get_many(pairs).items()} == pairs
    assert blocking.delete_prefix("{t}") == len(pairs)


def test_last_duplicate_wins_across_batches_and_chunks(kv, monkeypatch):
    monkeypatch.setattr("raftkv.client.batches.BATCH_PAIRS", 3)
    monkeypatch.setattr("raftkv.client.batches.CHUNK_PAIRS", 20)
    kv.put_many((f"k{number % 2}", str(number)) for number in range(50))
    assert stored(kv) == {b"k0": b"48", b"k1": b"49"}


@pytest.mark.parametrize(
    ("pairs", "ttl_s", "error"),
    [
        (["ab"], None, TypeError),
        ([{"key": "k", "value": "v"}], None, TypeError),
        ([{"k", "v"}], None, TypeError),
        ({"a": "1", "b": 2}, None, TypeError),
        ({"a": "1", "b" * (KEY_BYTES_MAX + 1): ""}, None, raftkv.TooLarge),
        ({}, 0, raftkv.BadRequest),
    ],
)
def test_put_many_refuses_bad_input(kv, pairs, ttl_s, error):
    with pytest.raises(error) as raised:
        kv.put_many(pairs, ttl_s=ttl_s)
    assert not hasattr(raised.value, "__notes__")
    assert kv.count() == 0


def test_bad_input_after_the_first_chunk_reports_the_partial_write(kv, monkeypatch):
    monkeypatch.setattr("raftkv.client.batches.CHUNK_PAIRS", 1)
    with pytest.raises(TypeError) as raised:
        kv.put_many({"a": "1", "b": 2})
    assert raised.value.__notes__ == ["put_many is not atomic: part of it may have been applied"]
    assert stored(kv) == {b"a": b"1"}


@pytest.mark.parametrize(("before", "error"), [(1, KeyboardInterrupt), (2, raftkv.Interrupted)])
def test_ctrl_c_in_the_generator_says_whether_pairs_may_be_stored(blocking, monkeypatch, before, error):
    def pairs():
        yield from ((str(number), "") for number in range(before))
        raise KeyboardInterrupt

    monkeypatch.setattr("raftkv.client.batches.CHUNK_PAIRS", 2)
    with pytest.raises((KeyboardInterrupt, raftkv.Interrupted)) as raised:
        blocking.put_many(pairs())
    assert raised.type is error
    assert bool(blocking.count()) is (error is raftkv.Interrupted)


def test_generators_may_use_the_blocking_client(blocking):
    blocking.put_many({"a:1": "x", "a:2": "y"})
    blocking.put_many((b"b" + key[1:], found.value) for key, found in blocking.scan("a:"))
    assert [found.text for found in blocking.get_many(key for key, _ in blocking.scan("b:")).values()] == ["x", "y"]


def test_expired_keys_are_absent(kv):
    kv.put_many({"e:1": "", "e:2": "7"}, ttl_s=0.001)
    kv.put_many({"e:3": ""}, ttl_s=1000)
    wait_until(lambda: not kv.get_many(["e:1", "e:2"]))
    assert list(stored(kv, start="e:1", end="e:4")) == [b"e:3"]
    assert 0 < kv.get_many(["e:3"])["e:3"].ttl_s <= 1000
    assert kv.count("e:") == kv.delete_prefix("e:") == 1
    kv.commit_if({"e:1": 0}, {})
    assert kv.incr("e:2") == 1


def test_range_scans_agree_with_a_filter(kv, monkeypatch):
    monkeypatch.setattr("raftkv.client.ranges.groups.RANGE_PAIRS_MAX", 2)
    longest = b"a".ljust(KEY_BYTES_MAX, b"\xff")
    bounds = [b"", b"\0", b"a", b"a\0", b"a\xff", longest, b"b", b"{t", b"{t}", b"{t}2", b"{u}", b"\xff"]
    keys = sorted([*bounds, b"a\0\0", b"ab", b"{t}1", b"{t}3", b"{}1", b"{}2", b"\xff\xff"])
    kv.put_many(dict.fromkeys(keys, b""))
    cases = [(b"", None, start, end, None) for start, end in product([None, *bounds], repeat=2)]
    cases += product([b"a", b"{t}", b"{}"], [None, b"a\0"], [None, b"a", b"a\xff", b"{t}2"], [None, b"ab"], [None, 1])
    for case in cases:
        prefix, after, start, end, limit = case
        expected = [key for key in keys if key.startswith(prefix) and key >= (start or b"")]
        expected = [key for key in expected if (after is None or key > after) and (end is None or key < end)]
        found = kv.scan(prefix, after=after, start=start, end=end, limit=limit)
        assert [key for key, _ in found] == expected[:limit], case
    with pytest.raises(TypeError, match="the limit must be an int, not float"):
        stored(kv, limit=1e3)


def test_delete_prefix_does_not_count_keys_that_another_client_deleted(kv, monkeypatch):
    keys = [f"{{t}}{number}" for number in range(5)]
    kv.put_many(dict.fromkeys(keys, ""))
    step, victims = BulkWrite.step, keys[:1]

    async def interfere_then_write(bulk, write):
        if victims:
            async with raftkv.connect_async(timeout_s=HANG_S) as other:
                await other.delete(victims.pop())
                await other.put(keys[1], "changed")
        return await step(bulk, write)

    monkeypatch.setattr(BulkWrite, "step", interfere_then_write)
    assert kv.delete_prefix("{t}") == 4
    assert kv.count() == 0


def test_counts_and_deletions_continue_over_many_slices(kv):
    keys = [b"m{t}%d" % number for number in range(2500)] + [b"m%d" % number for number in range(500)]
    kv.put_many(dict.fromkeys([*keys, b"l", b"n"], b""))
    totals = []
    assert list(stored(kv, "m")) == sorted(keys)
    assert kv.count("m") == kv.delete_prefix("m", progress=totals.append) == totals[-1] == len(keys)
    assert totals == sorted(set(totals)) and len(totals) > 5
    assert list(stored(kv)) == [b"l", b"n"]


def test_delete_prefix_waits_for_a_locked_key(blocking):
    blocking.put_many(dict.fromkeys(["{t}1", "{t}2", "{t}3"], ""))
    with ThreadPoolExecutor(1) as pool:
        with blocking.transaction() as txn:
            txn.lock("{t}2")
            deletion = pool.submit(blocking.delete_prefix, "{t}")
            wait_until(lambda: list(stored(blocking)) == [b"{t}2"])
            assert not deletion.done()
        assert deletion.result(HANG_S) == 3


def test_bulk_calls_follow_moving_shards():
    pairs = {b"%d" % number: b"v" for number in range(200)}
    with (
        raftkv.testing.cluster(shards=4) as cluster,
        raftkv.connect(cluster.controllers, timeout_s=HANG_S) as kv,
        raftkv.SyncControllers(cluster.controllers, timeout_s=HANG_S) as admin,
    ):
        assert kv.count() == 0  # from here on, the client's shard map is out of date at every call
        calls = [
            (lambda: kv.put_many(pairs), None),
            (lambda: len(kv.get_many(pairs)), 200),
            (kv.count, 200),
            (lambda: kv.delete_prefix(all=True), 200),
        ]
        for shard, (call, expected) in enumerate(calls):
            admin.move(shard, 3 - admin.query().owners[shard])
            assert call() == expected
        assert kv.count() == 0


def test_commit_if(kv):
    version = kv.put("a", "1")
    others = {f"k{number}": "v" for number in range(20)}
    for versions, key, actual in [({"a": version + 1}, b"a", version), ({"a": version, "b": 1}, b"b", 0)]:
        with pytest.raises(raftkv.VersionMismatch, match=f"key '{key.decode()}'") as raised:
            kv.commit_if(versions, others)
        error = pickle.loads(pickle.dumps(raised.value))
        assert (error.key, error.version) == (key, actual)
    with pytest.raises(raftkv.BadRequest, match="the entry for b'a' must be a version"):
        kv.commit_if({"a": None}, others)
    assert stored(kv) == {b"a": b"1"}
    kv.commit_if({"a": version, b"b": 0}, {"a": None, **others})
    assert stored(kv) == {key.encode(): b"v" for key in others}


def test_one_of_several_racing_commit_ifs_wins(blocking):
    def claim(name):
        try:
            blocking.commit_if({"a": 0, "b": 0}, {"a": name, "b": name})
        except raftkv.VersionMismatch:
            return None
        return name

    with ThreadPoolExecutor(4) as threads:
        [winner] = filter(None, threads.map(claim, [b"1", b"2", b"3", b"4"]))
    assert stored(blocking) == {b"a": winner, b"b": winner}


@pytest.mark.parametrize("in_transaction", [False, True])
def test_incr(kv, in_transaction):
    incr = (lambda *arguments: kv.run_transaction(lambda txn: txn.incr(*arguments))) if in_transaction else kv.incr
    assert [incr("n"), incr("n", 10), incr(b"n", -12), incr("n", 0)] == [1, 11, -1, -1]
    kv.put_many({"max": str(2**63 - 1), "text": "1.5"}, ttl_s=1000)
    expires_ms = kv.get("max").expires_ms
    for key in ("max", "text"):
        with pytest.raises(raftkv.BadCounter) as raised:
            incr(key)
        assert raised.value.overflows is (key == "max")
    for by, error in [(1.0, TypeError), (True, TypeError), (2**63, raftkv.BadRequest)]:
        with pytest.raises(error, match="the increment `by` must be"):
            incr("n", by)
    assert incr("max", -1) == 2**63 - 2
    assert kv.get("max").expires_ms == expires_ms


HOUR = timedelta(hours=1)


def in_txn(kv, method, *arguments, **keywords):
    return kv.run_transaction(lambda txn: getattr(txn, method)(*arguments, **keywords))


@pytest.mark.parametrize("in_transaction", [False, True])
def test_incr_sets_a_ttl_only_on_a_new_key(kv, in_transaction):
    incr = (lambda *arguments, **options: in_txn(kv, "incr", *arguments, **options)) if in_transaction else kv.incr
    assert incr("n", 2, ttl_s=HOUR) == 2
    first = kv.get("n")
    assert 0 < first.ttl_s <= 3600
    assert incr("n", ttl_s=10**6) == 3
    assert kv.get("n").expires_ms == first.expires_ms
    assert [incr("plain"), incr("plain", ttl_s=60), kv.get("plain").ttl_s] == [1, 2, None]
    with pytest.raises(raftkv.BadRequest, match="ttl_s must be more than 0"):
        incr("n", ttl_s=timedelta())
    assert kv.get("n").text == "3"


def test_keep_ttl(kv):
    kv.put("k", "1", ttl_s=HOUR)
    expires_ms = kv.get("k").expires_ms
    version = kv.put("k", "2", keep_ttl=True)
    assert kv.get("k") == (b"2", version)
    with pytest.raises(raftkv.VersionMismatch):
        kv.put("k", "x", keep_ttl=True, if_version=0)
    kv.put("k", "3", keep_ttl=True, if_version=version)
    with pytest.raises(raftkv.CasMismatch):
        kv.cas("k", "", "x", keep_ttl=True)
    kv.cas("k", "3", "4", keep_ttl=True)
    in_txn(kv, "put", "k", "5", keep_ttl=True)
    assert (kv.get("k").text, kv.get("k").expires_ms) == ("5", expires_ms)
    kv.cas("k", "5", "6")
    kv.put("new", "v", keep_ttl=True)
    assert [found.ttl_s for _, found in kv.scan()] == [None, None]
    for put in (kv.put, lambda *arguments, **options: in_txn(kv, "put", *arguments, **options)):
        with pytest.raises(raftkv.BadRequest, match="only one of keep_ttl"):
            put("k", "x", keep_ttl=True, ttl_s=1)


def test_a_transaction_sets_and_removes_a_ttl(kv):
    kv.put("k", "v")
    in_txn(kv, "expire", "k", HOUR)
    assert kv.get("k").text == "v" and 0 < kv.get("k").ttl_s <= 3600
    in_txn(kv, "expire", b"k", None)
    assert kv.get("k").ttl_s is None
    with pytest.raises(raftkv.VersionMismatch, match="key 'absent' does not exist"):
        in_txn(kv, "expire", "absent", 1)


def test_get_many_in_a_transaction(kv, blocking):
    large = {f"large{n}": bytes([n]) * VALUE_BYTES_MAX for n in range(12)}  # more than fits into the replies
    kv.put_many({"a": "1", "b": "2", "c": "3", **large})
    found = in_txn(kv, "get_many", ["c", "absent", b"a", "c", *large])
    assert found == kv.get_many(["c", "a", *large]) and list(found)[:2] == [b"c", b"a"] and found["a"].text == "1"
    with pytest.raises(raftkv.Conflict), blocking.transaction() as txn:
        txn.put("b", "own")
        txn.delete("c")
        assert {key: value.text for key, value in txn.get_many(list("abcd")).items()} == {b"a": "1", b"b": "own"}
        kv.put("d", "phantom")
    assert kv.get("b").text == "2"


def test_json_and_ping(kv):
    kv.put_many({"good": '{"name": "Zoë"}', "bad": "{", "binary": b"\xff"}, ttl_s=HOUR)
    assert kv.get("good").json() == {"name": "Zoë"}
    for key in ("bad", "binary"):
        with pytest.raises(ValueError):
            kv.get(key).json()
    assert kv.ping() is True


def test_locks_and_clients_accept_a_timedelta(raftkv_cluster):
    timeout = timedelta(seconds=HANG_S)
    with raftkv.connect(timeout_s=timeout) as kv, raftkv.SyncControllers(raftkv_cluster.controllers, timeout_s=timeout):
        with kv.lock("l", ttl_s=HOUR, wait_s=HOUR) as lock, kv.keep("k", "v", ttl_s=HOUR) as kept:
            assert lock.ttl_s == kept.ttl_s == 3600
            with pytest.raises(raftkv.LockTimeout), kv.campaign("l", "me", ttl_s=HOUR, wait_s=timedelta()):
                pass
        kv.put("k", "v")
        kv.expire("k", HOUR)
        assert 0 < kv.get("k").ttl_s <= 3600


def test_low_level_calls_accept_str(raftkv_cluster):
    async def run():
        async with raftkv.connect_async(timeout_s=HANG_S) as kv:
            await kv.put_many({"{é}a": "1", "{é}b": "2", "{é}c": "3"})
            shard = raftkv.shard_of("{é}", await kv.shard_count())
            assert shard == raftkv.shard_of("{é}".encode(), 10)
            pairs, _ = await kv.scan_shard(shard, "{é}", after="{é}a", limit=9)
            assert [key[-1:] for key, _ in pairs] == [b"b", b"c"]
            await kv.clear_shard(shard, "{é}", spared="{é}b")
            assert [key[-1:] async for key, _ in kv.scan()] == [b"b"]

    asyncio.run(run())


WRONG_TYPES = {
    "key": lambda kv: kv.get(5),
    "value": lambda kv: kv.put("k", 5),
    "expected": lambda kv: kv.cas("k", 5, "v"),
    "new": lambda kv: kv.cas("k", "v", 5),
    "suffix": lambda kv: kv.append("k", 5),
    "by": lambda kv: kv.incr("k", "5"),
    "keys": lambda kv: kv.get_many(5),
    "mapping": lambda kv: kv.put_many(5),
    "versions": lambda kv: kv.commit_if([], {}),
    "writes": lambda kv: kv.commit_if({}, []),
    "prefix": lambda kv: kv.delete_prefix(None),
    "after": lambda kv: list(kv.scan(after=5)),
    "start": lambda kv: kv.count(start=5),
    "end": lambda kv: kv.count(end=5),
    "delimiter": lambda kv: list(kv.ls(delimiter=5)),
    "ttl_s": lambda kv: kv.put("k", "v", ttl_s="60"),
    "name": lambda kv: kv.lock(5),
    "wait_s": lambda kv: kv.lock("k", wait_s="5"),
    "with_timeout": lambda kv: kv.with_timeout(None),
    "timeout_s": lambda kv: raftkv.connect(timeout_s="5"),
}


def test_a_type_error_names_the_argument(kv):
    for name, call in WRONG_TYPES.items():
        with pytest.raises(TypeError) as raised:
            call(kv)
        assert re.match(
            rf"[\w `]{{0,16}}\b{name}\b.*, not (int|str|list|NoneType)$|put_many takes a {name}", str(raised.value)
        )
    assert kv.count() == 0


def test_run_transaction_refuses_the_other_clients_kind_of_function(kv):
    async def for_asyncio(txn):
        await txn.put("k", "v")

    with pytest.raises(TypeError, match=r"`async def`; nothing was written"):
        kv.run_transaction((lambda txn: None) if isinstance(kv, Awaited) else for_asyncio)
    assert kv.count() == 0
