"""Blocking pops, receipts, orphaned pages and WATCH on a real cluster."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack

import hiredis
import pytest

from raftkv.daemons.shardkv.reaper import ROUND_GAP_S
from raftkv.machines.rows import DATA_PREFIX, KIND_OWNER, KIND_PAGE
from tests.system.cluster import Cluster, Process, running
from tests.system.engines import rows_of
from tests.system.resp import Resp, packed
from tests.waiting import wait_until


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    folder = tmp_path_factory.mktemp("collections")
    with running(Cluster(folder, groups=2, replicas=1, controllers=1, coordinators=1, redis="plain")) as started:
        yield started


def node(cluster: Cluster, gid: int) -> Process:
    return cluster.groups[gid][0]


def connect(cluster: Cluster, gid: int) -> Resp:
    return Resp(node(cluster, gid).redis_port)


def block(resp: Resp, waiter: Resp, key: bytes) -> None:
    """Return once the waiter is queued: its first attempt is older than writes that have ended since."""
    client_id = waiter.ask("CLIENT", "ID")
    waiter.send(packed("BLPOP", key, 0))
    wait_until(lambda: b"cmd=blpop" in resp.ask("CLIENT", "LIST", "ID", client_id))
    for _ in range(5):
        assert resp.ask("LPOP", key) is None


@pytest.mark.parametrize("gid", [1, 2])
def test_waiters_are_served_in_order_and_one_that_has_left_takes_nothing(cluster: Cluster, gid: int) -> None:
    key = cluster.key_of(1, "fifo")
    with ExitStack() as stack:
        resp, *waiters = [stack.enter_context(connect(cluster, gid)) for _ in range(5)]
        for waiter in waiters:
            block(resp, waiter, key)
        waiters.pop(1).close()
        wait_until(lambda: resp.ask("CLIENT", "LIST").count(b"cmd=blpop") == 3)
        assert resp.ask("RPUSH", key, "a") == 1
        assert waiters[0].reply() == [key, b"a"]
        assert resp.ask("RPUSH", key, "b", "c", "d") == 3
        assert [waiter.reply() for waiter in waiters[1:]] == [[key, b"b"], [key, b"c"]]
        assert resp.ask("LPOP", key, 5) == [b"d"]


def test_a_blocking_xread_gets_through_a_backlog_that_exceeds_one_reply(cluster: Cluster) -> None:
    key = cluster.key_of(1, "backlog")
    with connect(cluster, 1) as leader, connect(cluster, 2) as other:
        added = [leader.ask("XADD", key, "*", "f", b"x" * 1_000_000) for _ in range(9)]
        for resp, options in ((leader, []), (other, ["COUNT", 9])):
            seen: list[bytes] = []
            while len(seen) < len(added):
                reply = resp.ask("XREAD", *options, "BLOCK", 0, "STREAMS", key, seen[-1] if seen else 0)
                seen += [entry_id for entry_id, _ in reply[0][1]]
            assert seen == added
        assert leader.ask("DEL", key) == 1


def test_watch_survives_unrelated_deletes(cluster: Cluster) -> None:
    with connect(cluster, 1) as resp, connect(cluster, 2) as other:
        for key, is_touched in ((cluster.key_of(gid, "w"), gid == 2) for gid in (1, 2)):
            assert resp.ask("WATCH", key) == b"OK"
            keys = [b"{%s}%d" % (key, number) for number in range(5_000)] + [key] * is_touched
            for some in (keys[at : at + 250] for at in range(0, len(keys), 250)):  # each far within the deadline
                assert other.ask("MSET", *[word for each in some for word in (each, "v")]) == b"OK"
                assert other.ask("DEL", *some) == len(some)
            assert [resp.ask("MULTI"), resp.ask("ZADD", key, 1, "job")] == [b"OK", b"QUEUED"]
            assert resp.ask("EXEC") == (None if is_touched else [1])


def test_the_old_pages_of_a_collection_that_was_renamed_are_reaped(cluster: Cluster) -> None:
    source, target, elements = cluster.key_of(2, "from"), cluster.key_of(1, "to"), [b"%3000d" % n for n in range(300)]
    with connect(cluster, 1) as resp:
        assert resp.ask("RPUSH", source, *elements) == len(elements)
        assert resp.ask("RENAME", source, target) == b"OK"
        assert resp.ask("LRANGE", target, 0, -1) == elements

    def is_reaped() -> bool:
        time.sleep(ROUND_GAP_S + 0.5)
        node(cluster, 2).terminate()
        _, rows = rows_of(node(cluster, 2).data_dir)
        node(cluster, 2).start()
        cluster.wait_serving()
        return not any(key.startswith(DATA_PREFIX) and key[15:16] in (KIND_PAGE, KIND_OWNER) for key in rows)

    wait_until(is_reaped)


def test_the_element_of_a_killed_gateway_is_requeued_and_logged(cluster: Cluster) -> None:
    key, elements = cluster.key_of(1, "jobs"), [b"%1000000d" % number for number in range(16)]
    with connect(cluster, 1) as resp, connect(cluster, 2) as stalled, connect(cluster, 2) as observer:
        for element in elements:
            resp.ask("RPUSH", key, element)
        client_id = stalled.ask("CLIENT", "ID")
        stalled.send(packed("BLPOP", key, 0) * len(elements))  # more than the kernel buffers

        def has_unsent_reply() -> bool:
            time.sleep(0.1)
            return b" omem=0 " not in observer.ask("CLIENT", "LIST", "ID", client_id)

        wait_until(lambda: has_unsent_reply() and has_unsent_reply())
        node(cluster, 2).kill()
        received = hiredis.Reader()
        received.feed(stalled.rest())
        seen = {int(element) for _, element in iter(received.gets, False)}

        wait_until(lambda: "their delivery was not confirmed" in node(cluster, 1).log())
        while len(seen) < len(elements):
            seen.add(int(wait_until(lambda: resp.ask("LPOP", key))))
        assert seen == set(range(len(elements)))
    node(cluster, 2).start()
