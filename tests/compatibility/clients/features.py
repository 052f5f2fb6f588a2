"""`features.py CONTROLLERS SECRET` uses the features of the baseline's SDK that program.py leaves out.

SECRET is that of the user `app`, who may write app/. The program prints the folder of the package that it has imported.
"""

import asyncio
import os
import sys
import tempfile
import time
from datetime import timedelta

import raftkv

DAY, WEEK = timedelta(days=1), timedelta(weeks=1)
DAY_S = DAY.total_seconds()
PAIRS = {b"p:%03d" % number: b"%d" % number for number in range(300)}
KEYS = list(PAIRS)


def watches_and_locks(kv: raftkv.SyncRaftKV) -> None:
    keys = [f"app/n{number}" for number in range(20)]
    kv.put_many(dict.fromkeys(keys, "1"))
    with kv.watch("app/n") as watch:
        with kv.lock("app/lock", ttl_s=DAY_S) as held:

            def increment(txn: raftkv.SyncTransaction) -> None:
                txn.guard(held)
                for key in keys:
                    txn.incr(key)

            kv.run_transaction(increment)
        changed = (change.key for event in watch if isinstance(event, raftkv.Changes) for change in event.changes)
        assert {next(changed).decode() for _ in keys} == set(keys)
    assert [found.text for found in kv.get_many(keys).values()] == ["2"] * 20
    assert kv.incr(keys[0], 40) == 42
    with kv.campaign("app/leader", "me", ttl_s=DAY_S), kv.keep("app/kept", "v", ttl_s=DAY_S):
        assert next(kv.observe("app/leader")) is not None
    assert kv.count("app/n") == kv.delete_prefix("app/n") == 20


def ranges(kv: raftkv.SyncRaftKV) -> None:
    kv.put_many(PAIRS)
    assert [key for key, _ in kv.scan("p:", reverse=True, limit=2, keys_only=True)] == [b"p:299", b"p:298"]
    assert kv.count("p:", start="p:100", end="p:150") == 50
    with kv.snapshot() as snapshot:
        assert kv.delete_prefix("p:", start="p:200") == 100
        assert {key: found.value for key, found in snapshot.scan("p:")} == PAIRS
        assert [key for key, _ in snapshot.scan("p:", after="p:250", reverse=True, limit=1)] == [b"p:249"]
        assert snapshot.count("p:", start="p:200") == 100
        assert snapshot.get("p:299") == snapshot.get_many(["p:299", "absent"])[b"p:299"]

    def replace_the_tail(txn: raftkv.SyncTransaction) -> list[bytes]:
        assert txn.delete_prefix("p:", start="p:100") == 100
        txn.put("p:100", "100")
        assert txn.count("p:") == 101
        return [key for key, _ in txn.scan("p:", reverse=True, limit=2)]

    assert kv.run_transaction(replace_the_tail) == [b"p:100", b"p:099"]
    try:
        with kv.transaction() as txn:
            txn.put("total", str(txn.count("p:")))
            kv.put("p:101", "101")
    except raftkv.Conflict:
        assert kv.get("total") is None
    else:
        raise AssertionError("a transaction committed despite a phantom")


async def ranges_with_asyncio() -> None:
    async def delete_all(txn: raftkv.Transaction) -> int:
        assert [key async for key, _ in txn.scan("p:")] == KEYS[:102]
        assert await txn.count("p:", end="p:010") == 10
        return await txn.delete_prefix("p:")

    async with raftkv.connect_async(timeout_s=120) as kv, kv.snapshot() as snapshot:
        assert await kv.run_transaction(delete_all) == await snapshot.count("p:") == 102
        assert [key async for key, _ in snapshot.scan("p:", keys_only=True)] == KEYS[:102]
        assert await snapshot.get("p:000") == (await snapshot.get_many(["p:000"]))[b"p:000"]
        assert await kv.count("p:") == 0


def ttls(kv: raftkv.SyncRaftKV) -> None:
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


async def ttls_with_asyncio() -> None:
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


def copies(kv: raftkv.SyncRaftKV) -> None:
    kv.put_many({"c1:a": "1", "c1:b": "2"})
    assert kv.copy("c1:", "c2:", recursive=True) == 2 and kv.move("c2:a", "c2:c") == 1
    assert list(kv.ls("c2:", after="c2:b", limit=1)) == [b"c2:c"]
    assert kv.incr("c1:a", max_ttl_s=DAY) == 2 and 0 < kv.get("c1:a").ttl_s <= DAY_S
    assert kv.delete_prefix("c1:") == kv.delete_prefix("c2:") == 2


def undo(kv: raftkv.SyncRaftKV) -> None:
    kv.retain("u:", DAY)
    assert [(rule.prefix, rule.keep_s) for rule in kv.retention("u:")] == [(b"u:", DAY_S)]
    version = kv.put("u:a", "right")
    kv.put("u:a", "wrong")
    assert [(each.kind, each.old_value) for each in kv.changes("u:")] == [("put", b"right"), ("put", None)]
    assert kv.get("u:a", at_version=version).value == kv.undo("u:a").value == b"right"
    since = time.time()
    kv.run_transaction(lambda txn: [txn.delete("u:a"), txn.put("u:b", "new")])
    assert kv.undo_prefix("u:", since=since)[:2] == (1, 1)
    assert {key: found.text for key, found in kv.scan("u:")} == {b"u:a": "right"}


async def undo_with_asyncio() -> None:
    async with raftkv.connect_async(timeout_s=120) as kv:
        await kv.delete("u:a")
        assert [each.kind async for each in kv.changes(key="u:a", limit=1)] == ["delete"]
        assert (await kv.undo("u:a")).value == b"right"
        await kv.retain("u:", None)
        assert await kv.delete("u:a") and await kv.retention("u:") == []


controllers, secret = sys.argv[1:]
with raftkv.connect(controllers, user="app", password=secret, timeout_s=120) as client:
    watches_and_locks(client)
with tempfile.NamedTemporaryFile("w") as settings:
    print(f'[contexts.staging]\ncontrollers = "{controllers}"', file=settings, flush=True)
    os.environ.update(RAFTKV_CONFIG=settings.name, RAFTKV_CONTEXT="staging")
    with raftkv.connect(timeout_s=120, trace_keys=True) as client:
        for use in (ranges, ttls, copies, undo):
            use(client)
    for use_with_asyncio in (ranges_with_asyncio, ttls_with_asyncio, undo_with_asyncio):
        asyncio.run(use_with_asyncio())
print(raftkv.__path__[0])
