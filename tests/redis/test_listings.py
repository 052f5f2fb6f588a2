"""KEYS, SCAN, DBSIZE and RANDOMKEY in a script or MULTI are isolated. DBSIZE is never out of date."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.client.txn.transaction import Transaction
from raftkv.protocol.limits import TXN_KEYS_MAX, TXN_RANGES_MAX
from raftkv.redis.execution.databases import PREFIXES
from tests.redis.simulated import GatewayRig

pytestmark = pytest.mark.long

COUNTS = {
    "KEYS": "local n = #redis.call('keys', '*')",
    "SCAN": "local n, at = 0, 0 repeat local page = redis.call('scan', at, 'count', ARGV[2] or 10) "
    "at, n = page[1], n + #page[2] until at == '0'",
    "DBSIZE": "local n = redis.call('dbsize')",
    "RANDOMKEY": "local n = redis.call('randomkey') and 1 or 0",
}
PAGE = "return redis.call('scan', ARGV[1], 'count', 7)"


def fill(rig: GatewayRig, count: int, prefix: bytes = b"") -> list[bytes]:
    names = [b"key%05d" % number for number in range(count)]
    rig.other.do(rig.other.kv.put_many({prefix + name: b"" for name in names}))
    return names


def insert_before_next_commit(rig: GatewayRig, patch: pytest.MonkeyPatch, key: bytes) -> None:
    commit = Transaction.commit

    async def late(self: Transaction) -> None:
        patch.setattr(Transaction, "commit", commit)
        async with Transaction(self._cluster, self._read_at) as other:
            await other.put(key, b"")
        await commit(self)

    patch.setattr(Transaction, "commit", late)


@pytest.mark.parametrize("groups", [1, 2])
def test_a_listing_conflicts_with_an_insert(groups: int, monkeypatch: pytest.MonkeyPatch) -> None:
    with GatewayRig(groups) as rig:
        for name, count in COUNTS.items():
            insert_before_next_commit(rig, monkeypatch, b"theirs")
            take = f"{count} if n == 0 then redis.call('set', 'mine', '') end return n"
            assert rig.call(["EVAL", take, "0"], "DEL mine theirs") == [1, 1], name
        insert_before_next_commit(rig, monkeypatch, b"theirs")
        assert rig.call("MULTI", "DBSIZE", "SET mine 1", "DBSIZE", "EXEC")[-1] == [1, b"OK", 2]


def test_listings_cover_one_database() -> None:
    with GatewayRig() as rig:
        rig.other.do(rig.other.kv.put_many({b"a": b"", b"\xff\xff": b"", PREFIXES[1] + b"b": b""}))
        assert rig.call("MULTI", "KEYS *", "SCAN 0", "DBSIZE", "SELECT 1", "KEYS *", "RANDOMKEY", "EXEC")[-1] == [
            [b"a", b"\xff\xff"], [b"0", [b"a", b"\xff\xff"]], 2, b"OK", [b"b"], b"b",
        ]  # fmt: skip


def test_a_cursor_continues_inside_and_outside_of_scripts_at_any_daemon() -> None:
    with GatewayRig() as rig:
        names = fill(rig, 60)
        cursor, found, step = b"0", [], 0
        while not step or cursor != b"0":
            command: Any = ["EVAL", PAGE, "0", cursor.decode()] if step % 2 else f"SCAN {cursor.decode()} COUNT 7"
            ((cursor, page),) = rig.call(command, gid=1 + step // 2 % 2)
            found += page
            step += 1
        assert sorted(found) == names


def test_a_script_may_scan_more_pages_than_a_transaction_has_ranges() -> None:
    with GatewayRig() as rig:
        count = TXN_RANGES_MAX // rig.shards + 10
        fill(rig, count)
        assert rig.call(["EVAL", f"{COUNTS['SCAN']} redis.call('set', 'n', n) return n", "0", "", "1"]) == [count]


def test_beyond_the_limit_a_reader_uses_a_snapshot_and_a_writer_fails() -> None:
    with GatewayRig() as rig:
        fill(rig, TXN_KEYS_MAX + 1)
        assert rig.call("MULTI", "DBSIZE", "GET n", "EXEC")[-1] == [TXN_KEYS_MAX + 1, None]
        assert rig.call(["EVAL", f"{COUNTS['SCAN']} return n", "0", "", "6000"]) == [TXN_KEYS_MAX + 1]
        assert rig.call(["EVAL", f"{COUNTS['KEYS']} return n", "0"]) == [TXN_KEYS_MAX + 1]
        refusal, exists = rig.call(["EVAL", f"{COUNTS['KEYS']} redis.call('set', 'n', n)", "0"], "EXISTS n")
        assert refusal.startswith("ERR") and f"limit of {TXN_KEYS_MAX}" in refusal and "SCAN" in refusal and not exists
        delete_page = "return redis.call('del', unpack(redis.call('scan', 0, 'count', 50)[2]))"
        assert rig.call(["EVAL", delete_page, "0"]) == [50]


def test_a_listing_in_cluster_mode_covers_the_daemons_own_group() -> None:
    with GatewayRig(mode="cluster") as rig:
        own, others = rig.keys_of(1, 3), rig.keys_of(2, 4)
        rig.other.do(rig.other.kv.put_many(dict.fromkeys(own + others, b"")))
        scripts = [["EVAL", f"{COUNTS[name]} return n", "0"] for name in ("KEYS", "SCAN", "DBSIZE")]
        assert rig.call(*scripts) == [len(own)] * 3


def test_dbsize_waits_for_a_slow_group_or_fails() -> None:
    with GatewayRig() as rig:
        fill(rig, 20)
        assert rig.call("DBSIZE") == [20]
        fill(rig, 30)
        rig.cut(*(group.hosts for group in rig.cluster.serving_groups))
        assert rig.call("DBSIZE")[0].startswith("CLUSTERDOWN")
        waiting = rig.send("DBSIZE")
        rig.sleep(1)
        rig.heal()
        assert rig.replies(waiting) == [30]
