"""`program_0_4_0.py CONTROLLERS` uses the snapshots and ranges that release 0.4.0 added, blocking and with asyncio."""

import asyncio
import sys

import raftkv

PAIRS = {b"p:%03d" % number: b"%d" % number for number in range(300)}
KEYS = list(PAIRS)


def blocking(kv: raftkv.SyncRaftKV) -> None:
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


async def with_asyncio(controllers: str) -> None:
    async def delete_all(txn: raftkv.Transaction) -> int:
        assert [key async for key, _ in txn.scan("p:")] == KEYS[:102]
        assert await txn.count("p:", end="p:010") == 10
        return await txn.delete_prefix("p:")

    async with raftkv.connect_async(controllers, timeout_s=120) as kv, kv.snapshot() as snapshot:
        assert await kv.run_transaction(delete_all) == await snapshot.count("p:") == 102
        assert [key async for key, _ in snapshot.scan("p:", keys_only=True)] == KEYS[:102]
        assert await snapshot.get("p:000") == (await snapshot.get_many(["p:000"]))[b"p:000"]
        assert await kv.count("p:") == 0


with raftkv.connect(sys.argv[1], timeout_s=120) as client:
    blocking(client)
asyncio.run(with_asyncio(sys.argv[1]))
print(raftkv.__path__[0])
