"""SIGINT at every moment of a command's life: exit status 130, at most one line, never a traceback."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.cli.clusters import BIN, clean_environment
from tests.nobody import NOBODY
from tests.waiting import HANG_S

SIGNALLED_AT_IMPORT = """
import os, signal, sys
where, number = sys.argv[1], signal.Signals[sys.argv[3]]
class Interrupter:
    def find_spec(self, name, path=None, target=None):
        if name == where:
            for _ in range(3):
                os.kill(os.getpid(), number)
sys.meta_path.insert(0, Interrupter())
from raftkv.cli import main
program = getattr(main, sys.argv[2])
del sys.argv[:4]
sys.argv.insert(0, "raftkv")
program()
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("module", "program", "arguments"),
    [
        ("raftkv.cli.interrupts", "raftkv_kv", ["get", "k"]),
        ("raftkv.cli.interpreter.programs", "raftkv_kv", ["get", "k"]),
        ("raftkv.cli.kv.strings", "raftkv_kv", ["get", "k"]),
        ("raftkv.client.kv", "raftkv_kv", ["get", "k"]),
        ("raftkv.cli.ctl.status.command", "raftkv_ctl", ["status"]),
        ("click", "raftkv", ["local", "status"]),
        ("raftkv.cli.tools.local.cluster", "raftkv", ["local", "status"]),
        ("raftkv.daemons.options", "raftkv", ["controller"]),
        ("raftkv.sim.main", "raftkv", ["sim", "--help"]),
        ("raftkv.bench.processes", "raftkv", ["bench"]),
    ],
)
def test_an_interrupt_during_an_import(module: str, program: str, arguments: list[str]) -> None:
    done = subprocess.run(
        [sys.executable, "-c", SIGNALLED_AT_IMPORT, module, program, "SIGINT", *arguments],
        env=clean_environment(RAFTKV_CONTROLLERS=NOBODY, RAFTKV_TIMEOUT="5"),
        capture_output=True,
        timeout=HANG_S,
        check=False,
    )
    assert done.returncode == 130, done.stderr
    assert done.stdout == b""
    assert done.stderr.count(b"\n") <= 1
    assert b"Traceback" not in done.stderr


@pytest.mark.cluster
@pytest.mark.parametrize("module", ["click", "raftkv.daemons.options", "raftkv.daemons.process.main"])
def test_a_daemon_that_is_stopped_during_an_import(module: str, tmp_path: Path) -> None:
    """The kernel's default does nothing to the first process of a container. SIGHUP does nothing to any daemon."""
    options = ("--id", "0", "--listen", NOBODY, "--peers", f"0={NOBODY}", "--data-dir", str(tmp_path / "data"))
    program = [sys.executable, "-c", SIGNALLED_AT_IMPORT, module, "raftkv"]
    environment = clean_environment()
    stopped = subprocess.run(
        [*program, "SIGTERM", "controller", *options], env=environment, timeout=HANG_S, check=False
    )
    assert stopped.returncode == 0
    assert not (tmp_path / "data").exists()
    hung_up = subprocess.run([*program, "SIGHUP", "controller", "--help"], env=environment, timeout=HANG_S, check=False)
    assert hung_up.returncode == 0


@pytest.mark.parametrize("program", ["raftkv", "raftkv-kv", "raftkv-ctl"])
@pytest.mark.skipif(
    subprocess.run(["env", "--block-signal=INT", "true"], capture_output=True, check=False).returncode != 0,
    reason="env can't block signals",
)
def test_an_interrupt_while_python_starts(program: str, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("import os, signal\nos.kill(os.getpid(), signal.SIGINT)\n")
    done = subprocess.run(
        [BIN / program, "--version"],
        env=clean_environment(PYTHONPATH=str(tmp_path)),
        capture_output=True,
        timeout=HANG_S,
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr) == (130, b"", b"")


def test_the_entry_points_import_next_to_nothing() -> None:
    """Until the handler stands a SIGINT is a traceback in whatever is being imported."""
    code = (
        "import sys\nbefore = set(sys.modules)\nfrom raftkv.cli import main\n"
        "print(sorted(set(sys.modules) - before - {'__future__'}))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, timeout=HANG_S, check=True)
    assert done.stdout.decode().strip() == "['raftkv', 'raftkv.cli', 'raftkv.cli.main']"


@pytest.mark.long
@pytest.mark.parametrize("arguments", [("get", "k"), ("scan",), ()])
def test_several_in_a_row_while_nobody_answers(arguments: tuple[str, ...]) -> None:
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen()
        controllers = f"127.0.0.1:{silent.getsockname()[1]}"
        with subprocess.Popen(
            [str(BIN / "raftkv-kv"), "--controllers", controllers, "--timeout", str(HANG_S), *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=clean_environment(),
        ) as process:
            assert process.stdin is not None
            if not arguments:
                process.stdin.write(b"get k\n")
                process.stdin.flush()
            silent.settimeout(HANG_S)
            connection, _ = silent.accept()
            with connection:
                for _ in range(20):
                    if process.poll() is None:
                        process.send_signal(signal.SIGINT)
                    time.sleep(0.005)
                out, err = process.communicate(timeout=HANG_S)
    assert (process.returncode, out) == (130, b"")
    assert err.decode().rstrip().endswith("interrupted; nothing was changed")
    assert err.count(b"\n") == 1


SIGNALLED_AT_A_CALL = """
import signal, sys
from raftkv.cli import main
where = sys.argv.pop(1)
def interrupt(frame, event, argument):
    if event == "call" and frame.f_code.co_qualname == where:
        sys.setprofile(None)
        signal.raise_signal(signal.SIGINT)
sys.setprofile(interrupt)
main.raftkv()
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("function", "timeout_s"),
    [
        ("run", HANG_S),
        ("BaseSelectorEventLoop._make_self_pipe", HANG_S),
        ("Handle._run", HANG_S),
        ("settle_stdout", 0.01),
        ("ignore", 0.01),
    ],
)
def test_an_interrupt_just_before_or_after_the_command(function: str, timeout_s: float) -> None:
    done = subprocess.run(
        [sys.executable, "-c", SIGNALLED_AT_A_CALL, function, "kv", "--timeout", str(timeout_s), "scan"],
        env=clean_environment(RAFTKV_CONTROLLERS=NOBODY),
        capture_output=True,
        timeout=HANG_S,
        check=False,
    )
    assert done.returncode == 130, done.stderr
    assert done.stderr.count(b"\n") <= 1, done.stderr


def test_a_program_that_was_told_to_ignore_it_ignores_it() -> None:
    code = (
        "import os, signal\nfrom raftkv.cli import interrupts\nsignal.signal(signal.SIGINT, signal.SIG_IGN)\n"
        "interrupts.end_at_once()\nos.kill(os.getpid(), signal.SIGINT)\n"
        "interrupts.raise_once()\nos.kill(os.getpid(), signal.SIGINT)\nprint('alive')"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, timeout=HANG_S, check=False)
    assert (done.returncode, done.stdout) == (0, b"alive\n")


@pytest.mark.long
def test_an_interrupt_while_a_value_is_read() -> None:
    """More goes in than the pipe holds: so it is being read."""
    command = [str(BIN / "raftkv-kv"), "put", "k", "-"]
    environment = clean_environment(RAFTKV_CONTROLLERS=NOBODY)
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdin is not None and process.stderr is not None
        process.stdin.write(bytes(256 * 1024))
        process.stdin.flush()
        while Path(f"/proc/{process.pid}/stat").read_text().rpartition(") ")[2][0] != "S":  # it waits for more
            time.sleep(0.01)
        process.send_signal(signal.SIGINT)
        assert process.wait(HANG_S) == 130
        assert process.stderr.read() == b"raftkv-kv: Put k: interrupted; nothing was changed\n"


SIGNALLED_IN_A_FINALIZER = """
import signal, sys
from raftkv.cli import interrupts
deferral = interrupts.Deferral()
deferral.install(raises=True) if sys.argv[1] == "deferred" else interrupts.raise_once()
class Finalized:
    def __del__(self):
        signal.raise_signal(signal.SIGINT)
Finalized()
print("pending" if deferral.is_pending else "lost")
"""


@pytest.mark.parametrize(("handler", "expected"), [("raising", (130, b"", b"")), ("deferred", (0, b"pending\n", b""))])
def test_an_interrupt_in_a_finalizer_is_neither_printed_nor_lost(handler: str, expected: tuple) -> None:
    done = subprocess.run([sys.executable, "-c", SIGNALLED_IN_A_FINALIZER, handler], capture_output=True)
    assert (done.returncode, done.stdout, done.stderr) == expected
