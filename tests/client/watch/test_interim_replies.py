"""A busy watcher's poll is answered several times: the credit, retries, sharing, progress, and older peers."""

from __future__ import annotations

from itertools import pairwise

import pytest

from raftkv.client.watch.cursors import decode_token
from raftkv.client.watch.events import Change, Changes, Progress
from raftkv.client.watch.polls import WAIT_S_MAX
from raftkv.client.watch.sharing import BUSY_REPLIES_MIN
from raftkv.daemons.shardkv.watches import polls
from raftkv.protocol.limits import WATCH_INTERIM_CHANGES_MAX
from raftkv.protocol.messages import Verb
from raftkv.protocol.replies.watches import STREAMS
from tests.acceptance.rigs import Raw
from tests.client.watch.rig import KEYS, Watcher, WatchRig, watches_of
from tests.wire import WatchOp

KEY = KEYS[0]


def write(rig: WatchRig, count: int, value: bytes = b"v", pause_s: float = 0.01) -> list[Change]:
    written = []
    for _ in range(count):
        written.append(rig.put(KEY, value))
        rig.sleep(pause_s)
    return written


def busy_watcher(rig: WatchRig) -> tuple[Watcher, list[Change]]:
    """Return a watcher whose poll accepts interim replies, and the changes that it has got."""
    watcher = rig.watch(key=KEY, timeout_s=10.0)
    return watcher, write(rig, BUSY_REPLIES_MIN)


def polls_ended(rig: WatchRig, watcher: Watcher) -> int:
    return watcher.kv._cluster.pool.ready(watcher.clerk.address_of(rig.leader())).replies_received


@pytest.mark.long
@pytest.mark.parametrize(
    ("value_bytes", "replies"),
    [(1, WATCH_INTERIM_CHANGES_MAX), (7 * polls.CREDIT_BYTES, WATCH_INTERIM_CHANGES_MAX // 8)],
)
def test_a_poll_gets_interim_replies_until_its_credit_is_used(value_bytes: int, replies: int) -> None:
    with WatchRig() as rig:
        watcher, written = busy_watcher(rig)
        before = polls_ended(rig, watcher)
        written += write(rig, replies, bytes(value_bytes))
        assert (watcher.changes, polls_ended(rig, watcher)) == (written, before)
        written += write(rig, 1)
        assert (watcher.changes, polls_ended(rig, watcher)) == (written, before + 1)


@pytest.mark.long
def test_a_watch_that_closes_after_one_change_is_sent_one_more_at_most() -> None:
    with WatchRig() as rig:
        watcher, server = rig.watch(key=KEY), watches_of(rig.leader())
        write(rig, 1)
        watcher.close()
        write(rig, 5)
        assert (server.polls.changes_sent, len(server)) == (2, 0)


@pytest.mark.long
def test_a_closed_watch_ignores_the_rest_of_its_poll() -> None:
    with WatchRig() as rig:
        watcher, written = busy_watcher(rig)
        token, later = watcher.close(), write(rig, 3)
        assert (watcher.changes, list(watcher.watch._events)) == (written, [])
        assert rig.watch(key=KEY, after=token).catch_up().changes == later


@pytest.mark.long
def test_a_retry_continues_after_the_last_interim_reply() -> None:
    with WatchRig() as rig:
        watcher, written = busy_watcher(rig)
        written += write(rig, 3)
        for transport in rig.network.connections():
            if transport.interface.host == watcher.clerk.host:
                rig.network.reset(transport)
        written += write(rig, 3)
        assert (watcher.catch_up().changes, watcher.resets) == (written, [])


@pytest.mark.long
def test_a_shard_move_ends_the_poll_and_the_watch_follows() -> None:
    with WatchRig(2) as rig:
        watcher, written = busy_watcher(rig)
        written += write(rig, 3)
        rig.move(written[0].shard, 3 - rig.owner(written[0].shard).gid)
        written += write(rig, 3)
        assert (watcher.catch_up().changes, watcher.resets) == (written, [])


@pytest.mark.long
def test_a_watch_joins_a_poll_between_its_interim_replies() -> None:
    with WatchRig() as rig:
        (first, _), server = busy_watcher(rig), watches_of(rig.leader())
        token, written = first.watch.token, write(rig, 2)
        second = first.clerk.do(first.kv.watch(key=KEY, after=token).__aenter__())
        rig.sleep(0.05)
        written += write(rig, 2)
        assert (len(server), len(server.polls.parked.by_key[KEY])) == (1, 1)
        first.close()
        written += write(rig, 2)
        assert [change for event in second._events if isinstance(event, Changes) for change in event] == written


@pytest.mark.long
def test_a_busy_watcher_gets_progress_regularly() -> None:
    with WatchRig() as rig:
        watcher, written = busy_watcher(rig)
        written += write(rig, 100, pause_s=0.1)
        times_s = [event.as_of for event in watcher.events if isinstance(event, Progress)]
        assert watcher.changes == written and len(times_s) >= 4
        assert max(later - earlier for earlier, later in pairwise(times_s)) < 1.2 * WAIT_S_MAX


@pytest.mark.long
def test_a_server_that_ignores_the_flag_answers_each_poll_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(polls, "STREAMS", 0)
    with WatchRig() as rig:
        watcher, written = busy_watcher(rig)
        before = polls_ended(rig, watcher)
        written += write(rig, 3)
        assert (watcher.changes, polls_ended(rig, watcher)) == (written, before + 3)


@pytest.mark.long
def test_a_watcher_that_is_behind_gets_one_reply() -> None:
    with WatchRig() as rig:
        _, cursors = decode_token(rig.token())
        written = write(rig, polls.BEHIND_CHANGES_MIN)
        body = [WatchOp.POLL, STREAMS, b"", 2000, 0, *cursors[1].to_wire(), []]
        _, _, _, _, changes, *_ = rig.admin.do(Raw(rig.admin, rig.leader()).request(Verb.WATCH, body))
        assert len(changes) == len(written)


@pytest.mark.long
def test_a_relayed_poll_is_answered_once() -> None:
    with WatchRig() as rig:
        _, cursors = decode_token(rig.token())
        written = rig.put(KEY, b"v")
        body = [Verb.WATCH, WatchOp.POLL, STREAMS, b"", 2000, 0, *cursors[1].to_wire(), []]
        _, _, _, _, changes, *_ = rig.admin.do(Raw(rig.admin, rig.followers()[0]).request(Verb.RELAY, body))
        assert [revision for _, _, revision, *_ in changes] == [written.revision]
