"""What the command of Lock, Elect, Keep and Watch inherits and leaves behind, on a real cluster."""

import os
import shlex
import signal
import subprocess
import sys
import uuid
from pathlib import Path

import pexpect
import pytest

from raftkv.cli.kv.jobs.processes import ProcessTree, children_of
from tests.cli.kv.lock_processes import LONG, environment, is_running, kv, start  # noqa: F401
from tests.waiting import HANG_S, sockets_of, wait_until

# ruff: noqa: F811

KINDS = ("lock", "watch", "elect", "keep")
SIGNALS = ("TERM", "HUP", "INT", "QUIT", "USR1", "USR2", "ALRM", "ABRT", "XCPU", "PWR", "RTMIN")
SLEEPER = "sh -c 'echo $$; exec sleep 1000'"
DEFAULTS = ("env", "--default-signal", "prlimit", "--core=0")
CONTAINER = ("unshare", "--map-root-user", "--pid", "--mount-proc", "--kill-child", "setsid", *DEFAULTS)


def each(name, values, in_ci=1):
    """Parametrize a test. Only the first values run in CI."""
    rest = [pytest.param(value, marks=pytest.mark.release) for value in values[in_ci:]]
    return pytest.mark.parametrize(name, [*values[:in_ci], *rest])


@pytest.fixture
def key():
    return uuid.uuid4().hex


def wrapper(kind, key, *options):
    """Return the arguments up to the command, which runs once."""
    rest = {"lock": LONG, "watch": ["--initial"]}.get(kind, ["v", *LONG])
    return [kind, key, *rest, *options, "--"]


def line(kind, key):
    return shlex.join(["raftkv-kv", *wrapper(kind, key)])


def exists(pid):
    """Unlike `is_running`, this counts zombies."""
    return Path(f"/proc/{pid}").exists()


# ---- inheritance

CALLER = """
import os, signal, sys
for name in "HUP QUIT USR1 CHLD TSTP".split():
    signal.signal(getattr(signal, "SIG" + name), getattr(signal, sys.argv[1]))
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
signal.pthread_sigmask(signal.SIG_SETMASK, [signal.SIGUSR2, signal.SIGCHLD])
os.dup2(1, 17)
os.umask(0o27)
os.execvpe(sys.argv[2], sys.argv[2:], {k: v for k, v in os.environ.items() if k.startswith(("PATH", "RAFTKV_"))})
"""
PROBES = (
    "grep -hE '^(SigIgn|SigBlk|Umask|Max)' /proc/self/status /proc/self/limits /missing",
    "sh -c 'env | grep -v ^RAFTKV_ | sort; ls /proc/self/fd /missing'",
)
"""They fail at the end, which stops a watch."""


@each("kind", KINDS, 2)
@each("disposition", ["SIG_IGN", "SIG_DFL"])
@pytest.mark.parametrize("probe", PROBES, ids=["signals", "environment-and-files"])
def test_the_command_inherits_the_same_as_without_a_wrapper_under_cron(environment, key, kind, disposition, probe):
    def output(*prefix):
        command = [sys.executable, "-c", CALLER, disposition, *prefix, *shlex.split(probe)]
        options = {"stdin": subprocess.DEVNULL, "capture_output": True, "start_new_session": True, "text": True}
        return subprocess.run(command, env=environment, timeout=HANG_S, check=False, **options).stdout

    assert output("raftkv-kv", *wrapper(kind, key)) == output() != ""


def test_sigint_stops_the_command_of_a_scripts_background_job(start, key):
    process = start(*wrapper("lock", key), *shlex.split(SLEEPER), under=["env", "--ignore-signal=INT"])
    process.stdout.readline()
    process.send_signal(signal.SIGINT)
    assert process.wait(HANG_S) == 130


# ---- signals and descendants


@each("kind", KINDS, 2)
@each("name", SIGNALS)
def test_a_signal_leaves_no_descendant_and_no_key(start, kv, key, kind, name):
    script = f"(setsid {SLEEPER} &); timeout 1000 {SLEEPER} & wait"
    process = start(*wrapper(kind, key), "sh", "-c", script, under=DEFAULTS)
    pids = [int(process.stdout.readline()) for _ in range(2)]
    number = signal.Signals[f"SIG{name}"]
    process.send_signal(number)
    assert process.wait(HANG_S) == (-number if kind == "watch" and name not in ("TERM", "INT") else 128 + number)
    assert (list(filter(exists, pids)), kv.get(key)) == ([], None)


@each("kind", KINDS, 2)
def test_sigkill_leaves_no_descendant(start, key, kind):
    process = start(*wrapper(kind, key), "sh", "-c", f"setsid {SLEEPER} & timeout 1000 {SLEEPER}; true")
    pids = [int(process.stdout.readline()) for _ in range(2)]
    process.kill()
    wait_until(lambda: not any(map(is_running, pids)))


def test_a_daemon_outlives_a_command_that_ends_normally(start, key):
    process = start(*wrapper("lock", key), "sh", "-c", f"setsid {SLEEPER} & read line")
    daemon = int(process.stdout.readline())
    print(file=process.stdin, flush=True)
    assert (process.wait(HANG_S), is_running(daemon)) == (0, True)
    os.kill(daemon, signal.SIGKILL)


def test_a_reused_group_id_is_neither_killed_nor_awaited():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, process_group=0) as stranger:
        tree = ProcessTree(stranger.pid, stranger.pid, (), is_mixed=False)  # as the wrapper, it has no children
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("raftkv.cli.kv.jobs.processes.group_exists", lambda group: False)
            assert not tree.is_running()
        assert not tree.is_running()
        tree.terminate()
        tree.kill()
    assert stranger.returncode == 0


def test_children_from_before_exec_are_not_stopped(start, key):
    entry_point = ("sh", "-c", 'setsid sleep 1000 & echo $!; sleep 1000 & echo $!; exec "$@"', "sh")
    process = start(*wrapper("keep", key), *shlex.split(SLEEPER), under=entry_point)
    *sidecars, _ = [int(process.stdout.readline()) for _ in range(3)]
    process.terminate()
    assert process.wait(HANG_S) == 143
    for pid in sidecars:
        assert is_running(pid)
        os.kill(pid, signal.SIGKILL)


def test_a_watch_leaves_the_background_processes_of_earlier_commands_and_reaps_them(start, kv, key):
    process = start(*wrapper("watch", key), "sh", "-c", f'{SLEEPER} & [ "$(cat)" != wait ] || wait')
    first = int(process.stdout.readline())
    os.kill(first, signal.SIGKILL)
    wait_until(lambda: not exists(first))
    kv.put(key, "")
    second = int(process.stdout.readline())
    kv.put(key, "wait")
    third = int(process.stdout.readline())
    process.terminate()
    assert (process.wait(HANG_S), is_running(second), exists(third)) == (143, True, False)
    os.kill(second, signal.SIGKILL)


@each("cause", ["signal", "loss"])
@each("kind", ["keep", "lock", "elect"])
def test_mixed_mode_signals_only_the_command_and_then_kills_the_rest(start, kv, key, kind, cause):
    worker = "sh -c 'trap \"echo signalled\" TERM; echo $$; while :; do sleep 0.05; done'"
    script = f"trap 'echo warm; read line; exit 0' TERM; {worker} & setsid {worker} & wait"
    process = start(*wrapper(kind, key, "--kill-mode", "mixed"), "sh", "-c", script)
    pids = [int(process.stdout.readline()) for _ in range(2)]
    process.terminate() if cause == "signal" else kv.delete(key)
    assert process.stdout.readline() == "warm\n"
    assert all(map(is_running, pids))
    print(file=process.stdin, flush=True)
    assert (process.wait(HANG_S), process.stdout.read()) == (0 if cause == "signal" else 8, "")
    assert not any(map(exists, pids))


@each("name", ["USR1", "TERM", "HUP"])
def test_keep_without_a_command_deletes_its_key_after_any_signal(start, kv, key, name):
    process = start("keep", key, "v", *LONG, under=DEFAULTS)
    wait_until(lambda: kv.get(key))
    process.send_signal(signal.Signals[f"SIG{name}"])
    process.wait(HANG_S)
    wait_until(lambda: kv.get(key) is None)


@pytest.mark.release
def test_under_nohup_a_command_can_still_handle_sighup(start, key):
    script = "trap 'exit 7' HUP; echo; while :; do sleep 0.05; done"
    process = start(*wrapper("keep", key), *DEFAULTS, "sh", "-c", script, under=["nohup"])
    process.stdout.readline()
    process.send_signal(signal.SIGHUP)
    assert process.wait(HANG_S) == 7


# ---- watch --state


@pytest.mark.parametrize(
    ("mode", "ending", "next_value"),
    [
        ("group", "kill $PPID", "1"),
        ("mixed", "kill $PPID", "2"),
        pytest.param("group", "kill -HUP $PPID", "1", marks=pytest.mark.release),
        pytest.param("mixed", "kill -KILL $PPID", "1", marks=pytest.mark.release),
        pytest.param("mixed", "exit 1", "1", marks=pytest.mark.release),
    ],
)
def test_finished_commands_of_a_batch_are_not_repeated(start, kv, key, tmp_path, mode, ending, next_value):
    watch = ("watch", f"{{{key}}}", "--state", tmp_path / "state", "--kill-mode", mode, "--")
    script = f"trap 'exit 0' TERM; [ $(cat) = 0 ] && exit; {ending}; while :; do sleep 0.05; done"
    process = start(*watch, "sh", "-c", script, under=DEFAULTS)
    wait_until((tmp_path / "state").exists)
    with kv.transaction() as txn:
        for value in "012":
            txn.put(f"{{{key}}}{value}", value)
    process.wait(HANG_S)
    assert start(*watch, "cat").stdout.read(1) == next_value


# ---- as the first process of a container


@pytest.fixture
def start_as_init(start):
    if subprocess.run([*CONTAINER, "true"], capture_output=True, check=False).returncode:
        pytest.skip("PID namespaces are not available")

    def started(*arguments):
        process = start(*arguments, under=CONTAINER)
        return process, wait_until(lambda: children_of(process.pid))[0].pid

    return started


@each("kind", KINDS)
@each("name", SIGNALS[:4])
def test_init_reaps_orphans_and_ends_after_a_signal(start_as_init, kv, key, kind, name):
    script = "pid=$(setsid sleep 0.1 & echo $!); while [ -e /proc/$pid ]; do sleep 0.05; done; echo $PPID"
    process, init = start_as_init(*wrapper(kind, key), "sh", "-c", f"{script}; while :; do sleep 0.05; done")
    assert process.stdout.readline() == "1\n"
    os.kill(init, number := signal.Signals[f"SIG{name}"])
    assert (process.wait(HANG_S), kv.get(key)) == (128 + number, None)


@each("name", SIGNALS[:4], 0)
def test_init_can_be_stopped_while_it_waits_for_the_lock(start_as_init, kv, key, name):
    with kv.lock(key, ttl_s=3600):
        process, init = start_as_init(*wrapper("lock", key), "true")
        wait_until(lambda: sockets_of(init))
        os.kill(init, number := signal.Signals[f"SIG{name}"])
        assert process.wait(HANG_S) == 128 + number


# ---- terminals

ASK = "sh -c 'read a < /dev/tty; echo got $a; exit 1'"


@pytest.fixture
def bash(environment):
    settings = {**environment, "PS1": "prompt> ", "TERM": "dumb", "HISTFILE": os.devnull}
    with pexpect.spawn("bash", ["--norc", "--noediting"], env=settings, timeout=HANG_S, echo=False) as shell:
        shell.expect("prompt> ")
        yield shell


def run_script(bash, script):
    bash.sendline(shlex.join(["bash", "-c", script]))


@each("kind", KINDS)
def test_the_caller_keeps_the_terminal(bash, key, kind, tmp_path):
    os.mkfifo(fifo := tmp_path / "fifo")
    service = f"{line(kind, key)} sh -c 'echo > {fifo}; exec sleep 1000' < /dev/tty &"
    run_script(bash, f"{service} cat {fifo}; read a; kill $!; wait; echo got $a")
    bash.sendline("answer")
    assert bash.expect(["got answer", "Stopped"]) == 0


def test_the_command_of_a_waiting_script_starts_in_the_foreground(bash, key):
    """Programs such as top fail in the background, instead of waiting for the terminal."""
    if not Path("/proc/self/wchan").exists():
        pytest.skip("the kernel doesn't report what a process waits for")
    program = "import os; print(os.tcgetpgrp(0) == os.getpgrp())"
    run_script(bash, f"{line('lock', key)} {sys.executable} -c '{program}'; true")
    assert bash.expect(["True", "False"]) == 0


@each("kind", KINDS[:2], 2)
@each("inner", ["", "timeout 1000", "raftkv-kv lock inner --ttl 1h --"])
def test_a_command_borrows_the_terminal_when_it_reads(bash, key, kind, inner):
    run_script(bash, f"{line(kind, key)} {inner} {ASK} < /dev/null; {ASK}")
    for answer in ("first", "second"):
        bash.sendline(answer)
        assert bash.expect([f"got {answer}", "Stopped"]) == 0


@each("kind", KINDS[:2], 0)
@pytest.mark.parametrize("first", ["true", "stty -echo < /dev/tty"], ids=["without-terminal", "with-terminal"])
def test_ctrl_z_and_ctrl_c_reach_the_command(bash, key, kind, first):
    def is_stopped():
        return "(stopped)" in Path(f"/proc/{pid}/status").read_text()

    bash.sendline(f"{line(kind, key)} sh -c '{first}; echo pid $$.; exec sleep 1000' < /dev/null")
    bash.expect(r"pid (\d+)\.")
    pid = int(bash.match[1])
    bash.sendcontrol("z")
    bash.expect("Stopped.*prompt> ")
    assert is_stopped()
    bash.sendline("fg")
    wait_until(lambda: not is_stopped())
    bash.sendcontrol("c")
    bash.expect("prompt> ")
    bash.sendline("echo status $?.")
    bash.expect(r"status (\d+)\.")
    assert (bash.match[1], exists(pid)) == (b"130", False)


def test_ctrl_c_sends_sigint_to_the_command_of_a_watch(bash, key):
    """The command stays blocked until SIGTERM, and then reports whether SIGINT came first."""
    program = (
        "from signal import *; pthread_sigmask(SIG_BLOCK, [SIGINT, SIGTERM]); print(6 * 7, 0); "
        "sigwait([SIGTERM]); print(SIGINT in sigpending())"
    )
    patient = "from raftkv.cli import main; from raftkv.cli.kv.jobs import job; job.STOP_S = 600; main.raftkv_kv()"
    bash.sendline(shlex.join([sys.executable, "-c", patient, *wrapper("watch", key), sys.executable, "-c", program]))
    bash.expect("42 0")
    bash.sendcontrol("c")
    assert bash.expect(["True", "False"]) == 0


@pytest.mark.release
def test_a_command_that_can_never_get_the_terminal_does_not_keep_the_lock(bash, kv, key, tmp_path):
    os.mkfifo(fifo := tmp_path / "fifo")
    run_script(bash, f"{line('lock', key)} sh -c 'cat {fifo} /dev/tty' &")
    bash.expect("prompt> ")
    fifo.write_text("")
    bash.expect(r"needs\s+the\s+terminal")
    wait_until(lambda: kv.get(key) is None)
