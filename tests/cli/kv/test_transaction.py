"""Transactions on the command line: Begin to Commit in a script, failures, and the message for each outcome."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from raftkv.cli.exit_codes import ExitCode, UsageError
from raftkv.cli.interpreter.calls import run_call
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.interpreter.oneshot import error_message, interrupted, run_one
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.session import Session
from raftkv.cli.interpreter.words import split_words
from raftkv.cli.shell.prompt import prompt_pieces
from raftkv.client.txn.core import TxnPhase
from raftkv.protocol.error_details import Details
from raftkv.protocol.errors import Aborted, Busy, CommitUnknown, Conflict, Timeout
from tests.cli.fakes import FakeValue, Shell
from tests.cli.scripts import make_script, run

TXID = "0" * 31 + "1"


def call_of(shell: Shell, line: str) -> Call:
    return parse(shell.table, split_words(line.encode()), environment={}, on_a_line=True).call()


def prompt_text(session: Session, operations: int = 0, *, connected: bool = True) -> str:
    return "".join(piece[1] for piece in prompt_pieces(session, "local", operations, connected))


async def run_line(shell: Shell, line: str) -> bytes:
    """Run a line as the shell does, and return its output."""
    before = len(shell.out.getvalue())
    call = call_of(shell, line)
    await shell.printer.show(await run_call(shell.session, call), call.forms)
    return shell.out.getvalue()[before:]


@pytest.mark.parametrize("window", [1, 16])
def test_a_transaction_spans_lines(tmp_path: Path, window: int) -> None:
    shell = Shell()
    text = b"put a 1\nput b 2\nBegin\nget a\nput a x\nappend a y\nget a --for-update\ndelete b\nlock c d\nCommit\n"
    text += b"get a\nscan\n"
    code, out = run(shell, text, tmp_path, window=window)
    assert (code, out.splitlines()) == (
        ExitCode.DONE,
        [b"OK", b"OK", b"OK " + TXID.encode(), b"1", b"OK", b"OK", b"xy", b"OK", b"OK", b"OK", b"xy", b"a\txy"],
    )
    verbs = [verb for verb, _ in shell.fakes.kv_client.order]
    assert verbs.index("txn commit") == len(verbs) - 3  # after all its operations
    assert shell.fakes.kv_client.aborted == []


def test_abort_discards_the_writes(tmp_path: Path) -> None:
    shell = Shell(output="json")
    code, out = run(shell, b"begin\nput a 1\nget a\nabort\nget a\n", tmp_path)
    assert code is ExitCode.NOT_FOUND
    assert out.splitlines() == [
        b'{"ok": true, "txid": "%s"}' % TXID.encode(),
        b'{"ok": true}',
        b'{"key": "a", "value": "1", "version": 0}',
        b'{"ok": true}',
        b'{"key": "a", "value": null}',
    ]


def test_a_transaction_left_open_by_a_script_is_aborted(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for end in (b"", b"exit\nput b 1\n"):
        shell = Shell()
        code, _ = run(shell, b"begin\nput a 1\n" + end, tmp_path)
        assert code is ExitCode.USAGE
        assert capsys.readouterr().err == (
            f"raftkv-kv: transaction {TXID} was still open at the end: aborted, nothing was written\n"
        )
        assert shell.fakes.kv_client.data == {}
        assert shell.fakes.kv_client.closed


@pytest.mark.parametrize(
    ("lines", "said"),
    [
        (b"", "raftkv-kv: interrupted\n"),
        (b"put a 1\n", "raftkv-kv: interrupted after line 1\n"),
        (
            b"begin\nput a 1\n",
            "raftkv-kv: interrupted after line 2\n"
            f"raftkv-kv: transaction {TXID} was open: aborted, nothing was written\n",
        ),
    ],
)
def test_ctrl_c_between_lines_names_the_last_line(lines: bytes, said: str, capsys: pytest.CaptureFixture[str]) -> None:
    shell = Shell()

    async def interrupt() -> None:
        read_end, write_end = os.pipe()
        os.write(write_end, lines)
        running = asyncio.create_task(make_script(shell).run(read_end))
        while shell.out.getvalue().count(b"\n") < lines.count(b"\n"):
            await asyncio.sleep(0.001)
        await asyncio.sleep(0.01)
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running
        os.close(write_end)

    asyncio.run(interrupt())
    assert capsys.readouterr().err == said
    assert shell.session.transaction is None


def test_a_script_error_aborts_the_transaction_and_keeps_its_exit_code(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shell = Shell()
    code, _ = run(shell, b"begin\nput a 1\nget nope\ncommit\n", tmp_path)
    assert code is ExitCode.NOT_FOUND
    assert capsys.readouterr().err.splitlines() == [
        "raftkv-kv: line 3: Get nope: key not found",
        f"raftkv-kv: transaction {TXID} was still open at the end: aborted, nothing was written",
    ]
    assert shell.fakes.kv_client.data == {}


@pytest.mark.parametrize(
    ("error", "code", "message"),
    [
        (Conflict([b"a", b"b c"]), ExitCode.CONFLICT,
         "Commit: nothing was written: conflict: keys 'a', 'b c' were changed or locked by another client; "
         "retry the transaction"),
        (Aborted("it lost its locks"), ExitCode.CONFLICT,
         "Commit: nothing was written: the transaction was aborted: it lost its locks; retry the transaction"),
        (CommitUnknown(bytes(15) + b"\x01", "no answer"), ExitCode.OUTCOME_UNKNOWN,
         f"Commit: outcome unknown: transaction {TXID} may have committed, or may commit later (no answer); "
         f"run `Txn resolve {TXID}` to determine the outcome before retrying"),
        (Timeout("no leader"), ExitCode.UNAVAILABLE,
         "Commit: nothing was written: no leader (controllers c:1); check `raftkv-ctl Status`, or increase --timeout"),
        (KeyError("bug"), ExitCode.REFUSED, "Commit: outcome unknown: KeyError: 'bug'"),
    ],
)  # fmt: skip
def test_each_commit_failure_has_its_exit_code_and_message(
    tmp_path: Path, error: Exception, code: ExitCode, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    shell = Shell()
    shell.fakes.kv_client.errors = {b"commit": error}  # type: ignore[dict-item]
    assert run(shell, b"begin\nput a 1\ncommit\nput b 1\n", tmp_path)[0] is code
    assert capsys.readouterr().err == f"raftkv-kv: line 3: {message}\n"
    assert shell.session.transaction is None
    assert shell.fakes.kv_client.data == {}


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        (b"commit", "line 1: Commit: no transaction is open; Begin opens one"),
        (b"abort", "line 1: Abort: no transaction is open; Begin opens one"),
        (
            b"lock a",
            "line 1: Lock: no transaction is open; Begin opens one; for a named lock, use Lock NAME -- COMMAND",
        ),
        (b"get a --for-update", "line 1: Get --for-update is only allowed between Begin and Commit"),
        (
            b"txn status xyz",
            "line 1: Txn status: xyz is not a TXID: expected 32 hexadecimal digits, as printed by Begin",
        ),
        (b"txn status 00", "line 1: Txn status: 00 is not a TXID: expected 32 hexadecimal digits, as printed by Begin"),
        (b"txn list " + TXID.encode(), "line 1: Txn list: expected Txn status TXID or Txn resolve TXID"),
        (b"txn status", "line 1: Txn needs more arguments: usage: Txn status|resolve TXID"),
        (b"begin x", "line 1: Begin got too many arguments: usage: Begin"),
        (
            b"lock",
            "line 1: Lock needs more arguments: "
            "usage: Lock KEY … [--ttl TIME] [--wait TIME] [--kill-mode MODE] [-- COMMAND …]",
        ),
    ],
)
def test_misused_transaction_commands_are_usage_errors(
    tmp_path: Path, lines: bytes, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(Shell(), lines, tmp_path)[0] is ExitCode.USAGE
    assert capsys.readouterr().err == f"raftkv-kv: {message}\n"


@pytest.mark.parametrize("line", [b"begin", b"scan --snapshot", b"diff a b"])
def test_non_transactional_commands_are_refused_inside_a_transaction(
    tmp_path: Path, line: bytes, capsys: pytest.CaptureFixture[str]
) -> None:
    shell = Shell()
    assert run(shell, b"begin\nput a 1\n" + line + b"\ncommit\n", tmp_path)[0] is ExitCode.USAGE
    assert "is not allowed inside a transaction" in capsys.readouterr().err.splitlines()[0]
    assert shell.fakes.kv_client.data == {}


@pytest.mark.parametrize("window", [1, 16])
@pytest.mark.parametrize(
    "bad",
    [b"put bad 1", b"frobnicate", b'put "a"b', b"scan bad", b"lock bad"],
    ids=["put", "unknown", "quote", "scan", "lock"],
)
def test_keep_going_never_executes_half_a_transaction(
    tmp_path: Path, window: int, bad: bytes, capsys: pytest.CaptureFixture[str]
) -> None:
    shell = Shell()
    shell.fakes.kv_client.errors = {b"bad": Busy("full")}
    text = b"begin\nput a 1\n" + bad + b"\nput b 1\ncommit\nput c 1\nget nope\n"
    code, out = run(shell, text, tmp_path, keep_going=True, window=window)
    assert code in (ExitCode.USAGE, ExitCode.REFUSED)
    assert set(shell.fakes.kv_client.data) == {b"c"}
    assert "line 5: Commit: nothing was written: the transaction was aborted: line 3 failed" in capsys.readouterr().err
    assert shell.fakes.kv_client.aborted == [bytes.fromhex(TXID)]
    assert out.splitlines()[-1] == b"OK"


def test_an_unterminated_quote_consumes_the_rest_of_the_script(tmp_path: Path) -> None:
    shell = Shell()
    code, _ = run(shell, b'put a 1\nbegin\nput b 1\nput "\nput c 1\ncommit\nput d 1\n', tmp_path, keep_going=True)
    assert (code, set(shell.fakes.kv_client.data)) == (ExitCode.USAGE, {b"a"})


def test_keep_going_skips_the_transaction_of_a_failed_begin(tmp_path: Path) -> None:
    shell = Shell()
    shell.fakes.kv_client.errors = {b"begin": Timeout("no leader")}
    code, _ = run(shell, b"begin\nput a 1\ncommit\nput b 1\nbegin\nabort\nput c 1\n", tmp_path, keep_going=True)
    assert code is ExitCode.UNAVAILABLE
    assert set(shell.fakes.kv_client.data) == {b"b", b"c"}


@pytest.mark.parametrize("window", [1, 16])
@pytest.mark.parametrize("begin", [b"begin x", b"BEGIN --bogus", b"--timeout 0 begin", b'begin "a"b', b"begni"])
def test_keep_going_skips_the_transaction_of_a_mistyped_begin(tmp_path: Path, begin: bytes, window: int) -> None:
    shell = Shell()
    text = b"put a 1\n" + begin + b"\nput b 1\nappend c 1\nabort\nput begin\nput d 1\n"
    code, _ = run(shell, text, tmp_path, keep_going=True, window=window)
    assert code is ExitCode.USAGE
    assert set(shell.fakes.kv_client.data) == {b"a", b"d"}


def test_with_keep_going_a_missing_key_does_not_abort_the_transaction(tmp_path: Path) -> None:
    shell = Shell()
    code, _ = run(shell, b"begin\nget nope\nput a 1\ncommit\n", tmp_path, keep_going=True)
    assert code is ExitCode.NOT_FOUND
    assert set(shell.fakes.kv_client.data) == {b"a"}


@pytest.mark.parametrize("line", ["begin", "commit", "abort", "lock a", "get a --for-update"])
def test_one_shot_commands_have_no_transaction(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    shell = Shell()
    code = asyncio.run(run_one(shell.session, shell.printer, call_of(shell, line)))
    assert code is ExitCode.USAGE
    assert capsys.readouterr().err.count("\n") == 1
    assert shell.fakes.kv_client.order == []


def test_txn_status_and_resolve_report_the_outcome(capsys: pytest.CaptureFixture[str]) -> None:
    async def dialogue() -> None:
        shell = Shell()
        assert await run_line(shell, f"txn STATUS {TXID}") == b"unknown\n"
        await run_line(shell, "begin")
        await run_line(shell, "commit")
        assert await run_line(shell, f"txn status {TXID}") == b"committed\n"
        assert await run_line(shell, f"Txn Resolve {TXID}") == b"committed\n"
        assert await run_line(shell, f"txn status {'0' * 32}") == b"unknown\n"
        assert await run_line(shell, f"txn resolve {'0' * 32}") == b"aborted\n"

    asyncio.run(dialogue())


def test_the_session_remembers_outcomes_that_no_server_recorded() -> None:
    async def dialogue() -> None:
        shell = Shell()
        client = shell.fakes.kv_client
        for end, expected in (("abort", b"aborted\n"), ("commit", b"committed\n")):
            await run_line(shell, "begin")
            assert shell.session.transaction is not None
            txid = shell.session.transaction.txid
            await run_line(shell, end)
            client.committed.clear()  # it was read-only, so no server has a record
            client.aborted.append(b"")
            for question in ("status", "resolve"):
                assert await run_line(shell, f"txn {question} {txid.hex()}") == expected

    asyncio.run(dialogue())


def test_an_error_message_does_not_name_the_request_twice() -> None:
    shell = Shell()
    for line, details, request in (
        ("commit", Details("commit"), f"commit of transaction {TXID}"),
        ("begin", Details("begin"), "start of a transaction"),
        ("get k", Details("get", b"k"), "get 'k'"),
    ):
        problem = "no leader answered within 1 s"
        error = Timeout(f"{request}: {problem}", details=details._replace(problem=problem))
        call = call_of(shell, line)
        message = error_message(shell.session, call, error).replace("nothing was written: ", "")
        assert message.startswith(f"{call}: no leader")


def test_an_interrupted_commit_that_was_not_sent_reports_an_abort() -> None:
    shell = Shell()
    said = interrupted(shell.session, call_of(shell, "commit"))
    assert said == "Commit: nothing was written: interrupted; the transaction was aborted"


def test_the_prompt_shows_the_transaction_until_it_ends_even_if_aborted() -> None:
    async def dialogue() -> None:
        shell = Shell()
        client = shell.fakes.kv_client
        assert prompt_text(shell.session) == "raftkv-kv local> "
        await run_line(shell, "begin")
        assert prompt_text(shell.session, 3) == "raftkv-kv local (txn: 3)> "
        assert prompt_text(shell.session, 3, connected=False) == "raftkv-kv local? (txn: 3)> "
        await run_line(shell, "put a 1 --timeout 3")
        assert shell.session.transaction is not None
        assert shell.session.transaction.timeout_s == 3
        shell.session.transaction.phase = TxnPhase.ABORTED  # type: ignore[misc]
        assert prompt_text(shell.session) == "raftkv-kv local (txn aborted)> "
        for line in ("put a 2", "get a", "commit"):  # the next line must not run outside the transaction
            with pytest.raises(Aborted):
                await run_line(shell, line)
        assert prompt_text(shell.session) == "raftkv-kv local> "
        assert client.data == {}
        client.data[b"k"] = FakeValue(b"v", 1)
        assert await run_line(shell, "get k") == b"v\n"
        await run_line(shell, "begin")
        with pytest.raises(UsageError, match="Begin is not allowed inside a transaction"):
            await run_line(shell, "begin")
        assert await run_line(shell, "abort") == b"OK\n"

    asyncio.run(dialogue())


def test_ctrl_c_in_a_script_aborts_the_transaction_unless_its_commit_was_sent(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def interrupted(lines: bytes, gate: bytes) -> Shell:
        shell = Shell()
        shell.fakes.kv_client.gates = {gate: asyncio.Event()}
        read_end, write_end = os.pipe()
        os.write(write_end, lines)
        running = asyncio.get_running_loop().create_task(make_script(shell).run(read_end))
        while len(shell.out.getvalue().splitlines()) < 2 or not shell.fakes.kv_client.in_flight:
            await asyncio.sleep(0.001)
        shell.session.interrupt(running)
        with pytest.raises(asyncio.CancelledError):
            await running
        os.close(read_end)
        os.close(write_end)
        return shell

    shell = asyncio.run(interrupted(b"begin\nput a 1\nget stuck\n", b"stuck"))
    assert shell.fakes.kv_client.aborted == [bytes.fromhex(TXID)]
    assert capsys.readouterr().err.splitlines() == [
        "raftkv-kv: line 3: Get stuck: interrupted; nothing was changed",
        f"raftkv-kv: transaction {TXID} was open: aborted, nothing was written",
    ]
    shell = asyncio.run(interrupted(b"begin\nput a 1\ncommit\n", b"commit"))
    assert shell.fakes.kv_client.aborted == []
    assert "may have committed or may still commit; run `Txn resolve" in capsys.readouterr().err
