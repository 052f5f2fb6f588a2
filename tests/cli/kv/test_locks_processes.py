"""Lock, Elect and Keep as processes on a real cluster: statuses, signals, lost locks and terminals."""

import json
import os
import signal
import sys

import pexpect
import pytest

from tests.cli.kv.lock_processes import LONG, environment, is_running, kv, start  # noqa: F401
from tests.cli.terminal import Terminal
from tests.shared_cluster import paused
from tests.waiting import HANG_S, sockets_of, wait_until

# ruff: noqa: F811

STUBBORN = """
trap 'echo term' TERM
(trap '' TERM; exec setsid sh -c 'echo $$; exec sleep 1000') &
while :; do wait; done
"""
"""Reports SIGTERM and survives it, as does its child in another session, which prints its PID."""


def start_stubborn(start, name):
    """Return a holder and its grandchild's PID. The TTL is as short as this machine allows."""
    for ttl in ("2", "20", "100"):
        holder = start("lock", name, "--ttl", ttl, "--", "sh", "-c", STUBBORN)
        if (line := holder.stdout.readline().strip()).isdigit():
            break
    return holder, int(line)


def test_the_command_gets_its_arguments_streams_and_token(shared_cluster, kv):
    script = 'echo "$RAFTKV_FENCE" "$@"; cat; echo oops >&2; exit 4'
    ran = shared_cluster.kv("lock", "plain", *LONG, "--", "sh", "-c", script, "sh", "-o", "--help", "$(x)", stdin=b"in")
    fence, rest = ran.out.split(b" ", 1)
    assert (ran.code, rest, ran.err) == (4, b"-o --help $(x)\nin", "oops\n")
    assert kv.get("plain") is None
    assert 0 < int(fence) < kv.put("plain", "")


def test_a_script_is_not_consumed_and_stops_at_a_failure(start, kv):
    script = start()
    script.stdin.write("keep s v --ttl 1h -- sh -c 'echo started; cat'\n")
    script.stdin.flush()
    assert script.stdout.readline() == "started\n"
    out, err = script.communicate("lock s --ttl 1h -- sh -c 'kill -9 $$'\nput s never\n", HANG_S)
    assert (script.returncode, out, kv.get("s")) == (137, "", None)
    assert err == "raftkv-kv: line 2: Lock s: the command was terminated by signal 9\n"


def test_a_held_lock_and_commands_that_cannot_run_are_reported(shared_cluster, kv, tmp_path):
    (tmp_path / "job").write_text("echo no interpreter line")
    (tmp_path / "job").chmod(0o700)
    script = f"lock busy --wait 0 -- true\nlock busy -- nonexistent\nlock free --ttl 1h -- {tmp_path}/job\n"
    with kv.lock("busy", ttl_s=3600):
        ran = shared_cluster.kv("--keep-going", stdin=script.encode())
    held, missing, bad = ran.err.splitlines()
    assert (ran.code, ran.out, kv.get("free")) == (1, b"", None)
    assert f"(PID {os.getpid()}, user " in held
    assert "; waited 0 s; the command was not started" in held
    assert missing.endswith("can't run nonexistent: command not found")
    assert bad.endswith("a script needs a #! line")


def test_a_signal_is_forwarded_and_the_lock_outlasts_the_command(start, kv):
    script = "trap 'echo term; read line; exit 5' TERM; echo ready; while :; do sleep 0.05; done"
    holder = start("lock", "signal", *LONG, "--", "sh", "-c", script)
    assert holder.stdout.readline() == "ready\n"
    holder.terminate()
    assert holder.stdout.readline() == "term\n"
    assert kv.get("signal") is not None
    holder.communicate("\n", HANG_S)
    assert (holder.returncode, kv.get("signal")) == (5, None)


def test_the_process_group_dies_with_a_killed_wrapper(start):
    holder = start("lock", "killed", *LONG, "--", "sh", "-c", STUBBORN)
    grandchild = int(holder.stdout.readline())
    os.killpg(holder.pid, signal.SIGKILL)
    wait_until(lambda: not is_running(grandchild))


def test_deleting_the_lock_kills_the_process_group(start, kv):
    holder, grandchild = start_stubborn(start, "deleted")
    kv.delete("deleted")
    assert holder.wait(HANG_S) == 8
    assert not is_running(grandchild)
    assert "lock 'deleted' was lost" in holder.stderr.read()


def test_a_kept_key_is_deleted_after_a_signal(start, kv):
    keeper = start("keep", "kept", "v", *LONG, "--", "sh", "-c", "echo; exec sleep 1000")
    keeper.stdout.readline()
    assert kv.get("kept").value == b"v"
    keeper.send_signal(signal.SIGINT)
    assert (keeper.wait(HANG_S), kv.get("kept")) == (130, None)


def test_observers_see_each_leader(start):
    observer = start("elect", "boss", "--observe", "-o", "json")
    assert json.loads(observer.stdout.readline()) == {"name": "boss", "value": None, "holder_id": None}
    assert start("elect", "boss", "ann", *LONG, "--", "true").wait(HANG_S) == 0
    assert [json.loads(observer.stdout.readline())["value"] for _ in range(2)] == ["ann", None]


@pytest.mark.release
def test_the_process_group_of_a_paused_wrapper_dies(start):
    holder, grandchild = start_stubborn(start, "paused")
    holder.send_signal(signal.SIGSTOP)
    wait_until(lambda: not is_running(grandchild))
    holder.send_signal(signal.SIGCONT)
    assert holder.wait(HANG_S) == 8


@pytest.mark.release
def test_the_process_group_dies_during_a_cluster_outage(start, shared_cluster):
    holder, grandchild = start_stubborn(start, "outage")
    with paused(*shared_cluster.processes):
        assert holder.wait(HANG_S) == 8
    assert not is_running(grandchild)
    assert "was not renewed" in holder.stderr.read()


@pytest.mark.release
def test_leftover_processes_end_before_the_release(shared_cluster):
    ran = shared_cluster.kv("lock", "left", *LONG, "--", "sh", "-c", "sleep 1000 & echo $!")
    assert (ran.code, is_running(int(ran.out))) == (0, False)
    assert "left processes running" in ran.err


@pytest.mark.release
def test_ctrl_c_interrupts_waiting(start, kv):
    with kv.lock("awaited", ttl_s=3600):
        waiter = start("lock", "awaited", "--", "echo", "ran")
        wait_until(lambda: sockets_of(waiter.pid))
        waiter.send_signal(signal.SIGINT)
        out, err = waiter.communicate(timeout=HANG_S)
    assert (waiter.returncode, out) == (130, "")
    assert err == "raftkv-kv: Lock awaited: interrupted; the command was not started\n"


@pytest.mark.release
def test_keep_without_a_command_reports_a_lost_key(start, kv):
    keeper = start("keep", "idle", "v", *LONG)
    wait_until(lambda: kv.get("idle"))
    kv.put("idle", "other")
    assert (keeper.wait(HANG_S), kv.get("idle").value) == (8, b"other")


@pytest.mark.release
@pytest.mark.parametrize("pipe", ["", " | cat"])
def test_the_command_can_be_suspended_resumed_and_interrupted(environment, kv, pipe):
    program = "import sys; [print(line.upper(), flush=True) for line in sys.stdin]"
    settings = {**environment, "PS1": "prompt> ", "TERM": "dumb", "HISTFILE": os.devnull}
    with pexpect.spawn("bash", ["--norc", "-o", "pipefail"], env=settings, timeout=HANG_S) as bash:
        bash.sendline(f"raftkv-kv lock tty --ttl 1h -- {sys.executable} -c '{program}'{pipe}")
        bash.sendline("first")
        bash.expect("FIRST")
        bash.sendcontrol("z")
        bash.expect("suspended.*Stopped.*prompt> ")
        bash.sendline("fg")
        bash.sendline("second")
        bash.expect("SECOND")
        bash.sendcontrol("c")
        bash.expect("prompt> ")
        bash.sendline("echo status $?")
        bash.expect("status 130")
    assert kv.get("tty") is None


@pytest.mark.release
@pytest.mark.parametrize(("shell", "stdin"), [("bash", ""), ("bash", "< /dev/null"), ("sh", "")])
def test_ctrl_c_ends_a_calling_script(environment, kv, shell, stdin):
    script = f"raftkv-kv lock loop --ttl 1h -- sh -c 'echo ready; exec sleep 1000' {stdin}; echo continued"
    with pexpect.spawn(shell, ["-c", script], env=environment, timeout=HANG_S, ignore_sighup=True) as caller:
        caller.expect("ready")
        caller.sendcontrol("c")
        assert caller.expect(["continued", pexpect.EOF]) == 1
        wait_until(lambda: kv.get("loop") is None)


@pytest.mark.release
def test_the_shell_survives_ctrl_c(shared_cluster, kv, tmp_path):
    shell = Terminal("raftkv-kv", controllers=shared_cluster.addresses, state_home=tmp_path)
    with shell.child:
        shell.send("\\watch 1 lock repl --ttl 1h -- sh -c 'echo ready; exec cat'\r")
        shell.wait_until(lambda lines: lines[-1] == "ready")
        shell.send("\x03")
        shell.wait_for_prompt()
        assert shell.lines()[-2].endswith("Lock repl: interrupted; the key is no longer held")
        assert kv.get("repl") is None
        assert "can't pipe the output" in shell.ask("lock repl -- ls | wc")[0]
