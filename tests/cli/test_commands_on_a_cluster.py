"""raftkv-kv and raftkv-ctl as programs on a real cluster: one-shot commands, scripts and the shell."""

from __future__ import annotations

import json
import random
import signal
import stat
import subprocess
from pathlib import Path

import pytest

from tests.cli.clusters import BIN, clean_environment, run
from tests.cli.terminal import Terminal
from tests.nobody import NOBODY
from tests.shared_cluster import paused
from tests.system.cluster import Cluster
from tests.waiting import HANG_S, sockets_of, wait_until

RAFTKV_KV = [str(BIN / "raftkv-kv")]


@pytest.mark.smoke
def test_one_shot_commands(shared_cluster: Cluster) -> None:
    assert shared_cluster.kv("put", "k", "v").out == b"OK\n"
    assert shared_cluster.kv("GET", "k").out == b"v\n"
    assert shared_cluster.kv("append", "k", "w", "-o", "json").out.startswith(b'{"ok": true, "version": ')
    assert shared_cluster.kv("get", "k").out == b"vw\n"
    assert shared_cluster.kv("cas", "k", "vw", "x").out == b"OK\n"
    refused = shared_cluster.kv("cas", "k", "vw", "y")
    assert (refused.code, refused.out) == (1, b"")
    assert refused.err.startswith("raftkv-kv: Cas k: compare failed: the value is 'x'")
    assert shared_cluster.kv("delete", "k").out == b"OK\n"
    assert shared_cluster.kv("delete", "k", "-o", "json").out == b'{"ok": true, "existed": false}\n'
    missing = shared_cluster.kv("get", "k")
    assert (missing.code, missing.out, missing.err) == (4, b"", "")


@pytest.mark.parametrize(
    "command", ["nodes", "nodes -o json", "init", "scale 2", "drain h:7000", "decommission h:7000", "repair off"]
)
def test_node_commands_explain_a_cluster_without_nodes(shared_cluster: Cluster, command: str) -> None:
    ran = shared_cluster.ctl(*command.split())
    assert (ran.code, ran.out) == (1, b"")
    assert "is a `raftkv local` or hand-started cluster" in ran.err
    assert ran.err.endswith("has no nodes; `raftkv-ctl status` shows its daemons\n")


def test_put_if_version(shared_cluster: Cluster) -> None:
    assert shared_cluster.kv("put", "versioned", "1", "--if-version", "0").code == 0
    version = json.loads(shared_cluster.kv("get", "versioned", "-o", "json").out)["version"]
    assert shared_cluster.kv("put", "versioned", "2", "--if-version", "0").code == 1
    assert shared_cluster.kv("put", "versioned", "2", "--if-version", str(version)).code == 0


def test_binary_keys_and_values(shared_cluster: Cluster, tmp_path: Path) -> None:
    every_byte = bytes(range(1, 256))
    assert shared_cluster.kv("put", b"bin " + every_byte, every_byte).code == 0
    assert shared_cluster.kv("get", b"bin " + every_byte).out == every_byte + b"\n"
    script = (
        rb'put "bin \x00\n" "\x00\xff"'
        b'\nget "bin \\x00\\n"\nput "bin empty" ""\nget "bin empty"\nput {tag}bin "-"\n'
    )
    assert shared_cluster.kv(stdin=script).out == b"OK\n\x00\xff\nOK\n\nOK\n"
    assert shared_cluster.kv("get", "{tag}bin").out == b"-\n"
    assert shared_cluster.kv("scan", "bin empty").out == b"bin empty\t\n"
    assert shared_cluster.kv("scan", b"bin \0"[:-1] + b"\0"[:0], "-o", "json", "--limit", "1").out == (
        b'{"key": "bin \\u0000\\n", "value": {"b64": "AP8="}}\n'
    )
    largest = random.Random(1).randbytes(1024 * 1024)
    (tmp_path / "value").write_bytes(largest)
    assert shared_cluster.kv("put", "bin large", "--file", str(tmp_path / "value")).code == 0
    assert shared_cluster.kv("get", "bin large").out == largest + b"\n"
    assert shared_cluster.kv("put", "bin large", "-", stdin=b"from stdin\n").code == 0
    assert shared_cluster.kv("get", "bin large").out == b"from stdin\n\n"


def test_too_large(shared_cluster: Cluster) -> None:
    refused = shared_cluster.kv("put", "k", "-", stdin=b"x" * (1024 * 1024 + 1))
    assert (refused.code, refused.err) == (
        1,
        "raftkv-kv: Put k: the value is larger than the limit of 1048576 bytes\n",
    )
    assert shared_cluster.kv("put", "k" * 8193, "v").code == 1


def test_a_script_with_many_in_flight_and_a_scan_over_all_shards(shared_cluster: Cluster) -> None:
    script = b"".join(b'put "many %04d" "value\\t%d"\n' % (n, n) for n in range(500))
    loaded = shared_cluster.kv("--pipeline", "32", stdin=script)
    assert (loaded.code, loaded.out) == (0, b"OK\n" * 500)
    scanned = shared_cluster.kv("scan", "many ")
    assert scanned.out == b"".join(b"many %04d\tvalue\\x09%d\n" % (n, n) for n in range(500))
    assert shared_cluster.kv("scan", "many ", "--limit", "3").out.count(b"\n") == 3


@pytest.mark.smoke
def test_a_script_can_be_driven_line_by_line(shared_cluster: Cluster) -> None:
    with subprocess.Popen(
        [*RAFTKV_KV, "--controllers", shared_cluster.addresses],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=clean_environment(RAFTKV_TIMEOUT=str(HANG_S)),
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        for number in range(10):
            process.stdin.write(b"put driven %d\n" % number)
            process.stdin.flush()
            assert process.stdout.readline() == b"OK\n"
            process.stdin.write(b"get driven\n")
            process.stdin.flush()
            assert process.stdout.readline() == b"%d\n" % number
        process.stdin.write(b"get missing\nput driven never\n")
        process.stdin.close()
        assert process.wait(timeout=HANG_S) == 4
    assert shared_cluster.kv("get", "driven").out == b"9\n"


@pytest.mark.parametrize(
    ("arguments", "code", "complaint"),
    [
        (("join", "1:NOBODY"), 1, "group 1 has already joined"),
        (("leave", "1,2"), 1, "is the last group, and it holds data or has not confirmed"),
        (("leave", "9"), 1, "there is no group 9"),
        (("move", "99", "1"), 1, "there is no shard 99; shards are 0 to 9"),
        (("move", "-1", "1"), 1, "there is no shard -1"),
        (("move", "1", "9"), 1, "there is no group 9"),
        (("query", "77"), 1, "there is no configuration 77"),
    ],
)
def test_what_the_controllers_refuse(
    shared_cluster: Cluster, arguments: tuple[str, ...], code: int, complaint: str
) -> None:
    before = shared_cluster.ctl("query")
    refused = shared_cluster.ctl(*(word.replace("NOBODY", NOBODY) for word in arguments))
    assert (refused.code, refused.out) == (code, b"")
    assert complaint in refused.err
    assert refused.err.count("\n") == 1
    assert shared_cluster.ctl("query") == before


def test_a_missing_controller_is_no_trouble(shared_cluster: Cluster) -> None:
    shared_cluster.kv("put", "k", "v")
    ran = run("raftkv-kv", "--controllers", f"{NOBODY},{shared_cluster.addresses}", "get", "k")
    assert (ran.code, ran.out) == (0, b"v\n")


@pytest.mark.smoke
def test_the_shell(shared_cluster: Cluster, tmp_path: Path) -> None:
    shell = Terminal("raftkv-kv", "--timeout", str(HANG_S), controllers=shared_cluster.addresses, state_home=tmp_path)
    assert shell.lines()[0] == f"raftkv-kv: {shared_cluster.addresses}"
    dialogue = [
        ('put shell "a b"', "OK"),
        ("GET shell", "a b"),
        ("get shell-missing", "(nil)"),
        ("frobnicate", "unknown command frobnicate; `help` lists the commands"),
        (
            "get",
            "Get needs more arguments: usage: Get KEY … [--for-update] [--snapshot] [--no-atomic] [--at-version N]",
        ),
        ('put "\\q"', 'column 6: unknown escape \\q; valid escapes are \\\\ \\" \\n \\r \\t \\0 \\xHH'),
        ('put escaped "\\x1b[31m"', "OK"),
        ("get escaped", "\\x1b[31m"),
        ("get shell -o plain", "a b"),
    ]
    for line, answer in dialogue:
        assert shell.ask(line) == [answer], line
    assert shell.ask("help put")[0] == "Put KEY VALUE [--if-version N] [--ttl TIME] [--keep-ttl]"
    assert shell.ask("# a comment") == []
    shell.send("put typed")
    shell.send("\x03")  # at the prompt it only clears the line
    assert shell.ask("get typed") == ["(nil)"]
    shell.send("\x04")
    assert shell.wait_for_end() == 0
    history = tmp_path / "raftkv" / "raftkv-kv.history"
    assert stat.S_IMODE(history.stat().st_mode) == 0o600
    assert "+GET shell\n" in history.read_text()


@pytest.mark.smoke
def test_status_and_query(shared_cluster: Cluster) -> None:
    wait_until(lambda: shared_cluster.ctl("status").out.endswith(b"healthy\n"))
    assert b"Shards:[1 1 1 1 1 2 2 2 2 2]" in shared_cluster.ctl("query").out


def test_ctrl_c_in_the_shell_cancels_a_read_only(shared_cluster: Cluster, tmp_path: Path) -> None:
    key = shared_cluster.key_of(2, "stalled").decode()
    shell = Terminal("raftkv-kv", "--timeout", str(HANG_S), controllers=shared_cluster.addresses, state_home=tmp_path)
    assert shell.ask(f"put {key} 0") == ["OK"]
    with paused(shared_cluster.leader(2)):
        shell.type(f"get {key}")
        shell.send("\r")
        shell.wait_for_command()
        shell.send("\x03\x03")
        shown, said, *_ = shell.answer(f"get {key}")  # the second Ctrl-C may have met the prompt already
        assert shown.startswith("^C")
        assert said.endswith(f"{key}: interrupted; nothing was changed")
    assert shell.ask(f"get {key}") == ["0"]
    shell.send("exit\r")
    assert shell.wait_for_end() == 0


def test_ctrl_c_ends_a_script_with_130_and_says_whether_the_write_was_sent(shared_cluster: Cluster) -> None:
    key, daemon, large = shared_cluster.key_of(2).decode(), shared_cluster.leader(2), "v" * 20_000
    port = int(daemon.address.rpartition(":")[2])

    def start(*words: str) -> subprocess.Popen[str]:
        command = [*RAFTKV_KV, "--controllers", shared_cluster.addresses, "--timeout", str(HANG_S), *words]
        pipe = subprocess.PIPE
        return subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True, env=clean_environment())

    def interrupt(program: subprocess.Popen[str]) -> str:
        program.send_signal(signal.SIGINT)
        assert program.wait(HANG_S) == 130
        return program.stderr.read()

    with start() as script:
        print("put", key, 1, file=script.stdin, flush=True)
        assert script.stdout.readline() == "OK\n"
        with paused(daemon), start("put", key, "v") as one_shot:
            print("put", key, large, file=script.stdin, flush=True)
            wait_until(lambda: any(socket.unread_bytes > len(large) for socket in sockets_of(daemon.pid)))
            assert interrupt(script) == (
                f"raftkv-kv: line 2: Put {key}: interrupted; the write may have been applied, or may still be; "
                "read before retrying\n"
            )
            wait_until(lambda: any(socket.remote_port == port for socket in sockets_of(one_shot.pid)))
            assert interrupt(one_shot) == f"raftkv-kv: Put {key}: interrupted; nothing was changed\n"
