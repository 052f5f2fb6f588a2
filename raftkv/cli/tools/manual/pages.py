"""The manual's pages and sections. A name is only compared with the list of files, and never used as a path."""

import posixpath
import re
from collections import Counter
from collections.abc import Collection, Iterator
from difflib import get_close_matches
from pathlib import Path
from typing import NamedTuple

from raftkv.cli.exit_codes import UsageError

ROOT = _packaged if (_packaged := Path(__file__).with_name("files")).is_dir() else Path(__file__).parents[4]
"""A wheel has copies of the files, at their paths in the repository. An editable installation reads the checkout."""
CONTENTS = "docs/README.md"
FILES = ("deploy/systemd/*", "compose/alerts.yml", "examples/*.*", "docs/decisions/0*.md")
"""What the manual has beside the pages. setup.py, MANIFEST.in, the Dockerfile and .dockerignore list them too."""


def _paths() -> Iterator[tuple[str, str]]:
    if (ROOT / CONTENTS).exists():  # not in a build that was given only the source
        yield "contents", CONTENTS
        for name, link in re.findall(r"(?m)^\| \[(.+?)\]\((.+?)\)", (ROOT / CONTENTS).read_text(encoding="utf-8")):
            yield name, posixpath.normpath(f"docs/{link}")
    for pattern in FILES:
        for path in sorted(file.relative_to(ROOT).as_posix() for file in ROOT.glob(pattern)):
            yield re.sub(r"^(docs|deploy|compose)/|\.md$", "", path), path


PATHS = dict(_paths())
"""The path of each page or file, by name. The pages are those in the tables of the contents, in that order."""


class Section(NamedTuple):
    level: int
    title: str
    anchor: str
    text: str


def find(typed: str) -> str:
    """Return the page that has the lower-case `typed` as its name, or as the end of its path."""
    wanted = re.sub(r"^(\.*/)+|(\.md)?[/.,;]*$", "", typed)
    paths = {name: f"/{path.lower().removesuffix('.md')}" for name, path in PATHS.items()}
    found = [name for name, path in paths.items() if path in (f"/{wanted}", f"/{wanted}/readme")]
    found += [name for name in PATHS if name.lower() == wanted]
    found += [name for name, path in paths.items() if path.endswith((f"/{wanted}", f"/{wanted}/readme"))]
    if found:
        return found[0]
    hint = _suggestion(wanted.removeprefix("docs/"), PATHS)
    raise UsageError(f"the manual has no page {typed!r}; {hint}`raftkv manual` lists them, and --search finds text")


def _suggestion(typed: str, names: Collection[str]) -> str:
    close = [name for name in names if typed and typed in name.lower()] or get_close_matches(typed, names, 1, 0.7)
    return f"did you mean {' or '.join(close[:3])}? " if close else ""


def sections(name: str, anchor: str = "") -> list[Section]:
    """Return a page's sections, or only the one with this anchor and its subsections. Other files are one section."""
    text = (ROOT / PATHS[name]).read_bytes().decode()
    found = (PATHS[name].endswith(".md") and list(_split(text))) or [Section(0, f"The file {PATHS[name]}", "", text)]
    if not anchor:
        return found
    if anchor not in (anchors := [section.anchor for section in found]):
        raise UsageError(f"{name} has no section {anchor!r}; {_suggestion(anchor, anchors)}see `raftkv manual {name}`")
    first, *rest = found[anchors.index(anchor) :]
    return [first, *rest[: next((at for at, each in enumerate(rest) if each.level <= first.level), None)]]


def _split(text: str) -> Iterator[Section]:
    """Split Markdown at the headings outside code blocks. The anchors are those that GitHub generates."""
    headings = [each for each in re.finditer(r"(?ms)^ *```.*?^ *```|^(#+) +([^\n]+)", text) if each[1]]
    starts = [0, *(heading.start() for heading in headings[1:]), len(text)]
    seen: Counter[str] = Counter()
    for heading, start, end in zip(headings, starts, starts[1:], strict=False):
        title = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", heading[2]).replace("`", "")
        anchor = re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")
        yield Section(len(heading[1]), title, f"{anchor}-{seen[anchor]}" if seen[anchor] else anchor, text[start:end])
        seen[anchor] += 1


def search(phrase: str, name: str, anchor: str) -> Iterator[dict[str, str]]:
    """Yield the lines that contain the phrase, in any case. It may span line breaks and Markdown's emphasis."""
    words = r"[\s`*]+".join(map(re.escape, phrase.split()))
    for section in sections(name, anchor) if words else ():
        for found in re.finditer(rf"(?im)^.*?{words}.*", section.text):
            yield {"page": name, "section": section.title, "anchor": section.anchor, "line": " ".join(found[0].split())}
