"""Everyday commands report what they did, and accept or explain the habits of other tools."""

from __future__ import annotations

import os
import subprocess

import pytest

import raftkv
from raftkv.cli.exit_codes import UsageError
from tests.cli.clusters import BIN, clean_environment
from tests.cli.fakes import FakeValue
from tests.cli.kv.kv_rig import run, stored
from tests.cli.scripts import run as run_script
from tests.waiting import HANG_S


@pytest.mark.parametrize(
    ("arguments", "shown"),
    [
        ("a", "1 key"),
        ("nope", "0 keys"),
        ("a nope z a", "2 keys"),
        ("--prefix user: --yes", "3 keys"),
        ("n --if-version 2", "1 key"),
        ("nope --if-version 0", "0 keys"),
    ],
)
def test_delete_shows_a_count_only_on_a_terminal(arguments: str, shown: str) -> None:
    on_terminal = stored("table")
    on_terminal.out.isatty = lambda: True
    assert run(on_terminal, f"delete {arguments}") == (0, f"{shown} deleted\n")
    assert run(stored("table"), f"delete {arguments}") == (0, "OK\n")


@pytest.mark.parametrize(
    ("script", "code"),
    [
        (b"delete n --if-version 1\n", 1),
        (b"delete n --if-version 0\n", 1),
        (b"delete a z --if-version 1\n", 2),
        (b"delete --prefix a --yes --if-version 0\n", 2),
        (b"begin\ndelete a --if-version 2\ncommit\n", 1),
    ],
)
def test_refused_conditional_delete_keeps_all_keys(script: bytes, code: int, tmp_path) -> None:
    shell = stored()
    assert run_script(shell, script, tmp_path)[0] == code
    assert shell.fakes.kv_client.data == stored().fakes.kv_client.data


@pytest.mark.parametrize(
    "command", ["get", "get a", "delete", "delete a", "exists", "ttl", "persist", "scan", "count", "del --yes --prefix"]
)
def test_only_an_absent_escaped_key_gets_a_hint(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    shell = stored()
    shell.fakes.kv_client.data[rb"real\xff"] = FakeValue(b"", 1)
    for key, hints in ((r"Jos\xc3\xa9", 1), (r"real\xff", 0), (r"C:\x64", 0)):
        run(shell, f"{command} {key}")
        assert capsys.readouterr().err.count("scan --keys --null") == hints


def test_null_output_never_splits_a_key(capsys: pytest.CaptureFixture[str]) -> None:
    shell = stored("json")
    shell.fakes.kv_client.data[b"user:1\0a"] = FakeValue(b"", 1)
    assert run(shell, "scan -z user:") == (1, "user:1\0user:2\0user:3\0")
    assert 'omitted 1 key with a NUL byte, such as "user:1\\0a"' in capsys.readouterr().err
    assert run(shell, "scan -z --format text") == (2, "")


def test_a_list_of_keys_in_text_has_no_formula() -> None:
    shell = stored("plain")
    shell.fakes.kv_client.data[b"=1+1"] = FakeValue(b"", 1)
    assert run(shell, "scan = --keys --format text") == (0, "# raftkv text 1\n\\x3d1+1\n")


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("get gr --prefix", "Get has no option --prefix; use `Scan PREFIX`"),
        ("get --prefix gr", "Get has no option --prefix; use `Scan PREFIX`"),
        ("--prefix gr get", "Get has no option --prefix; use `Scan PREFIX`"),
        ("get -recurse gr", "use `Scan PREFIX`"),
        ("watch gr --prefix", "use `Watch PREFIX`"),
        ("del gr --prefix", "use `Delete --prefix PREFIX`"),
        ("put a b --limit", "Put has no option --limit"),
        ("put a b --limt", '"--limt"; put `--`'),
        ("scan u: -0", "use --null"),
        ("health", "use `raftkv-ctl Status`"),
        ("endpoint health --cluster", "use `raftkv-ctl Status`"),
        ("import file --prefix --dry-run", "--prefix needs a value before --dry-run"),
    ],
)
def test_usage_error_says_what_to_type(line: str, advice: str) -> None:
    with pytest.raises(UsageError, match=advice):
        run(stored(), line)


def bash(command: str, controllers: str = "") -> str:
    path = f"{BIN}{os.pathsep}{os.environ['PATH']}"
    environment = clean_environment(PATH=path, RAFTKV_CONTROLLERS=controllers, RAFTKV_TIMEOUT=str(HANG_S))
    return subprocess.check_output(["bash", "-ec", command], env=environment, stderr=subprocess.STDOUT, text=True)


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "start"),
    [
        ("raftkv help", "Usage: raftkv [OPTIONS]"),
        ("raftkv local help up", "Usage: raftkv local up"),
        ("raftkv help kv put a --", "Put KEY VALUE"),
        ("raftkv version", "raftkv, version "),
        ("raftkv-ctl version", f"raftkv-ctl, version {raftkv.__version__}\n"),
    ],
)
def test_help_and_version_need_no_cluster(command: str, start: str) -> None:
    assert bash(command).startswith(start)


@pytest.mark.cluster
def test_xargs_deletes_what_a_read_loop_misses(shared_cluster) -> None:
    addresses = shared_cluster.addresses
    with raftkv.connect(addresses, timeout_s=HANG_S) as kv:
        kv.put_many(dict.fromkeys(["u:José", "u:a\nb ", b"u:\xff", "u:plain"], ""))
        delete = 'raftkv-kv delete "$k" || echo "exit $?"'
        loop = bash(f"raftkv-kv scan --keys u: | while read -r k; do {delete}; done", addresses)
        assert (loop.count("looks escaped"), loop.count("exit 4\n"), kv.count("u:")) == (3, 3, 3)
        assert "not a glob pattern" in bash("raftkv-kv delete 'u:*' || test $? = 4", addresses)
        pipeline = "raftkv-kv scan --keys --null u: | xargs -0 raftkv-kv -o json delete --"
        assert (bash(pipeline, addresses), kv.count("u:")) == ('{"ok": true, "deleted": 3}\n', 0)


@pytest.mark.cluster
def test_ping_answers_and_query_minus_one_is_the_latest_configuration(shared_cluster) -> None:
    pong, latest, minus_one = bash(
        r"raftkv ping; printf 'Query\nQuery -1\n' | raftkv-ctl", shared_cluster.addresses
    ).splitlines()
    assert (pong, minus_one) == ("PONG", latest)
