"""The pages of the manual as tests read them: their code blocks, and the commands in them.

A block's language says what it is: `console` has commands behind `$ ` with what they print, `sh` has commands without
output, `python` a program, and `text` what a screen shows.
"""

from __future__ import annotations

import re
import shlex
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[1]
PROGRAMS = ("raftkv", "raftkv-kv", "raftkv-ctl")


@dataclass(frozen=True, slots=True)
class Block:
    """A code block; `heading` is the nearest one above it, of the second level."""

    heading: str
    language: str
    text: str


def read(page: str) -> str:
    """The text of a page, such as `docs/using/shell.md`."""
    return (ROOT / page).read_text(encoding="utf-8")


def blocks(page: str, language: str, heading: str = "") -> list[Block]:
    """The code blocks of a page in that language, below that heading if one is given."""
    found = []
    for section in re.split(r"^## ", read(page), flags=re.MULTILINE):
        name = section.partition("\n")[0]
        for _, kind, text in re.findall(r"^( *)```(\w*)\n(.*?)^\1```$", section, re.DOTALL | re.MULTILINE):
            found.append(Block(name, kind, textwrap.dedent(text)))
    return [block for block in found if block.language == language and heading in ("", block.heading)]


def script_with(text: str, page: str, heading: str) -> str:
    """The one `sh` block of a section that has this text in it."""
    (found,) = (block.text for block in blocks(page, "sh", heading) if text in block.text)
    return found


def steps(block: Block) -> list[tuple[str, str]]:
    """The commands of a `console` block, each with what the page shows below it."""
    commands = re.split(r"^\$ ", block.text, flags=re.MULTILINE)
    assert commands[0] == "", f"a console block begins with `$ `: {block.text}"
    return [(command, shown) for command, _, shown in (text.partition("\n") for text in commands[1:])]


def agrees(shown: str, printed: str) -> bool:
    """Whether a page shows what was printed. `…` stands for anything on a line, and alone on a line for any lines."""
    parts = [
        r"(?:.*\n)*" if line == "…" else ".*".join(map(re.escape, line.split("…"))) + "\n"
        for line in shown.splitlines()
    ]
    return re.fullmatch("".join(parts), printed) is not None


def commands_in(page: str) -> Iterator[list[str]]:
    """The words of every command of ours on a page, in code blocks and within the text."""
    text = read(page)
    code = [block.text for language in ("sh", "console") for block in blocks(page, language)]
    code += re.findall(r"(?<!`)`([^`\n]+)`(?!`)", re.sub(r"^ *```.*?^ *```$", "", text, flags=re.DOTALL | re.MULTILINE))
    for line in "\n".join(code).replace("\\\n", " ").splitlines():
        for part in re.split(r"\|\||&&|[|;&()]", line.removeprefix("$ ")):
            words = _words(part)
            while words and (
                re.fullmatch(r"[A-Z_]+=.*", words[0]) or words[0] in ("docker", "exec", "-i", "-it", "kv", "ctl")
            ):
                del words[0]
            if words and words[0] in PROGRAMS:
                yield words


def _words(part: str) -> list[str]:
    """The words of a command, without what is redirected."""
    try:
        words = shlex.split(part, comments=True)
    except ValueError:  # a quote that ends in another part: no command of ours has one
        return []
    ends = [at for at, word in enumerate(words) if re.match(r"\d?[<>]", word)]
    return words[: ends[0]] if ends else words
