"""`raftkv demo` and docs/starting/tutorial.md, on real processes."""

import os
import re
import signal
import subprocess
from pathlib import Path

import pexpect
import pytest

from tests.cli.clusters import BIN, clean_environment, run
from tests.cli.screen import Screen
from tests.manual import agrees, blocks, steps
from tests.nobody import NOBODY
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1800)]

DEMO_S = 1500
RECOVERY_IS_NOT_ATOMIC = """
from raftkv.daemons.coordinator import voting

def tell(self, commit, tell=voting.Ballot._tell):
    if not self._txn.is_inherited:
        return tell(self, commit)
    txid = self._txn.txid
    def outcome_for(shards):
        return voting.TxnDecide(txid, True, shards) if shards == [0] else voting.TxnAbort(txid, shards)
    voting.StateRequests(self._groups, outcome_for, txid, self._told).send(self._txn.shards)

voting.Ballot._tell = tell
"""
PATIENT_COORDINATORS = """
from raftkv.daemons.coordinator import outages
from raftkv.protocol import timeouts
timeouts.VOTES_S_MIN = outages.DOWN_AFTER_S = 3600
"""
FIRST_TRANSFER_TIMES_OUT = """
import os, pathlib
from raftkv.daemons.coordinator import broadcasts, voting
from raftkv.protocol.errors import Unavailable

def ask(self, _, ask=voting.Ballot.ask_for_votes, marker=pathlib.Path(os.environ["PYTHONPATH"].split(":")[0], "asked")):
    timeout_s = 3600 if marker.exists() else 0.001
    marker.touch()
    ask(self, timeout_s)

def announce(self, gid, announce=broadcasts.Groups.announce):
    self.outages.note(gid, Unavailable("no reply yet"))
    return announce(self, gid)

outages.DOWN_AFTER_S = 0
voting.Ballot.ask_for_votes = ask
broadcasts.Groups.announce = announce
"""


def in_coordinators(folder, code=""):
    """Return the environment in which each coordinator runs `code` first, and waits for votes until it is killed."""
    (folder / "patch").mkdir()
    text = f"import sys\nif 'coordinator' in sys.orig_argv:\n    exec({PATIENT_COORDINATORS + code!r})\n"
    (folder / "patch" / "sitecustomize.py").write_text(text)
    return {"PYTHONPATH": os.pathsep.join(filter(None, (str(folder / "patch"), os.environ.get("PYTHONPATH"))))}


@pytest.fixture
def temporary(tmp_path):
    """The demo's TMPDIR, in which it must leave no file, and for which it must leave no process."""
    folder = tmp_path / "tmp"
    folder.mkdir()
    yield folder
    assert not leftovers(folder)


def leftovers(folder):
    found = list(folder.iterdir())
    for path in Path("/proc").glob("[0-9]*/environ"):
        try:
            found += [path] if f"RAFTKV_DATA_DIR={folder}".encode() in path.read_bytes() else []
        except OSError:
            continue
    return found


def test_without_a_terminal_it_tells_all_stories_and_ignores_the_users_cluster(temporary, tmp_path):
    foreign = {"RAFTKV_CONTROLLERS": NOBODY, "RAFTKV_CONTEXT": "prod", "RAFTKV_OUTPUT": "json", "RAFTKV_TIMEOUT": "1ms"}
    ran = run("raftkv", "demo", timeout_s=DEMO_S, TMPDIR=str(temporary), **foreign, **in_coordinators(tmp_path))
    assert (ran.code, ran.err) == (0, ""), ran.out.decode()
    text = ran.out.decode()
    assert re.findall(r"^== (\d)", text, re.MULTILINE) == ["1", "2", "3", "4"] and "\x1b" not in text
    assert "checked: 1,111 users are gone" in text and "checked: all 3,000 users have their values again" in text
    assert text.count("applied exactly once") == 2 and "checked: the money adds up: 70 + 130 = 200" in text


@pytest.mark.release
def test_the_transfer_is_repeated_if_the_coordinator_times_out_first(temporary, tmp_path):
    """Each new leader of the coordinators notices at once that Bob's group is down."""
    patched = in_coordinators(tmp_path, FIRST_TRANSFER_TIMES_OUT)
    ran = run("raftkv", "demo", timeout_s=DEMO_S, TMPDIR=str(temporary), **patched)
    assert (ran.code, ran.err) == (0, "") and b"Once more:" in ran.out, ran.out.decode()


@pytest.mark.release
def test_it_fails_if_a_recovery_is_not_atomic(temporary, tmp_path):
    patched = in_coordinators(tmp_path, RECOVERY_IS_NOT_ATOMIC)
    ran = run("raftkv", "demo", timeout_s=DEMO_S, TMPDIR=str(temporary), **patched)
    assert ran.code == 1 and re.fullmatch(r"raftkv: demo: this check failed: the (money|transfer) .*\n", ran.err), ran


@pytest.mark.release
@pytest.mark.parametrize(("columns", "rows"), [(80, 24), (120, 40)])
def test_on_a_terminal_the_stories_are_a_keypress_apart(temporary, tmp_path, columns, rows):
    """The small window sees all stories; the large one is left with Ctrl-C during the second."""
    demo = Screen("raftkv", "demo", columns=columns, lines=rows, TMPDIR=str(temporary), **in_coordinators(tmp_path))

    def press_at(prompt):
        demo.wait_for(lambda lines: len(lines) == rows and lines[-1].startswith(f"Press any key {prompt}"), DEMO_S)
        demo.child.send(" ")

    press_at("for story 1")
    lines = demo.wait_for(
        lambda lines: (
            len(lines) == rows
            and lines[-1].startswith("Press any key for story 2")
            and re.match(r"group 1 .* leader .* shards 0-4", lines[2])
            and lines[-2 - rows // 8].startswith("events")
        ),
        DEMO_S,
    )
    assert any("applied exactly once" in line for line in lines) and not any("== 2" in line for line in lines)
    press_at("for story 2")
    if rows == 24:
        press_at("for story 3")
        press_at("for story 4")
        press_at("to remove the cluster")
    else:
        demo.wait_for(lambda lines: "$ raftkv local up --groups 3" in lines, DEMO_S)
        demo.child.send("\x03")
    assert demo.wait_for_end() == (0 if rows == 24 else 130)
    transcript = demo.written.rpartition("\x1b[?1049l")[2]
    assert not demo.cursor_hidden and "raftkv local kill 1/leader" in transcript and "Traceback" not in demo.written


@pytest.mark.release
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_signal_during_the_start_leaves_nothing(temporary, number):
    environment = clean_environment(TMPDIR=str(temporary))
    with subprocess.Popen([BIN / "raftkv", "demo"], env=environment, stdout=subprocess.DEVNULL) as demo:
        wait_until(lambda: list(temporary.glob("*/logs/*.log")))
        demo.send_signal(number)
        assert demo.wait(HANG_S) == (143 if number == signal.SIGTERM else -number)
    if number == signal.SIGKILL:
        wait_until(lambda: not leftovers(temporary))


@pytest.mark.release
def test_the_tutorial_prints_what_it_shows(tmp_path):
    """One shell runs all commands. Where a reader has five seconds, the test waits for the state instead."""
    shown = [step for block in blocks("docs/starting/tutorial.md", "console") for step in steps(block)]
    script = "".join(f"{command}\necho @@@\n" for command, _ in shown)
    script = script.replace("sleep 2;", "until raftkv-ctl txns --timeout 1 2>&1 | grep -q alice; do sleep 0.1; done;")
    environment = clean_environment(
        PATH=f"{BIN}{os.pathsep}{os.environ['PATH']}",
        TMPDIR=str(tmp_path),
        TERM="dumb",
        RAFTKV_ELECTION_TIMEOUT="3s",  # `where` must not meet an election that a busy machine has caused
        **dict.fromkeys(("RAFTKV_TIMEOUT", "RAFTKV_UP_TIMEOUT", "RAFTKV_DOWN_TIMEOUT"), "600"),
        **in_coordinators(tmp_path),
    )
    try:
        with pexpect.spawn("bash", ["-c", script], env=environment, timeout=DEMO_S, dimensions=(50, 300)) as child:
            *printed, _ = child.read().decode().replace("\r\n", "\n").split("@@@\n")
    finally:
        for data_dir in tmp_path.glob("*/cluster"):
            run("raftkv", "local", "down", "--wipe", "--data-dir", str(data_dir))
    assert len(shown) > 25
    for (command, expected), found in zip(shown, printed, strict=True):
        assert agrees(expected, found), f"$ {command}\n{found}instead of\n{expected}"
