"""`raftkv-ctl txns` shows the client of a transaction, as far as the leaders know it."""

import asyncio
import json
from contextlib import closing
from dataclasses import replace

import pytest

from raftkv.cli.ctl.open_transactions import TRANSACTIONS, HeldLocks, Transactions
from raftkv.client.kv import RaftKV
from raftkv.daemons.shardkv.transactions import requests as transactions
from tests.cli.secured import CONTROLLERS, WITH_KEY, Simulated, command
from tests.redis.rig import many

KEYS = [f"k{number}" for number in range(16)]


@pytest.fixture
def cluster():
    with closing(Simulated()) as made:
        yield made


async def txns(login=WITH_KEY):
    return json.loads((await command("txns -o json", login)).out)


def clients(rows):
    return {
        (each["client"]["address"].partition(":")[0], each["client"]["user"], each["client"]["via"]) for each in rows
    }


def test_lock_holders_are_shown_to_monitors_only_and_survive_a_failover(cluster):
    app, monitor = cluster.user("app", "read,write k"), cluster.user("watcher", "monitor")
    cluster.user("root", "admin")
    cluster.ok("auth on")

    async def main():
        async with RaftKV(CONTROLLERS, **app) as kv, kv.transaction() as txn:
            await txn.lock(*KEYS)
            assert clients((await txns(monitor))["locks"]) == {("client", "app", "")}
            denied = await command("txns -o json", app)
            assert (denied.code, denied.out) == (1, "")
            assert "app" not in (await command("txns", WITH_KEY)).out
            cluster.leader().kill()
            await asyncio.sleep(6)
            locks = (await txns())["locks"]
            assert clients(locks) == {("client", "app", "")} and {each["gid"] for each in locks} == {1, 2}
            assert list(cluster.leader().daemon.role._transactions.clients) == [txn.txid]

    cluster.run(main)


def test_prepared_locks_get_their_client_from_the_coordinator(cluster):
    app = cluster.user("app")
    cluster.world.run(3)

    async def write(txn):
        for key in KEYS:
            await txn.put(key, "v")

    async def main():
        async with RaftKV(CONTROLLERS, **app) as kv:
            cluster.world.network.cut("t0", "g2r0")
            commit = asyncio.ensure_future(kv.run_transaction(write))
            await asyncio.sleep(0.3)
            found = await txns()
            cluster.world.network.mend_all()
            await commit
            return found

    found = cluster.run(main)
    assert clients(found["transactions"]) == clients(found["locks"]) == {("client", "app", "")}
    assert {each["kind"] for each in found["locks"]} == {"prepared"}


def test_a_redis_transaction_is_shown_with_its_gateway(cluster):
    gateway = cluster.daemons["g2r0"]
    gateway.kill()
    gateway.options = replace(gateway.options, redis_listen="g2r0:6379")
    gateway.start()
    cluster.world.run(3)

    async def main():
        _, writer = await asyncio.open_connection("g2r0", 6379)
        for host in ("g1r0", "g1r1", "g1r2"):
            cluster.world.network.cut("t0", host)
        writer.write(many(["MSET", *(word for key in KEYS for word in (key, "v"))]))
        await asyncio.sleep(0.5)
        found = await txns()
        writer.close()
        return found

    found = cluster.run(main)
    assert clients(found["transactions"]) == clients(found["locks"]) == {("", "", "g2r0:7000")}


def test_the_clients_of_ended_transactions_are_forgotten(monkeypatch):
    monkeypatch.setattr(transactions, "ENDED_CLIENTS_MAX", 4)

    async def main():
        async with RaftKV(CONTROLLERS, **WITH_KEY) as kv, kv.transaction() as lasting:
            await lasting.lock("{k}lasting")
            for _ in range(20):
                async with kv.transaction() as txn:
                    await txn.lock("{k}brief")
            assert clients((await txns())["locks"]) == {("client", "", "")}
            assert all(len(cluster.leader(each).daemon.role._transactions.clients) <= 8 for each in ("g1", "g2"))

    with closing(Simulated()) as cluster:
        cluster.run(main)


def test_only_a_terminal_gets_the_table_of_clients():
    direct, forwarded = {"address": "h:1", "user": "a\x1b", "via": ""}, {"address": "", "user": "", "via": "g:2"}
    rows = [("aa", direct), ("aa", direct), ("bb", forwarded), ("cc", None)]
    result = Transactions([], [HeldLocks(txid, 1, 0, "explicit", [b"k"], 1, client) for txid, client in rows], [])
    shown = b"\n".join(TRANSACTIONS.lines(result, "table", columns=80)).decode()
    assert "\n\nTXID  CLIENT   USER\naa    h:1      a\\x1b\nbb    via g:2  -\n\n" in shown
    assert all(b"CLIENT" not in line for form in ("plain", "table") for line in TRANSACTIONS.lines(result, form))
