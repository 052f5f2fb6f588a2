"""What programs for Redis rely on beyond single commands: scripts, databases, messages and an operator's commands."""

from __future__ import annotations

import hashlib
import os
import select
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest
import redis

from raftkv.redis.execution.scanning import KEYS_MAX
from tests.system.cluster import Cluster, Process, running
from tests.system.resp import TOO_LATE, Resp, packed
from tests.waiting import HANG_S, attempts, wait_until

pytestmark = pytest.mark.long

Connect = Callable[[int], Resp]
INCR = "return redis.call('incr', KEYS[1])"
ENDLESS = "redis.call('set', KEYS[1], 'spoilt') while true do pcall(function() while true do end end) end"


def two_nodes(folder: Path) -> Cluster:
    return Cluster(folder, groups=2, replicas=1, controllers=1, coordinators=1, redis="plain")


@pytest.fixture
def at(shared_cluster: Cluster) -> Iterator[Connect]:
    """Connects to the leader of a group. The store is empty, and each leader has a worker."""
    ports = {gid: shared_cluster.leader(gid).redis_port for gid in shared_cluster.groups}
    with ExitStack() as stack:

        def connect(gid: int) -> Resp:
            return stack.enter_context(Resp(ports[gid]))

        wait_until(lambda: connect(1).ask("flushall") == b"OK")
        for gid in ports:
            connect(gid).wait_for_worker()
        yield connect


def ask(resp: Resp, lines: str) -> list[Any]:
    resp.send(b"".join(packed(*line.split()) for line in lines.split("; ")))
    return [resp.reply() for _ in lines.split("; ")]


def is_silent(resp: Resp, for_s: float = 0.0) -> bool:
    return not select.select([resp.socket], [], [], for_s)[0]


def workers_of(node: Process) -> list[int]:
    return [int(pid) for pid in Path(f"/proc/{node.pid}/task/{node.pid}/children").read_text().split()]


# ---- scripts


@pytest.mark.parametrize(
    "script",
    [
        ENDLESS,
        "redis.call('set', KEYS[1], 'spoilt') local s = 'x' while true do s = s .. s end",
        "for i = 1, 20 do redis.call('mset', KEYS[1], 'spoilt', i, string.rep('0123456789', 1e5)) end",
    ],
    ids=["time", "memory", "writes"],
)
def test_a_script_past_a_limit_writes_nothing_and_holds_nobody_up(at: Connect, script: str) -> None:
    greedy, other = at(1), at(1)
    greedy.send(packed("eval", script, 1, "n"))
    assert other.ask("incr", "n") == 1
    assert script != ENDLESS or is_silent(greedy)
    assert "Script killed, and nothing was written" in str(greedy.reply())
    wait_until(lambda: greedy.ask("eval", "return redis.call('mget', 'n', 1)", 0) == [b"1", None])


def test_script_kill_at_another_node_spares_those_that_wait_for_the_same_key(at: Connect) -> None:
    endless, waiting, killer = at(1), at(1), at(2)
    assert str(killer.ask("script", "kill")).startswith("NOTBUSY")
    endless.send(packed("eval", ENDLESS, 1, "n"))
    assert is_silent(endless, 0.1)
    waiting.send(packed("eval", INCR, 1, "n"))
    wait_until(lambda: killer.ask("script", "kill") == b"OK")
    assert "SCRIPT KILL" in str(endless.reply())
    assert waiting.reply() == 1


def test_a_worker_that_has_died_is_replaced(at: Connect, shared_cluster: Cluster) -> None:
    pids = workers_of(shared_cluster.leader(1))
    assert pids
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    wait_until(lambda: at(1).ask("eval", INCR, 1, "n") == 1)


def test_scripts_and_execs_that_conflict_write_and_publish_once(at: Connect) -> None:
    script = "redis.call('incr', 'undeclared') redis.call('publish', 'once', 'x') " + INCR
    listener = at(2)
    listener.ask("subscribe", "once")

    def count(resp: Resp, number: int) -> list[Any]:
        if number < 2:
            return [ask(resp, "multi; incr n; incr undeclared; publish once x; exec")[-1][0] for _ in range(5)]
        return [resp.ask("eval", script, 1, "n") for _ in range(5)]

    with ThreadPoolExecutor(16) as pool:
        counted = pool.map(count, [at(1 + number % 2) for number in range(16)], range(16))
        assert {number for numbers in counted for number in numbers} == set(range(1, 81))
    assert at(1).ask("mget", "n", "undeclared") == [b"80", b"80"]
    assert [listener.reply()[2] for _ in range(80)] == [b"x"] * 80
    assert listener.ask("ping") == [b"pong", b""]


def test_a_pipeline_of_scripts_keeps_its_order_around_those_that_fail(at: Connect, shared_cluster: Cluster) -> None:
    """The failure costs a new worker. If a slow machine starts it too late, the scripts time out and are resent."""
    resp = at(1)
    some = packed("eval", INCR, 1, "n") * 100
    greedy = packed("eval", "redis.call('set', 'n', 0) error('not enough memory', 0)", 0)  # as Lua itself says it
    for _ in range(5):
        resp.ask("del", "n")
        entries = sum(shared_cluster.leader(gid).status()["last_index"] for gid in (1, 2))
        resp.send(some + greedy + some + packed("eval", INCR, 5) + some)
        answers = [resp.reply() for _ in range(302)]
        if not any("LOADING" in str(answer) for answer in answers):
            break
    errors = {str(answer) for answer in answers if not isinstance(answer, int)}
    assert len(errors) == 2, errors
    replies = [answer if isinstance(answer, int) else None for answer in answers]
    assert replies == [*range(1, 101), None, *range(101, 201), None, *range(201, 301)]
    assert sum(shared_cluster.leader(gid).status()["last_index"] for gid in (1, 2)) < entries + 100


def test_scripts_on_a_hot_key_that_they_do_not_declare_all_get_their_turn(at: Connect) -> None:
    """On a slow machine some reach the daemon's deadline first. Nothing was done then, and their clients retry."""
    waiting, counts = [at(1) for _ in range(64)], []
    while waiting:
        for _ in attempts("every waiting script"):
            for resp in waiting:
                resp.send(packed("eval", "return redis.call('incr', 'hot')", 0))
            replies = {resp: resp.reply() for resp in waiting}
            if done := {resp: reply for resp, reply in replies.items() if not TOO_LATE.match(str(reply))}:
                break
        waiting = [resp for resp in waiting if resp not in done]
        counts += done.values()
    assert set(counts) == set(range(1, 65))


@pytest.mark.release
def test_while_a_group_is_away_its_scripts_fail_as_with_a_redis_that_is_and_others_run(tmp_path: Path) -> None:
    with running(two_nodes(tmp_path)) as cluster, ExitStack() as stack:
        near, far = (cluster.key_of(gid, "k") for gid in (1, 2))
        healthy, writer, *readers = (stack.enter_context(Resp(cluster.groups[1][0].redis_port)) for _ in range(10))
        wait_until(lambda: healthy.ask("eval", INCR, 1, far) == 1)
        cluster.groups[2][0].signal(signal.SIGSTOP)
        writer.send(packed("eval", "return redis.call('set', ARGV[1], 1)", 0, far))
        for resp in readers:
            resp.send(packed("eval", "return redis.call('get', ARGV[1])", 0, far))
        assert healthy.ask("eval", INCR, 1, near) == 1
        assert all(map(is_silent, readers))
        assert all(str(resp.reply()).startswith("LOADING nothing was applied") for resp in readers)
        assert writer.rest() == b""
        assert cluster.groups[2][0].address in str(healthy.ask("script", "kill"))
        assert "some shards may have been emptied" in str(healthy.ask("flushdb"))


def test_an_exec_that_would_fill_the_memory_does_so_in_a_worker(at: Connect) -> None:
    many = "; ".join(f"setrange s{number} 1048575 x" for number in range(50))
    assert "Script killed, and nothing was written" in str(ask(at(1), f"multi; {many}; exec")[-1])


@pytest.mark.release
def test_a_worker_that_gets_no_processor_is_not_taken_for_a_group_without_leader(
    at: Connect, shared_cluster: Cluster
) -> None:
    keys = [shared_cluster.key_of(gid, "k") for gid in (1, 2)]
    pids = workers_of(shared_cluster.leader(1))
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        assert "past its client's deadline" in str(at(1).ask_once("eval", INCR, 2, *keys))
    finally:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)
    assert at(1).ask("eval", INCR, 2, *keys) == 1, "the script that timed out had no effect"


def test_a_script_reads_the_keys_that_it_has_listed(at: Connect) -> None:
    resp = at(1)
    ask(resp, "select 2; mset " + " ".join(f"k{number} {number}" for number in range(100)))
    script = (
        "local n = 0 for _, key in ipairs(redis.call('keys', '*')) do n = n + redis.call('getdel', key) end return n"
    )
    assert (resp.ask("eval", script, 0), resp.ask("dbsize")) == (4950, 0)


def test_a_declared_key_that_is_not_read_is_no_condition(at: Connect, shared_cluster: Cluster) -> None:
    with shared_cluster.client() as native, native.transaction() as txn:
        txn.lock(b"unread")
        assert at(1).ask("eval", INCR, 2, "n", "unread") == 1


def test_a_loaded_script_is_known_everywhere_and_outlasts_those_of_eval(at: Connect) -> None:
    one, other = at(1), at(2)
    sha = one.ask("script", "load", INCR)
    other.ask("eval", "return 1", 0)
    promised = hashlib.sha1(b"return 1").hexdigest()
    assert other.ask("script", "exists", promised, "0" * 40) == [1, 0]
    for number in range(10):
        assert other.ask("eval", f"return {number} --" + "x" * 1_000_000, 0) == number
    assert other.ask("evalsha", sha.upper(), 1, "n") == other.ask("evalsha", promised, 0) == 1
    assert one.ask("script", "flush") == b"OK"
    assert str(other.ask("evalsha", sha, 1, "n")).startswith("NOSCRIPT")
    for words in (["multi"], ["script", "load", INCR], ["evalsha", sha, 1, "n"]):
        other.ask(*words)
    assert other.ask("exec") == [sha, 2]


@pytest.mark.parametrize("meanwhile", ["set w 1", "set w 1; del w"])
def test_a_watch_guards_a_script(at: Connect, meanwhile: str) -> None:
    resp = at(1)
    ask(resp, "watch w; multi")
    resp.ask("eval", INCR, 1, "n")
    for line in meanwhile.split("; "):
        ask(at(2), line)
    assert ask(resp, "exec; get n") == [None, None]


def test_a_lock_of_redis_py(at: Connect, shared_cluster: Cluster) -> None:
    with redis.Redis(port=shared_cluster.leader(1).redis_port, db=3) as client:
        with client.lock("lock", timeout=1000) as lock:
            assert not client.lock("lock").acquire(blocking=False)
            assert lock.extend(1000)
            assert ask(at(2), "select 3; ttl lock")[1] > 1000
        assert not lock.locked()


@pytest.mark.parametrize("line", ["setrange k 536870911 x", "setbit k 4294967295 1", "setrange k 99999 x; lcs k k"])
def test_what_would_be_too_large_is_refused(at: Connect, line: str) -> None:
    assert str(ask(at(1), line)[-1]).startswith(("ERR string exceeds", "ERR the strings are too long"))


MIB = 1024 * 1024
PAST_A_LIMIT: dict[str, Callable[[], list[Any]]] = {
    "the script is longer than": lambda: ["eval", "-" * (MIB + 1), 0],
    "the message is longer than": lambda: ["publish", "c", "x" * (8 * MIB + 1)],
    "the channel name is longer than": lambda: ["subscribe", "fine", "x" * 8_193],
    "at most 1000 patterns": lambda: ["psubscribe", *range(1_001)],
    "too many channels for one PUBSUB": lambda: ["pubsub", "numsub", *["x" * 8_000] * 1_100],
}


@pytest.mark.parametrize("text", PAST_A_LIMIT)
def test_a_request_past_a_limit_is_refused_whole_and_the_connection_goes_on(at: Connect, text: str) -> None:
    resp = at(1)
    assert text in str(resp.ask(*PAST_A_LIMIT[text]()))
    assert resp.ask("ping") == b"PONG"  # a subscriber would get an array


def test_too_many_channels_are_not_listed(at: Connect) -> None:
    listener = at(1)
    for number in range(1_100):
        listener.ask("subscribe", f"{number:04}".ljust(8_000, "x"))
    assert "use a narrower pattern" in str(at(1).ask("pubsub", "channels"))
    assert len(at(1).ask("pubsub", "channels", "000*")) == 10


# ---- databases


@pytest.mark.parametrize("in_script", [False, True])
def test_a_scan_continues_at_any_daemon(at: Connect, in_script: bool) -> None:
    daemons, names = [at(1), at(2)], sorted(b"key%d" % number for number in range(40))
    assert daemons[0].ask("mset", *(each for name in names for each in (name, 1))) == b"OK"
    scan = ["eval", "return redis.call('scan', unpack(ARGV))", 0] if in_script else ["scan"]
    cursor, found = daemons[0].ask(*scan, 0, "count", 3)
    while cursor != b"0":
        daemons.reverse()
        cursor, keys = daemons[0].ask(*scan, cursor, "count", 3)
        found += keys
    assert sorted(found) == names


def test_dbsize_counts_more_keys_than_keys_examines(at: Connect) -> None:
    resp = at(1)
    assert ask(resp, "select 1; set other 1; select 0") == [b"OK"] * 3
    assert resp.ask("set", b"\xff\xff", "behind the other databases") == b"OK"
    for start in range(0, KEYS_MAX, 2_000):
        resp.send(b"".join(packed("set", f"{{t}}{number}", "") for number in range(start, start + 2_000)))
        assert {resp.reply() for _ in range(2_000)} == {b"OK"}
    assert "keys to examine" in str(resp.ask("keys", "*"))
    assert ask(resp, "dbsize; select 1; dbsize; flushall") == [KEYS_MAX + 1, b"OK", 1, b"OK"]


def test_databases_are_apart_and_their_prefix_shows_only_natively(at: Connect, shared_cluster: Cluster) -> None:
    resp = at(1)
    ask(resp, "set zero 0; select 1; set one 1 ex 1000; select 10; set ten 10; select 1")
    assert ask(resp, "keys *; scan 0; randomkey; dbsize") == [[b"one"], [b"0", [b"one"]], b"one", 1]
    assert ask(at(2), "keys *; randomkey") == [[b"zero"], b"zero"]
    assert "database 1 uses 11 of those bytes" in str(resp.ask("set", "k" * 8192, 1))
    wait_until(lambda: b"db1:keys=1,expires=1," in resp.ask("info"))
    with shared_cluster.client() as native:
        assert [key for key, _ in native.scan()] == [b"zero", b"\xffredis-db10:ten", b"\xffredis-db1:one"]
        assert ask(resp, "flushdb; select 0; flushdb; randomkey") == [b"OK", b"OK", b"OK", None]
        assert [key for key, _ in native.scan()] == [b"\xffredis-db10:ten"]


def test_a_copy_in_any_shard_lives_as_long(at: Connect) -> None:
    resp = at(1)
    resp.ask("set", "k0", "v", "ex", 1000)
    for number in range(10):
        assert 1000 - HANG_S < ask(resp, f"rename k{number} k{number + 1}; ttl k{number + 1}")[1] <= 1000


def test_flushdb_waits_for_a_key_that_is_locked(at: Connect, shared_cluster: Cluster) -> None:
    resp = at(1)
    assert resp.ask("mset", *(word for number in range(1_500) for word in (f"{{t}}{number}", 1))) == b"OK"
    with shared_cluster.client() as native, native.transaction() as txn:
        txn.lock(b"{t}7")
        resp.send(packed("flushdb"))
        wait_until(lambda: at(2).ask("dbsize") == 1)
        txn.put(b"{t}7", b"2")
    assert (resp.reply(), resp.ask("dbsize")) == (b"OK", 0)


# ---- messages


def test_messages_reach_other_nodes_in_order_and_all_nodes_count(at: Connect) -> None:
    sender, near, far = at(1), at(1), at(2)
    near.ask("psubscribe", "ne*")
    far.ask("subscribe", "news")
    ask(sender, "; ".join(f"publish news {number}" for number in range(2_000)))
    for listener in (near, far):
        assert [int(listener.reply()[-1]) for _ in range(2_000)] == list(range(2_000))
    asked = "publish news x; pubsub numsub news; pubsub numpat; pubsub channels n*"
    wait_until(lambda: ask(sender, asked) == [2, [b"news", 1], 1, [b"news"]])


def test_who_does_not_read_is_closed_and_the_others_go_on(at: Connect) -> None:
    sender, stuck, reading = at(1), at(1), at(1)
    stuck.ask("subscribe", "much")
    reading.ask("subscribe", "much")
    for _ in range(60):
        receivers = sender.ask("publish", "much", b"x" * 1_000_000)
        assert len(reading.reply()[2]) == 1_000_000
    assert receivers == 1
    with suppress(ConnectionResetError):
        stuck.rest()


@pytest.mark.release
def test_subscribers_stay_through_a_restart_but_not_when_a_node_is_lost_or_theirs_leaves(tmp_path: Path) -> None:
    with running(two_nodes(tmp_path)) as cluster:
        (one,), (other,) = cluster.groups.values()
        with Resp(one.redis_port) as listener:
            listener.ask("subscribe", "news")
            for is_restarted in (False, True):
                if is_restarted:
                    assert other.terminate() == 0
                    other.start()
                    other.wait_ready()
                with Resp(other.redis_port) as sender:
                    wait_until(lambda: isinstance(sender.ask("publish", "news", "here"), int))
                assert listener.reply()[2] == b"here"
            other.signal(signal.SIGSTOP)
            assert listener.rest() == b""
            other.signal(signal.SIGCONT)
        with Resp(one.redis_port) as listener, Resp(one.redis_port) as late, cluster.admin() as admin:
            listener.ask("subscribe", "news")
            admin.leave([1])
            assert listener.rest() == b""
            wait_until(lambda: one.status()["config_num"] == admin.query().num)
            assert "not part of the cluster" in str(late.ask("subscribe", "news"))


# ---- CLIENT, CONFIG


def test_a_pause_and_a_kill_reach_all_nodes(at: Connect) -> None:
    operator, writer, impatient = at(1), at(2), at(2)
    wait_until(lambda: operator.ask("client", "pause", 1000 * HANG_S, "write") == b"OK")
    for resp in (writer, impatient):
        resp.send(packed("get", "n") + packed("incr", "n"))
        assert resp.reply() is None
    impatient.close()
    assert is_silent(writer, 0.2)
    wait_until(lambda: b"blocked_clients:1" in at(2).ask("info", "clients"))
    operator.ask("client", "unpause")
    assert (writer.reply(), writer.ask("get", "n")) == (1, b"1")
    number = writer.ask("client", "id")
    assert at(2).ask("client", "list", "id", number).count(b"\n") == 1
    assert operator.ask("client", "list", "id", number) == b""
    assert operator.ask("client", "kill", "id", number) == 1
    assert writer.rest() == b""


def test_only_what_takes_effect_is_answered_with_ok(at: Connect) -> None:
    resp = at(1)
    refused = "config set maxmemory 1; config set notify-keyspace-events ex!; config set maxclients 1 x y; swapdb 0 1"
    assert all(isinstance(reply, Exception) for reply in ask(resp, refused))
    assert at(1).ask("config", "set", "maxmemory", 0, "maxclients", 1) == b"OK"
    assert b"max number of clients" in at(1).rest()
    assert resp.ask("config", "set", "maxclients", 10_000) == b"OK"
