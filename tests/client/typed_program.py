"""Ordinary uses of the SDK, which a strict type checker must accept. test_types.py checks it; nothing runs it."""

from collections.abc import Iterator
from contextlib import aclosing, closing
from typing import assert_type

import raftkv


def pairs() -> Iterator[tuple[str, bytes]]:
    yield "k", b"v"


def blocking(texts: dict[str, str], blobs: dict[bytes, bytes], versions: dict[str, int]) -> None:
    with raftkv.testing.cluster() as cluster, raftkv.connect(cluster.controllers, timeout_s=5) as kv:
        kv.put_many(texts)
        kv.put_many(blobs, ttl_s=60)
        kv.put_many({})
        kv.put_many({"a": "1", "b": b"2"})
        kv.put_many({"a": "1", b"b": b"2"})
        kv.put_many({f"k{number}": str(number) for number in range(3)})
        kv.put_many([("a", "1"), (b"b", b"2")])
        kv.put_many(pairs())
        kv.put_many(texts.items())
        kv.put_many(zip(texts, blobs, strict=True))
        kv.put_many((key, found.value) for key, found in kv.scan("a"))
        kv.commit_if(versions, blobs)
        kv.commit_if({}, {"a": "1", "b": None})
        kv.commit_if({"a": 0, b"b": 1}, {"a": "1", b"b": None})
        values = kv.get_many(["a", b"b"])
        kv.commit_if({key: found.version for key, found in values.items()}, dict.fromkeys(values))
        assert_type(values["a"].text, str)
        assert_type(values.get("a"), raftkv.Value | None)
        assert_type(values.get(b"a", 0), raftkv.Value | int)
        assert_type(kv.run_transaction(lambda txn: txn.incr("n")), int)
        assert_type(kv.count(progress=print) + kv.delete_prefix("a") + kv.incr("n", by=-1), int)
        with closing(kv.scan(start="a", end=b"b")) as scan:
            assert_type(next(scan), tuple[bytes, raftkv.Value])


async def with_asyncio(texts: dict[str, str]) -> None:
    async def body(txn: raftkv.Transaction) -> int:
        return await txn.incr("n")

    assert_type(await raftkv.connect_async("raftkv://h:1"), raftkv.RaftKV)
    async with raftkv.connect_async() as kv, aclosing(kv.scan("a")) as scan:
        await kv.put_many(texts)
        await kv.put_many(pairs())
        assert_type([found.text async for _, found in scan], list[str])
        assert_type(await kv.run_transaction(body), int)
        try:
            await kv.commit_if({"a": 0}, texts)
        except raftkv.VersionMismatch as error:
            assert_type(error.key, bytes | None)
