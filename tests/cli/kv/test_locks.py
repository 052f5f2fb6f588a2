"""The arguments of Lock, Elect and Keep, without a cluster. test_locks_processes.py runs them."""

import pytest

from raftkv.cli.exit_codes import LocalFailure, UsageError
from raftkv.cli.interpreter.options import OptionValues
from raftkv.cli.kv.jobs.executables import check_program
from raftkv.cli.shell.completion import candidates
from raftkv.cli.shell.highlighting import styled
from raftkv.cli.shell.hints import hint
from raftkv.cli.shell.known import Known
from tests.cli.fakes import Shell
from tests.cli.parsing import KV, parse_line
from tests.cli.scripts import run as run_script


@pytest.mark.parametrize(
    ("line", "words", "options", "program"),
    [
        ("lock a -- ls -o --help -- x", (b"a",), {}, (b"ls", b"-o", b"--help", b"--", b"x")),
        ("--ttl 1m lock a --wait 0 -- ls", (b"a",), {"ttl": 60, "wait": 0}, (b"ls",)),
        ("-- lock -a -- ls", (b"-a",), {}, (b"ls",)),
        ('lock "--" -- ls ">"', (b"--",), {}, (b"ls", b">")),
        ("get -- -a -- b", (b"-a", b"--", b"b"), {}, ()),
    ],
)
def test_the_program_follows_the_dashes(line, words, options, program):
    call = parse_line(line, on_a_line=True).call()
    assert (call.words, call.options, call.program) == (words, OptionValues(options), program)


def test_an_outer_shell_has_already_handled_its_syntax():
    assert parse_line("lock a -- echo >").call().program == (b"echo", b">")
    with pytest.raises(UsageError, match="no shell runs the command"):
        parse_line("lock a -- echo >", on_a_line=True)


def test_in_a_transaction_the_dashes_only_end_the_options(tmp_path, monkeypatch):
    shell, locked = Shell("raftkv-kv", "plain"), []

    async def lock(self, *keys):
        locked.extend(keys)

    monkeypatch.setattr(type(shell.fakes.kv_client.transaction()), "lock", lock)
    assert run_script(shell, b"begin\nlock -- -a\nlock b -- -c --\ncommit\n", tmp_path)[0] == 0
    assert locked == [b"-a", b"b", b"-c", b"--"]


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("lock a", "for a named lock, use Lock NAME -- COMMAND"),
        ("lock a --", "needs a command after --"),
        ("lock a b -- true", "one NAME"),
        ("lock a --wait soon -- true", "'soon' is not a duration"),
        ('lock a -- echo "\\0"', "NUL byte"),
        ("begin\nlock a --ttl 1", "--ttl is not allowed in a transaction"),
        ("begin\nkeep a b -- true", "not allowed inside a transaction"),
        ("lock a --kill-mode all -- true", "use group or mixed"),
        ("keep a b --kill-mode mixed", "--kill-mode needs -- COMMAND"),
        ("watch a --kill-mode mixed", "--kill-mode needs -- COMMAND"),
        ("elect a --observe --kill-mode mixed", "--kill-mode is not allowed with --observe"),
        ("elect a", "either VALUE -- COMMAND, or --observe"),
        ("elect a b", "either VALUE -- COMMAND, or --observe"),
        ('elect a "" -- true', "VALUE is empty"),
        ("elect a b --observe", "takes no VALUE"),
        ("elect a --observe --wait 0", "--wait is not allowed with --observe"),
    ],
)
def test_invalid_arguments_are_usage_errors(script, message, tmp_path, capsys):
    assert run_script(Shell("raftkv-kv", "plain"), script.encode(), tmp_path)[0] == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "code"), [("", 127), ("missing", 127), ("./missing", 127), ("text", 126), ("./text", 126), ("./", 126)]
)
def test_a_program_that_cannot_run_exits_with_126_or_127(name, code, tmp_path, monkeypatch):
    (tmp_path / "text").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(LocalFailure, match="can't run") as caught:
        check_program(name.encode())
    assert caught.value.exit_code == code


def test_the_shell_leaves_the_arguments_of_the_program_alone(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "job").touch()
    assert hint(KV, "keep a b ") == "[--ttl TIME] [--kill-mode MODE] [-- COMMAND …]"
    assert hint(KV, "keep a b -- ") == "COMMAND …"
    assert hint(KV, "keep a b -- ls ") == ""
    assert [each.text for each in candidates(KV, Known(), "keep a b --tt")] == ["--ttl"]
    assert candidates(KV, Known(), "keep a b -- ls --tt") == []
    assert [each.text for each in candidates(KV, Known(), "keep a b -- ./j")] == ["./job"]
    assert "class:line.wrong" not in dict(styled(KV, "keep a b -- ls --color x"))
