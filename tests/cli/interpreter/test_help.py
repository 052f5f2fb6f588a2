"""Help is complete, grouped by topic, and no wider than the terminal."""

from __future__ import annotations

import pytest

from raftkv.cli.ctl.shards.migration_wait import UPGRADE_WAIT_S
from raftkv.cli.interpreter.command_table import CommandTable
from raftkv.cli.interpreter.help import help_text, overview
from raftkv.cli.interpreter.programs import command_table
from tests.cli.clusters import run

KV, CTL = command_table("raftkv-kv"), command_table("raftkv-ctl")
both_programs = pytest.mark.parametrize("table", [KV, CTL], ids=["kv", "ctl"])


@pytest.fixture(autouse=True)
def eighty_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")


def unwrapped(text: str) -> str:
    return " ".join(text.split())


@both_programs
@pytest.mark.parametrize("columns", [40, 60, 80, 200])
def test_help_fits_and_loses_nothing(table: CommandTable, columns: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", str(columns))
    for command in (None, *table.commands):
        text = help_text(table, command)
        assert max(map(len, text.splitlines())) <= min(columns, 80)
        options = table.options if command is None else command.options
        parts = [f"{option.usage} {option.help}" for option in options]
        parts += [option.environment for option in options if option.variable]
        if command is None:
            parts += [f"{row.synopsis} {row.summary}" for row in table.commands]
        else:
            parts += [command.usage, command.summary, command.details, command.danger]
        assert [part for part in parts if unwrapped(part) not in unwrapped(text)] == []


@both_programs
def test_the_overview_has_one_line_per_command_under_its_topic(table: CommandTable) -> None:
    topic, listed = "", {}
    for line in overview(table.commands, "").splitlines():
        if line.startswith(" "):
            listed[line.split()[0]] = topic
        else:
            topic = line.removesuffix(":")
    assert listed == {command.name: command.topic for command in table.commands}, "is a summary too long?"
    assert [name for name, topic in listed.items() if topic == "Other"] == ["Help", "Ping", "Version", "Exit"]


@both_programs
def test_examples_can_be_copied(table: CommandTable) -> None:
    for command in (None, *table.commands):
        lines = help_text(table, command).splitlines()
        assert [example for example in (command or table).examples if f"  {example}" not in lines] == []


@both_programs
def test_the_summary_comes_before_the_examples(table: CommandTable) -> None:
    for command in (None, *table.commands):
        before, _ = help_text(table, command).split("\nExamples:\n")
        assert unwrapped(command.summary if command else table.about) in unwrapped(before)


def test_options_of_a_command_are_in_its_own_help_and_stay_whole() -> None:
    assert "--from-line" not in help_text(KV)
    command = KV.by_name["import"]
    assert all(f"[{option.usage}]" in help_text(KV, command) for option in command.typical_options)


def test_join_mentions_the_wait_for_the_cluster_version() -> None:
    text = unwrapped(help_text(CTL, CTL.by_name["join"]))
    assert f"waits up to {UPGRADE_WAIT_S:g} s for the new groups to reach the cluster version (`level`" in text


@pytest.mark.long
@pytest.mark.parametrize("arguments", [("--help",), ("help", "import")])
def test_help_in_a_pipe_has_eighty_columns(arguments: tuple[str, ...]) -> None:
    ran = run("raftkv-kv", *arguments, COLUMNS="")
    assert ran.code == 0 and 60 < max(map(len, ran.out.decode().splitlines())) <= 80
