"""Who holds a lock, against the production daemons in the simulator."""

import pytest

from raftkv.cli.kv.locks_listing import LockList, json_object, lines, survey
from raftkv.cli.output.forms import Forms, width_of
from raftkv.client.recipes import holders
from raftkv.daemons.shardkv.named_locks import holders as lock_holders
from raftkv.daemons.shardkv.named_locks import listing
from raftkv.machines.slots import shard_of
from raftkv.protocol.messages import Verb
from raftkv.protocol.replies.locks import HeldLock, Process
from raftkv.protocol.replies.locks import Holder as Described
from raftkv.protocol.requests.inspection import InspectHold
from tests.client.lock_rig import Holder, replicated, rig  # noqa: F401
from tests.daemons.server.access.rig import KEY, SecureRig
from tests.wire import InspectOp

pytestmark = pytest.mark.long

# ruff: noqa: F811

PROCESS = Process("web-1", 41, "report.py", "ann")
HOLDER_ID = "0123456789abcdef" * 2


@pytest.fixture(autouse=True)
def _fixed_process(monkeypatch):
    monkeypatch.setattr("raftkv.client.recipes.lock.this_process", lambda: PROCESS)


def listed(rig, prefix=b"", search_s=1.0):
    return rig.other.do(survey(rig.other.kv, prefix, search_s))


def put(rig, key, value, ttl_s=100):
    rig.other.do(rig.other.kv.put(key, value, ttl_s=ttl_s))


def descriptions(rig):
    return rig.leader_of(rig.name).daemon.role.watches.lock_holders.by_key


def test_locks_and_elections_are_listed_without_values_or_ordinary_keys(rig):
    holder, _, _ = rig.holder(), rig.waiter(), rig.waiter()
    clerk = rig.clerk()
    Holder(clerk, clerk.kv.campaign(b"~boss", "secret")).wait()
    put(rig, b"session", "data")
    put(rig, b"hash", HOLDER_ID, ttl_s=None)
    rig.sleep(20)
    result = listed(rig)
    assert [(each.name, each.is_election, each.waiters, each.holder.process) for each in result.locks] == [
        (rig.name, False, 2, PROCESS),
        (b"~boss", True, 0, PROCESS),
    ]
    assert result.locks[0].holder.age_ms / 1000 == pytest.approx(rig.now - holder.entered_s, abs=0.1)
    assert "secret" not in repr(result)
    assert holder.held._holder_id not in repr(result)
    assert [each.name for each in listed(rig, b"~").locks] == [b"~boss"]


def test_a_waiter_is_counted_between_its_requests(rig):
    rig.holder()
    rig.waiter()
    queues = rig.leader_of(rig.name).daemon.role.watches.lock_queues
    rig.wait_until(lambda: not len(queues), "the end of a wait", 3)
    assert queues.waiting_for(rig.name, queues._tick_s) == 1


@pytest.mark.parametrize("how", ["failover", "migration"])
def test_the_holder_and_its_age_survive(replicated, how):
    rig = replicated
    holder, old = rig.holder(ttl_s=3600), rig.leader_of(rig.name)
    rig.sleep(4.1)
    if how == "failover":
        rig.end(old, "kill")
    else:
        rig.other.do(rig.other.controllers.move(shard_of(rig.name, rig.shards), rig.group_of_key(rig.b).gid))
        rig.sleep(0.5)
    result = listed(rig)
    [lock] = result.locks
    assert (lock.holder.process, result.unanswered) == (PROCESS, [])
    assert lock.holder.age_ms / 1000 == pytest.approx(rig.now - holder.entered_s, abs=0.5)


def test_a_silent_holder_is_marked(rig):
    holder = rig.holder(ttl_s=100)
    rig.sleep(1)
    rig.cut_off(holder.clerk)
    rig.sleep(9.5)
    assert lines(listed(rig))[-1].endswith(": the holder has been silent for 10s; it expires in 1m30s")


def test_a_description_ends_with_its_lock(rig):
    holder = rig.holder()
    rig.sleep(0.05)
    assert list(descriptions(rig)) == [rig.name]
    holder.release()
    assert (descriptions(rig), lines(listed(rig))) == ({}, ["no locks"])


def test_only_the_current_holder_is_described_and_its_texts_are_bounded(rig):
    put(rig, rig.name, HOLDER_ID)
    cluster = rig.other.kv._cluster

    async def hold(holder_id):
        arguments = [rig.name, holder_id, 0, "h" * 999, 1, "\x1b[2J\x9b", "a\nb"]
        await holders._ask_about(cluster, cluster.call("lock"), rig.name, lambda shard: InspectHold(shard, *arguments))

    rig.other.do(hold("f" * 32))
    assert not descriptions(rig)
    rig.other.do(hold(HOLDER_ID))
    assert descriptions(rig)[rig.name].process == ("h" * 100, 1, r"\x1b[2J\x9b", r"a\nb")


def test_the_least_recent_description_is_evicted(monkeypatch):
    monkeypatch.setattr(lock_holders, "DESCRIPTIONS_MAX", 2)
    table = lock_holders.LockHolders()
    for key in (b"a", b"b", b"a", b"c"):
        table.add(key, None)
    assert list(table.by_key) == [b"a", b"c"]


def test_only_unclaimed_locks_need_the_search(rig, monkeypatch):
    monkeypatch.setattr(listing, "SLICE_ROWS", 2)
    rig.holder()
    for number in range(5):
        put(rig, b"{~}%d" % number, "data")
    put(rig, b"{~}dead", HOLDER_ID, ttl_s=200)
    whole, quick = listed(rig), listed(rig, search_s=0)
    assert ([each.name for each in whole.locks], whole.unsearched) == ([rig.name, b"{~}dead"], [])
    assert ([each.name for each in quick.locks], quick.exit_code) == ([rig.name], 0)
    assert lines(quick)[-1].startswith("Not all expiring keys of group")
    assert [each.name for each in listed(rig, b"{~}dead", search_s=0).locks] == [b"{~}dead"]


def test_many_unclaimed_locks_are_taken_for_ordinary_keys(rig, monkeypatch):
    monkeypatch.setattr(listing, "UNCLAIMED_MAX", 3)
    rig.holder()
    for number in range(5):
        put(rig, b"{md5}%d" % number, HOLDER_ID)
    result = listed(rig)
    assert ([each.name for each in result.locks], len(result.unsearched)) == ([rig.name], 1)


def test_a_full_reply_is_partial(rig, monkeypatch):
    monkeypatch.setattr(listing, "LISTED_MAX", 1)
    put(rig, b"{a}1", HOLDER_ID)
    put(rig, b"{a}2", HOLDER_ID)
    result = listed(rig)
    assert (len(result.locks), result.exit_code) == (1, 5)
    assert lines(result)[-1].endswith("has too many locks to list; use a longer PREFIX")


def test_a_group_that_is_down_is_a_gap(rig):
    rig.holder()
    gid = rig.group_of_key(rig.b).gid
    rig.end(rig.leader_of(rig.b), "kill")
    clerk, began_s = rig.clerk(timeout_s=10), rig.now
    result = clerk.do(survey(clerk.kv, b"", 1))
    assert ([each.name for each in result.locks], result.exit_code) == ([rig.name], 5)
    assert lines(result)[-1].startswith(f"PARTIAL: group {gid} did not answer")
    assert rig.now - began_s < 5.5


def test_a_user_sees_only_the_locks_that_it_may_read():
    with SecureRig(servers=1) as rig:
        secret = rig.user("ann", "read", b"a/")
        for key in (b"a/lock", b"b/lock"):
            rig.do(rig.kv_as(KEY).put(key, HOLDER_ID, ttl_s=100))
        channel = rig.open(rig.leader(rig.group), secret)
        reply = rig.ask(channel, (Verb.INSPECT, [InspectOp.LOCKS, 0, b"", 1000]))
        assert [name for name, *_ in reply["locks"]] == [b"a/lock"]


@pytest.mark.parametrize(
    ("argv", "program"),
    [(["/opt/report.py", "--token=x"], "report.py"), (["/lib/celery/__main__.py"], "celery"), (["-c"], "python")],
)
def test_a_program_is_named_without_its_arguments(monkeypatch, argv, program):
    monkeypatch.setattr("sys.argv", argv)
    assert holders.this_process().program == program


def test_long_names_fit_a_window():
    holder = Described(PROCESS._replace(host="h" * 100), "jobs", "10.0.0.1:5", 312_000, 0)
    locks = [HeldLock(b"\x1b" + "鍵".encode() * 60, True, 1, 1, holder, []), HeldLock(b"b", False, 1, 0, None, ["a:1"])]
    result = LockList(locks, [], unanswered=["group 2 " * 20])
    shown = [line.decode() for line in Forms(lines, json_object).lines(result, "table", columns=80)]
    assert max(map(width_of, shown)) == 80
    assert shown[0].startswith(r'"\x1b鍵')
    assert shown[1:4] == [
        "    election held by report.py (PID 41, user jobs) on " + "h" * 26,
        "    " + "h" * 74,
        "    for 5m12s; 1 waiter",
    ]
