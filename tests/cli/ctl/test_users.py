"""Users, Secret, Allow, Deny and Auth, and the other commands with authentication on, against simulated daemons."""

from __future__ import annotations

import asyncio
import io
import json
import re
import stat
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from raftkv.cli.ctl.status.notices import authentication_of
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.programs import command_table
from raftkv.cli.interpreter.session import SdkConnector, Session, Settings
from raftkv.cli.interpreter.words import split_words
from raftkv.cli.output.forms import as_typed
from raftkv.cli.output.printers import Printer
from raftkv.cli.output.results import DoneSoFar
from raftkv.cli.shell.completion import candidates
from raftkv.cli.shell.known import Known
from raftkv.cli.shell.watcher import Notice, Watcher
from raftkv.cli.tools.top.poll import Watch
from raftkv.client.admin.controllers import Controllers
from raftkv.client.kv import RaftKV
from raftkv.protocol.credentials import Password
from raftkv.protocol.messages import Hello, Verb
from raftkv.protocol.transport.channel import Channel
from tests.cli.secured import CONTROLLERS, WITH_KEY, Login, Simulated, command
from tests.virtual import run_virtual

pytestmark = pytest.mark.long

SECRET = re.compile(r"rkv_[0-9a-f]{64}\n")
A_SECRET = "rkv_" + "ab" * 32


@pytest.fixture(autouse=True)
def no_local_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTKV_DATA_DIR", str(tmp_path))


@pytest.fixture
def open_cluster() -> Iterator[Simulated]:
    cluster = Simulated()
    yield cluster
    cluster.close()


@pytest.fixture
def cluster(open_cluster: Simulated) -> Simulated:
    open_cluster.user("root", "admin")
    assert open_cluster.ok("auth on") == "OK\n"
    return open_cluster


def test_authentication_can_be_enabled_on_an_open_cluster(open_cluster: Simulated) -> None:
    cluster = open_cluster
    assert cluster.ok("auth", {}) == "off\n"
    assert "authentication" not in cluster.ok("status", {})
    made = cluster.ctl("secret root -o table", {})
    assert SECRET.fullmatch(made.out) and made.err == ""
    root = {"user": "root", "password": made.out.strip()}
    assert "no user is an admin" in cluster.ctl("auth on").err
    assert "authentication is off" in cluster.ctl("allow root admin", {}).err
    assert cluster.ok("auth TRIAL --wait", {}) == "OK\n"
    assert "authentication: trial" in cluster.ok("status", {}).splitlines()
    assert cluster.ctl("auth on", {}).code == 1
    assert json.loads(cluster.ok("auth on -o json", root)) == {
        "ok": True, "mode": "on", "table": 4, "changed": True, "lagging": [],
    }  # fmt: skip
    assert cluster.ok("auth --wait", root) == "on\n"
    assert json.loads(cluster.ok("status -o json", root))["auth"] == "on"


def test_users_lists_grants_in_each_format(cluster: Simulated) -> None:
    cluster.user("Иван", "write --db 3", 'read "a b\\xe2\\x80\\xae\\x1b[31m"', "channel [red]")
    cluster.ok("secret Иван --certificate --keep-old")
    cluster.user("idle")
    assert cluster.ok("users").splitlines() == [
        "idle\tsecret\t-\t-",
        'root\tsecret\tadmin\t""',
        "Иван\tsecret,certificate\tchannel\t[red]",
        'Иван\tsecret,certificate\tread\t"a b\\xe2\\x80\\xae\\x1b[31m"',
        'Иван\tsecret,certificate\twrite\t"" --db 3',
    ]
    assert cluster.ok("users root -o table").splitlines() == [
        "USER  CREDENTIALS  PERMISSIONS  PREFIX",
        'root  secret       admin        "" (cluster-wide)',
        "",
        "1 user; authentication: on",
    ]
    (shown,) = json.loads(cluster.ok("users Иван -o json"))["users"]
    assert shown["grants"][-1] == {"permissions": ["write"], "prefix": "", "db": 3}
    assert cluster.ctl("users nobody").code == 1
    assert json.loads(cluster.ok("deny Иван write --db 3 -o json"))["changed"]


@pytest.mark.parametrize(
    "data",
    [b"", b"a", b"a b", b'"', b"\\", b"#", b"\xff\xd0", "é é".encode(), "日本".encode(), "\u202e\x85\n".encode()],
)
def test_displayed_names_parse_back_to_the_same_bytes(data: bytes) -> None:
    assert as_typed(data).isprintable()
    assert [word.data for word in split_words(as_typed(data).encode())] == [data]


@pytest.mark.parametrize(
    ("line", "text"),
    [
        (f"secret {A_SECRET}", "looks like a secret"),
        (f"allow app {A_SECRET}", "looks like a secret"),
        ('secret "a\\nb"', "control characters"),
        ('secret "\\xff"', "valid UTF-8"),
        (f"secret {'я' * 33}", "64 bytes"),
        ("secret app --drop-old --keep-old", "can't be combined"),
        ("allow app raed", "unknown permission 'raed'"),
        ("allow app read, write", "without spaces"),
        ("allow app read --db 0", "also covers other databases"),
        ('deny app read "\\xff" --db 0', "also covers other databases"),
        ("allow app channel --db 1", "only to read and write"),
        ("deny app", "or --all"),
        ("allow app read c:*", "not a pattern"),
        ("allow app read write", "separate permissions by commas"),
        ("allow app read,backup a:", "can't limit backup"),
        ("allow app write,admin --db 2", "can't limit admin"),
        ("deny app read --all", "takes no permissions"),
        ("auth yes", "off, trial, on"),
    ],
)
def test_bad_arguments_are_refused_without_a_cluster(line: str, text: str) -> None:
    ran = run_virtual(command(line, {}))
    assert (ran.code, ran.out) == (2, "")
    assert text in ran.err and "rkv_" not in ran.err


def test_surprising_changes_print_a_note(cluster: Simulated) -> None:
    cluster.user("app")
    for line, text in {
        "allow app read a:": "",
        "allow app read,script b:": "script is granted cluster-wide",
        "allow app read -- c:*": "",
        "deny app read c:*": "",
        "allow app channel": "covers everything",
        "deny app write z:": "nothing was changed",
        "secret app --drop-old": "only one credential",
    }.items():
        ran = cluster.ctl(line)
        assert (ran.code, ran.out, ran.err.count("\n")) == (0, "OK\n", int(bool(text))), ran
        assert text in ran.err


def test_deny_that_misses_its_grant_by_a_slip_fails(cluster: Simulated) -> None:
    cluster.user("app", "write app/")
    for line in ("deny app write app*", "deny app read write"):
        ran = cluster.ctl(line)
        assert ran.code == 1 and "nothing was changed" in ran.err


def test_a_secret_works_until_it_is_dropped_or_its_user_is_removed(cluster: Simulated) -> None:
    old = cluster.user("app", "write a:")
    new = {**old, "password": json.loads(cluster.ok("secret app --keep-old -o json"))["secret"]}
    assert [cluster.kv("put a:1 x", login).code for login in (old, new)] == [0, 0]
    cluster.ok("secret app --drop-old")
    assert [cluster.kv("put a:1 x", login).code for login in (old, new)] == [1, 0]
    cluster.ok("deny app --all")
    assert cluster.kv("get a:1", new).code == 1


@pytest.mark.parametrize("fault", ["kill", "pause", "isolate"])
def test_a_replica_that_does_not_confirm_a_change_is_named(cluster: Simulated, fault: str) -> None:
    cluster.user("app")
    host = cluster.follower()
    cluster.isolate(host) if fault == "isolate" else getattr(cluster.daemons[host], fault)()
    granted = cluster.ctl("allow app read a:")
    assert granted.code == 0 and f"not yet applied by {host}:7000" in granted.err
    for line in ("deny app read", "auth --wait", "secret app"):
        ran = cluster.ctl(f"{line} --timeout 2")
        assert ran.code == 3 and re.findall(r"\w+:7000", ran.err) == [f"{host}:7000"], ran
        assert bool(SECRET.fullmatch(ran.out)) == (line == "secret app") and "rkv_" not in ran.err
    cluster.world.network.mend_all()
    cluster.daemons[host].start() if fault == "kill" else cluster.daemons[host].resume()
    cluster.ok("auth --wait")


def test_the_secret_is_printed_before_ctrl_c(cluster: Simulated) -> None:
    cluster.user("app", "monitor")
    cluster.daemons[cluster.follower()].kill()
    ran = cluster.ctl("secret app", ctrl_c_s=0.5)
    assert ran.code == 130 and "the printed secret is committed" in ran.err
    assert cluster.ok("auth", {"user": "app", "password": ran.out.strip()}) == "on\n"


def test_the_secret_is_flushed_before_the_wait() -> None:
    raw, seen = io.BytesIO(), []

    async def rest() -> None:
        seen.append(raw.getvalue())

    forms = command_table("raftkv-ctl").find(b"secret").forms
    run_virtual(Printer("table", io.BufferedWriter(raw)).show(DoneSoFar({"secret": "s"}, rest=rest), forms))
    assert seen == [b"s\n"]


def test_secret_with_an_unknown_outcome_exits_with_6_and_prints_no_secret(cluster: Simulated) -> None:
    controller = cluster.daemons["c0"]
    table = controller.daemon.logins.table  # type: ignore[union-attr]
    controller.after_turn = lambda _: "app" in table.users and cluster.world.network.cut("c0", "client")
    ran = cluster.ctl("secret app --timeout 2")
    assert (ran.code, ran.out) == (6, "") and "run `Secret NAME` again" in ran.err


@pytest.mark.parametrize("line", ["secret me", "deny me admin", "deny me --all"])
def test_admins_can_revoke_their_own_access(cluster: Simulated, line: str) -> None:
    ran = cluster.ctl(line, me := cluster.user("me", "admin"))
    assert (ran.code, ran.err) == (0, "")
    assert cluster.ctl("users", me).code == 1


@pytest.mark.parametrize("line", ["deny app read", "deny me --all"])
def test_a_departed_group_that_holds_shards_must_confirm(cluster: Simulated, line: str) -> None:
    me, _ = cluster.user("me", "admin"), cluster.user("app", "read")
    cluster.isolate("g2r0")
    cluster.ok("leave 2 --no-wait")
    ran = cluster.ctl(f"{line} --timeout 2", me)
    assert ran.code == 3 and "g2r0:7000 (at user table" in ran.err
    cluster.world.network.mend_all()
    cluster.ok("wait")
    cluster.daemons["g2r0"].kill()
    cluster.ok("auth --wait")


def test_a_retired_group_is_not_awaited_during_other_migrations(cluster: Simulated) -> None:
    cluster.user("app", "read")
    cluster.ok("leave 2")
    retired = cluster.daemons["g2r0"]
    retired.kill()
    cluster.start(replace(retired.options, gid=3, listen="g3r0:7000", peers={0: "g3r0:7000"}))
    for host in ("g1r0", "g1r1", "g1r2"):  # the migrations can't begin
        cluster.world.network.cut("g3r0", host)
    cluster.world.run(2)
    cluster.ok("join 3:g3r0:7000 --no-wait")
    cluster.world.run(1)
    cluster.ok("deny app read --timeout 2")


def test_a_replica_that_lost_its_disk_does_not_block_revocations(cluster: Simulated) -> None:
    me, host = cluster.user("me", "admin"), cluster.follower()
    cluster.user("app", "read")
    cluster.daemons[host].lose_disk()
    cluster.daemons[host].start()
    cluster.world.run(1)
    cluster.ok("deny app read --timeout 2", me)
    cluster.ok(f"replace 1/{host[-1]}", me)
    cluster.ok("deny app --all", me)
    assert cluster.daemons[host].daemon.logins.table.users.keys() == {"me", "root"}  # type: ignore[union-attr]


def test_the_local_admin_is_not_locked_out(cluster: Simulated, tmp_path: Path) -> None:
    admin = cluster.user("admin", "admin")
    (tmp_path / "secure").mkdir()
    file = tmp_path / "secure" / "admin.secret"
    file.write_text(admin["password"])
    for address, is_local in (("other:7000", False), ("c0:7000", True)):
        state = {"format": 1, "processes": [{"role": "controller", "addr": address}]}
        (tmp_path / "cluster.json").write_text(json.dumps(state))
        assert (cluster.ok("secret admin") == file.read_text()) == is_local
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    for line in ("deny admin --all", "deny admin admin", "secret admin --certificate"):
        ran = cluster.ctl(line)
        assert ran.code == 1 and "locked out" in ran.err
    cluster.ok("users", {"user": "admin", "password": file.read_text().strip()})


# ---- the other commands

NEED_MONITOR = ("status", "txns", "wait", "upgrade --dry-run")
NEED_ADMIN = ("users", "move 0 2", "lead 1/1", "remove 1/2", "leave 2", "join 2:g2r0:7000")


def test_a_refused_client_fails_immediately(cluster: Simulated) -> None:
    app = cluster.user("app", "read a:")
    logins = [({}, "not authenticated"), ({**app, "password": "x"}, "not authenticated"), (app, "permission denied")]
    for login, text in logins:
        for line in (*NEED_MONITOR, *NEED_ADMIN, "upgrade"):
            ran = cluster.ctl(line, login, ctrl_c_s=2)
            assert (ran.code, ran.out) == (1, "") and text in ran.err, (line, ran)


def test_a_refusal_names_the_permission_that_the_command_needs(cluster, tmp_path):
    app = cluster.user("app", "write a:")
    for program, permission, lines in (
        ("ctl", "monitor", NEED_MONITOR),
        ("ctl", "admin", (*NEED_ADMIN, "upgrade")),
        ("ctl", "backup", [f"backup {tmp_path}/backup"]),
        ("kv", "read", ["get b", "export b"]),
        ("kv", "write", ["put b 1 --keep-ttl", "delete --prefix b --yes"]),
    ):
        for line in lines:
            assert f"has no {permission} permission" in cluster.ctl(line, app, program=program).err, line


def test_commands_need_only_their_permission(cluster: Simulated, tmp_path: Path) -> None:
    app, watcher, me = cluster.user("app", "write a:"), cluster.user("mon", "monitor"), cluster.user("me", "admin")
    for line in (
        *("put a:1 1", "put a:2 2 --ttl 1h", "incr a:1", "append a:1 0", "cas a:1 20 3", "cas a:2 2 3 --keep-ttl"),
        *("get a:1 a:2", "exists a:1", "ttl a:2", "expire a:1 1h", "persist a:1", "scan a:", "count a:", "export a:"),
        *("delete a:1", "delete --prefix a: --yes"),
    ):
        ran = cluster.kv(line, app)
        assert ran.code == 0, (line, ran)
    for lines, login in ((("query", "plan leave 2", "auth"), app), (NEED_MONITOR, watcher), (NEED_ADMIN, me)):
        for line in lines:
            cluster.ok(line, login)
    assert cluster.refusals == 0


def test_status_reports_a_replica_with_an_old_user_table(cluster: Simulated) -> None:
    host = cluster.follower()
    cluster.isolate(host)
    new = cluster.user("new", "monitor")
    assert f"authentication: on; user table older than #5 at {host}:7000\n" in cluster.ctl("status").out
    ran = cluster.ctl("status", new)
    assert ran.code == 5 and re.search(f"{host}:7000 +refuses", ran.out) and "down" not in ran.out
    out = cluster.ctl("upgrade --dry-run", new).out
    assert re.search(f"{host}:7000 +refuses", out) and "old user table" in out and "silent" not in out
    sample = cluster.run(lambda: Watch(Controllers(CONTROLLERS, **new), CONTROLLERS, 10).poll())
    assert len([problem for problem in sample.health.problems if host in problem]) == 1
    cluster.isolate("g2r0")
    ran = cluster.ctl("status", cluster.user("newer", "monitor"))
    assert (ran.code, ran.out) == (1, "") and "wrong user name or secret (at g2r0:7000)" in ran.err


@pytest.mark.parametrize(
    ("keys", "lines"),
    [
        (([], []), []),
        ((["a"], ["a", "b"]), []),
        ((["a"], []), ["authentication: off; no cluster key at h:1"]),
        ((["a"], ["b"]), ["authentication: off; the daemons have no cluster key in common"]),
    ],
)
def test_status_reports_an_incomplete_cluster_key_rollout(keys: tuple[list[str], ...], lines: list[str]) -> None:
    auth = [{"mode": "off", "table": 0, "ready": True, "keys": each} for each in keys]
    answers = {f"h:{number}": {"state": "follower", "auth": each} for number, each in enumerate(auth)}
    assert authentication_of(answers) == ("off", lines)


def test_txns_hides_ids_and_keys_from_monitors(cluster: Simulated) -> None:
    watcher = cluster.user("mon", "monitor")

    async def while_locked() -> list[str]:
        async with RaftKV(CONTROLLERS, **WITH_KEY) as kv, kv.transaction() as txn:
            await txn.lock(b"hidden")
            return [(await command("txns", login)).out for login in (WITH_KEY, watcher)]

    to_admin, to_monitor = cluster.run(while_locked)
    assert "hidden" in to_admin and "1 transaction with locks" in to_admin
    assert re.fullmatch(r"- +\d +\d +explicit +\d +-", to_monitor.splitlines()[1])
    assert "only to admins" in to_monitor and "1 shard with locks" in to_monitor


def test_health_shows_the_whole_status_only_to_a_monitor(cluster: Simulated) -> None:
    address = f"{cluster.follower()}:7000"

    async def has_details(login: Login) -> bool:
        channel = await Channel.open(address, Hello.of_client(credentials=Password(login["user"], login["password"])))
        return "commit_index" in await channel.request(Verb.HEALTH, [], timeout_s=1)

    app, monitor = cluster.user("app", "read"), cluster.user("mon", "monitor")
    assert cluster.run(lambda: has_details(monitor))
    assert not cluster.run(lambda: has_details(app))


def watch(cluster: Simulated, login: Login) -> tuple[list[str], Known]:
    """Run the shell's watcher while the leader of group 1 changes."""
    said, known, host = [], Known(), cluster.follower()

    async def tell(notice: Notice) -> None:
        said.append(notice.text.replace(host, "HOST"))

    async def main() -> None:
        watcher = Watcher(Controllers(CONTROLLERS, **login), CONTROLLERS, known, tell, lambda: None)
        watching = asyncio.ensure_future(watcher.run())
        await asyncio.sleep(2.5)
        await command(f"lead 1/{host[-1]}", WITH_KEY)
        with suppress(TimeoutError):
            await asyncio.wait_for(watching, 2.5)

    cluster.run(main)
    return said, known


@pytest.mark.parametrize("grant", ["read a:", "monitor"])
def test_the_watcher_causes_no_refusal(cluster: Simulated, grant: str) -> None:
    said, known = watch(cluster, cluster.user("app", grant))
    assert said == ["group 1: HOST:7000 is now the leader"]
    assert bool(known.members) == (grant == "monitor")
    assert cluster.refusals == 0


def test_the_watcher_stops_when_its_login_is_refused(cluster: Simulated) -> None:
    (said,), _ = watch(cluster, {"user": "root", "password": "wrong"})
    assert said.startswith("stopped monitoring the cluster: not authenticated")
    assert cluster.refusals == 1


def test_all_clients_of_a_session_use_its_new_secret(cluster: Simulated) -> None:
    login, table = cluster.user("me", "admin"), command_table("raftkv-ctl")
    cluster.user("other")

    async def main() -> None:
        session = Session(Settings(table.program, CONTROLLERS), SdkConnector(**login))
        for line in ("users --timeout 5", "secret me", "secret other", "users --timeout 5", "users --timeout 6"):
            call = parse(table, split_words(line.encode()), environment={}).call()
            result = await call.command.run(session, call)
            if isinstance(result, DoneSoFar):
                await result.rest()
        assert session.secret_changes == 1
        await session.close()

    cluster.run(main)


def test_user_names_permissions_and_modes_are_completed() -> None:
    table, known = command_table("raftkv-ctl"), Known()
    known.note_users(["app", "Анна К"])
    assert [each.text for each in candidates(table, known, "deny ")] == ["app", '"Анна К"']
    assert [each[:2] for each in candidates(table, known, "allow app read,W")] == [(15, "write")]
    assert [each.text for each in candidates(table, known, "auth o")] == ["off", "on"]
