"""The shell as a program on a pseudo-terminal, in front of a real cluster; its screens are in tests/cli/testdata/.

RAFTKV_REWRITE=1 writes them anew; the difference is then read before it is committed.
"""

from __future__ import annotations

import re
from pathlib import Path

import pexpect
import pytest

from tests.cli.clusters import BIN, clean_environment
from tests.cli.golden import agrees
from tests.cli.terminal import Terminal
from tests.shared_cluster import paused
from tests.system.cluster import Cluster
from tests.waiting import HANG_S, sockets_of

SIZE = (110, 40)
RIGHT = "\x1b[C"


def terminal(cluster: Cluster, state_home: Path, program: str = "raftkv-kv", **environment: str) -> Terminal:
    return Terminal(program, controllers=cluster.addresses, state_home=state_home, size=SIZE, **environment)


def check(shell: Terminal, name: str) -> None:
    """Compare the screen with the file of that name."""
    agrees(f"{name}.screen", shell.screenshot())


def leave(shell: Terminal) -> None:
    shell.send("\x04")
    assert shell.wait_for_end() == 0


def ready(shell: Terminal, *ends: str) -> None:
    """Wait until the last lines begin so."""
    shell.wait_until(
        lambda lines: (
            len(lines) >= len(ends)
            and all(line.startswith(end) for line, end in zip(lines[-len(ends) :], ends, strict=True))
        )
    )


@pytest.mark.long
def test_a_first_session(shared_cluster: Cluster, tmp_path: Path) -> None:
    shell = terminal(shared_cluster, tmp_path)
    for line in ["put greeting 'hello, world'", "GET greeting", "get nobody", "gte greeting", "scan gr"]:
        shell.ask(line)
    shell.send('put letter "Dear\r  reader,\r')
    ready(shell, f"{' ' * (len(shell.prompt) - 1)}…")
    shell.send('bye"\r')
    shell.wait_for_prompt()
    shell.ask("get letter -o plain | wc")
    check(shell, "first-session")
    leave(shell)


def test_completion_and_hints(shared_cluster: Cluster, tmp_path: Path) -> None:
    shell = terminal(shared_cluster, tmp_path)
    shell.ask("put user:1 one")
    shell.ask("put user:2 two")
    shell.send("put ")
    ready(shell, f"{shell.prompt} put KEY VALUE [--if-version N] [--ttl TIME] [--keep-ttl]")
    check(shell, "hint")
    shell.send("us")
    shell.wait_until(lambda lines: "user:2" in lines[-1])
    check(shell, "completion")
    shell.send("\x03")
    shell.wait_for_prompt()
    shell.send("sc")
    shell.wait_until(lambda lines: "with values" in lines[-1])
    shell.send("\t --l")
    shell.wait_until(lambda lines: "--limit" in lines[-1])
    check(shell, "completion-of-options")
    shell.send("\x03")
    shell.wait_for_prompt()
    shell.send("put user:1")  # the rest is what was typed first
    shell.wait_until(lambda lines: f"{shell.prompt} put user:1 one" in lines)
    shell.send(RIGHT + " --if-version 0\r")
    shell.wait_for_prompt()
    assert any(line.startswith("Put user:1: ") for line in shell.lines()[-3:])
    leave(shell)


def test_colours(shared_cluster: Cluster, tmp_path: Path) -> None:
    shell = terminal(shared_cluster, tmp_path)
    shell.send("scan 'x y' --limit 5 | wc")
    ready(shell, f"{shell.prompt} scan 'x y' --limit 5 | wc")
    assert shell.colours("scan") == {"green"}
    assert shell.colours("'x y'") == {"brown"}  # as the palette of terminals has its yellow
    assert shell.colours("--limit") == {"cyan"}
    assert shell.colours("5") == {"blue"}
    shell.send("\x03ttl a b")
    ready(shell, f"{shell.prompt} ttl a b")
    assert shell.colours("b") == {"red"}
    shell.send("\x03")
    leave(shell)
    shell = terminal(shared_cluster, tmp_path, NO_COLOR="1")
    shell.send("get a b")
    ready(shell, f"{shell.prompt} get a b")
    assert shell.colours("get a b") == {"default"}
    shell.send("\x03")
    leave(shell)


def test_a_transaction_with_a_conflict(shared_cluster: Cluster, tmp_path: Path) -> None:
    shell = terminal(shared_cluster, tmp_path)
    plain = shell.prompt
    shell.ask("put account 100")
    for number, line in enumerate(["begin", "get account", "put account 90"]):
        shell.send(line + "\r")
        ready(shell, f"{plain[:-1]} (txn: {number})>")
    assert shared_cluster.kv("put", "account", "50").code == 0  # somebody else
    shell.send("commit\r")
    shell.wait_for_prompt()
    assert any(line.startswith("Commit: nothing was written: conflict: ") for line in shell.lines())
    shell.ask("get account")
    check(shell, "conflict")
    leave(shell)


def test_a_failed_command_aborts_the_transaction(shared_cluster: Cluster, tmp_path: Path) -> None:
    shell = terminal(shared_cluster, tmp_path)
    aborted = f"{shell.prompt[:-1]} (txn aborted)>"
    shell.send("put alice text\rbegin\rlock carol\rput carol 1\rincr alice -10\r")
    ready(shell, aborted)
    assert shared_cluster.kv("put", "carol", "unlocked").code == 0
    shell.send("incr bob 10\r")
    ready(shell, "Incr bob: the transaction was aborted: Incr alice failed", "the transaction is aborted", aborted)
    shell.send("commit\r")
    ready(shell, "Commit: nothing was written: the transaction was aborted: Incr alice failed", shell.prompt)
    assert (shell.ask("get bob"), shell.ask("get carol")) == (["(nil)"], ["unlocked"])
    leave(shell)


def test_ctrl_c_during_a_stalled_write(
    shared_cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    size = Path("large").write_bytes(b"v" * 20_000)
    shell = terminal(shared_cluster, tmp_path, RAFTKV_TIMEOUT=str(HANG_S))
    shell.ask("put stalled 0")
    leaders = [shared_cluster.leader(gid) for gid in shared_cluster.groups]
    with paused(*leaders):
        shell.send("put stalled @large\r")
        shell.wait_until(lambda _: any(each.unread_bytes > size for node in leaders for each in sockets_of(node.pid)))
        shell.send("\x03")
        shell.wait_for_prompt()
    shell.ask("append stalled !")
    # The manual shows this screen. The value is large only so that the write stands out in the socket's buffer.
    agrees("interrupted-write.screen", shell.screenshot().replace("@large", "1"))
    leave(shell)


def test_a_change_of_the_map_is_said_above_what_is_being_typed(shared_cluster: Cluster, tmp_path: Path) -> None:
    shell = terminal(shared_cluster, tmp_path)
    shell.ask("put k 0")
    shell.send("put k some")
    ready(shell, f"{shell.prompt} put k some")
    before = int(shared_cluster.ctl("query").out.split(b"#")[1].split(b":")[0])
    try:
        assert shared_cluster.ctl("move", "0", "2").code == 0
        ready(shell, f"configuration {before + 1}: 1 shard reassigned", f"{shell.prompt} put k some")
        shell.send("thing\r")
        shell.wait_for_prompt()
        assert shared_cluster.kv("get", "k").out == b"something\n"
    finally:
        shared_cluster.ctl("move", "0", "1")
    ready(shell, f"configuration {before + 2}: 1 shard reassigned", shell.prompt)
    leave(shell)


@pytest.mark.release
def test_the_prompt_while_no_controller_answers(shared_cluster: Cluster, tmp_path: Path) -> None:
    shell = terminal(shared_cluster, tmp_path)
    shell.ask("put k v")
    with paused(*shared_cluster.controllers):
        ready(shell, f"{shell.prompt[:-1]}?>")
        shell.send("get k\r")  # the groups serve all the same
        ready(shell, "v", f"{shell.prompt[:-1]}?>")
        shell.type("begin --timeout 5")
        shell.send("\r")
        shell.wait_for_command()
        shell.send("put k of-no-transaction\r")
        ready(shell, "input typed while the command was running was discarded", f"{shell.prompt[:-1]}?>")
    shell.wait_for_prompt()
    assert shell.ask("get k") == ["v"]
    leave(shell)


def test_a_low_window(shared_cluster: Cluster, tmp_path: Path) -> None:
    shell = Terminal("raftkv-kv", controllers=shared_cluster.addresses, state_home=tmp_path, size=(80, 4))
    shell.enter("put low 1")
    assert shell.ask("get low") == ["1"]
    leave(shell)


def test_a_dumb_terminal_gets_no_cursor_movements(shared_cluster: Cluster, tmp_path: Path) -> None:
    settings = {"RAFTKV_CONTROLLERS": shared_cluster.addresses, "XDG_STATE_HOME": str(tmp_path), "TERM": "dumb"}
    child = pexpect.spawn(str(BIN / "raftkv-kv"), env=clean_environment(**settings), encoding="utf-8", timeout=HANG_S)
    shown = ""
    for line in ("put dumb 1", "get dumb", "exit"):
        child.expect_exact("> ")
        shown += str(child.before)
        child.send(line + "\r")
    child.expect(pexpect.EOF)
    child.close()
    assert child.exitstatus == 0
    assert shown.splitlines()[-2:-1] == ["1"] and "OK" in shown.splitlines()
    assert not re.search(r"\x1b\[[0-9]*[A-D]", shown)


def test_a_terminal_of_unknown_size_has_a_pager_for_large_results_only(shared_cluster: Cluster, tmp_path: Path) -> None:
    """Some say 0 × 0: serial consoles, and `docker exec -t` at first."""
    paged = tmp_path / "paged"
    unknown = (0, 0)
    shell = Terminal(
        "raftkv-kv", controllers=shared_cluster.addresses, state_home=tmp_path, size=unknown, PAGER=f"tee {paged}"
    )
    shell.enter("put sized 1")
    assert shell.ask("get sized") == ["1"]
    assert not paged.exists()
    shell.enter("help")
    assert "get sized" not in paged.read_text()
    leave(shell)


def test_ctrl_c_of_what_watch_pipes_into_ends_watch_too(shared_cluster: Cluster, tmp_path: Path) -> None:
    shell = terminal(shared_cluster, tmp_path)
    shell.enter("put watched 1")
    shell.send("\\watch 0.1 get watched | sleep 100\r")
    shell.wait_until(lambda lines: "every 0.1 s: get watched | sleep 100" in lines[-1])
    shell.send("\x03")
    shell.wait_for_prompt()
    assert shell.ask("get watched") == ["1"]
    leave(shell)


@pytest.mark.long
def test_a_large_scan_goes_through_the_pager(shared_cluster: Cluster, tmp_path: Path) -> None:
    lines = b"".join(b"put page:%03d v\n" % number for number in range(100))
    assert shared_cluster.kv("--pipeline", "32", stdin=lines).code == 0
    shell = terminal(shared_cluster, tmp_path, PAGER="less", LESS="FRX")
    shell.send("scan page:\r")
    ready(shell, ":")
    check(shell, "pager")
    shell.send("\x03")  # is the pager's
    shell.send("q")
    shell.wait_for_prompt()
    shell.ask("\\pager off")
    shell.enter("scan page: --limit 30")
    assert shell.lines()[-2].startswith("page:029")
    leave(shell)


def test_the_commands_of_the_shell(shared_cluster: Cluster, tmp_path: Path) -> None:
    editor = tmp_path / "editor"
    editor.write_text('#!/bin/sh\nsed -i s/world/moon/ "$1"\n')
    editor.chmod(0o755)
    shell = terminal(shared_cluster, tmp_path, EDITOR=str(editor))
    for line in ["put hello 'hello, world'", "\\timing on", "\\e hello", "\\o json", "get hello | sed s/,.*//", "\\?"]:
        shell.enter(line)
    check(shell, "backslash-commands")
    shell.send("\\watch 0.2 get hello\r")
    shell.wait_until(lambda lines: "\n".join(lines).count("every 0.2 s") > 2)
    shell.send("\x03")
    shell.wait_for_prompt()
    leave(shell)


def test_what_loses_data_asks(shared_cluster: Cluster, tmp_path: Path) -> None:
    shell = terminal(shared_cluster, tmp_path, "raftkv-ctl")
    for answer, said in [("n", "not confirmed; nothing was changed"), ("y", "force is only for lost groups")]:
        shell.send("leave 1,2 --force\r")
        shell.wait_until(lambda lines: lines[-1].endswith("(y/N)"))
        shell.send(answer + "\r")
        shell.wait_for_prompt()
        assert said in " ".join(shell.lines()[-4:])
    leave(shell)
