"""An error-tolerant parser for incomplete input: finds the position and role of each token.

Highlighting, completion and hints use it. Tokens match those of `words.split_words`, and roles those of
`parsing.parse`, but it raises no errors: it marks invalid input as wrong and accepts unfinished tokens. All
functions are pure.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from raftkv.cli.interpreter.command_table import AnyOption, Argument, Command, CommandTable
from raftkv.cli.interpreter.parsing import looks_like_option
from raftkv.cli.interpreter.words import split_words

PIPE = "|"
SCANNED_MAX = 64
"""The number of lines whose words `_scan` keeps in its cache."""

_BLANKS = re.compile(r"[ \t\r\v\f]*")
_BARE = re.compile(r"[^ \t\r\n\v\f]*")
_ESCAPE = re.compile(r"\\(?:[\\\"nrt0]|x[0-9A-Fa-f]{2})")
_ESCAPE_BEGUN = re.compile(r"\\(?:x[0-9A-Fa-f]?)?\Z")
_NO_ESCAPE = re.compile(r'[^"\\]*')
_NUMBER = re.compile(r"-?[0-9]+(?:\.[0-9]+)?\Z")


class TypedWord(NamedTuple):
    """One word of a text, from `start` to `end`. A word of which nothing has been typed yet is empty."""

    start: int
    end: int
    readable: str  # the part that can be read; an open quote is closed
    quote: str = ""  # the quote that it begins with
    closed: bool = True  # False: its quote is open at the end of the text
    escapes: tuple[tuple[int, int], ...] = ()
    wrong: int | None = None  # from this position on it can't be read

    @property
    def data(self) -> bytes:
        """The bytes that the word stands for."""
        words = split_words(self.readable.encode("utf-8", "surrogateescape"))
        return words[0].data if words else b""

    @property
    def is_number(self) -> bool:
        """Whether the word is a number without quotes."""
        return not self.quote and bool(_NUMBER.match(self.readable))


class Role(NamedTuple):
    """The part that a word plays in its line.

    `kind` is command, option, value (of an option), argument, dashes (the word `--`), program (what follows the
    dashes if the command takes one), or extra (there are too many words).
    """

    kind: str
    command: Command | None = None  # the one that the word names or belongs to; None if it is missing or unknown
    option: AnyOption | None = None
    argument: Argument | None = None


@dataclass(slots=True)
class TypedCommand:
    """One command in the text that is being typed, with its words and their roles."""

    start: int
    end: int
    words: list[TypedWord]
    roles: list[Role]
    comment: tuple[int, int] | None
    pipe: TypedWord | None
    shell: tuple[int, int] | None  # what stands behind the pipe

    @property
    def is_open(self) -> bool:
        """Whether a quote is open at the end of the command."""
        return bool(self.words) and not self.words[-1].closed and self.words[-1].wrong is None and self.pipe is None

    def text_of(self, whole: str) -> str:
        """Return the command's own part of the `whole` text, without a pipe and what stands behind it."""
        return whole[self.start : self.pipe.start if self.pipe else self.end]

    def shell_of(self, whole: str) -> str | None:
        """Return the shell command behind the pipe; None if there is no pipe. `whole` is the whole text."""
        return None if self.pipe is None else whole[self.pipe.end : self.end].strip()

    @property
    def command(self) -> Command | None:
        """The last command that the line names: Get for `\\watch 2 get k`. None if it is missing or unknown."""
        return next((role.command for role in reversed(self.roles) if role.kind == "command"), None)


def typed_commands(table: CommandTable, text: str) -> list[TypedCommand]:
    """Return the commands of a text, one a line; a quote may hold line ends. An empty text has one empty command."""
    commands = []
    position = 0
    while True:
        scanned = _scan(text, position)
        words = [*scanned.words]
        end, comment, pipe, shell = scanned.end, scanned.comment, scanned.pipe, scanned.shell
        command = TypedCommand(position, end, words, roles_of(table, words), comment, pipe, shell)
        commands.append(command)
        if command.end >= len(text):
            return commands
        position = command.end + 1


def begin_word(table: CommandTable, command: TypedCommand, position: int) -> TypedWord:
    """Return the word that is being typed at `position`, the end of the command.

    If there is a space before that, a new word begins: it is added to the command, still empty.
    """
    last = command.words[-1] if command.words else None
    if last is None or last.end < position:
        command.words.append(TypedWord(position, position, ""))
        command.roles = roles_of(table, command.words)
    return command.words[-1]


class _Scanned(NamedTuple):
    """What `_scan` finds in one line: words and their positions, a comment, a pipe. Their roles aren't known yet."""

    end: int
    words: tuple[TypedWord, ...] = ()
    comment: tuple[int, int] | None = None
    pipe: TypedWord | None = None
    shell: tuple[int, int] | None = None


@lru_cache(maxsize=SCANNED_MAX)
def _scan(text: str, start: int) -> _Scanned:
    """Find the words from `start` to the end of the line.

    The result is cached, because each key asks for it several times.
    """
    words: list[TypedWord] = []
    position = _after(_BLANKS, text, start)
    if text.startswith("#", position):
        end = _line_end(text, position)
        return _Scanned(end, comment=(position, end))
    while position < len(text) and text[position] != "\n":
        word = _quoted(text, position) if text[position] in "\"'" else _bare(text, position)
        if word.readable == PIPE and words:
            end = _line_end(text, word.end)
            return _Scanned(end, tuple(words), pipe=word, shell=(word.end, end))
        words.append(word)
        position = _after(_BLANKS, text, word.end)
    return _Scanned(position, tuple(words))


def _bare(text: str, start: int) -> TypedWord:
    end = _after(_BARE, text, start)
    return TypedWord(start, end, text[start:end])


def _quoted(text: str, start: int) -> TypedWord:
    """Return the word in quotes that begins at `start`."""
    quote = text[start]
    escapes: list[tuple[int, int]] = []
    position = start + 1
    if quote == "'":
        close = text.find(quote, position)
        position = len(text) if close < 0 else close
    while quote == '"':
        position = _after(_NO_ESCAPE, text, position)
        if not text.startswith("\\", position):
            break
        escape = _ESCAPE.match(text, position)
        if escape is None:
            return _with_bad_escape(text, start, position, tuple(escapes))
        escapes.append(escape.span())
        position = escape.end()
    if position >= len(text):
        return TypedWord(start, len(text), text[start:] + quote, quote, False, tuple(escapes))
    end = _after(_BARE, text, position + 1)
    wrong = position + 1 if end > position + 1 else None  # a space must follow
    return TypedWord(start, end, text[start : position + 1], quote, True, tuple(escapes), wrong)


def _with_bad_escape(text: str, start: int, position: int, escapes: tuple[tuple[int, int], ...]) -> TypedWord:
    """Return a word in double quotes whose escape at `position` is unknown, such as `\\q`.

    At the end of the text the escape may just be incomplete; then the word isn't marked as wrong.
    """
    close = text.find('"', position + 2)
    end = len(text) if close < 0 else _after(_BARE, text, close + 1)
    begun = bool(_ESCAPE_BEGUN.match(text, position))
    return TypedWord(start, end, text[start:position] + '"', '"', close >= 0, escapes, None if begun else position)


def _after(pattern: re.Pattern[str], text: str, position: int) -> int:
    match = pattern.match(text, position)
    return match.end() if match else position


def _line_end(text: str, position: int) -> int:
    end = text.find("\n", position)
    return len(text) if end < 0 else end


def roles_of(table: CommandTable, words: Sequence[TypedWord]) -> list[Role]:
    """Return whether each word is a command, an option, an argument or something else, as `parse` would take it."""
    known = {name: option for option in table.options for name in option.names}
    for row in table.commands:
        known.update({name: option for option in row.options for name in option.names})
    roles: list[Role] = []
    command: Command | None = None
    expected: list[Argument] | None = None  # arguments; None: the command itself
    waiting: AnyOption | None = None
    dashes = False
    for position, word in enumerate(words):
        if waiting is not None:
            roles.append(Role("value", command, waiting))
            waiting = None
        elif word.readable == "--" and command is not None and command.takes_program:
            return [*roles, Role("dashes", command), *(Role("program", command) for _ in words[position + 1 :])]
        elif not dashes and not word.quote and looks_like_option(word.data):
            option, waits = _option(known, word.readable)
            dashes = word.readable == "--"
            roles.append(Role("dashes" if dashes else "option", command, option))
            waiting = option if waits else None
        elif expected is None or _begins_command(expected, word):
            command = table.by_name.get(word.data.decode("utf-8", "replace").lower())
            expected = list(command.arguments) if command is not None else []
            known.update({name: option for option in (command.options if command else ()) for name in option.names})
            roles.append(Role("command", command))
        elif expected:
            roles.append(Role("argument", command, None, expected[0]))
            if not expected[0].many:
                expected.pop(0)
        else:
            roles.append(Role("extra", command))
    return roles


def _begins_command(expected: Sequence[Argument], word: TypedWord) -> bool:
    """Return whether `word` begins a command inside a command, such as `get` in `\\watch 2 get k`.

    The number before it may be missing.
    """
    return any(argument.completes == "line" for argument in expected[: 1 if word.is_number else 2])


def _option(known: Mapping[str, AnyOption], text: str) -> tuple[AnyOption | None, bool]:
    """Return the option that a typed word names, or None, and whether the next word is the option's value."""
    name, equals, _ = text.partition("=")
    if name in known:
        return known[name], known[name].parse is not None and not equals
    glued = known.get(text[:2])
    return (glued if glued is not None and glued.parse is not None else None), False
