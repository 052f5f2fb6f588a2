"""Retain, and the notices of other commands about retention rules, on a simulated cluster."""

import asyncio
import json
import re
from contextlib import closing

import pytest

from raftkv.cli.kv.undo import deletions
from raftkv.client.kv import RaftKV
from raftkv.protocol.errors import Unavailable
from raftkv.protocol.requests.reads import ReadRules
from tests.cli.secured import Simulated

pytestmark = pytest.mark.long


@pytest.fixture
def cluster():
    with closing(Simulated()) as simulated:
        yield simulated


def test_a_rule_is_set_listed_shortened_and_removed(cluster):
    ran = cluster.ctl("retain")
    assert ran.out == "" and "nothing is retained" in ran.err
    assert cluster.ok('retain "a b" 36h') == "OK\n"
    assert re.fullmatch(r'PREFIX +TIME +SIZE +FLOOR\n"a b" +36h +0.0 kB +\S+\.\d{3}Z\n', cluster.ok("retain"))
    assert cluster.ok('retain "a b" 60 --yes') == "OK\n"
    (rule,) = json.loads(cluster.ok("retain -o json"))["rules"]
    assert (rule["prefix"], rule["keep_s"], rule["missing"], rule["uniform"]) == ("a b", 60, [], True)
    assert "no rule for exactly this prefix" in cluster.ctl("retain a --off --yes").err
    assert json.loads(cluster.ok('retain "a b" --off --yes -o json'))["existed"] and cluster.ok("retain") == ""
    for line in ("retain a", "retain --off", "retain a 1h --off", "retain a 0", "retain a 1ms", "retain a 1M"):
        assert cluster.ctl(line).code == 2, line


def test_denials_name_the_permission_of_the_whole_command(cluster):
    cluster.ok("retain app/ 1h")
    reader = cluster.user("reader", "read app/")
    cluster.user("root", "admin")
    cluster.ok("auth on")
    cluster.kv("put app/a 1")
    assert "\tput\tapp/a\t" in cluster.kv("changes app/", reader).out
    for line in ("undo app/a", "undo other"):
        assert "no write permission" in cluster.kv(line, reader).err
    assert "no admin permission" in cluster.ctl("retain app/ --off --yes", reader).err
    assert "no read permission" in cluster.ctl("retain", reader).err


@pytest.mark.parametrize("hangs", [False, True])
def test_a_deletion_does_not_depend_on_its_hint(cluster, monkeypatch, hangs):
    read = RaftKV._read

    async def fail_for_rules(kv, call, request, decode):
        if type(request) is not ReadRules:
            return await read(kv, call, request, decode)
        await asyncio.sleep(3600 * hangs)
        raise Unavailable("no leader")

    cluster.ok("retain a 1h")
    monkeypatch.setattr(deletions, "_is_attended", lambda *_: True)
    monkeypatch.setattr(RaftKV, "_read", fail_for_rules)
    for line in ("put a 1", "delete a", "put a 1", "delete --prefix a --yes"):
        assert vars(cluster.ctl(line, program="kv", ctrl_c_s=3)) == {"code": 0, "out": "OK\n", "err": ""}


def test_the_hint_uses_the_clocks_of_the_leaders(cluster, monkeypatch):
    """The simulated clocks are far from this process's."""
    cluster.ok("retain a 1h")
    cluster.kv("put a 1")
    monkeypatch.setattr(deletions, "_is_attended", lambda *_: True)
    command = cluster.kv("delete --prefix a --yes").err.splitlines()[-1].removeprefix("  raftkv-kv ")
    assert cluster.kv(f"{command} --yes").code == 0 and cluster.kv("get a").out == "1\n"


def test_recreated_shards_get_the_rules(cluster):
    cluster.ok("retain app/ 1h")
    assert "retention" not in cluster.ctl("status").out
    cluster.daemons["g2r0"].kill()
    ran = cluster.ctl("leave 2 --lost --yes --timeout 60")
    assert ran.code == 0 and "retention rules set again: app/ 1h" in ran.err
    assert "retention" not in cluster.ctl("status").out and "INCOMPLETE" not in cluster.ok("retain")


def test_differing_times_are_reported_and_fixed_by_the_longest(cluster):
    cluster.ok("retain app/ 1h")
    cluster.daemons["g2r0"].kill()
    assert cluster.ctl("retain app/ 7d --yes").code == 6
    cluster.daemons["g2r0"].start()
    cluster.world.run(5)
    assert "the shards differ in their retention rules" in cluster.ctl("status").out
    assert cluster.ok("retain").endswith("or else run:\n  raftkv-ctl retain app/ 7d\n")
    assert cluster.ctl("retain app/ 1h").code == 2
    cluster.ok("retain app/ 7d")
    assert "INCOMPLETE" not in cluster.ok("retain")


@pytest.mark.parametrize("delay_s", [0, 2])
def test_the_last_group_cannot_leave_with_rules(cluster, monkeypatch, delay_s):
    retention = RaftKV.retention

    async def slowly(*arguments):
        await asyncio.sleep(delay_s)
        return await retention(*arguments)

    monkeypatch.setattr(RaftKV, "retention", slowly)
    cluster.ok("retain app/ 1h")
    assert "retention" not in cluster.ctl("leave 2").err
    ran = cluster.ctl("leave 1")
    assert ran.code == 1 and "`Retain PREFIX --off`" in ran.err and "app/" in cluster.ok("retain")
    cluster.ok("retain app/ --off --yes")
    assert cluster.ctl("leave 1").code == 0


def test_shortening_a_rule_needs_yes(cluster):
    cluster.ok("retain a 7d")
    ran = cluster.ctl("retain a 7m")
    assert ran.code == 2 and "pass --yes" in ran.err and " 7d " in cluster.ok("retain")
    assert cluster.ctl("retain a 7m --yes").code == 0 and " 7m " in cluster.ok("retain")
    assert cluster.ctl("retain a 8d").code == 0 and " 8d " in cluster.ok("retain")


def test_db_confines_rules_writes_and_deletions_to_that_database(cluster):
    cluster.ok("retain --all 1h --db 2")
    assert " 1h " in cluster.ok("retain --db 2") and " 1h " not in cluster.ok("retain --db 3")
    for line in ("put k zero", "put k good --db 2", "put k spoiled --db 2", "undo k --db 2", "put k three --db 3"):
        assert cluster.kv(line).code == 0, line
    assert cluster.kv("scan --db 2").out == "\\xffredis-db2:k\tgood\n"
    assert cluster.kv("delete --all --db 2 --yes").code == 0
    assert cluster.kv("scan").out == "k\tzero\n\\xffredis-db3:k\tthree\n"


def test_a_removal_that_reaches_only_some_groups_has_an_unknown_outcome(cluster):
    cluster.ok("retain a 7d")
    cluster.daemons["g2r0"].kill()
    ran = cluster.ctl("retain a --off --yes")
    assert ran.code == 6 and "only some shards may have the change; run it again" in ran.err
