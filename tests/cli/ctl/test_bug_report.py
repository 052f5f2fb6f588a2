"""`raftkv-ctl report`: what the file has, what it must never have, and how it is written."""

import asyncio
import base64
import json
from contextlib import closing, suppress
from dataclasses import replace
from zipfile import ZipFile

import pytest

from raftkv.cli.ctl import bug_report
from raftkv.cli.ctl.redaction import REMOVED, redacted
from raftkv.client.kv import RaftKV
from raftkv.protocol.errors import CasMismatch, Conflict, Denied, RaftKVError
from raftkv.storage.errors import CheckFailed, Corruption, Damaged, EngineFailed, EngineUnreadable
from tests.cli.secured import CONTROLLERS, KEY, WITH_KEY, Simulated, command
from tests.redis.rig import many

PLANTED = b"zqplanted"
PARTS = ["report", "releases", "status", "nodes", "events", "slow", "txns", "shards", "sizes", "daemons"]


@pytest.fixture
def cluster():
    with closing(Simulated()) as made:
        yield made


def members(path):
    with ZipFile(path) as archive:
        return {name.removesuffix(".json"): json.loads(archive.read(name)) for name in archive.namelist()}


def spellings(secret):
    """The secret as text, in hex, escaped, and in base64 at each of the three alignments."""
    encoded = [base64.b64encode(bytes(shift) + secret).decode()[4:-4] for shift in range(3)]
    escaped = [(form * len(secret)) % tuple(secret) for form in ("\\\\x%02x", "\\u%04x")]
    return [secret.decode(), secret.hex(), secret.hex().upper(), *encoded, *escaped]


def assert_absent(value, *secrets):
    text = json.dumps(value)
    assert not [each for secret in secrets for each in spellings(secret) if each in text]


def timed_report(cluster, path, login=WITH_KEY):
    async def main():
        began_s = asyncio.get_running_loop().time()
        ran = await command(f"report {path} --timeout 4", login)
        assert ran.code == 0 and asyncio.get_running_loop().time() - began_s < 4, ran  # in simulated time
        return members(path)

    return cluster.run(main)


def answering(report):
    return {each["addr"].partition(":")[0] for each in report["daemons"]["daemons"] if "role" in each["status"]}


def test_planted_keys_values_and_secrets_are_absent(cluster, tmp_path, monkeypatch):
    name = PLANTED.decode()
    gateway = cluster.daemons["g2r0"]
    gateway.kill()
    gateway.options = replace(gateway.options, redis_listen="g2r0:6379")
    gateway.start()
    cluster.world.run(3)
    login = cluster.user(f"{name}-user", "admin", f"read,write {name}-grant/")
    cluster.ok(f"retain {name}-retained/ 1h")
    cluster.ok("auth on", login)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", name)
    for process in cluster.daemons.values():
        process.daemon.slow_log.threshold_s = 0
    keys = [b"{%b-tag%d}\xff%b" % (PLANTED, number, PLANTED) for number in range(16)]

    async def commit(kv):
        async with kv.transaction() as txn:
            assert not [pair async for pair in txn.scan(PLANTED + b"-range")]
            for key in keys:
                await txn.put(key, PLANTED)

    async def main():
        reader, writer = await asyncio.open_connection("g2r0", 6379)
        hello = ["AUTH", login["user"], login["password"]], ["CLIENT", "SETNAME", name], ["SET", name, name]
        writer.write(many(*hello, [name], ["SCRIPT", "EXISTS", name], ["PING", "end"]))
        await reader.readuntil(b"end\r\n")
        async with RaftKV(CONTROLLERS, **login) as kv, kv.lock(name + "-lock"), kv.transaction() as holder:
            await kv.put_many(dict.fromkeys(keys, PLANTED))
            await kv.put(keys[0], PLANTED * 20_000)
            await kv.put(f"{name}-retained/k", PLANTED)
            with suppress(CasMismatch):
                await kv.cas(keys[1], b"other", b"new")
            await holder.lock(name + "-explicit")
            cluster.world.network.cut("t0", "g2r0")
            stuck = asyncio.ensure_future(commit(kv))
            await asyncio.sleep(0.5)
            for host in ("g1r0", "g1r1", "g1r2"):  # group 1 has voted, and records an event when no decision comes
                cluster.world.network.cut("t0", host)
            await asyncio.sleep(5)
            shown = [
                (await command(f"{each} -o json", login)).out for each in ("txns", "slow", "events", "shards --sizes")
            ]
            ran = await command(f"report {tmp_path}/r.zip", login)
            cluster.world.network.mend_all()
            with suppress(RaftKVError):
                await stuck
        writer.close()
        return shown, ran, holder.txid

    shown, ran, txid = cluster.run(main)
    report = members(tmp_path / "r.zip")
    assert (ran.code, ran.out, list(report)) == (0, "OK\n", PARTS)
    assert [name in each or "b64" in each for each in shown] == [True] * 4, "the commands themselves name keys"
    assert_absent(report, PLANTED, KEY, login["password"].encode(), txid.hex().encode())
    assert report["report"]["incomplete"] == [] and report["report"]["contents"] in ran.err
    assert "SET" in {each["request"] for each in report["slow"]["requests"]}
    assert sum(each["keys"] for each in report["sizes"]["shards"]) > len(keys)
    explicit = next(each for each in report["txns"]["locks"] if each["kind"] == "explicit")
    assert explicit["keys"] == [REMOVED] and explicit["client"]["address"].startswith("client:")
    assert explicit["txid"] in json.dumps(report["daemons"])


@pytest.mark.parametrize(("gid", "incomplete"), [(1, []), (9, ["daemons"])])
def test_a_silent_address_counts_unless_its_group_has_replaced_it(cluster, tmp_path, monkeypatch, gid, incomplete):
    read_status = bug_report.read_status

    async def with_a_silent_address(client, address):
        status = await read_status(client, address)
        return status | {"groups": [*status["groups"], (gid, ["g1r0:1"])]} if "groups" in status else status

    monkeypatch.setattr(bug_report, "read_status", with_a_silent_address)
    assert timed_report(cluster, tmp_path / "r.zip")["report"]["incomplete"] == incomplete


ERRORS = [
    Conflict([PLANTED]),
    CasMismatch(PLANTED * 20, 1),
    Denied(f"user '{PLANTED.decode()}' has no read permission"),
    f"failed with {KeyError(PLANTED)!r}; this is a bug in raftkv",
    f"task map-follower failed: Oops({PLANTED.hex()}); this is a bug in raftkv",
    f"""can't read {b"it's " + PLANTED!r}""",
    f"the expiry date of --tls-cert /home/{PLANTED.decode()}/cert.pem can't be read",
    *(
        kind("d", f"Corruption: key {PLANTED.hex().upper()}")
        for kind in (EngineFailed, EngineUnreadable, Damaged, CheckFailed)
    ),
    Corruption("d", 7, PLANTED.hex()),
]


@pytest.mark.parametrize("error", ERRORS, ids=range(len(ERRORS)))
def test_a_message_ends_where_it_passes_on_data(error):
    found = redacted({"problems": [f"group 1: it can't run: {error}"]})
    assert_absent(found, PLANTED)
    assert found["problems"][0].startswith("group 1: it can't run: ")


def test_a_daemons_exposure_is_kept():
    problem = "it listens on 10.0.0.1:7000 without TLS"
    exposure = {"listeners": ["10.0.0.1:7000"], "open": True, "unsafe": problem, "without_auth": problem}
    assert redacted({"exposure": exposure}) == {"exposure": exposure}


def test_members_of_a_later_release_are_removed_unless_they_are_numbers():
    reply = {"new": ["text", b"bytes", 7, None], "address": b"bytes", "retention": [[123, 4]], "members": {"0": "a:1"}}
    assert redacted(reply) == {"new": [REMOVED, REMOVED, 7, None], "address": REMOVED, "members": {"0": "a:1"}}


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_a_silent_group_is_marked_and_the_rest_is_kept(cluster, tmp_path, fault):
    for host in ("g1r0", "g1r1", "g1r2", "t0"):
        getattr(cluster.daemons[host], fault)()
    report = timed_report(cluster, tmp_path / "r.zip")
    assert report["report"]["incomplete"] == ["events", "slow", "txns", "shards", "sizes", "daemons"]
    assert answering(report) == {"c0", "g2r0"} and "group 1: no leader" in report["status"]["problems"]
    assert {each["gid"] for each in report["sizes"]["shards"] if each["keys"] is not None} == {2}


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_a_report_is_written_without_any_controller(cluster, tmp_path, fault):
    getattr(cluster.daemons["c0"], fault)()
    assert timed_report(cluster, tmp_path / "r.zip")["report"]["incomplete"] == PARTS[2:]


def test_a_controller_without_a_quorum_leads_to_all_daemons(cluster, tmp_path):
    peers = {0: "c0:7000", 1: "c1:7000"}
    cluster.start(replace(cluster.daemons["c0"].options, replica=1, listen="c1:7000", peers=peers))
    cluster.ok("add controller/1=c1:7000")
    cluster.daemons["c1"].pause()
    cluster.world.run(5)
    report = timed_report(cluster, tmp_path / "r.zip")
    assert answering(report) == cluster.daemons.keys() - {"c1"} and report["txns"]["unanswered"]
    assert "became the leader of group 2" in json.dumps(report["daemons"])


def test_denials_are_marked(cluster, tmp_path):
    admin, app, monitor = cluster.user("root", "admin"), cluster.user("app", "read a/"), cluster.user("m", "monitor")
    cluster.ok("auth on", admin)
    assert timed_report(cluster, tmp_path / "r.zip", app)["status"] == {"unanswered": ["needs the monitor permission"]}
    assert timed_report(cluster, tmp_path / "r.zip", monitor)["report"]["incomplete"] == []


def test_the_file_is_private_and_an_interrupt_leaves_the_earlier_one(cluster, tmp_path):
    path = tmp_path / "r.zip"
    assert cluster.ctl(f"report {path}", ctrl_c_s=0.5).code == 130 and not list(tmp_path.iterdir())
    cluster.ok(f"report {path}")
    earlier = path.read_bytes()
    assert cluster.ctl(f"report {path}", ctrl_c_s=0.5).code == 130
    assert (list(tmp_path.iterdir()), path.read_bytes(), path.stat().st_mode & 0o777) == ([path], earlier, 0o600)


@pytest.mark.parametrize(
    ("name", "code"), [("text", 1), ("other.zip", 1), (".", 1), ("no/r.zip", 1), ("r" * 250, 1), ("-", 2), ("d/", 2)]
)
def test_a_bad_path_is_refused_before_anything_is_gathered(tmp_path, monkeypatch, name, code):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delattr(bug_report, "_collect")
    (tmp_path / "text").write_text("mine")
    ZipFile("other.zip", "w").close()
    before = {each: each.read_bytes() for each in tmp_path.iterdir()}
    ran = asyncio.run(command(f"report {name}", {}))
    assert ran.code == code and ("choose another" in ran.err or "specify the name" in ran.err)
    assert {each: each.read_bytes() for each in tmp_path.iterdir()} == before
