"""The output of every command in each format and mode, compared with the golden files testdata/output-*.txt.

Scripts rely on each byte of standard output, and on the exit codes. Each command is run:

* as a one-shot command, in a script, in the shell, and in the shell with its output piped to a program;
* outside of a transaction, and between Begin and Commit.

Modes with the same output are listed together. `|` marks a line of standard output, `!` one of standard error.
"""

from __future__ import annotations

import asyncio
import io
from collections.abc import Callable
from contextlib import redirect_stderr
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.oneshot import run_one
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.words import split_words
from raftkv.client.settings import OUTPUTS
from raftkv.protocol.cluster_versions import PRESENT
from tests.cli.ctl.statuses import CONTROLLERS, healthy
from tests.cli.fakes import FakeValue, Shell
from tests.cli.golden import agrees
from tests.cli.scripts import run as run_script
from tests.cli.shell.repl_rig import Rig, at_the_prompt

KV_LINES = (
    "put new 1", "put greeting 1 --if-version 3", "put greeting 1 -o json",
    "put greeting 1 --ttl 1h", "put greeting 1 --keep-ttl", "put greeting 1 --keep-ttl --if-version 3",
    "get greeting greeting", "get nope binary", "get greeting nope --for-update", "exists greeting nope",
    "incr new", "incr greeting", "delete greeting nope", "delete --prefix gr --yes",
    "cas greeting hello bye --keep-ttl", "scan --keys", "scan --from c --to z", "count", "count nope",
    "ttl greeting", "ttl nope", "expire greeting 10m", "expire nope 10m", "persist greeting", "persist nope",
    "get greeting", "get binary", "get nope", "get greeting --for-update", "get greeting -o plain",
    "append greeting !", "delete greeting", "delete nope", "cas greeting hello bye", "cas greeting no bye",
    "scan", "scan b", "scan nope", "scan --limit 1 -o json",
    "export", "export nope", "export --format tsv", "export --format jsonl", "export -o json",
    "show greeting", "show binary", "show nope",
    "import pairs", "import no-such-file",
    "begin", "commit", "abort", "lock greeting new",
    f"txn status {'0' * 31}1", f"txn resolve {'0' * 31}1", "txn status x",
    "help exit", "exit",
)  # fmt: skip
CTL_LINES = (
    "join 2:h:1 --no-wait", "leave 1 --no-wait", "leave 1", "move 3 1", "wait", "plan join 2:h:1", "plan leave 1",
    "query", "query 1 -o table", "status", "status -o json", "upgrade --dry-run", "upgrade", "txns", "help exit",
    "exit",
)  # fmt: skip
SHELL_LINES = ("\\timing on", "\\timing off", "\\o", "\\pager", "\\pager")
EDIT_LINES = ("\\e greeting", "\\e nope")


def make(program: str, form: str) -> Shell:
    shell = Shell(program, form)
    prepare(shell)
    return shell


def prepare(shell: Shell | Rig) -> None:
    """Store some keys, and set up a cluster whose cluster version can be raised."""
    kv = shell.fakes.kv_client
    kv.data = {b"binary": FakeValue(b"\x00\xff\\\n", 2), b"greeting": FakeValue(b"hello", 3)}
    kv.revision = 3
    if shell.session.settings.program == "raftkv-ctl":
        shell.fakes.controllers_client = healthy()
        for address, answer in shell.fakes.controllers_client.statuses.items():
            known = {"version": "0.7.0", "levels": PRESENT.first[:7], "level": 5}
            shell.fakes.controllers_client.statuses[address] = {**answer, **known}
        shell.session.settings = replace(shell.session.settings, controllers=CONTROLLERS)


def one_shot(shell: Shell, line: str) -> str:
    try:
        call = parse(shell.table, split_words(line.encode()), environment={}).call()
        code = asyncio.run(run_one(shell.session, shell.printer, call))
    except UsageError as error:
        return f"= usage: {error}"
    return f"= exit {code:d}"


def script(tmp_path: Path, before: str = "", after: str = "") -> Callable[[Shell, str], str]:
    """Return a function that runs a line as a script, between `before` and `after`."""

    def run(shell: Shell, line: str) -> str:
        code, _ = run_script(shell, f"{before}{line}\n{after}".encode(), tmp_path, keep_going=True)
        return f"= exit {code:d}"

    return run


def transcript(program: str, form: str, line: str, mode: Callable[[Shell, str], str]) -> list[str]:
    """Return a command's standard output, standard error and exit code."""
    shell = make(program, form)
    errors = io.StringIO()
    with redirect_stderr(errors):
        end = mode(shell, line)
    return marked(shell.out.getvalue(), errors.getvalue(), end)


def marked(out: bytes, errors: str, end: str) -> list[str]:
    """The lines of both streams, each with a mark."""
    assert out[-1:] in (b"", b"\n"), "standard output ends with a line end"
    shown = out.decode("utf-8", "backslashreplace").replace("\0", "\\0").split("\n")[:-1]
    return [*(f"| {text}" if text else "|" for text in shown), *(f"! {text}" for text in errors.splitlines()), end]


def page(lines: list[tuple[str, list[tuple[str, list[str]]]]]) -> str:
    """Format each line with its output in each mode. Modes with equal output are grouped."""
    parts: list[str] = []
    for line, modes in lines:
        parts.append(f"\n> {line}")
        together: dict[tuple[str, ...], list[str]] = {}
        for mode, shown in modes:
            together.setdefault(tuple(shown), []).append(mode)
        for shown_by_all, names in together.items():
            parts += [f"  {', '.join(names)}:", *(f"    {text}" for text in shown_by_all)]
    return "\n".join(parts).lstrip("\n") + "\n"


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The file of Import has a short name, as messages show it."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pairs").write_bytes(b"a\t1\nb\t2\n")


@pytest.mark.long
@pytest.mark.parametrize("form", OUTPUTS)
@pytest.mark.parametrize("program", ["raftkv-kv", "raftkv-ctl"])
def test_one_shot_and_script_output_matches_the_golden_file(program: str, form: str, tmp_path: Path) -> None:
    modes: list[tuple[str, Callable[[Shell, str], str]]] = [("one-shot", one_shot), ("script", script(tmp_path))]
    if program == "raftkv-kv":
        modes.append(("in a transaction", script(tmp_path, "begin\n", "abort\n")))
        if form == "plain":
            modes.append(("after a failed line of a transaction", script(tmp_path, "begin\nfrobnicate\n", "abort\n")))
    lines = KV_LINES if program == "raftkv-kv" else CTL_LINES
    shown = page([(line, [(name, transcript(program, form, line, mode)) for name, mode in modes]) for line in lines])
    agrees(f"output-{program}-{form}.txt", shown)


@pytest.mark.long
@pytest.mark.parametrize("form", OUTPUTS)
@pytest.mark.parametrize("program", ["raftkv-kv", "raftkv-ctl"])
def test_shell_output_matches_the_golden_file(program: str, form: str, tmp_path: Path) -> None:
    editor = tmp_path / "editor"
    editor.write_text('#!/bin/sh\ngrep -q hello "$1" && printf bye > "$1"\nexit 0\n', encoding="utf-8")
    editor.chmod(0o700)
    lines = [*KV_LINES, *SHELL_LINES, *EDIT_LINES] if program == "raftkv-kv" else [*CTL_LINES, *SHELL_LINES]

    async def all_lines() -> str:
        found = []
        async with at_the_prompt(tmp_path, program, prepare, EDITOR=str(editor)) as rig:
            await rig.shell.run_line(f"\\o {form}")
            for line in lines:
                if line == "exit":
                    continue
                modes = [("shell", await shell_transcript(rig, line))]
                if not line.startswith("\\"):
                    modes.append(("piped", await shell_transcript(rig, f"{line} | cat > piped")))
                if program == "raftkv-kv":
                    prepare(rig)
                    await rig.shell.run_line("begin")
                    modes.append(("in a transaction", await shell_transcript(rig, line)))
                    if rig.session.in_transaction:
                        await rig.shell.run_line("abort")
                found.append((line, modes))
        return page(found)

    agrees(f"output-shell-{program}-{form}.txt", asyncio.run(all_lines()))


async def shell_transcript(rig: Rig, line: str) -> list[str]:
    """Like `transcript`, for a line of the shell."""
    prepare(rig)
    Path("piped").unlink(missing_ok=True)
    before = len(rig.out.getvalue())
    rig.fakes.kv_client.committed.clear()
    rig.fakes.kv_client.aborted.clear()
    with redirect_stderr(io.StringIO()) as errors:
        succeeded = await rig.shell.run_line(line)
    out = rig.out.getvalue()[before:]
    if Path("piped").exists():
        out += Path("piped").read_bytes()
    return marked(out, errors.getvalue(), "= done" if succeeded else "= failed")
