"""Watches at production daemons in the simulator: failover, partitions, progress, stalls and limits."""

from __future__ import annotations

from typing import Any

import msgpack
import pytest

from raftkv.client.watch.cursors import decode_token
from raftkv.client.watch.stream import GONE_REASON
from raftkv.daemons.shardkv.watches import polls, requests
from raftkv.machines.txids import make_txid
from raftkv.protocol.errors import BadRequest, Busy, NotLeader, RaftKVError, Unavailable
from raftkv.protocol.messages import Verb
from raftkv.protocol.replies.watches import CONFIRMED, EXACT, GONE
from raftkv.protocol.requests.reads import FOLLOWER_OK
from raftkv.protocol.requests.watches import WatchPoll
from tests.acceptance.rigs import Raw
from tests.client.watch.rig import KEYS, LOG_BYTES, WatchRig, watches_of
from tests.wire import TXN_DECIDE, TXN_PREPARE, WatchOp

KEY = KEYS[0]


def poll(token: str, *, flags: int = FOLLOWER_OK, wait_ms: int = 0, prefix: bytes = b"") -> list[Any]:
    return [WatchOp.POLL, flags, prefix, wait_ms, 0, *decode_token(token)[1][1].to_wire(), []]


def ask(rig: WatchRig, process: Any, body: list[Any]) -> Any:
    """Return the task of one request to one daemon."""
    return rig.admin.spawn(Raw(rig.admin, process).request(Verb.WATCH, body))


@pytest.mark.long
@pytest.mark.parametrize("reads", ["leader", "follower"])
def test_a_watch_continues_across_crashes_and_restarts(reads: str) -> None:
    with WatchRig() as rig:
        watcher, written = rig.watch(reads=reads, timeout_s=10.0), []
        for number in range(3):
            leader = rig.leader()
            leader.kill()
            killed_s = rig.now
            written.append(rig.put(KEY, b"%d" % number))
            rig.wait_until(lambda: watcher.changes == written, "change")
            assert rig.now - killed_s < 4.0
            leader.start()
            rig.wait_equal()
        assert (watcher.catch_up().changes, watcher.resets) == (written, [])


@pytest.mark.long
def test_a_position_is_gone_only_if_no_replica_has_it() -> None:
    with WatchRig(log_bytes=LOG_BYTES) as rig:
        token, written = rig.token(), rig.trim_logs()
        *others, last = [rig.leader(), *rig.followers()]
        for process in others:
            rig.reboot(process)
            assert rig.finish(ask(rig, process, poll(token)), 2.0)[0] == GONE
        watcher = rig.watch(after=token).catch_up()
        assert (watcher.changes, watcher.resets) == (written, [])
        rig.reboot(last)
        watcher = rig.watch(after=token).catch_up()
        assert (watcher.resets, watcher.pairs) == ([GONE_REASON], rig.stored())


@pytest.mark.long
def test_a_snapshot_install_ends_a_waiting_poll_and_its_position_is_gone() -> None:
    """etcd #8411: the changes that a snapshot skips must not be skipped for a watcher."""
    with WatchRig(log_bytes=LOG_BYTES) as rig:
        follower, token = rig.followers()[0], rig.token()
        waiting = ask(rig, follower, poll(token, wait_ms=5000))
        rig.sleep(0.5)
        rig.cut([follower.host], [rig.leader().host])
        rig.trim_logs()
        for transport in rig.network.connections():
            if {transport.interface.host, transport.out.receiver.interface.host} == {follower.host, rig.leader().host}:
                rig.network.reset(transport)
        rig.heal()
        with pytest.raises(NotLeader):
            rig.finish(waiting, 2.0)
        assert rig.snapshots_installed(follower) == 1
        assert rig.finish(ask(rig, follower, poll(token)), 1.0)[0] == GONE


@pytest.mark.long
def test_a_lagging_replica_waits_for_the_position() -> None:
    """etcd #20221: it neither resets nor sends changes from before the position."""
    with WatchRig() as rig:
        follower = rig.followers()[0]
        rig.cut([follower.host], [rig.leader().host])
        rig.put(KEY, b"before")
        waiting = ask(rig, follower, poll(rig.token(), wait_ms=5000))
        rig.put(KEY, b"after")
        rig.sleep(0.1)
        assert not waiting.done
        rig.heal()
        assert [change[5] for change in rig.finish(waiting, 5.0)[4]] == [b"after"]


@pytest.mark.long
@pytest.mark.parametrize("side", ["leader", "follower", "nobody"])
def test_a_partitioned_watcher_gets_no_progress_and_then_an_error(side: str) -> None:
    """etcd #8980 and TiKV #14099."""
    with WatchRig() as rig:
        watcher = rig.watch(timeout_s=10.0, reads="follower" if side == "follower" else "leader").catch_up()
        beside = {"leader": [rig.leader().host], "follower": [rig.followers()[0].host], "nobody": []}[side]
        rig.cut([watcher.clerk.host, *beside], [each.host for each in rig.cluster.daemons if each.host not in beside])
        cut_s, cut_clock_s = rig.now, watcher.clock_s()
        written = [rig.put(KEY, b"unseen")]
        with pytest.raises(Unavailable, match="no progress within 10 s: no replica of group 1 confirmed"):
            rig.finish(watcher.task, 60.0)
        assert watcher.as_of < cut_clock_s and not watcher.changes
        assert 10.0 - 0.1 <= rig.now - cut_s < 14.0
        rig.heal()
        assert rig.watch(after=watcher.watch.token).catch_up().changes == written


@pytest.mark.long
@pytest.mark.parametrize("is_open", [True, False])
def test_a_watcher_that_cannot_reach_the_leader_uses_a_follower(is_open: bool) -> None:
    with WatchRig() as rig:
        leader, watcher = rig.leader(), rig.watch(timeout_s=10.0) if is_open else None
        rig.cut([leader.host], [f"k{len(rig.clerks) - is_open}"])
        watcher = watcher or rig.watch(timeout_s=10.0)
        written = [rig.put(KEY, b"1")]
        watcher.catch_up()
        written.append(rig.put(KEY, b"2"))
        rig.sleep(0.3)
        assert (watcher.changes, watcher.resets) == (written, [])
        assert rig.leader() is leader and len(watches_of(leader)) == 0


@pytest.mark.long
def test_progress_waits_only_for_prepared_transactions_on_watched_keys() -> None:
    """CockroachDB PR #119270. The commit may already be acknowledged."""
    with WatchRig() as rig:
        blocked, beside, impatient = (
            rig.watch(KEY, timeout_s=8.0),
            rig.watch(key=KEYS[1]),
            rig.watch(KEY, timeout_s=2.0),
        )
        raw, txid = Raw(rig.admin, rig.leader()), make_txid(rig.admin.kv._cluster.router.cluster_time_ms, bytes(8))

        def send(*command: Any) -> None:
            assert rig.admin.do(raw.request(Verb.TXN, [1, msgpack.packb(command)]))[0] == 0

        send(TXN_PREPARE, txid, 7, 1, [[0, [], [[KEY, b"committed"]]]])
        prepared_s = blocked.clock_s()
        late = rig.admin.kv.watch(key=KEY, initial=True)
        entering = rig.admin.spawn(late.__aenter__())
        with pytest.raises(Unavailable, match="a transaction on a watched key is in doubt in group 1"):
            rig.finish(impatient.task, 5.0)
        beside.catch_up()
        assert blocked.as_of <= prepared_s and not entering.done
        send(TXN_DECIDE, txid, True, [0])
        assert blocked.catch_up().values == [b"committed"]
        rig.finish(entering, 1.0)
        assert [change.value for change in rig.admin.do(anext(late))] == [b"committed"]


@pytest.mark.long
def test_nothing_is_published_while_the_engine_is_stalled() -> None:
    with WatchRig() as rig:
        leader, token, watcher = rig.leader(), rig.token(), rig.watch(timeout_s=10.0)
        leader.engine_stalls = True
        writing = rig.admin.spawn(rig.admin.kv.put(KEY, b"stalled"))
        rig.sleep(0.2)
        with pytest.raises(Busy, match="stalled"):
            rig.finish(ask(rig, leader, poll(token)), 1.0)
        assert not writing.done and not watcher.changes
        leader.engine_stalls = False
        rig.sleep(0.05)
        assert (watcher.values, watcher.resets) == ([b"stalled"], [])


@pytest.mark.long
def test_the_number_of_watchers_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "WATCH_POLLS_MAX", 2)
    with WatchRig() as rig:
        leader, token = rig.leader(), rig.token()
        rig.sleep(2.0)  # until the last poll of the closed watch has ended
        for _ in range(2):
            ask(rig, leader, poll(token, wait_ms=5000))
        rig.sleep(0.01)
        resumed = rig.watch(timeout_s=1.0, after=token)
        with pytest.raises(Busy, match="the limit of 2 watchers"):
            rig.watch(timeout_s=1.0)
        with pytest.raises(Busy, match="the limit of 2 watchers"):
            rig.finish(resumed.task, 3.0)
        rig.admin.process.kill()
        rig.sleep(2 * requests.TICK_S)
        assert len(watches_of(leader)) == 0, "the polls of a closed connection are dropped"


@pytest.mark.long
def test_a_pause_of_the_client_is_not_a_stall() -> None:
    with WatchRig() as rig:
        watcher = rig.watch(timeout_s=2.0).catch_up()
        watcher.clerk.process.pause()
        written = [rig.put(KEY, b"meanwhile")]
        rig.sleep(6.0)
        watcher.clerk.process.resume()
        assert (watcher.catch_up().changes, watcher.resets) == (written, [])


@pytest.mark.long
def test_bad_requests_are_refused_and_the_daemon_keeps_serving() -> None:
    with WatchRig() as rig:
        leader, token = rig.leader(), rig.token()
        for body in ([], [0], [True, 0, b"", 0], [1, 0, b""], [1, 0, b"", -1], [1, 0, "", 0], poll(token)[:-1]):
            with pytest.raises(BadRequest, match=r"malformed Watch|unknown request type or operation"):
                rig.finish(ask(rig, leader, body), 1.0)
        with pytest.raises(RaftKVError, match="shard"):
            rig.finish(ask(rig, leader, [WatchOp.START, 0, b"", 10]), 1.0)
        with pytest.raises(NotLeader):
            rig.finish(ask(rig, rig.followers()[0], poll(token, flags=0)), 1.0)
        unknown = [WatchOp.POLL, 0, b"", 0, 0, 0, 0, b"\0\0\1", [[99, 0]], [[98, 1]], [[97, None]]]
        assert rig.finish(ask(rig, leader, unknown), 1.0)[0] == GONE
        assert rig.finish(ask(rig, leader, poll(token)), 1.0)[0] == CONFIRMED


def lose_history(process) -> None:
    """Have a replica answer every poll as if it no longer had the changes."""
    handlers = process.daemon._service._dispatcher._handlers
    handlers[WatchPoll] = lambda client, request_id, poll: client.reply(request_id, [GONE, "evicted"])


@pytest.mark.long
def test_a_watch_that_skips_the_leader_and_is_not_confirmed_polls_once_per_tick() -> None:
    with WatchRig() as rig:
        leader, watcher = rig.leader(), rig.watch(KEY)
        lose_history(leader)
        watcher.catch_up()
        txid = make_txid(rig.admin.kv._cluster.router.cluster_time_ms, bytes(8))
        prepare = msgpack.packb([TXN_PREPARE, txid, 7, 1, [[0, [], [[KEY, b"in doubt"]]]]])
        rig.admin.do(Raw(rig.admin, leader).request(Verb.TXN, [1, prepare]))
        channel = watcher.kv._cluster.pool.ready(watcher.clerk.address_of(leader))
        before = channel.replies_received
        rig.sleep(8 * requests.TICK_S)
        assert 4 <= channel.replies_received - before <= 9


@pytest.mark.long
def test_a_watch_that_skips_the_leader_does_not_wait_for_a_dead_replica_each_time() -> None:
    with WatchRig() as rig:
        watcher = rig.watch(KEY, timeout_s=10.0)
        lose_history(rig.leader())
        rig.followers()[0].kill()
        rig.sleep(5.0)
        written = []
        for value in (b"1", b"2"):
            written.append(rig.put(KEY, value))
            rig.sleep(0.3)
            assert watcher.changes == written


@pytest.mark.long
def test_a_change_wakes_exactly_the_matching_polls_among_many_lengths() -> None:
    with WatchRig() as rig:
        leader, token = rig.leader(), rig.token()
        filters = [(flags, b"a" * length) for flags in (0, EXACT) for length in range(6)]
        tasks = [ask(rig, leader, poll(token, flags=flags, prefix=prefix, wait_ms=5000)) for flags, prefix in filters]
        rig.sleep(0.05)
        assert len(watches_of(leader).polls.parked._lengths) == 6
        rig.put(b"aa", b"v")
        rig.sleep(0.05)
        woken = [each for each, task in zip(filters, tasks, strict=True) if task.done]
        assert woken == [(0, b""), (0, b"a"), (0, b"aa"), (EXACT, b"aa")]
        assert sorted(watches_of(leader).polls.parked._lengths) == [3, 4, 5]


@pytest.mark.long
def test_the_memory_of_parked_polls_is_bounded() -> None:
    with WatchRig() as rig:
        leader, token = rig.leader(), rig.token()
        heavy = [*poll(token, wait_ms=500)[:-1], [[99, bytes(1000)]]]
        watches_of(leader).polls.parked.size_bytes = taken = polls.PARKED_BYTES_MAX - 2000
        tasks = []
        for body in (heavy, heavy, poll(token, wait_ms=500)):
            tasks.append(ask(rig, leader, body))
            rig.sleep(0.05)
        assert [type(task.error) if task.done else None for task in tasks] == [None, Busy, None]
        rig.sleep(1.0)
        assert watches_of(leader).polls.parked.size_bytes == taken
