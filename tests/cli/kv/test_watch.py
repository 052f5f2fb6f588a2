"""`Watch` on a simulated cluster, in virtual time."""

import asyncio
import json
import re

import pytest

from raftkv.client.collections import Collections
from raftkv.client.kv import RaftKV
from raftkv.machines.collections import operations as op
from tests.cli.secured import CONTROLLERS, WITH_KEY, Simulated, command

pytestmark = pytest.mark.long


@pytest.fixture
def cluster():
    simulated = Simulated()
    yield simulated
    simulated.close()


def watch(cluster, arguments, meanwhile=None, login=WITH_KEY, seconds=4):
    """Watch until Ctrl-C after `seconds`. `meanwhile` gets a client once the watch has started."""

    async def main():
        watching = asyncio.ensure_future(command(f"watch {arguments}", login, program="kv", ctrl_c_s=seconds))
        if meanwhile is not None:
            await asyncio.sleep(1)
            async with RaftKV(CONTROLLERS, **WITH_KEY) as kv:
                await meanwhile(kv)
        return await watching

    return cluster.run(main)


def objects(ran):
    return [json.loads(line) for line in ran.out.splitlines()]


def without(events, *names):
    return [{name: value for name, value in event.items() if name not in names} for event in events]


async def every_kind(kv):
    await kv.put("other", "1")
    await kv.put(b"{a}\0\xff", b"\x1b[2J\t\\\n")
    await kv.put("{a}é", "", ttl_s=60)
    await kv.delete(b"{a}\0\xff")
    await kv.expire("{a}é", 0.5)


def test_each_output_format_shows_every_kind_of_change(cluster):
    start = re.search(r"--after (\S+)", watch(cluster, "{a}", seconds=1).err)[1]
    ran = watch(cluster, "{a} -o json", every_kind)
    binary = {"b64": "e2F9AP8="}
    assert without(objects(ran), "token", "shard", "revision") == [
        {"event": "put", "key": binary, "value": "\x1b[2J\t\\\n"},
        {"event": "put", "key": "{a}é", "value": "", "ttl_s": 60},
        {"event": "delete", "key": binary},
        {"event": "ttl", "key": "{a}é", "value": "", "ttl_s": 0.5},
        {"event": "expire", "key": "{a}é"},
    ]
    assert ran.code == 130
    assert watch(cluster, f"{{a}} --after {start}").out.splitlines() == [
        "put\t{a}\\0\\xff\t\\x1b[2J\\t\\\\\\n",
        "put\t{a}\\xc3\\xa9\t",
        "delete\t{a}\\0\\xff",
        "ttl\t{a}\\xc3\\xa9\t",
        "expire\t{a}\\xc3\\xa9",
    ]
    assert watch(cluster, f"{{a}} --after {start} -o table").out.splitlines() == [
        "put     {a}\\x00\\xff               \\x1b[2J\\t\\↵",
        "put     {a}é  (TTL 60 s)",
        "delete  {a}\\x00\\xff",
        "ttl     {a}é  (TTL 0.5 s)",
        "expire  {a}é",
    ]


def test_each_token_resumes_exactly_after_its_change(cluster):
    async def in_one_batch(kv):
        async with kv.transaction() as txn:
            for number in range(3):
                await txn.put(f"{{a}}{number}", "v")

    events = objects(watch(cluster, "--keys -o json", in_one_batch))
    assert without(events, "token", "shard", "revision") == [{"event": "put", "key": f"{{a}}{n}"} for n in range(3)]
    assert events[2]["revision"] == json.loads(cluster.kv("get {a}2 -o json").out)["version"]
    for index, event in enumerate(events):
        resumed = objects(watch(cluster, f"--keys -o json --after {event['token']}", seconds=1))
        assert without(resumed, "token") == without(events[index + 1 :], "token")


def test_a_state_file_resumes_and_stays_fresh_while_idle(cluster, tmp_path):
    state = tmp_path / "state"
    arguments = f"--key a --initial --state {state}"
    cluster.kv("put a 1")
    first = watch(cluster, arguments)
    assert (first.out, first.err) == (
        "put\ta\t1\nsynced\n",
        "raftkv-kv: Watch: interrupted; to resume, run the same command again\n",
    )
    cluster.kv("put a 2")
    assert watch(cluster, arguments).out == "put\ta\t2\n"
    before = state.read_bytes()
    idle = watch(cluster, arguments, lambda kv: kv.put_many({f"a{n}": "" for n in range(20)}), seconds=6)
    assert (idle.out, state.read_bytes() == before) == ("", False)

    before = state.read_bytes()
    other = watch(cluster, f"a --state {state}")
    assert (other.code, state.read_bytes()) == (1, before)
    assert "belongs to another key or prefix" in other.err


def test_a_token_from_a_listing_gives_a_reset(cluster):
    cluster.kv("put a 1")
    token = objects(watch(cluster, "--initial -o json"))[0]["token"]
    events = objects(watch(cluster, f"--after {token} --progress -o json"))
    assert [event["event"] for event in events[:4]] == ["reset", "put", "synced", "progress"]
    assert events[0]["reason"] == "the token is from an incomplete listing"


def test_a_new_watch_reports_progress_immediately(cluster):
    (begun,) = objects(watch(cluster, "--progress -o json", seconds=0.3))
    assert begun["event"] == "progress"
    cluster.kv("put a 1")
    assert watch(cluster, f"--progress --after {begun['token']}").out.startswith("put\ta\t1\nprogress\n")
    assert watch(cluster, "--progress --initial").out.startswith("put\ta\t1\nsynced\n")


def test_a_partition_is_an_error_that_says_how_to_resume(cluster):
    async def partition(kv):
        await kv.put("a", "1")
        await asyncio.sleep(1)
        cluster.isolate("g1r0", "g1r1")
        cluster.isolate("g1r0")

    ran = watch(cluster, "--timeout 3", partition, seconds=60)
    assert (ran.code, ran.out) == (3, "put\ta\t1\n")
    assert re.fullmatch(r"raftkv-kv: Watch: no progress within 3 s: .*group 1.* with --after w1\.\S+\n", ran.err)


def test_keep_waiting_reports_an_outage_and_continues(cluster):
    async def outage(kv):
        daemons = [process for process in cluster.daemons.values() if process.host.startswith("g1")]
        for process in daemons:
            process.pause()
        await asyncio.sleep(10)
        for process in daemons:
            process.resume()
        await kv.put("a", "1")

    ran = watch(cluster, "--timeout 2 --keep-waiting", outage, seconds=18)
    assert (ran.code, ran.out) == (130, "put\ta\t1\n")
    waiting, over, _ = ran.err.splitlines()
    assert re.fullmatch(r"raftkv-kv: watch: no progress within 2 s: .*group 1.*; still waiting", waiting)
    assert over == "raftkv-kv: Watch: the outage is over"


def test_a_missing_permission_is_named(cluster):
    login = cluster.user("app", "read app/")
    cluster.user("root", "admin")
    cluster.ok("auth on")
    assert watch(cluster, "app/ --initial", login=login).out == "synced\n"
    ran = watch(cluster, "other/", login=login)
    assert (ran.code, ran.out) == (1, "")
    assert "an admin can grant permissions" in ran.err


def test_wrong_arguments_are_explained(cluster):
    for arguments, code, problem in [
        ("a --key b", 2, "takes PREFIX or --key, not both"),
        ("--after t --state f", 2, "takes --after or --state, not both"),
        ("-- no-such-command", 127, "command not found"),
        ("-- 'echo a'", 127, "use sh -c"),
        ("--after 17", 1, "this is not a watch token"),
        ("a* --initial", 130, "is a literal prefix, not a glob pattern; try a"),
    ]:
        ran = watch(cluster, arguments, seconds=1)
        assert ran.code == code
        assert problem in ran.err


def test_collections_have_a_type_and_operations_in_each_output_format(cluster, tmp_path):
    async def write(kv):
        operate = Collections(kv).operate
        await operate(b"{a}q", [[op.LIST_PUSH, 0, b"x"], [op.LIST_PUSH, 0, b"y"], [op.LIST_POP, 0, 1]])
        await kv.expire("{a}q", 600)
        await operate(b"{a}q", [[op.LIST_POP, op.LEFT, 1]])
        await operate(b"{a}s", [[op.SET_ADD, b"x"]])

    watch(cluster, f"{{a}} --state {tmp_path}/state", seconds=1)
    start = (tmp_path / "state").read_text().strip()
    expected = [
        {"event": "put", "key": "{a}q", "type": "list", "operations": ["rpush", "rpop"]},
        {"event": "ttl", "key": "{a}q", "type": "list", "operations": ["expire"], "ttl_s": 600},
        {"event": "delete", "key": "{a}q", "operations": ["lpop", "del"]},
        {"event": "put", "key": "{a}s", "type": "set", "operations": ["sadd"]},
    ]
    for arguments, meanwhile in (("", write), (f"--keys --state {tmp_path}/state", None)):
        ran = watch(cluster, f"{{a}} -o json {arguments}", meanwhile)
        assert without(objects(ran), "token", "shard", "revision") == expected
    assert watch(cluster, f"{{a}} --after {start}").out.splitlines() == [
        "put\t{a}q\t\tlist\trpush,rpop",
        "ttl\t{a}q\t\tlist\texpire",
        "delete\t{a}q",
        "put\t{a}s\t\tset\tsadd",
    ]
    assert watch(cluster, f"{{a}} --after {start} -o table").out.splitlines() == [
        "put     {a}q                      (list: rpush, rpop)",
        "ttl     {a}q                      (list: expire)  (TTL 600 s)",
        "delete  {a}q                      (lpop, del)",
        "put     {a}s                      (set: sadd)",
    ]
    assert watch(cluster, "{a} --initial").out.splitlines() == ["put\t{a}s\t\tset\t", "synced"]
