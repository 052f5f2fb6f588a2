"""What the manual says about commands, options, exit codes, alerts, screens and files is true."""

from __future__ import annotations

import re

import click
import pytest

from raftkv.cli.exit_codes import ExitCode
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.programs import command_table
from raftkv.cli.interpreter.words import Word
from raftkv.cli.main import _root
from raftkv.cli.tools.catalogue import OptionRow, programs
from raftkv.cli.tools.manual.pages import PATHS
from raftkv.client.admin.nodes import REPLICAS_DEFAULT, SHARDS_DEFAULT
from raftkv.machines.nodes import facts
from raftkv.machines.nodes.observer import SHUNNED_S_MAX
from raftkv.protocol.node_records import NODE_PORTS, REPAIR_AFTER_MS_DEFAULT, Policy
from tests.manual import ROOT, blocks, commands_in, read

PAGES = [path for path in PATHS.values() if path.endswith(".md") and not path.startswith("docs/decisions/")]
ARCHITECTURE = read("docs/ARCHITECTURE.md")
TESTDATA = ROOT / "tests" / "cli" / "testdata"
INCOMPLETE = ["raftkv-kv", "put", "a"]
"""Shown on purpose, beside exit code 2."""


@pytest.mark.parametrize("page", PAGES)
def test_every_command_is_one(page: str) -> None:
    """Also those that no test carries out: each command is there, with these words and options."""
    for words in commands_in(page):
        rest, options = _row_of(words)
        names = {name for option in options for name in option.names}
        for word in rest[: rest.index("--")] if "--" in rest else rest:
            assert not re.match("--?[a-z]", word) or word.partition("=")[0] in names, f"{page}: {' '.join(words)}"
        if rest and words != INCOMPLETE and not any(re.search(r"[…$]|^[A-Z]+$", word) for word in words):
            _parse(words)


def test_the_commands_of_the_pages_are_found() -> None:
    """Or the test before would pass for want of them."""
    assert sum(len(list(commands_in(page))) for page in PAGES if page != "docs/reference/commands.md") > 200
    assert ["raftkv", "health", "--listen", "10.0.0.1:7100"] in list(commands_in("docs/operating/hand-started.md"))


def _row_of(words: list[str]) -> tuple[list[str], list[OptionRow]]:
    """The words of a command beside its name, and the options that the catalogue knows of it."""
    (row,) = (program for program in programs() if program.path == words[0])
    rest, options = words[1:], list(row.options)
    while rest and row.below:
        below = {one.name: one for one in row.below}
        name = next((word for word in rest if word.lower() in below), None)
        if name is None:
            break
        row = below[name.lower()]
        rest.remove(name)
        options += row.options
    return rest, options


def _parse(words: list[str]) -> None:
    """As the program would; raise what it would say."""
    program, *rest = words
    if program == "raftkv":
        if len(rest) == 1 and any(rest[0] in option.opts for option in _root().params):  # such as --version
            return
        command: click.Command = _root()
        context = click.Context(command)
        while isinstance(command, click.Group) and rest:
            found = command.get_command(context, rest.pop(0))
            assert found is not None, words
            command = found
        if not isinstance(command, click.Group):
            command.make_context("raftkv", rest)
        return
    parsed = parse(command_table(program), [Word(word.encode()) for word in rest], environment={})
    if parsed.command is not None:
        parsed.call()


def test_every_exit_code_is_explained() -> None:
    section = read("docs/using/scripts.md").split("\n## Exit codes\n")[1].split("\n## ")[0]
    assert {int(code) for code in re.findall(r"^\| (\d+) \|", section, re.MULTILINE)} == set(ExitCode)
    shown = "".join(block.text for block in blocks("docs/using/scripts.md", "console"))
    ended = {int(code) for code in re.findall(r"^(\d)$", shown, re.MULTILINE)}
    assert ended >= {0, 1, 2, 4, 6, 7}


def test_every_alert_has_something_to_do() -> None:
    _, *rules = read("compose/alerts.yml").split("- alert: ")
    assert [rule for rule in rules if ' action: "' not in rule] == []
    alerts = [rule.split()[0] for rule in rules]
    section = read("docs/operating/monitoring.md").split("\n## Metrics and alerts\n")[1].split("\n## ")[0]
    assert re.findall(r"^\| `(\w+)` \|", section, re.MULTILINE) == alerts


@pytest.mark.parametrize(("page", "heading"), [("troubleshooting", "Errors"), ("nodes", "Repair")])
def test_quoted_messages_are_in_the_source(page: str, heading: str) -> None:
    section = read(PATHS[page]).split(f"\n## {heading}\n")[1].split("\n## ")[0]
    symptoms = " ".join(row.split(" | ")[0] for row in section.splitlines() if row.startswith("| "))
    quoted = [text for text in re.findall(r"`([^`]+)`", symptoms) if "…" in text]
    assert len(quoted) > 5
    source = re.sub(r'"\s+f?"', "", "".join(path.read_text(encoding="utf-8") for path in ROOT.glob("raftkv/**/*.py")))
    fragments = {fragment.strip() for text in quoted for fragment in text.split("…")}
    assert {fragment for fragment in fragments if fragment not in source} == set()


def test_numbers_on_the_nodes_page_match_the_source() -> None:
    text = " ".join(read("docs/operating/nodes.md").split())
    statements = (
        f"`--replicas` ({REPLICAS_DEFAULT})",
        f"(sizing.md#shards) ({SHARDS_DEFAULT})",
        f"which is {REPAIR_AFTER_MS_DEFAULT // 60_000} minutes",
        f"at least {facts.repair_delay_s(Policy(3, 1, repair_after_ms=0)):g} s",
        f"silent for {facts.SILENT_S:g} s",
        f"plus {facts.FREE_BYTES_MIN >> 20} MiB",
        f"didn't respond for {facts.STALLED_S:g} s",
        f"avoided for {facts.STALLED_S:g} s, doubling to {SHUNNED_S_MAX / 60:g} minutes",
        f"after {facts.CALM_S:g} s without",
        f"ports 7000-{7000 + NODE_PORTS - 1}",
    )
    assert [statement for statement in statements if statement not in text] == []


def test_the_screens_are_those_of_the_tests() -> None:
    """tests/cli/testdata/ has what real terminals have shown."""
    *shells, top = [block.text for block in blocks("docs/using/shell.md", "text", "Screens")]
    recorded = [_on_local(path.read_text(encoding="utf-8")) for path in sorted(TESTDATA.glob("*.screen"))]
    assert len(shells) == 3
    for shown in shells:
        assert any(_on_local(shown) in text for text in recorded), shown
    rows = _shapes((TESTDATA / "top-terminal-leader-killed.txt").read_text(encoding="utf-8"))
    assert _shapes(top) - rows <= {"raftkv top N configuration #N UNHEALTHY: N problem by group, every N s"}


def _on_local(screen: str) -> str:
    """A screen with the prompt of a local cluster, and without the widths that depend on it."""
    return re.sub(" +", " ", screen.replace("127.0.0.1:20000", "local"))


def _shapes(text: str) -> set[str]:
    """The lines of `raftkv top` without what is different every time."""
    text = re.sub(r"\d+([.,:]\d+)*", "N", text).replace("coordinator", "controller")
    return {" ".join(line.split()) for line in text.splitlines()}


def test_make_has_the_targets_that_the_manual_names() -> None:
    makefile = read("Makefile")
    named = {
        name
        for page in PAGES
        for name in re.findall(r"^make ([a-z-]+)|`make ([a-z-]+)", read(page), re.MULTILINE)
        for name in name
        if name
    }
    assert {"run", "stop", "test"} <= named
    assert {target for target in named if not re.search(rf"^{target}:", makefile, re.MULTILINE)} == set()


def test_ci_runs_all_checks() -> None:
    stages = " ".join(re.findall(r"stage make (?:--jobs 2 --output-sync )?([a-z0-9. -]+)", read(".ci/run")))
    targets = {re.sub(r"^check-.+", "check-platforms", target) for target in stages.split()}
    assert targets == {
        "check",
        "check-platforms",
        "bucket-tools",
        "chart-tools",
        "test-install",
        "test-all",
        "test-docker",
    }
    assert all(f"\n| `make {target}` |" in read("docs/internals/testing.md") for target in targets)
    assert "`make test-all`" in read("README.md")


def test_the_architecture_names_files_that_exist() -> None:
    named = set(re.findall(r"`((?:[a-z]+/)*[a-z_0-9]+\.py)`", ARCHITECTURE))
    assert len(named) > 50
    present = {path.relative_to(ROOT / "raftkv").as_posix() for path in (ROOT / "raftkv").rglob("*.py")}
    names = {path.rsplit("/", 1)[-1] for path in present}
    missing = {
        name
        for name in named
        if name not in present and not ("/" not in name and name in names) and not (ROOT / name).exists()
    }
    assert missing == set()


def test_the_architecture_explains_every_layer() -> None:
    layers = {path.name for path in (ROOT / "raftkv").iterdir() if (path / "__init__.py").exists()}
    assert {layer for layer in layers if f"`raftkv/{layer}/`" not in ARCHITECTURE} == set()
