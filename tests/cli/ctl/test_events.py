"""`raftkv-ctl events`, `where` and `ls` on a simulated cluster."""

import asyncio
import json
import logging
import re
from contextlib import closing

import pytest

from raftkv.cli.ctl.events import sentence
from raftkv.client.admin.events import ClusterEvent
from raftkv.client.kv import RaftKV
from raftkv.daemons.monitoring.inspection.events import RECORDS_MAX
from raftkv.machines.slots import shard_of
from tests.cli.secured import CONTROLLERS, WITH_KEY, Simulated, command
from tests.daemons.coordinator.rig import TxnClient, TxnRig

pytestmark = pytest.mark.long


@pytest.fixture
def cluster():
    with closing(Simulated()) as made:
        made.world.run(3)
        yield made


def sentences(ran):
    """Simulated ages can't be converted to the time of day, so their order is only that within each daemon."""
    return [re.sub(r"^\S+Z  ", "", line) for line in ran.out.splitlines()]


def test_an_election_is_listed_once_and_outlives_its_leader(cluster):
    first = cluster.leader()
    first.kill()
    cluster.world.run(5)
    second, old = cluster.leader(), f"1/{first.options.replica}"
    new, term = f"1/{second.options.replica}", second.replica.raft.term
    ran = cluster.ctl("events")
    assert sentences(ran).count(f"{new} became the leader of group 1 (term {term})") == 1
    assert sentences(ran).count(f"{old} is down: it does not respond to {new}") == 1
    assert (ran.code, sentences(ran)[-1]) == (
        5,
        f"PARTIAL: the replica of group 1 at {first.host}:7000 did not respond",
    )
    first.start()
    cluster.world.run(5)
    ran = cluster.ctl("events")
    assert ran.code == 0 and {f"{old} has restarted with its data", f"{old} is back"} <= set(sentences(ran))
    second.kill()
    assert f"{new} became the leader of group 1 (term {term})" in sentences(cluster.ctl("events"))


def test_the_last_replica_reports_the_loss_of_its_leader_once(cluster):
    leader = cluster.leader()
    cluster.daemons[cluster.follower()].kill()
    leader.kill()
    cluster.world.run(10)
    lost = f"no longer hears from its leader 1/{leader.options.replica}"
    assert sum(line.endswith(lost) for line in sentences(cluster.ctl("events"))) == 1


def test_a_leader_without_a_quorum_steps_down(cluster):
    leader = cluster.leader()
    cluster.isolate(leader.host)
    cluster.world.run(5)
    assert f"1/{leader.options.replica} stepped down as the leader of group 1" in sentences(cluster.ctl("events"))


def test_each_step_of_a_migration_is_listed(cluster):
    cluster.ok("move 0 2")
    cluster.world.run(1)
    steps = [re.sub(r" in \S+ s$", "", line) for line in sentences(cluster.ctl("events")) if "shard 0" in line]
    assert steps == [
        "group 2 is copying shard 0 from group 1 (configuration 2)",
        "group 2 is fetching the last changes of shard 0, which group 1 froze",
        "group 2 now serves shard 0, migrated from group 1",
        "group 2 has told group 1 to delete its copy of shard 0",
    ]


def test_a_group_that_is_down_makes_the_answer_partial(cluster):
    cluster.daemons["g2r0"].kill()
    ran = cluster.ctl("events -o json")
    *events, last = map(json.loads, ran.out.splitlines())
    assert (ran.code, last) == (5, {"time": None, "kind": "partial", "text": "group 2 did not respond"})
    assert {event["group"] for event in events} == {"1", "controller", "coordinator"}
    assert json.loads(cluster.kv("where bob -o json").out)["leader"] is None


def test_following_prints_each_event_and_each_gap_once_even_without_controllers(cluster):
    async def main():
        following = asyncio.ensure_future(command("events --follow", WITH_KEY, ctrl_c_s=40))
        await asyncio.sleep(2)
        cluster.daemons["c0"].kill()
        await asyncio.sleep(10)
        cluster.daemons["g2r0"].daemon.events.add("repair", "something happened")
        return await following

    ran = cluster.run(main)
    lines = sentences(ran)
    assert ran.code == 130 and len(set(lines)) == len(lines) and lines[-1] == "something happened"
    assert "PARTIAL: the controllers have no quorum, so groups may be missing" in lines
    assert cluster.ctl("events").code == 3


def test_a_flood_of_one_kind_displaces_no_other(cluster):
    for number in range(1000):
        cluster.daemons["g2r0"].daemon.events.add("migration", f"step {number}")
    lines = sentences(cluster.ctl("events"))
    assert [line for line in lines if "step" in line] == [f"step {number}" for number in range(1000)][-RECORDS_MAX:]
    assert any("became the leader of group 2" in line for line in lines)


def test_keys_and_transaction_ids_are_hidden_and_never_logged(cluster, caplog):
    key = next(key for n in range(99) if shard_of(key := b"secret/\x1b[2J%d" % n, 4) == 0)
    other = b"bob"
    monitor, reader = cluster.user("watcher", "monitor"), cluster.user("reader", "monitor", "read secret/")
    app = cluster.user("app", "read secret/")
    cluster.user("root", "admin")
    cluster.ok("auth on")
    cluster.daemons["t0"].failpoints.arm("coordinator got all votes", lambda: 8.0)

    async def commit():
        async with RaftKV(CONTROLLERS, timeout_s=60, **WITH_KEY) as kv:
            await kv.commit_if({}, {key: b"1", other: b"2"})

    with caplog.at_level(logging.INFO):
        cluster.run(commit)
    waited, typed = "group 1 has waited 3 s for the outcome of a transaction", f'"secret/\\x1b[2J{key.decode()[11:]}"'
    assert f"{waited} (hidden key)" in sentences(cluster.ctl("events", monitor))
    assert f"{waited} (key {typed})" in sentences(cluster.ctl("events", reader))
    (for_admins,) = (line for line in sentences(cluster.ctl("events")) if waited in line)
    assert re.fullmatch(re.escape(f"{waited} (key {typed}, ID ") + r"[0-9a-f]{32}\)", for_admins)
    assert f"{waited}\n" in caplog.text and "secret/" not in caplog.text
    assert cluster.ctl("events", app).code == 1
    assert (cluster.kv("ls", app).code, cluster.kv("ls secret/ --delimiter [", app).out) == (1, "secret/\\x1b[\n")
    assert cluster.kv("where anything", app).code == 0


def test_top_in_json_is_the_status(cluster):
    assert json.loads(cluster.ok("top -o json")).keys() == json.loads(cluster.ok("status -o json")).keys()


def test_a_sentence_is_one_printable_line():
    line = sentence(ClusterEvent(0.0, "1", "repair", "a\n\x1b[2J", b"", True, b"k" * 8000 + b"\n"))
    assert line.isprintable() and len(line) < 130


def test_where_names_the_shard_group_and_leader(cluster):
    leader = cluster.leader()
    found = [json.loads(line) for line in cluster.kv("where alice bob -o json").out.splitlines()]
    assert found == [
        {"key": "alice", "shard": 0, "gid": 1, "leader": f"{leader.host}:7000", "leader_id": leader.options.replica},
        {"key": "bob", "shard": 2, "gid": 2, "leader": "g2r0:7000", "leader_id": 0},
    ]
    assert cluster.kv("where bob").out == "bob\t2\t2\tg2r0:7000\n"


@pytest.mark.parametrize("crashes", [True, False])
def test_only_a_transaction_of_an_earlier_leader_counts_as_recovered(crashes):
    with TxnRig() as rig:
        client = TxnClient(rig)
        txid = client.txid()
        rig.crash_at(rig.coordinators, "coordinator answered", times=crashes)
        client.do(client.commit(txid, rig.part(dict.fromkeys(rig.keys(), b"new"))))
        rig.sleep(3)
        rig.wait_clean()
        logs = [process.daemon.events.listing(10**9, bool, True) for process in rig.coordinators.processes]
        found = {(each["text"].partition(" ")[2], each["txid"]) for log in logs for each in log if each["txid"]}
        assert found == ({("recovered a transaction and committed it", txid)} if crashes else set())
