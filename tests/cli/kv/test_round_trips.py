"""`export | import` without options: it reproduces any cluster beside transfers, and fails if it is cut at any byte."""

import asyncio
import os
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from raftkv.cli.files import json_collections, pair_file
from raftkv.cli.files.json_collections import elements_in
from raftkv.cli.kv import sources
from raftkv.client.collections import Collections
from raftkv.client.ranges import groups
from raftkv.client.txn.replacing import replace
from raftkv.client.values import Collection, ExpiringValue
from raftkv.machines.collections.operations import HASH, LIST, SET, SORTED_SET, STREAM, STRING
from raftkv.redis.execution.databases import PREFIXES
from tests.cli.kv.cluster_rig import cli  # noqa: F401
from tests.cli.secured import WITH_KEY, command
from tests.cli.sharded import Sharded, during
from tests.cli.strategies import ANY
from tests.client.clients import other  # noqa: F401
from tests.waiting import HANG_S

pytestmark = pytest.mark.long
# ruff: noqa: F811

ACCOUNTS = [b"account/%d" % number for number in range(8)]
DAY_S = 86_400


class Key(NamedTuple):
    """`contents` is a string's value, or a collection's chunk with the elements of hashes and sets sorted."""

    kind: int
    contents: bytes | list
    ttl_days: int | None


def flat(pairs):
    return [item for pair in pairs for item in pair]


def stream(ids, fields):
    """The highest ID is only the stream's last ID, so the stream may be empty."""
    *entries, last_id = (number.to_bytes(16) for number in sorted(ids))
    return [*([entry_id, flat(fields)] for entry_id in entries), [last_id, None]]


def keys_of(kind, contents):
    return st.builds(Key, st.just(kind), contents, st.none() | st.integers(1, 9_000))


SCORES = st.floats(allow_nan=False)
KEYS = st.one_of(
    keys_of(STRING, ANY),
    keys_of(LIST, st.lists(ANY, min_size=1, max_size=5)),
    keys_of(SET, st.sets(ANY, min_size=1, max_size=5).map(sorted)),
    keys_of(HASH, st.dictionaries(ANY, ANY, min_size=1, max_size=5).map(lambda pairs: flat(sorted(pairs.items())))),
    keys_of(SORTED_SET, st.dictionaries(ANY, SCORES, min_size=1, max_size=5).map(lambda by: flat(sorted(by.items())))),
    keys_of(
        STREAM,
        st.builds(
            stream,
            st.sets(st.integers(1, 2**128 - 1), min_size=1, max_size=5),
            st.lists(st.tuples(ANY, ANY), min_size=1, max_size=2),
        ),
    ),
)
NAMES = st.builds(bytes.__add__, st.sampled_from([b"", b"", *PREFIXES[1::7]]), ANY)
EVERY_TYPE = {
    b"": Key(STRING, b"\xff\n", None),
    b'{"raftkv_export_end": 0}': Key(STRING, b'\n{"raftkv_export": 1}\n', 1),
    PREFIXES[15] + b"\0": Key(LIST, [b"a", b"", b"a"], 2),
    b"\xff\xff": Key(SET, [b"", b"a", b"\xfe"], None),
    b"h": Key(HASH, [b"", b"\x80", b"f", b"", b"g", b"v"], 3),
    b"z": Key(SORTED_SET, [b"a", float("inf"), b"b", 5e-324, b"c", -0.1], None),
    b"s": Key(STREAM, stream([1, 2, 3, 2**128 - 1], [(b"f", b"\xff")]), 4),
    b"e": Key(STREAM, stream([7], []), None),
}


async def fill(kv, keys):
    def value_of(key):
        ttl_s = key.ttl_days and key.ttl_days * DAY_S
        return Collection.of(key.kind, [key.contents], ttl_s) if key.kind else ExpiringValue(key.contents, 0, ttl_s)

    async def body(txn):
        replace(txn, {name: value_of(key) for name, key in keys.items()})

    await kv.delete_prefix(all=True)
    await kv.run_transaction(body)


async def contents(kv):
    collections, keys = Collections(kv), {}
    for name, found in [pair async for page in collections.scan(b"") for pair in page]:
        ttl_days = found.ttl_s and round(found.ttl_s / DAY_S)
        assert found.ttl_s is None or -HANG_S < found.ttl_s - ttl_days * DAY_S <= HANG_S
        if type(found) is not Collection:
            keys[name] = Key(STRING, found.value, ttl_days)
            continue
        chunk = flat([chunk async for chunk in collections.chunks(name, found)])
        if found.kind in (HASH, SORTED_SET):
            chunk = flat(sorted(elements_in(found.kind, chunk)))
        keys[name] = Key(found.kind, sorted(chunk) if found.kind == SET else chunk, ttl_days)
    return keys


async def transfers(kv, offset):
    async def transfer(txn):
        await txn.incr(ACCOUNTS[offset], -1)
        await txn.incr(ACCOUNTS[-1 - offset], 1)

    while True:
        await kv.run_transaction(transfer)


@pytest.fixture(autouse=True)
def short_pages_and_lines(monkeypatch):
    monkeypatch.setattr(groups, "RANGE_PAIRS_MAX", 2)
    monkeypatch.setattr(json_collections, "LINE_ELEMENTS", 2)


@pytest.fixture(scope="module")
def clusters():
    with closing(Sharded(8, 2, 1, has_coordinator=True)) as source, closing(Sharded(4, 1, 1)) as target:
        yield source, target


def export_beside_transfers(source, keys, delay_s, options=""):
    async def export():
        await asyncio.sleep(delay_s)
        return await command(f"export {options}", WITH_KEY, program="kv")

    source.with_kv(lambda kv: fill(kv, keys | dict.fromkeys(ACCOUNTS, Key(STRING, b"0", None))))
    ran = source.with_kv(lambda kv: during(export(), *(transfers(kv, at) for at in range(len(ACCOUNTS) // 2))))
    assert ran.code == 0, ran.err
    return ran.out


def imported(target, export, folder):
    """Return the target's keys after the import, and apart from them the balances."""
    (folder / "export").write_text(export, newline="")
    target.with_kv(lambda kv: fill(kv, {}))
    ran = target.kv(f"import {folder / 'export'}")
    assert ran.code == 0, ran.err
    keys = target.with_kv(contents)
    return keys, [int(keys.pop(account).contents) for account in ACCOUNTS]


@settings(max_examples=15, deadline=None, suppress_health_check=list(HealthCheck))
@given(keys=st.dictionaries(NAMES, KEYS, max_size=8), delay_ms=st.integers(20, 60))
@example(keys=EVERY_TYPE, delay_ms=30)
def test_an_export_beside_transfers_reproduces_any_cluster(clusters, tmp_path, keys, delay_ms):
    source, target = clusters
    copied, balances = imported(target, export_beside_transfers(source, keys, delay_ms / 1000), tmp_path)
    assert copied == keys and sum(balances) == 0


def test_these_transfers_tear_an_export_without_a_snapshot(clusters, tmp_path):
    source, target = clusters
    exports = (export_beside_transfers(source, {}, delay_ms / 1000, "--no-snapshot") for delay_ms in range(20, 40))
    assert any(sum(imported(target, export, tmp_path)[1]) for export in exports)


@pytest.mark.cluster
@pytest.mark.xdist_group("raftkv_cluster")
@pytest.mark.parametrize("options", ["-", "- --all --prune --yes", "cut"])
def test_an_export_cut_at_any_byte_fails_and_stores_only_whole_keys(cli, other, monkeypatch, options):
    def state():
        return {key: other.lrange(key, 0, -1) if key == b"l" else other.get(key) for key in other.keys()}  # noqa: SIM118

    monkeypatch.setattr(pair_file, "FIRST_PART_BYTES", 1)  # so that a pipe's records are stored as they arrive
    other.pipeline().set("a", "é1").rpush("l", *"abc").set(b"\xfe", "value").execute()
    whole, export = state(), cli("export")[1].encode()
    other.flushall()
    other.set("spared", "1")
    for size in range(len(export) + 1):
        Path("cut").write_bytes(export[:size])
        read_end, write_end = os.pipe()
        os.write(write_end, export[:size])
        os.close(write_end)
        monkeypatch.setattr(sources, "STDIN", read_end)
        code, _, err = cli(f"import {options}")
        os.close(read_end)
        stored = state()
        if size < len(export):
            assert (code, stored.pop(b"spared")) == (2, b"1"), (size, err)
            assert stored.items() <= whole.items() if options == "-" else not stored, size
        if size == len(export) - 1 and options == "-":
            assert stored == whole
    assert (code, stored) == (0, whole if "--prune" in options else whole | {b"spared": b"1"})
