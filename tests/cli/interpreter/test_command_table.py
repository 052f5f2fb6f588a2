"""The grammar that all three ways to run a command share."""

from __future__ import annotations

import time

import pytest

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.command_table import CommandTable, parse_count
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.programs import command_table
from raftkv.cli.interpreter.words import Word
from raftkv.client.settings import parse_controllers, parse_seconds
from tests.cli.parsing import KV, parse_line

CTL = command_table("raftkv-ctl")


@pytest.mark.parametrize("name", ["put", "PUT", "Put", "pUt"])
def test_names_are_case_insensitive(name: str) -> None:
    parsed = parse_line(f"{name} k v")
    assert parsed.command is not None
    assert parsed.command.name == "Put"


@pytest.mark.parametrize(
    "line",
    [
        "scan p --limit 5 -o json",
        "--limit 5 -o json scan p",
        "-o json scan --limit 5 p",
        "-ojson scan p --limit=5",
        "scan --output=JSON --limit 5 p",
    ],
)
def test_options_stand_before_between_and_after(line: str) -> None:
    parsed = parse_line(line)
    assert (parsed.words, parsed.options.by_key) == ((b"p",), {"limit": 5, "output": "json"})


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("put k -5", (b"k", b"-5")),
        ("put k -", (b"k", b"-")),
        ("put k -.5", (b"k", b"-.5")),
        ('put k "--limit"', (b"k", b"--limit")),
        ("put k '-o'", (b"k", b"-o")),
        ("put k -- -o", (b"k", b"-o")),
        ("put -- -- --", (b"--", b"--")),
    ],
)
def test_words_that_only_look_like_options(line: str, words: tuple[bytes, ...]) -> None:
    assert parse_line(line).words == words


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("gte k", "unknown command gte; did you mean Get?"),
        ("frobnicate", "unknown command frobnicate; `help` lists the commands"),
        ("keys", "unknown command keys; use Scan --keys PREFIX"),
        ("status", "unknown command status; it is a raftkv-ctl command"),
        ("get", "Get needs more arguments: usage: Get KEY … [--for-update]"),
        ("ttl a b", "Ttl got too many arguments: usage: Ttl KEY"),
        ("put k", "Put needs more arguments: usage: Put KEY VALUE [--if-version N] [--ttl TIME] [--keep-ttl]"),
        ("put k v --ttl 0", "--ttl: '0' is out of range: a valid TTL must be more than 0 and at most 36525d"),
        ("put k v --ttl 1y", "--ttl: '1y' is not a valid TTL"),
        ("get k --controllers http://h:1/", "--controllers: 'http://h:1/': write it without http://, as in h:1"),
        ("get k --limit 5", "Get has no option --limit; `help Get` lists its options"),
        ("get k --frobnicate", 'unknown option "--frobnicate"; put `--` before arguments that begin with a dash'),
        (
            "get k --timeot 5",
            'unknown option "--timeot"; did you mean --timeout? put `--` before arguments that begin with a dash',
        ),
        ("scan --limit", "--limit needs a value: --limit N"),
        ("scan --limit five", "--limit: 'five' is not a whole number"),
        ("scan --limit 0", "--limit: 0 is out of range: it must be between 1 and 4611686018427387904"),
        ("get k -o yaml", "-o: 'yaml' is not one of plain, json, table"),
        ("get k --timeout soon", "--timeout: 'soon' is not a duration; use 30, 500ms, 90s, 1h30m or 7d"),
        (
            "get k --timeout 0",
            "--timeout: '0' is out of range: a duration must be more than 0 and at most 1d",
        ),
        (
            "get k --timeout nan",
            "--timeout: 'nan' is out of range: a duration must be more than 0 and at most 1d",
        ),
        ("get k --controllers h", "--controllers: address 'h' is not HOST:PORT"),
        ("--limit 5", "raftkv-kv has no option --limit; `raftkv-kv --help` lists its options"),
        ("get k --keep-going=maybe", "--keep-going takes no value other than yes or no"),
    ],
)
def test_usage_errors_are_one_line(line: str, complaint: str) -> None:
    with pytest.raises(UsageError) as caught:
        parse_line(line).call()
    assert str(caught.value).startswith(complaint)


def test_unknown_commands_in_any_bytes() -> None:
    with pytest.raises(UsageError, match="unknown command"):
        parse(KV, [Word(b"\xff\n")], environment={})


def test_options_of_the_program_do_not_stand_on_a_line() -> None:
    with pytest.raises(UsageError, match="--pipeline is allowed only on the command line"):
        parse_line("get k --pipeline 4", on_a_line=True)
    assert parse_line("get k --timeout 2 -o json", on_a_line=True).options.by_key == {"timeout": 2.0, "output": "json"}


def test_every_setting_has_an_environment_variable() -> None:
    for table in (KV, CTL):
        for option in (*table.options, *(option for command in table.commands for option in command.options)):
            if not option.variable:
                parsed = parse(table, [Word(table.commands[0].name.encode())], environment={option.environment: "3"})
                assert parsed.options.by_key == {}, option.environment
                continue
            if option.parse is None:
                environment, expected = {option.environment: "yes"}, True
            else:
                text = {"output": "json", "controllers": "h:1"}.get(option.key, "3")
                environment, expected = {option.environment: text}, option.parse(text)
            owner = next((row for row in table.commands if option in row.options), table.by_name["help"])
            parsed = parse(table, [Word(owner.name.encode())], environment=environment)
            assert parsed.options.by_key == {option.key: expected}, option.environment


def test_the_command_line_wins_over_the_environment() -> None:
    assert parse_line("get k --timeout 2", environment={"RAFTKV_TIMEOUT": "7"}).options.by_key == {"timeout": 2.0}
    with pytest.raises(UsageError, match=r"RAFTKV_TIMEOUT: 'x' is not a duration"):
        parse_line("get k", environment={"RAFTKV_TIMEOUT": "x"})
    assert parse_line("get k", environment={"RAFTKV_TIMEOUT": ""}).options.by_key == {}


def test_on_a_line_the_environment_is_silent_where_the_program_has_heard_it() -> None:
    """Else RAFTKV_TIMEOUT would win over --timeout of the program on every line of a script."""
    assert (
        parse_line("get k", environment={"RAFTKV_TIMEOUT": "7", "RAFTKV_OUTPUT": "json"}, on_a_line=True).options.by_key
        == {}
    )


def test_ctrl_peers_is_an_alias() -> None:
    assert parse_line("query --ctrl-peers h:1,h:2", CTL).options.by_key == {"controllers": ("h:1", "h:2")}


@pytest.mark.parametrize("table", [KV, CTL])
def test_examples_in_the_help_are_commands(table: CommandTable, monkeypatch: pytest.MonkeyPatch) -> None:
    # A time without its date is refused while it is in the future, so the start of a year is the strictest clock.
    new_year = time.mktime((2027, 1, 1, 0, 0, 0, 0, 0, -1))
    monkeypatch.setattr(time, "time", lambda: new_year)
    examples = [example for command in table.commands for example in command.examples]
    assert len(examples) > 5
    for example in examples:
        parse_line(example, table).call()


def test_numbers_and_times() -> None:
    assert parse_seconds("10") == parse_seconds("10s") == 10
    assert parse_seconds("500ms") == 0.5
    assert parse_count("-5", least=-5) == -5
    for text in ("", "-", "5x", "٣", "1e3", " 5"):
        with pytest.raises(ValueError, match="is not a whole number"):
            parse_count(text)
    for text in ("0", "-1", "9" * 30, "9" * 1_000_000):
        with pytest.raises(ValueError, match=r"9?…? is out of range: it must be between 1 and \d+$"):
            parse_count(text)
    assert parse_controllers(" h:1, h:2,") == ("h:1", "h:2")
    for text in ("", ",", "h:0", "h:65536", ":1", "h:x", "h"):
        with pytest.raises(ValueError, match=r"HOST:PORT|the port must be"):
            parse_controllers(text)


@pytest.mark.parametrize(
    ("line", "hints"),
    [
        ("put k hello world", "; quote a value that contains spaces"),
        ("append k v 30s", "; quote a value that contains spaces"),
        ("put k v 10m", "; to set an expiry, use --ttl 10m; quote a value that contains spaces"),
        ("set k v EX 30", "; to set an expiry, use --ttl 30"),
        ("set k v px 500", "; to set an expiry, use --ttl 500ms"),
        ("put k v ttl=1h", "; to set an expiry, use --ttl 1h"),
        ("scan LICENSE README.md", "; PREFIX is one literal string: omit *, and quote spaces"),
        ("begin now", ""),
    ],
)
def test_too_many_arguments_names_the_likely_cause(line: str, hints: str) -> None:
    with pytest.raises(UsageError) as refused:
        parse_line(line).call()
    assert f" got too many arguments{hints}: usage: " in str(refused.value)


@pytest.mark.parametrize("line", ["allow app read write app/", "deny app read, write app/"])
def test_a_list_with_spaces_gets_a_hint(line: str) -> None:
    with pytest.raises(UsageError, match="write PERMISSION,… with commas and without spaces"):
        parse_line(line, CTL).call()


@pytest.mark.parametrize(("program", "command"), [("raftkv-kv", "get k"), ("raftkv-ctl", "status")])
@pytest.mark.parametrize(
    ("options", "hint"),
    [
        (("--endpoints h:1", "--endpoints=http://user:secret@h:1"), "use `--controllers HOST:PORT,…`"),
        (("-w json", "-w=json", "-wjson", "--write-out json", "--write-out=table"), "use `-o json`"),
        (("--rev 5", "--rev=5"), "each key has its own versions: `Get KEY --at-version N` reads an old value"),
    ],
)
def test_options_of_etcdctl_get_a_hint(program: str, command: str, options: tuple[str, ...], hint: str) -> None:
    for line in (line for option in options for line in (f"{option} {command}", f"{command} {option}")):
        with pytest.raises(UsageError) as raised:
            parse_line(line, command_table(program))
        assert hint in str(raised.value) and "secret" not in str(raised.value)
