"""The transactions that `Leave --lost` lists, from the status of the remaining groups."""

import pytest

from raftkv.cli.ctl.endangered_transactions import find_endangered, warning_lines
from raftkv.client.admin.losses import Forecast
from raftkv.machines.shard_map import ShardMap
from tests.cli.fakes import FakeControllers
from tests.virtual import run_virtual

LOST = Forecast("shardkv", (2,), 2, shards=(2,))
MAP = ShardMap(2, (1, 1, 2), {1: ("a:1", "b:1"), 2: ("lost:1",)})
UNLISTED = "unlisted transactions may be aborted: "


def lock(number, *keys, **changes):
    return {"txid": number.to_bytes(16), "kind": "prepared", "keys": list(keys), "voters": [0, 2]} | changes


def leader(*locks, **changes):
    prepared = sum(each["kind"] == "prepared" for each in locks)
    return {"role": "shardkv", "gid": 1, "state": "leader", "term": 5, "locks": locks, "prepared": prepared} | changes


def warning(*answers, forecast=LOST):
    client = FakeControllers(MAP, dict(zip(MAP.groups[1], answers, strict=False)))
    return warning_lines(run_virtual(find_endangered(client, forecast)), forecast)


def test_transactions_are_listed_oldest_first_with_the_keys_of_all_shards():
    assert warning(leader(lock(2, b"c"), lock(1, b"b"), lock(1, b"a"))) == [
        "2 prepared transactions may be aborted, even if acknowledged as committed:",
        f"transaction {1:032x} locks a b",
        f"transaction {2:032x} locks c",
    ]


def test_unaffected_transactions_are_not_listed():
    assert warning(leader(lock(1, b"a", voters=[0, 1]), lock(2, b"b", kind="explicit"))) == []
    assert warning(leader(lock(1, b"a", voters=[])), forecast=LOST._replace(shards=())) == []


def test_transactions_with_unknown_voters_are_listed():
    assert len(warning(leader(lock(1, b"a", voters=[]), lock(2, b"b", voters=[])))) == 3


@pytest.mark.parametrize("order", [1, -1])
def test_stale_leader_is_ignored(order):
    answers = [leader(lock(1, b"stale"), term=4), leader(lock(2, b"current"))]
    assert warning(*answers[::order])[1:] == [f"transaction {2:032x} locks current"]


def test_keys_are_escaped_and_shortened():
    _, line = warning(leader(lock(1, b"", b"\x1b[2J\n\x9b", b"a b", b"x" * 8000)))
    assert line.endswith(f'locks "" "\\x1b[2J\\n\\x9b" "a b" {"x" * 60}… (8000 bytes)')


def test_list_is_bounded():
    keys = [b"%02d" % number for number in range(100)]
    first, *listed, last = warning(leader(*(lock(number, *keys) for number in range(100))))
    assert first.startswith("100 prepared") and last == "and 80 more; see `raftkv-ctl Txns`"
    assert len(listed) == 20 and all(line.endswith(" 08 09 …") for line in listed)


@pytest.mark.parametrize(
    ("answers", "gap"),
    [
        ([], "no leader of group 1 responds"),
        ([leader(), leader(state="follower", term=6)], "no leader of group 1 responds"),
        ([leader(role="coordinator")], "no leader of group 1 responds"),
        ([leader(prepared=101)], "group 1 lists only some of its prepared transactions"),
        ([leader(lock(1, txid=b""), lock(2, txid=b""))], "group 1 shows txids and keys only to an admin"),
    ],
)
def test_incomplete_list_is_reported(answers, gap):
    assert warning(*answers) == [UNLISTED + gap]


def test_shard_that_reverts_to_an_older_copy_endangers_its_transactions():
    _, listed, gap = warning(leader(lock(1, b"a")), forecast=LOST._replace(shards=(), kept=((2, 1),)))
    assert listed.endswith("locks a") and gap.startswith(f"{UNLISTED}group 1 can't list")


def test_lost_coordinators_do_not_exclude_the_group_with_the_same_gid():
    lines = warning(leader(lock(1, b"a")), forecast=Forecast("coordinator", (1,), 2, in_doubt=1))
    assert lines[:2] == ["1 prepared transaction may be aborted:", f"transaction {1:032x} locks a"]


def test_group_that_has_left_is_asked_and_may_be_silent():
    class WithHistory(FakeControllers):
        async def query(self, num=None):
            return MAP if num is None else ShardMap(num, (3, 4, 2), {2: ("lost:1",), 3: ("c:1",), 4: ("d:1",)})

    client = WithHistory(MAP, {"a:1": leader(), "c:1": leader(lock(1, b"a"), gid=3)})
    found = run_virtual(find_endangered(client, LOST))
    assert (list(found.keys.values()), found.gaps) == ([{b"a"}], [])
