"""`program_0_5_0.py CONTROLLERS` uses the calls and contexts that release 0.5.0 added, blocking and with asyncio."""

import asyncio
import os
import sys
import tempfile
from datetime import timedelta

import raftkv

DAY, WEEK = timedelta(days=1), timedelta(weeks=1)
DAY_S = DAY.total_seconds()


def blocking(kv: raftkv.SyncRaftKV) -> None:
    assert kv.with_timeout(timedelta(minutes=2)).ping()
    assert [kv.incr("s:hits", ttl_s=DAY), kv.incr("s:hits", 2, ttl_s=WEEK)] == [1, 3]
    version = kv.put("s:cart/ann", "{}", ttl_s=DAY)
    kv.put("s:cart/ann", "[]", if_version=version, keep_ttl=True)
    kv.cas("s:cart/ann", "[]", '{"tea": 2}', keep_ttl=True)
    assert kv.get("s:cart/ann").json() == {"tea": 2}
    assert all(0 < kv.get(key).ttl_s <= DAY_S for key in ("s:hits", "s:cart/ann"))
    assert list(kv.ls("s:")) == [b"s:cart/", b"s:hits"]

    def renew(txn: raftkv.SyncTransaction) -> None:
        assert list(txn.get_many(["s:hits", "absent", "s:cart/ann"])) == [b"s:hits", b"s:cart/ann"]
        txn.expire("s:cart/ann", WEEK)
        txn.put("s:hits", "0", keep_ttl=True)
        assert txn.incr("s:visits", ttl_s=DAY) == 1

    kv.run_transaction(renew)
    assert max(kv.get("s:hits").ttl_s, kv.get("s:visits").ttl_s) <= DAY_S < kv.get("s:cart/ann").ttl_s


async def with_asyncio() -> None:
    async def persist(txn: raftkv.Transaction) -> None:
        async with asyncio.TaskGroup() as tasks:
            for key in await txn.get_many(["s:hits", "s:visits"]):
                tasks.create_task(txn.expire(key, None))

    async with raftkv.connect_async(timeout_s=120) as kv:
        assert await kv.with_timeout(120).ping()
        await kv.run_transaction(persist)
        assert await kv.incr("s:hits", ttl_s=DAY) == 1
        await kv.put("s:hits", "2", keep_ttl=True)
        assert (await kv.get("s:hits")).ttl_s is None
        assert [name async for name in kv.ls("s:", delimiter="t")] == [b"s:cart", b"s:hit", b"s:visit"]
        assert await kv.delete_prefix("s:") == 3


with tempfile.NamedTemporaryFile("w") as settings:
    print(f'[contexts.staging]\ncontrollers = "{sys.argv[1]}"', file=settings, flush=True)
    os.environ.update(RAFTKV_CONFIG=settings.name, RAFTKV_CONTEXT="staging")
    with raftkv.connect(timeout_s=120, trace_keys=True) as client:
        blocking(client)
    asyncio.run(with_asyncio())
print(raftkv.__path__[0])
