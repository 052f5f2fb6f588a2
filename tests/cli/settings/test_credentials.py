"""The credential options of the client commands, against a real cluster with authentication."""

import json
import os
import pty
import subprocess
import sys
from functools import partial
from types import SimpleNamespace

import pytest

import raftkv
from tests.cli.clusters import clean_environment, run, until_measured
from tests.cli.quick_programs import ALLOWED, ENTRY_POINT, LIST_IMPORTS, PATIENT
from tests.waiting import HANG_S

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("credentials")]


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with raftkv.testing.cluster(auth=True, groups=1, shards=2) as cluster:
        with raftkv.SyncControllers(cluster.controllers, cluster_key=cluster.cluster_key, timeout_s=HANG_S) as admin:
            secret = admin.new_secret("app").secret
            for prefix in ("app/", "bench:"):
                admin.allow("app", "write", prefix, all=not prefix)
        path = tmp_path_factory.mktemp("credentials") / "app.secret"
        path.write_text(secret + "\r\n")
        variables = {"RAFTKV_CONTROLLERS": cluster.controllers[0], "RAFTKV_TIMEOUT": str(HANG_S), "RAFTKV_USER": "app"}

        def run_as_app(*arguments, **more):
            ran = run(*arguments, **{**variables, **more})
            assert secret not in f"{ran.out}{ran.err}"
            return ran

        yield SimpleNamespace(cluster=cluster, secret=secret, file=str(path), variables=variables, run=run_as_app)


def test_the_fast_path_logs_in_without_slow_imports(world):
    program = f"import os, sys\n{LIST_IMPORTS.format(parser='os')}{PATIENT}{ENTRY_POINT}"
    command = [sys.executable, "-c", program, "--password-file", world.file, "put", "app/k", "v"]
    # A new cluster refuses requests until its daemons have confirmed the user table; only the general path retries.
    assert world.run("raftkv-kv", "put", "app/k", "v", RAFTKV_PASSWORD=world.secret).code == 0
    done = subprocess.run(command, env=clean_environment(**world.variables), capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, "OK\n")
    assert {"raftkv.cli.quick"} <= set(done.stderr.split()) <= ALLOWED


@pytest.mark.parametrize(
    ("line", "password", "code", "message"),
    [
        ("put other v", True, 1, "permission denied: user 'app' has no write permission on 'other'"),
        ("put app/k v", "wrong", 1, "not authenticated: wrong user name or secret"),
        ("put app/k v", None, 2, "the user has no password; set RAFTKV_PASSWORD"),
        ("put app/k v", "", 2, "RAFTKV_PASSWORD is empty"),
        ("put app/k v --password-file /dev/stdin", "", 0, ""),
        ("put other v --password-file /dev/stdin", "", 1, "permission denied"),
        ("put app/k - --password-file /dev/stdin", "", 2, "standard input can't supply both"),
        ("put app/k --file - --password-file /dev/stdin", "", 2, "standard input can't supply both"),
        ("diff app/ --file - --password-file /dev/stdin", "", 2, "standard input can't supply both"),
        ("put other v --cluster-key KEY", True, 0, ""),
        ("put app/k v --password=SECRET", "", 2, "unknown option"),
        ("help", None, 0, ""),
    ],
)
def test_raftkv_kv(world, line, password, code, message):
    arguments = line.replace("KEY", world.cluster.cluster_key).replace("SECRET", world.secret).split()
    variables = {} if password is None else {"RAFTKV_PASSWORD": world.secret if password is True else password}
    ran = world.run("raftkv-kv", *arguments, stdin=world.secret.encode(), **variables)
    assert ran.code == code
    assert message in ran.err
    assert world.secret[:20] not in ran.err


def test_a_terminal_prompts_for_the_password_without_echo(world):
    ours, theirs = pty.openpty()
    command = [sys.executable, "-c", ENTRY_POINT, "put", "app/k", "v"]
    environment = clean_environment(**world.variables)
    with (
        open(ours, "r+b", buffering=0) as terminal,
        subprocess.Popen(
            command, stdin=theirs, stdout=theirs, stderr=theirs, env=environment, start_new_session=True
        ) as process,
    ):
        os.close(theirs)
        shown = b""
        while b"Password for app: " not in shown:
            shown += terminal.read(1000)
        terminal.write(world.secret.encode() + b"\n")
        while b"OK" not in shown:
            shown += terminal.read(1000)
        assert process.wait(HANG_S) == 0
    assert b"rkv_" not in shown


def test_top_reports_a_missing_permission_and_works_with_the_key(world):
    ran = world.run("raftkv", "top", RAFTKV_PASSWORD=world.secret)
    assert ran.code == 1
    assert "no monitor permission" in ran.err
    ran = world.run("raftkv", "top", "--interval", "0.01", "--cluster-key", world.cluster.cluster_key)
    assert (ran.code in (0, 5), ran.err) == (True, "")


def test_bench_logs_in_and_reports_no_secret(world):
    options = "--scenario put --warmup 0 --keys 10 --processes 1 --clients 1 -o json"
    ran = until_measured(partial(world.run, "raftkv", "bench", *options.split(), "--password-file", world.file))
    assert ran.code == 0, ran.err
    assert json.loads(ran.out)["totals"]["done"] > 0


def test_health_ignores_credentials(world):
    wrong = {"RAFTKV_PASSWORD": "wrong", "RAFTKV_CLUSTER_KEY": "missing"}
    assert world.run("raftkv", "health", "--listen", world.cluster.controllers[0], **wrong).code == 0
