"""`raftkv manual` finds, prints, renders and searches the pages."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import pexpect
import pytest

from raftkv.cli.tools.manual import pages
from raftkv.cli.tools.manual.command import manual
from tests.cli.clusters import BIN, clean_environment, run
from tests.manual import ROOT, blocks, read
from tests.waiting import HANG_S


@pytest.fixture
def printed(capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch):
    """A function that runs the command in this process, in a window of 60 columns, and returns its output."""
    monkeypatch.setenv("COLUMNS", "60")
    monkeypatch.delenv("FORCE_COLOR", raising=False)

    def printed(*arguments: str) -> str:
        manual.main(arguments, standalone_mode=False)
        return capfd.readouterr().out

    return printed


def on_terminal(*arguments: str, columns: int = 80, **variables: str) -> pexpect.spawn:
    environment = clean_environment(TERM="xterm", COLUMNS=str(columns), LINES="24", **variables)
    return pexpect.spawn(str(BIN / "raftkv"), ["manual", *arguments], env=environment, timeout=HANG_S)


def test_every_cited_page_and_section_opens(printed) -> None:
    files = [*ROOT.glob("raftkv/**/*.py"), *ROOT.glob("deploy/**/*"), *ROOT.glob("compose/*")]
    texts = [re.sub(r'"\s+f?"', "", file.read_text(encoding="utf-8")) for file in files if file.is_file()]
    citation = r"(?<=raftkv manual )\w[\w/#@.-]*|\b(?:docs/[\w/-]+\.md|deploy/systemd/\w[\w@.-]*)(?:#[\w-]+)?"
    cited = {page for text in texts for page in re.findall(citation, text)}
    assert {"recovery", "integrity", "collections#backlogs", "nodes#set-up"} <= cited
    for page in cited:
        assert printed(page), page


def test_every_link_between_pages_opens(printed) -> None:
    links = {
        (Path(ROOT, path).parent / file).resolve().relative_to(ROOT).as_posix() + anchor
        for path in pages.PATHS.values()
        for file, anchor in re.findall(r"\]\(([\w./-]+\.md)(#[\w-]+)?\)", read(path))
    }
    assert len(links) > 100
    for link in links:
        assert printed(link).startswith("#"), link


@pytest.mark.parametrize(
    ("path", "spellings"),
    [
        ("docs/operating/recovery.md", "recovery recovery.md ./docs/operating/Recovery.MD ../recovery.md recovery.md."),
        ("docs/README.md", "contents docs docs/README.md"),
        ("examples/transfer.go", "examples/transfer.go transfer.go"),
        ("docs/decisions/0026-salvage.md", "decisions/0026-salvage 0026-salvage.md"),
        ("docs/decisions/README.md", "decisions decisions/ decisions/README.md"),
        ("README.md", "README readme ../README.md"),
        ("CHANGELOG.md", "changelog"),
        ("deploy/systemd/raftkv@.service", "systemd/raftkv@.service deploy/systemd/raftkv@.service raftkv@.service"),
        ("compose/alerts.yml", "alerts.yml compose/alerts.yml"),
    ],
)
def test_a_pipe_gets_the_exact_file(printed, path: str, spellings: str) -> None:
    for spelling in spellings.split():
        assert printed(spelling) == read(path), spelling


def test_the_contents_list_every_page() -> None:
    files = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]
    assert {file.relative_to(ROOT).as_posix() for file in files} <= set(pages.PATHS.values())


def test_the_list_names_pages_and_files_that_open(printed) -> None:
    titles = dict(line.split("\t") for line in printed().splitlines())
    assert titles["recovery"] == "Disaster recovery"
    assert {"README", "alerts.yml", "systemd/raftkv-node.service", "decisions/0026-salvage"} < set(titles)
    assert [pages.find(name.lower()) for name in titles] == list(titles)
    assert json.loads(printed("-o", "json"))["pages"] == [{"page": name, "title": titles[name]} for name in titles]


def test_a_section_includes_its_subsections(printed) -> None:
    text = printed("certificates.md#With-TLS-and-authentication")
    assert text.startswith("## With TLS and authentication\n") and "\n### " in text and "\n## " not in text
    shown = json.loads(printed("certificates#with-tls-and-authentication", "-o", "json"))
    assert shown == {"page": "certificates", "text": text}


@pytest.mark.parametrize(
    ("page", "message"),
    [
        ("recovry", "did you mean recovery?"),
        ("nodes#setup", "did you mean set-up?"),
        ("docs/../pyproject.toml", "no page"),
        (str(ROOT / "LICENSE"), "no page"),
    ],
)
def test_an_unknown_page_is_a_usage_error(page: str, message: str) -> None:
    ran = run("raftkv", "manual", page)
    assert (ran.code, ran.out, ran.err.count("\n")) == (2, b"", 1)
    assert message in ran.err


def test_search_shows_page_section_and_line(printed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "a.md").write_text("# A\n## Disks\n```sh\n# comment\n```\nA (lost\n`Disk` is.\n## Disks\n(lost disk\n")
    monkeypatch.setattr(pages, "ROOT", tmp_path)
    monkeypatch.setattr(pages, "PATHS", {"a": "a.md"})
    assert printed("--search", "(lost disk") == "a#disks\tA (lost `Disk` is.\na#disks-1\t(lost disk\n"
    [match] = json.loads(printed("a#disks-1", "--search", "LOST", "-o", "json"))["matches"]
    assert match == {"page": "a", "section": "Disks", "anchor": "disks-1", "line": "(lost disk"}


def test_search_without_a_match_exits_1() -> None:
    ran = run("raftkv", "manual", "--search", "xyzzy", "-o", "json")
    assert (ran.code, json.loads(ran.out)) == (1, {"matches": []})


def test_rendered_links_name_the_command_that_opens_them(printed) -> None:
    text = " ".join(printed("nodes#set-up", "-o", "table").split())
    assert "renew the certificates (raftkv manual certificates#renew-a-certificate)" in text
    assert "(raftkv manual nodes#more-replicas)" in text


@pytest.mark.parametrize("page", ["nodes", "recovery", "README"])
def test_rendering_keeps_commands_whole_and_cuts_nothing_off(printed, page: str) -> None:
    path, text = pages.PATHS[page], printed(page, "-o", "table")
    assert text.count("…") == read(path).count("…")
    assert all(f"\n{block.text}" in text for block in blocks(path, "sh"))


def test_ctrl_c_is_left_to_the_pager() -> None:
    pager = """sh -c 'trap "echo stayed; exit" INT; cat >/dev/null; echo paging; while :; do sleep 0.05; done'"""
    with on_terminal("recovery", PAGER=pager) as child:
        child.expect("paging")
        child.sendintr()
        assert child.read().strip(b"^C\r\n") == b"stayed"
        assert child.wait() == 0


def test_a_narrow_ascii_terminal_without_a_pager_gets_the_page() -> None:
    with on_terminal("README", columns=3, PAGER="missing-pager", LC_ALL="C", PYTHONUTF8="0") as child:
        shown = child.read().decode("ascii")
        assert child.wait() == 0
    assert "Quick start" in shown and "## Quick start" not in shown


def test_a_closed_pipe_is_silent() -> None:
    done = subprocess.run(f"'{BIN}/raftkv' manual commands | head -n 1", shell=True, capture_output=True, check=True)
    assert (done.stdout, done.stderr) == (b"# Command reference\n", b"")


def test_the_manual_opens_with_a_broken_settings_file(tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text("not = toml =")
    variables = {"RAFTKV_CONFIG": str(tmp_path / "config.toml"), "RAFTKV_OUTPUT": "json"}
    assert run("raftkv", "completion", "bash", **variables).code == 2
    ran = run("raftkv", "manual", "alerts.yml", **variables)
    assert (ran.code, ran.out.decode(), ran.err) == (0, read("compose/alerts.yml"), "")
