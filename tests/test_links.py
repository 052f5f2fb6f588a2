"""The pages of the manual: their links and anchors resolve, and what they name of the repository is there."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from urllib.parse import unquote

import pytest

ROOT = Path(__file__).parent.parent
PAGES = [*sorted(ROOT.glob("*.md")), *sorted((ROOT / "docs").rglob("*.md"))]
FOLDERS = ("raftkv", "tests", "bench", "examples", "scripts", "compose", "deploy", "docs", ".ci")

LINK = re.compile(r"(?<!\\)\[[^\]]*\]\(([^()\s]+)\)")
CODE = re.compile(r"`([^`\n]+)`")
PATH = re.compile(r"\.?\w[\w.-]*(?:/[\w.-]+)*/?")
MODULE = re.compile(r"(?:python3?|pytest) -m ((?:raftkv|tests|bench|examples)[\w.]*)")


def parts(page: Path) -> tuple[str, str]:
    """The prose of a page, and its blocks of code."""
    prose: list[str] = []
    code: list[str] = []
    in_code = False
    for line in page.read_text(encoding="utf-8").splitlines():
        if line.lstrip().startswith("```"):
            in_code = not in_code
        else:
            (code if in_code else prose).append(line)
    return "\n".join(prose), "\n".join(code)


@cache
def anchors(page: Path) -> frozenset[str]:
    """The anchors that GitHub makes of the headings: the second of the same name gets -1, the next -2."""
    seen: Counter[str] = Counter()
    found = set()
    for heading in re.findall(r"^#{1,6} +(.+?) *#*$", parts(page)[0], re.MULTILINE):
        text = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading).lower()
        anchor = re.sub(r"[^\w\- ]", "", text).replace(" ", "-")
        found.add(f"{anchor}-{seen[anchor]}" if seen[anchor] else anchor)
        seen[anchor] += 1
    return frozenset(found)


def broken_links(page: Path) -> Iterator[str]:
    for target in LINK.findall(CODE.sub("", parts(page)[0])):
        if re.match(r"[a-z]+:", target):
            continue  # somewhere else
        path, _, anchor = unquote(target).partition("#")
        file = (page.parent / path).resolve() if path else page
        if not file.exists():
            yield f"{target}: no such file"
        elif anchor and anchor not in anchors(file):
            yield f"{target}: no such heading"


@cache
def names() -> frozenset[str]:
    """The names of all files of the repository, and the first part of all paths in it."""
    files = (path for folder in FOLDERS for path in (ROOT / folder).rglob("*") if path.is_file())
    return frozenset(path.name for path in [*files, *ROOT.iterdir()])


@cache
def all_tests() -> frozenset[str]:
    text = "\n".join(path.read_text(encoding="utf-8") for path in (ROOT / "tests").rglob("*.py"))
    return frozenset(re.findall(r"\bdef (test_\w+)", text))


def exists(path: str, page: Path) -> bool:
    """Whether a page names something that is there: by its path in the repository, in raftkv/, or beside the page."""
    return any((base / path).exists() for base in (ROOT, ROOT / "raftkv", page.parent))


def missing(page: Path) -> Iterator[str]:
    """What a page names and isn't there: files, folders, modules that are run, tests."""
    prose, code = parts(page)
    for text in CODE.findall(prose):
        if text.startswith("test_") and text.isidentifier():
            if text not in all_tests():
                yield f"`{text}`: no such test"
        elif PATH.fullmatch(text) and "/" in text:
            first = text.partition("/")[0]
            if (exists(first, page) or text.endswith((".py", ".md", ".toml"))) and not exists(text, page):
                yield f"`{text}`: no such path"
        elif re.fullmatch(r"\w+\.(py|md)", text) and text not in names():
            yield f"`{text}`: no such file"
    for path in re.findall(r"(?<![\w/])docs/[\w/-]+\.md\b", prose):
        if not (ROOT / path).exists():
            yield f"{path}: no such page"
    for module in MODULE.findall(f"{prose}\n{code}"):
        file = ROOT / module.replace(".", "/")
        if not file.with_suffix(".py").exists() and not (file / "__main__.py").exists():
            yield f"python -m {module}: no such module"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())
def test_links_lead_somewhere(page: Path) -> None:
    assert list(broken_links(page)) == []


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())
def test_what_a_page_names_is_there(page: Path) -> None:
    assert list(missing(page)) == []


def test_pages_that_the_source_names_are_there() -> None:
    sources = [path for folder in FOLDERS for path in (ROOT / folder).rglob("*") if path.suffix in (".py", ".yaml", "")]
    named = {
        (path.relative_to(ROOT).as_posix(), name)
        for path in sources
        if path.is_file()
        for name in re.findall(r"\bdocs/[\w/-]+\.md\b", path.read_text(encoding="utf-8", errors="replace"))
    }
    assert len(named) > 10
    assert {(source, name) for source, name in named if not (ROOT / name).exists()} == set()


def test_the_architecture_names_methods_that_exist() -> None:
    text = (ROOT / "docs" / "ARCHITECTURE.md").read_text(encoding="utf-8")
    source = "\n".join(path.read_text(encoding="utf-8") for path in (ROOT / "raftkv").rglob("*.py"))
    bodies = re.findall(r"^class (\w+)(.*?)(?=^\S|\Z)", source, re.MULTILINE | re.DOTALL)
    methods = {
        (name, method) for name, body in bodies for method in re.findall(r"^    (?:async )?def (\w+)", body, re.M)
    }
    named = set(re.findall(r"`([A-Z]\w+)\.(\w+)`", text))
    assert len(named) > 10
    assert named - methods == set()


def test_every_package_says_what_is_in_it() -> None:
    """A package's docstring is the place where one looks for a module."""
    for package in (ROOT / "raftkv").rglob("__init__.py"):
        text = package.read_text(encoding="utf-8").split('"""')[1]
        for module in package.parent.glob("[a-z]*.py"):
            assert package.parent == ROOT / "raftkv" or re.search(rf"\b{module.stem}\b", text), module
