"""`Watch` as a process: signals, pipes, commands, scripts and the shell."""

import os
import signal
import subprocess
from contextlib import contextmanager

import pytest

import raftkv
from tests.cli.clusters import BIN
from tests.cli.screen import Screen
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("raftkv_cluster")]


@pytest.fixture
def kv(raftkv_cluster, monkeypatch, tmp_path):
    monkeypatch.setenv("RAFTKV_TIMEOUT", str(HANG_S))
    monkeypatch.chdir(tmp_path)
    with raftkv.connect() as client:
        client.put("a", "1")
        yield client


@contextmanager
def started(*arguments):
    pipe = subprocess.PIPE
    with subprocess.Popen([BIN / "raftkv-kv", *arguments], stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_a_closed_pipe_ends_an_idle_watch_quietly(kv):
    with started("watch", "--initial") as process:
        assert [process.stdout.readline() for _ in range(2)] == ["put\ta\t1\n", "synced\n"]
        process.stdout.close()
        assert (process.wait(HANG_S), process.stderr.read()) == (1, "")


def test_an_event_is_repeated_until_its_command_succeeds(kv, tmp_path):
    def watch(action):
        script = f'echo "$RAFTKV_EVENT $RAFTKV_KEY $(cat)"; [ "$RAFTKV_KEY" != ab ] || {action}'
        return started("watch", "a", "--initial", "--state", "state", "--", "sh", "-c", script)

    with watch("exit 9") as process:
        assert [process.stdout.readline() for _ in range(2)] == ["put a 1\n", "synced  \n"]
        kv.put("ab", "2")
        assert process.communicate(timeout=HANG_S) == (
            "put ab 2\n",
            "raftkv-kv: Watch a: command sh exited with status 9 on the event put ab; "
            "to resume, run the same command again\n",
        )
        assert process.returncode == 1
    with watch("{ echo $$; exec sleep 600; }") as process:
        assert process.stdout.readline() == "put ab 2\n"
        pid = int(process.stdout.readline())
        process.terminate()
        assert process.wait(HANG_S) == 143
        assert process.stderr.read() == "raftkv-kv: Watch a: terminated; to resume, run the same command again\n"
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)
    before = (tmp_path / "state").read_bytes()
    with watch("true") as process:
        assert process.stdout.readline() == "put ab 2\n"
        wait_until(lambda: (tmp_path / "state").read_bytes() != before)


def test_ctrl_c_ends_a_script_that_watches_and_says_how_to_resume(kv):
    with started() as process:
        print("put a 2\nwatch --key a --initial\nput a never", file=process.stdin, flush=True)
        assert [process.stdout.readline() for _ in range(3)] == ["OK\n", "put\ta\t2\n", "synced\n"]
        process.send_signal(signal.SIGINT)
        assert process.wait(HANG_S) == 130
        assert "interrupted after line 2; to resume, run the same command with --after w1." in process.stderr.read()
    assert kv.get("a").text == "2"


def test_watch_runs_in_the_shell_and_can_be_piped(kv, raftkv_cluster, tmp_path):
    def enter(line, shown):
        screen.wait_for(lambda lines: lines and lines[-1].endswith(">"))
        screen.child.sendline(line)
        screen.wait_for(lambda lines: any(shown in text for text in lines))

    environment = {name: value for name, value in os.environ.items() if name.startswith("RAFTKV_")}
    screen = Screen("raftkv-kv", columns=200, lines=40, XDG_STATE_HOME=str(tmp_path), PAGER="more", **environment)
    try:
        enter("watch a", "watching keys that begin with a; Ctrl-C stops")
        kv.put("a", "2")
        screen.wait_for(lambda lines: lines[-1].split() == ["put", "a", "2"])
        screen.child.sendintr()
        enter("watch a --initial | head -2", "synced")
        enter("watch a -- cat | wc", "can't pipe the output of the command after --")
        enter("begin", "(txn: 0)")
        enter("watch", "Watch is not allowed inside a transaction")
    finally:
        screen.child.close(force=True)
