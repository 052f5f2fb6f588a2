"""Watches of the SDK on production daemons in the simulator: events, tokens, listings, moves and resets."""

from __future__ import annotations

import asyncio
import gc
import weakref

import pytest

from raftkv.backup.clocks import GAP_MS
from raftkv.backup.requests import BackupClient
from raftkv.backup.restoring import Restoring
from raftkv.backup.throttle import Throttle
from raftkv.client.watch.cursors import decode_token, encode_token
from raftkv.client.watch.events import Change, Changes, Progress, Reset, Synced
from raftkv.client.watch.sharing import BUSY_REPLIES_MIN
from raftkv.client.watch.stream import GONE_REASON, QUEUED_EVENTS_MAX
from raftkv.machines.records import Pair
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import BadRequest, Unavailable
from raftkv.protocol.limits import WATCH_INTERIM_CHANGES_MAX
from raftkv.sim.cluster import shards_of
from raftkv.storage.engine import Reach
from raftkv.storage.memory import MemoryEngine
from tests.client.watch.rig import KEYS, SHARDS, WatchRig, by_shard, watches_of

TAG = b"{x}"
TAGGED = shard_of(TAG, SHARDS)


def tagged(count: int, value: bytes = b"v") -> dict[bytes, bytes]:
    return {TAG + b"%04d" % number: value for number in range(count)}


@pytest.mark.long
def test_each_kind_of_change_reaches_the_watchers_that_match() -> None:
    """Consul #195: a deletion wakes a prefix watcher. Redis #2541: the expiry of any group's key is reported."""
    with WatchRig() as rig:
        prefix, exact, keys = rig.watch(b"a"), rig.watch(key=b"a"), rig.watch(b"a", keys_only=True)
        kv, do, shard = rig.admin.kv, rig.admin.do, shard_of(b"a", SHARDS)
        first = rig.put(b"a", b"1").revision
        do(kv.expire(b"a", 60.0))
        do(kv.delete(b"a"))
        rig.sleep(0.01)
        assert [change.kind for change in prefix.changes] == ["put", "ttl", "delete"]
        do(kv.put(b"a", b"2", ttl_s=0.1))
        rig.wait_until(lambda: len(prefix.changes) == 5, "expiry")
        longer = rig.put(b"ab", b"3")
        rig.put(b"b", b"4")
        expected = [
            Change("put", b"a", b"1", first, shard),
            Change("ttl", b"a", b"1", first + 1, shard, 60.0),
            Change("delete", b"a", None, first + 2, shard),
            Change("put", b"a", b"2", first + 3, shard, 0.1),
            Change("expire", b"a", None, first + 4, shard),
        ]
        assert exact.catch_up().changes == expected
        assert prefix.changes == [*expected, longer]
        assert keys.changes == [change._replace(value=None) for change in prefix.changes]


@pytest.mark.long
def test_every_token_resumes_with_exactly_the_rest() -> None:
    """etcd #15220: the token of a progress event skips nothing, either."""
    with WatchRig() as rig:
        watcher = rig.watch(TAG)
        rig.put_many(tagged(3))
        watcher.catch_up()
        rig.put(TAG, b"last")
        rig.sleep(0.01)
        changes, batch = watcher.changes, next(event for event in watcher.events if isinstance(event, Changes))
        assert len(batch.changes) == 3 and batch.token_at(-1) == batch.token
        progress = [event for event in watcher.events if isinstance(event, Progress)][-1]
        tokens = [batch.token_at(0), batch.token_at(1), batch.token, progress.token, watcher.close()]
        resumed = [rig.watch(TAG, after=token, initial=True) for token in tokens]
        rig.sleep(0.05)
        assert [each.changes for each in resumed] == [changes[1:], changes[2:], changes[3:], changes[3:], []]
        assert not any(each.resets or each.is_synced for each in resumed)
        with pytest.raises(IndexError):
            batch.token_at(3)


@pytest.mark.long
def test_tokens_that_do_not_fit() -> None:
    with WatchRig() as rig:
        token = rig.token(b"key")
        scope, cursors = decode_token(token)
        for options in ({"prefix": b"ke"}, {"prefix": b""}, {"key": b"key"}):
            with pytest.raises(BadRequest, match="belongs to another key or prefix"):
                rig.admin.kv.watch(**options, after=token)
        with pytest.raises(BadRequest, match="does not match the cluster's shards"):
            rig.watch(b"key", after=encode_token(scope, {1: cursors[1].without(3)}))
        for bad, reason in (
            (encode_token(scope._replace(cluster_id=b"another"), cursors), "the token is from another cluster"),
            (encode_token(scope, {}), "the token is from an incomplete listing"),
            (encode_token(scope, {1: cursors[1]._replace(position=1 << 60)}), GONE_REASON),
            (encode_token(scope, {1: cursors[1]._replace(position=0)}), GONE_REASON),  # etcd #11496: 0 is not "now"
        ):
            watcher = rig.watch(b"key", after=bad)
            rig.wait_until(lambda watcher=watcher: watcher.is_synced, "listing")
            assert [type(event) for event in watcher.events[:3]] == [Reset, Changes, Synced]
            assert (watcher.resets, watcher.pairs) == ([reason], dict.fromkeys(KEYS, b"old"))


@pytest.mark.long
def test_misuse_and_closing() -> None:
    with WatchRig() as rig:
        with pytest.raises(BadRequest, match="either a prefix or a key"):
            rig.admin.kv.watch(b"a", key=b"a")
        with pytest.raises(BadRequest, match="has not started"):
            rig.admin.do(anext(rig.admin.kv.watch()))
        closed, orphan = rig.watch(), rig.watch()
        with pytest.raises(BadRequest, match="only once"):
            closed.clerk.do(closed.watch.__aenter__())
        closed.close()
        assert rig.finish(closed.task, 1.0) is None
        orphan.clerk.do(orphan.kv.close())
        with pytest.raises(Unavailable, match="the client was closed"):
            rig.finish(orphan.task, 1.0)


@pytest.mark.long
def test_a_listing_under_writes_and_moves_adds_up_to_the_store() -> None:
    """CockroachDB #77696: catching up finishes under load."""
    with WatchRig(2) as rig:
        rig.put_many(tagged(3500))
        keys, is_writing = list(tagged(3600)), True

        async def write() -> None:
            while is_writing:
                key = rig.rng.choice(keys)
                await (rig.admin.kv.delete(key) if rig.rng.random() < 0.3 else rig.admin.kv.append(key, b"+"))

        writer, watcher = rig.admin.spawn(write()), rig.watch(initial=True)
        slow = rig.cluster.world.network.link(watcher.clerk.host, rig.leader(rig.owner(TAGGED)).host)
        slow.extra_s = 0.1
        rig.wait_until(lambda: len(watcher.changes) > SHARDS, "first page")
        rig.move(TAGGED, 3 - rig.owner(TAGGED).gid)
        assert not watcher.is_synced and decode_token(watcher.watch.token)[1] == {}
        rig.wait_until(lambda: watcher.is_synced, "listing")
        is_writing = False
        rig.finish(writer, 1.0)
        assert (watcher.catch_up().pairs, watcher.resets) == (rig.stored(), [])
        revisions: dict[bytes, int] = {}
        for change in watcher.changes:
            assert change.revision > revisions.get(change.key, 0)
            revisions[change.key] = change.revision


@pytest.mark.long
def test_a_shard_moves_away_and_back_while_one_watcher_is_behind() -> None:
    with WatchRig(2) as rig:
        shard, other = rig.owned_by(1)[:2]
        token, single, live = rig.token(), rig.token(key=KEYS[shard]), rig.watch()
        written = []
        for number, gid in enumerate((2, 1, 2, 1)):
            rig.move(shard, gid)
            written += [rig.put(KEYS[each], b"%d" % number) for each in (shard, other, rig.owned_by(2)[-1], shard)]
        behind, behind_single = rig.watch(after=token), rig.watch(key=KEYS[shard], after=single)
        for watcher in (live, behind):
            assert (by_shard(watcher.catch_up().changes), watcher.resets) == (by_shard(written), [])
        assert behind_single.catch_up().changes == [change for change in written if change.shard == shard]

        batches = [event for event in behind.events if isinstance(event, Changes)]
        tokens = [batch.token_at(index) for batch in batches for index in range(len(batch.changes))]
        resumed = [rig.watch(after=token) for token in tokens]
        rig.sleep(0.2)
        for done, watcher in enumerate(resumed, 1):
            assert (by_shard(watcher.changes), watcher.resets) == (by_shard(behind.changes[done:]), [])


@pytest.mark.long
def test_a_departed_group_is_drained_while_it_runs_and_causes_a_reset_once_it_is_stopped() -> None:
    with WatchRig(2) as rig:
        token, live = rig.token(), rig.watch()
        written = [rig.put(key, b"before") for key in KEYS]
        rig.admin.do(rig.admin.controllers.leave([2]))
        rig.wait_until(lambda: not rig.moving(1, 2) and not shards_of(rig.leader(rig.group_of(2))).shards.here, "moves")
        written += [rig.put(key, b"after") for key in KEYS]
        drained = rig.watch(after=token).catch_up()
        rig.lose(2)
        late = rig.watch(after=token).catch_up()
        assert late.resets == ["group 2 no longer responds, and other groups serve its shards"]
        assert late.pairs == dict.fromkeys(KEYS, b"after")
        for watcher in (live, drained):
            assert (by_shard(watcher.catch_up().changes), watcher.resets) == (by_shard(written), [])


@pytest.mark.long
def test_a_lost_group_causes_a_reset() -> None:
    with WatchRig(2) as rig:
        watcher = rig.watch(initial=True, timeout_s=60.0).catch_up()
        rig.lose(2)
        rig.give_up(rig.foresee(2))
        assert watcher.catch_up().resets == ["group 2 no longer responds, and other groups serve its shards"]
        assert watcher.pairs == rig.stored() and len(watcher.pairs) == SHARDS // 2


@pytest.mark.long
def test_listing_continues_after_pages_that_end_among_deleted_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    def reach(self: MemoryEngine, start: bytes, end: bytes, skips_max: int, is_reverse: bool = False) -> Reach:
        base = start[: start.find(TAG)] + TAG
        stops = [base + suffix for suffix in (b"!", b"#", b"0001", b"0001x", b"z")]
        found.extend(stop for stop in stops if start < stop < end)
        return Reach(next((stop for stop in stops if start < stop < end), None), 0)

    found: list[bytes] = []
    with WatchRig() as rig:
        rig.put_many(tagged(4))
        monkeypatch.setattr(MemoryEngine, "reach", reach)
        watcher = rig.watch(TAG, initial=True).catch_up()
        assert [change.key for change in watcher.changes] == list(tagged(4)) and watcher.is_synced
    assert len(found) == 5 + 4 + 3 + 2 + 1


@pytest.mark.long
def test_a_shard_that_was_frozen_for_a_lost_group_causes_a_reset() -> None:
    with WatchRig(2) as rig:
        shard, source = rig.owned_by(1)[0], shards_of(rig.leader(rig.group))
        watcher = rig.watch(key=KEYS[shard], timeout_s=60.0)
        rig.admin.do(rig.admin.controllers.move(shard, 2))
        while source.serves(shard):
            rig.scheduler.run_until(rig.now + 0.0001)
        rig.lose(2)
        rig.give_up(rig.foresee(2))
        rig.put(KEYS[shard], b"thawed")
        assert (len(watcher.catch_up().resets), watcher.pairs) == (1, {KEYS[shard]: b"thawed"})


@pytest.mark.long
def test_a_refounded_group_does_not_accept_the_positions_of_its_predecessor() -> None:
    """The new log has the same indexes, and the group gets the same shards."""
    with WatchRig(2) as rig:
        lost = rig.owned_by(2)
        for _ in range(20):
            rig.put(KEYS[lost[0]], b"old")
        tokens = [({}, rig.token()), *(({"key": KEYS[shard]}, rig.token(key=KEYS[shard])) for shard in lost)]
        rig.lose(2)
        rig.give_up(rig.foresee(2))
        rig.found_anew(2)
        rig.join_again(2)
        rig.wait_until(lambda: len(shards_of(rig.leader(rig.group_of(2))).shards.serving) == len(lost), "its share")
        rig.move(rig.owned_by(1)[0], 2)
        for _ in range(40):
            rig.put(KEYS[rig.owned_by(2)[0]], b"new")
        for host in rig.group_of(2).hosts:  # the first watcher awaits the moved shard before group 2 has answered
            rig.network.link(f"k{len(rig.clerks)}", host).extra_s = 0.05
        watchers = [(options, rig.watch(after=token, **options)) for options, token in tokens]
        for options, watcher in watchers:
            assert len(watcher.catch_up().resets) == 1
            assert watcher.pairs == {
                key: value for key, value in rig.stored().items() if options.get("key", key) == key
            }


@pytest.mark.long
@pytest.mark.parametrize("successor", [1, 2])
def test_the_last_group_leaves_and_versions_keep_rising(successor: int) -> None:
    with WatchRig(2) as rig:
        rig.admin.do(rig.admin.controllers.leave([2]))
        rig.wait_until(lambda: len(shards_of(rig.leader(rig.group)).shards.serving) == SHARDS, "moves")
        watcher, before = rig.watch(timeout_s=60.0), rig.put(b"k", b"1")
        rig.admin.do(rig.admin.kv.delete_prefix(b"k"))
        rig.admin.do(rig.admin.controllers.leave([1]))
        rig.join_again(successor)
        assert rig.put(b"k", b"2").revision > before.revision
        assert (watcher.catch_up().resets, watcher.pairs) == (["the data of a shard was discarded"], {b"k": b"2"})


@pytest.mark.long
def test_a_restore_resets_watchers_and_old_tokens() -> None:
    """etcd #14303."""
    with WatchRig() as rig:
        rig.admin.do(rig.admin.kv.delete_prefix(b"key"))
        token, live = rig.token(), rig.watch()

        async def restore() -> None:
            async with BackupClient(rig.cluster.controllers, rng=rig.admin.rng) as client:
                restoring = await Restoring.begin(client, b"b" * 16, GAP_MS)
                await restoring.fill([(0, Pair(b"restored", b"v", 0))], Throttle(), lambda _: None)
                await restoring.complete()

        rig.admin.do(restore())
        assert rig.stored() == {b"restored": b"v"}
        for watcher in (live, rig.watch(after=token)):
            assert (watcher.catch_up().resets, watcher.pairs) == (["a backup was restored"], {b"restored": b"v"})


@pytest.mark.long
def test_a_large_flush_resets_only_the_watchers_that_it_overlaps() -> None:
    with WatchRig() as rig:
        rig.put_many(tagged(1001))
        inside, beside = rig.watch(initial=True), rig.watch(b"key")
        rig.wait_until(lambda: inside.is_synced, "listing")
        rig.admin.do(rig.admin.kv.clear_shard(TAGGED, TAG))
        assert (inside.catch_up().resets, inside.pairs) == (["a range of keys was flushed"], rig.stored())
        assert (beside.catch_up().resets, beside.changes) == ([], [])


@pytest.mark.long
def test_a_slow_consumer_costs_the_server_nothing_and_delays_no_other_watcher() -> None:
    """etcd #16839 and #17529."""
    with WatchRig() as rig:
        leader = rig.leader()
        slow, fast = rig.watch(TAG), rig.watch(TAG)
        slow.is_paused = True
        written = [rig.put(TAG, b"%d" % number) for number in range(60)]
        rig.sleep(5.0)
        assert fast.changes == written and len(watches_of(leader)) == 1
        # The consumer holds one event. Its last poll began with room in the queue, and got its credit and a reply.
        assert QUEUED_EVENTS_MAX <= len(slow.watch._events) == BUSY_REPLIES_MIN + WATCH_INTERIM_CHANGES_MAX
        for process in rig.servers:
            shards_of(process).shards.history.bytes_max = 100_000
        for number in range(4):
            rig.put_many(tagged(50, b"%d" % number * 1000))
        slow.is_paused = False
        assert (slow.catch_up().resets, slow.pairs) == ([GONE_REASON], rig.stored(TAG))
        assert (fast.resets, len(fast.changes)) == ([], 260)


@pytest.mark.long
@pytest.mark.parametrize("initial", [False, True])
def test_a_slow_consumer_holds_few_large_values(initial: bool) -> None:
    with WatchRig() as rig:
        token = rig.token(TAG)
        for key, value in tagged(12, bytes(600_000)).items():
            rig.put(key, value)
        slow = rig.watch(TAG, **({"initial": True} if initial else {"after": token}))
        slow.is_paused = True
        rig.sleep(5.0)
        queued = [change for event in slow.watch._events if isinstance(event, Changes) for change in event]
        assert 2 <= len(queued) <= 4
        slow.is_paused = False
        assert slow.catch_up().pairs == rig.stored(TAG)


@pytest.mark.long
def test_a_closed_watch_is_freed_without_a_garbage_collection() -> None:
    """It holds its last event, which may have megabytes."""
    with WatchRig() as rig:
        watcher = rig.watch(TAG)

        async def watch_briefly() -> bool:
            async with watcher.kv.watch(b"other") as watch:
                await asyncio.sleep(0.1)
            reference, watch = weakref.ref(watch), None
            await asyncio.sleep(0.1)
            return reference() is None

        gc.disable()
        try:
            assert watcher.clerk.do(watch_briefly())
        finally:
            gc.enable()


@pytest.mark.long
def test_a_transaction_arrives_in_one_batch_however_large() -> None:
    with WatchRig() as rig:
        watcher = rig.watch(TAG)
        rig.put_many(tagged(3, bytes(600_000)))
        assert [len(event.changes) for event in watcher.catch_up().events if isinstance(event, Changes)] == [3]


@pytest.mark.long
def test_watches_of_one_client_share_their_polls_and_stay_independent() -> None:
    with WatchRig() as rig:
        first, server = rig.watch(), watches_of(rig.leader(rig.group_of(1)))
        clerk = first.clerk
        idle, closed = (clerk.do(first.kv.watch().__aenter__()) for _ in range(2))
        written = [rig.put(KEYS[0], b"1")]
        rig.sleep(0.01)
        sent = server.polls.changes_sent
        written.append(rig.put(KEYS[0], b"2"))
        rig.sleep(0.01)
        assert (len(server), server.polls.changes_sent - sent) == (1, 1)
        clerk.do(first.watch.close())  # its poll is the one in flight
        written += [rig.put(KEYS[0], b"%d" % number) for number in range(3 * QUEUED_EVENTS_MAX)]
        clerk.do(closed.close())

        async def read(watch):
            changes = []
            while len(changes) < len(written):
                event = await anext(watch)
                changes += event.changes if isinstance(event, Changes) else []
            return changes

        assert clerk.do(read(idle)) == written
        assert first.changes == written[:2]


@pytest.mark.long
def test_a_watch_that_is_closed_while_it_starts_ends():
    async def scenario(watch):
        await asyncio.gather(watch.__aenter__(), watch.close())
        return await anext(watch, None)

    with WatchRig() as rig:
        assert rig.admin.do(scenario(rig.admin.kv.watch(initial=True))) is None


@pytest.mark.long
def test_keep_waiting_continues_after_an_outage_without_a_gap() -> None:
    with WatchRig() as rig:
        watcher = rig.watch(timeout_s=2.0, keep_waiting=True).catch_up()
        rig.cut([watcher.clerk.host], [daemon.host for daemon in rig.cluster.daemons])
        as_of, written = watcher.clock_s(), [rig.put(KEYS[0], b"unseen")]
        rig.sleep(20)
        assert isinstance(watcher.watch.outage, Unavailable) and "no progress within 2 s" in str(watcher.watch.outage)
        assert watcher.as_of < as_of
        rig.heal()
        assert watcher.catch_up().changes == written
        assert watcher.watch.outage is None and not watcher.resets


@pytest.mark.long
def test_keep_waiting_covers_a_reset_while_another_group_is_down() -> None:
    with WatchRig(2) as rig:
        watcher = rig.watch(timeout_s=2.0, keep_waiting=True).catch_up()
        for process in rig.group_of(2).processes:
            process.kill()
        watcher.clerk.spawn(watcher.watch._reset(1, "a test"))
        rig.sleep(10)
        assert isinstance(watcher.watch.outage, Unavailable) and not watcher.resets
        for process in rig.group_of(2).processes:
            process.start()
        assert watcher.catch_up().resets == ["a test"]
        assert watcher.pairs == rig.stored() and watcher.watch.outage is None
