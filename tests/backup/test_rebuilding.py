"""`restore --only` rebuilds collections in a simulated cluster, and never hides one that is incomplete."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.backup import rebuilding
from raftkv.backup.at_rest import SavedCollection
from raftkv.backup.clocks import GAP_MS, Ttls
from raftkv.backup.preview import Action, preview
from raftkv.backup.rebuilding import MARKER, marker_of
from raftkv.backup.requests import BackupClient
from raftkv.backup.restoring import Restoring, wait_until_open
from raftkv.backup.selected import bring_back
from raftkv.backup.throttle import Throttle
from raftkv.client.collections import Collections
from raftkv.client.kv import RaftKV
from raftkv.machines.collections import operations as op
from raftkv.machines.slots import shard_of
from raftkv.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from tests.backup.simulated import Meddling, interrupt, simulate
from tests.backup.sources import READ_ALL, Source, filling
from tests.wire import PUT

KEY = b"copy"


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rebuilding, "STEP_BYTES", 1_500)


def backed_up(kind: int, *operations: op.Operation) -> tuple[SavedCollection, list[Any]]:
    """Return a collection that is to be restored as KEY, and its elements."""
    source = Source()
    source.operate(b"original", *operations)
    return source.saved(b"original")._replace(key=KEY), source.operate(b"original", *READ_ALL[kind])


async def restore(
    kv: RaftKV, saved: SavedCollection, throttle: Throttle | None = None, *, overwrite: bool = False
) -> str:
    done: list[bool] = []
    incomplete: set[bytes] = set()
    ((change,),) = [batch async for batch in preview(kv, iter([saved]), Ttls(), overwrite=overwrite)]
    try:
        await bring_back(
            kv, iter([saved]), Ttls(), throttle or Throttle(), done.append, incomplete, overwrite=overwrite
        )
    except InterruptedError:
        assert (done, incomplete) == ([], {KEY})
        return "interrupted"
    if throttle is None:  # no other client has interfered since the preview
        assert done == {Action.FAIL: [], Action.KEEP: [False]}.get(change.action, [True])
    return {((True,), ()): "stored", ((False,), ()): "kept", ((), (KEY,)): "incomplete"}[tuple(done), tuple(incomplete)]


async def elements(kv: RaftKV, kind: int = op.LIST) -> list[Any]:
    return (await Collections(kv).query(KEY, READ_ALL[kind]))[1]


@pytest.mark.long
@pytest.mark.parametrize("count", [3, 40])
@pytest.mark.parametrize("kind", READ_ALL)
def test_an_existing_key_is_replaced_only_on_request(kind: int, count: int) -> None:
    saved, expected = backed_up(kind, *filling(kind, count), [op.EXPIRE, 500_000])

    async def scenario(kv: RaftKV) -> None:
        await kv.put(KEY, b"string")
        assert await restore(kv, saved) == "kept"
        await kv.delete(KEY)
        for overwrite, result in ((False, "stored"), (False, "kept"), (True, "stored")):
            assert await restore(kv, saved, overwrite=overwrite) == result
            assert (await elements(kv, kind), await kv.count()) == (expected, 1)
        assert 400_000 < (await Collections(kv).traced(KEY)).ttl_ms <= 500_000

    simulate(scenario)


def test_an_empty_stream_keeps_its_last_id() -> None:
    saved, expected = backed_up(op.STREAM, *filling(op.STREAM, 0))

    async def scenario(kv: RaftKV) -> None:
        assert (await restore(kv, saved), await elements(kv, op.STREAM)) == ("stored", expected)

    simulate(scenario)


def test_elements_that_exceed_a_reply_together_are_read_in_smaller_chunks() -> None:
    source, jobs = Source(), [bytes([number]) * VALUE_BYTES_MAX for number in range(9)]
    for job in jobs:
        source.operate(KEY, [op.LIST_PUSH, 0, job])
    chunks = list(source.saved(KEY).chunks())
    assert [job for chunk in chunks for job in chunk] == jobs and max(map(len, chunks)) < len(jobs)


@pytest.mark.parametrize("overwrite", [False, True])
def test_a_repeated_restore_completes_a_list_without_duplicates(overwrite: bool) -> None:
    saved, expected = backed_up(op.LIST, *filling(op.LIST, 40))

    async def scenario(kv: RaftKV) -> None:
        assert await restore(kv, saved, Meddling(interrupt), overwrite=overwrite) == "interrupted"
        assert [key.startswith(KEY + MARKER) async for key, _ in kv.scan()] == [True]
        assert await restore(kv, saved) == "stored"
        assert (await elements(kv), await kv.count()) == (expected, 1)

    simulate(scenario)


@pytest.mark.long
@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_write_to_an_incomplete_collection_is_kept_and_reported(is_interrupted: bool) -> None:
    saved, expected = backed_up(op.LIST, *filling(op.LIST, 40))

    async def scenario(kv: RaftKV) -> None:
        async def push() -> None:
            await Collections(kv).operate(KEY, [[op.LIST_PUSH, 0, b"acknowledged"]])
            if is_interrupted:
                await interrupt()

        assert await restore(kv, saved, Meddling(push)) == ("interrupted" if is_interrupted else "incomplete")
        assert await restore(kv, saved) == "incomplete"
        assert (await elements(kv))[0][-1] == b"acknowledged"
        await kv.delete(KEY)
        assert (await restore(kv, saved), await elements(kv), await kv.count()) == ("stored", expected, 1)

    simulate(scenario)


def test_the_later_of_two_concurrent_restores_takes_over() -> None:
    saved, expected = backed_up(op.LIST, *filling(op.LIST, 40))

    async def scenario(kv: RaftKV) -> None:
        assert await restore(kv, saved, Meddling(lambda: restore(kv, saved, Meddling(interrupt)))) == "incomplete"
        assert (await restore(kv, saved), await elements(kv)) == ("stored", expected)

    simulate(scenario)


def test_each_key_has_its_own_marker_in_its_shard() -> None:
    long = bytes(KEY_BYTES_MAX - 3)
    keys = [b"", b"a", b"{tag}a", b"{", b"{}", long + b"{a}", long + b"{b}", long + b"abc"]
    markers = [marker_of(key, 64) for key in keys]
    assert [shard_of(marker, 64) for marker in markers] == [shard_of(key, 64) for key in keys]
    assert len(set(markers)) == len(keys) and max(map(len, markers)) <= KEY_BYTES_MAX


def test_a_full_restore_does_not_hide_a_write_to_an_incomplete_collection():
    saved, _ = backed_up(op.LIST, *filling(op.LIST, 40))

    async def scenario(kv):
        assert await restore(kv, saved, Meddling(interrupt)) == "interrupted"
        [(marker, mark)] = [pair async for pair in kv.scan()]
        later = Source()
        later.operate(KEY, [op.LIST_PUSH, 0, *(await elements(kv))[0], b"acknowledged"])
        later.replica.run(later.client.command(PUT, marker, mark.value, None))
        await kv.delete_prefix(KEY)
        async with BackupClient(kv._cluster.addresses, rng=kv._cluster.rng) as client:
            full = await Restoring.begin(client, bytes(16), (await client.standing()).cluster_time_ms + GAP_MS)
            await full.fill(later.contents().pairs(), Throttle(), lambda _: None)
            await full.complete()
            await wait_until_open(client)
        assert await restore(kv, saved) == "incomplete"
        assert (await elements(kv))[0][-1] == b"acknowledged"

    simulate(scenario)


@pytest.mark.long
def test_a_step_that_touches_too_many_pages_is_split(monkeypatch):
    """The small members come last, and belong between the large ones in the table of members."""
    monkeypatch.undo()
    source = Source()
    members = [bytes([number]) * 1_000_000 for number in range(40)] + [b"%d" % number for number in range(1_000)]
    for score, member in enumerate(members):
        source.operate(KEY, [op.SORTED_ADD, 0, float(score), member])
    source.operate(KEY, [op.EXPIRE, 500_000])

    async def scenario(kv):
        assert (await restore(kv, source.saved(KEY)), await kv.count()) == ("stored", 1)
        assert (await Collections(kv).query(KEY, [[op.LENGTH, op.SORTED_SET]]))[1] == [len(members)]
        assert (await Collections(kv).traced(KEY)).ttl_ms

    simulate(scenario)
