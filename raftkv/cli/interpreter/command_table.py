"""The command table: the definitions of commands, their arguments and their options.

The table is the only description of each command. `help`, `--help` and the parser (`parsing.py`) all read
it. This module never contacts a server and never prints.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Generic, TypeVar, overload

from msgspec import Struct, field

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.options import NO_OPTIONS, TTL, OptionKey, OptionValues
from raftkv.cli.interpreter.words import JSON_HINT, begins_json, show_word
from raftkv.cli.output.forms import OK, Forms
from raftkv.protocol.durations import parse_lifetime

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.cli.output.results import Result

PROGRAM_USAGE = "[-- COMMAND …]"

T = TypeVar("T")


class Argument(Struct, frozen=True):
    """One argument of a command: one word, or several if `many`.

    `is_value`: the word is a value, which may also come from a file or from standard input (`calls.with_values`).
    `completes` says what a shell offers for it: keys, gids, departed groups, shards, txids, files, commands, names
    of replicas, waiting daemons, nodes, users, permissions, contexts, or line (a whole command).
    If there are `choices`, it must be one of them. `if_empty` is as in `Option`.
    `is_destructive`: a stray word here loses data, so scripts and the shell refuse one that looks like shell syntax.
    """

    name: str
    required: bool = True
    many: bool = False
    is_value: bool = False
    completes: str = ""
    choices: tuple[str, ...] = ()
    is_destructive: bool = False
    if_empty: str = ""

    @property
    def usage(self) -> str:
        """The argument as a usage line shows it: in brackets if it is optional, with `…` if it may be several words."""
        shown = f"{self.name} …" if self.many else self.name
        return shown if self.required else f"[{shown}]"


class AnyOption(Struct, frozen=True):
    """An option of a program or of one command. Declare it as an `Option`, a `Flag` or a `Repeatable`.

    `parse` turns the text behind it into a value, or raises ValueError.
    """

    names: tuple[str, ...]
    help: str
    parse: Callable[[str], Any] | None = None
    metavar: str = ""
    default: str = ""  # the default as help shows it
    program_only: bool = False  # may stand on the command line, not on a line of a script
    variable: bool = True  # an environment variable can set it; False where it only makes sense for one command
    choices: tuple[str, ...] = ()  # the only texts that it takes; empty if it takes others, too
    danger: str = ""  # what data is lost, for the question to the user; empty if none is
    preview: Handler | None = None  # says what exactly is lost, before the question; returns Done if nothing is
    forms: Forms | None = None  # how the result looks with this option; None: as without it
    if_empty: str = ""  # a command that writes refuses an empty value; this says what it "would" do, and the fix
    completes: str = ""  # "keys" if its value is a key or prefix: the shell offers keys, and --db applies to it
    many: ClassVar[bool] = False

    @property
    def absent(self) -> object:
        """The value if the option wasn't given."""
        return None

    @property
    def key(self) -> str:
        """The option's key in `OptionValues`: its first long name as a Python identifier."""
        longest = next(name for name in self.names if name.startswith("--"))
        return longest[2:].replace("-", "_")

    @property
    def environment(self) -> str:
        """The environment variable that sets the option if the command line doesn't."""
        return f"RAFTKV_{self.key.upper()}"

    @property
    def usage(self) -> str:
        """The option's names and its metavar, as help shows them."""
        names = ", ".join(self.names)
        return f"{names} {self.metavar}" if self.parse else names


class Option(AnyOption, Generic[T], frozen=True):
    """An option with one value."""

    parse: Callable[[str], T]

    @property
    def absent(self) -> T | None:
        return None


class Flag(AnyOption, frozen=True):
    """An option without a value."""

    @property
    def absent(self) -> bool:
        return False


class Repeatable(AnyOption, Generic[T], frozen=True):
    """An option that may be given several times. No variable can set it."""

    parse: Callable[[str], T]
    many: ClassVar[bool] = True

    @property
    def absent(self) -> tuple[T, ...]:
        return ()


VALUE_FILE = Option(("--file",), "read the value from PATH, instead of the last argument", str, "PATH", variable=False)


class Call(Struct, frozen=True):
    """A command as the user called it: with its arguments (`words`), and the values of its options."""

    command: Command
    words: tuple[bytes, ...]
    options: OptionValues = NO_OPTIONS
    quoted: tuple[bool, ...] = ()  # for each of the words whether it stood in quotes
    program: tuple[bytes, ...] = ()  # the program after `--` and its arguments, if the command takes one
    literal: int = 0  # how many of the last words stood after `--`

    def __str__(self) -> str:
        """Return the command's name and its first argument, such as `Get greeting`, for messages."""
        return " ".join([self.command.name, *(show_word(word) for word in self.words[:1])])

    def arguments(self) -> Iterator[tuple[Argument, bytes]]:
        """Yield each word with the argument that it belongs to."""
        declared = self.command.arguments
        return ((declared[min(position, len(declared) - 1)], word) for position, word in enumerate(self.words))

    @overload
    def get(self, option: OptionKey[T]) -> T: ...
    @overload
    def get(self, option: OptionKey[T | None], default: T) -> T: ...
    def get(self, option: OptionKey[Any], default: Any = None) -> Any:
        """Return an option's value. If it wasn't given, that is `default`, or else None, False or ()."""
        return self.options.get(option, default)

    def values_of(self, option: AnyOption) -> tuple[Any, ...]:
        """Return the values that the option was given: none, one, or several if it is `Repeatable`."""
        value = self.options.by_key.get(option.key)
        return () if value is None else value if option.many else (value,)

    def is_literal(self, position: int) -> bool:
        """Whether a word stood after `--`, where it means nothing but its own bytes."""
        return position >= len(self.words) - self.literal

    @property
    def forms(self) -> Forms:
        """How the result is to be printed in each output form.

        That is the same for all calls of a command, unless an option makes it print something else, as in
        `Upgrade --dry-run`, or several words, as in `Get KEY KEY`.
        """
        given = (option.forms for option in self.command.options if self.get(option))
        usual = self.command.forms_of_many if len(self.words) > 1 else None
        return next((forms for forms in given if forms is not None), usual or self.command.forms)

    @property
    def single_key(self) -> bytes | None:
        """The key, if the call is one request on one key. A script may have several of these in flight."""
        takes_many = any(argument.many for argument in self.command.arguments)
        return self.words[0] if self.command.pipelines and (len(self.words) == 1 or not takes_many) else None


Handler = Callable[["Session", Call], Awaitable["Result"]]


class InTransaction(Enum):
    """Whether a command may be used inside a transaction, and whether it then belongs to the transaction.

    `calls.run_call` refuses a command where it isn't allowed.
    """

    REFUSED = "refused"  # it can't be part of a transaction, and must not silently run outside the open one
    PART = "part"  # it belongs to the open transaction; without one it runs immediately
    NEEDED = "needed"  # it works only while a transaction is open
    BESIDE = "beside"  # it has nothing to do with the transaction, and works as always


_ELSEWHERE = {
    "?": "Help",
    "\\h": "Help",
    "keys": "Scan --keys PREFIX",
    "list": "Ls PREFIX",
    "mget": "Get KEY KEY",
    **dict.fromkeys(("type", "hgetall", "lrange", "smembers", "zrange", "xrange"), "Show KEY"),
    "dbsize": "Count",
    **dict.fromkeys(("history", "versions"), "Changes --key KEY"),
    **dict.fromkeys(("revert", "undelete"), "Undo KEY"),
    **dict.fromkeys(("retention", "compact", "compaction"), "Retain"),
    **dict.fromkeys(("health", "info", "stats", "member", "members", "endpoint", "cluster"), "Status"),
    "snapshot": "Backup",
    "decr": "Incr KEY -1",
    "incrby": "Incr KEY N",
    "rm": "Delete KEY",
    "remove": "Delete KEY",
    "insert": "Put KEY VALUE",
    "update": "Put KEY VALUE",
    "setex": "Put KEY VALUE --ttl 30s",
    "setnx": "Put KEY VALUE --if-version 0",
    "multi": "Begin",
    "exec": "Commit",
    "discard": "Abort",
}
"""What to type for commands of other programs. Each begins with the name of a command."""


class Command(Struct, frozen=True):
    """One command: its names and help, its arguments and options, and the function that executes it (`run`)."""

    name: str
    summary: str  # short enough for one row of `help` at 80 columns
    run: Handler
    arguments: tuple[Argument, ...] = ()
    options: tuple[AnyOption, ...] = ()
    details: str = ""
    examples: tuple[str, ...] = ()
    danger: str = ""  # a warning for the help; an option that loses data has its own
    writes: bool = False  # it changes something, so an interrupted one may still apply
    pipelines: bool = False  # it is one request on one key, its first word; a script may have several in flight
    forms: Forms = OK  # how its result looks in each output form
    forms_of_many: Forms | None = None  # how it looks if the call has several words; None: as always
    in_transaction: InTransaction = InTransaction.REFUSED
    aliases: tuple[str, ...] = ()  # names that people know from other programs; help doesn't list them
    topic: str = "Other"  # the heading under which help lists it
    takes_program: bool = False  # `-- COMMAND …` may follow its arguments; see `Call.program`

    @property
    def synopsis(self) -> str:
        """The name and the arguments without options, such as `Put KEY VALUE`."""
        return " ".join([self.name, *(argument.usage for argument in self.arguments)])

    @property
    def typical_options(self) -> list[AnyOption]:
        """The options for usage lines and hints, which leave out those that all keys or all values take."""
        return [option for option in self.options if option not in (DATABASE, VALUE_FILE)]

    @property
    def usage(self) -> str:
        """The usage line, such as `Get KEY [--for-update]`."""
        options = [f"[{option.usage.split(', ')[-1]}]" for option in self.typical_options]
        return " ".join([self.synopsis, *options, *([PROGRAM_USAGE] if self.takes_program else [])])

    @property
    def is_destructive(self) -> bool:
        """Whether a stray argument would lose data."""
        return any(argument.is_destructive for argument in self.arguments)

    def check_arity(self, words: Sequence[bytes]) -> None:
        """Raise UsageError if there are too few or too many `words` for the command's arguments."""
        least = sum(argument.required for argument in self.arguments)
        if len(words) < least:
            raise UsageError(f"{self.name} needs more arguments: usage: {self.usage}")
        if len(words) > len(self.arguments) and not any(argument.many for argument in self.arguments):
            hints = "".join(f"; {hint}" for hint in self._hints(words))
            raise UsageError(f"{self.name} got too many arguments{hints}: usage: {self.usage}")

    def _hints(self, words: Sequence[bytes]) -> Iterator[str]:
        """Yield advice on the likely causes of extra arguments: an expiry without --ttl, or missing quotes."""
        if any(option.key == TTL.key for option in self.options):
            text = b" ".join(words[len(self.arguments) :]).decode("ascii", "replace").lower()
            found = re.fullmatch(r"(?:(ex|px|ttl|expires?)[ =])?(.*)", text, re.DOTALL)  # as in Redis: EX 30
            assert found is not None
            with suppress(ValueError):
                parse_lifetime(ttl := found[2] + ("ms" if found[1] == "px" and found[2][-1:].isdigit() else ""))
                yield f"to set an expiry, use --ttl {show_word(ttl.encode())}"
                if found[1]:
                    return
        for argument in self.arguments:
            if argument.name.endswith(",…"):
                yield f"write {argument.name} with commas and without spaces"
        if any(argument.is_value for argument in self.arguments):
            yield JSON_HINT if any(map(begins_json, words)) else "quote a value that contains spaces"
        elif self.name == "Scan" and b"-0" in words:
            yield "for `xargs -0`, use --null"
        elif self.arguments and self.arguments[-1].name == "PREFIX":  # the user's shell may have expanded a *
            yield "PREFIX is one literal string: omit *, and quote spaces"


class CommandTable(Struct, frozen=True):
    """All commands of one program, and the options of the program itself."""

    program: str  # raftkv-kv or raftkv-ctl
    about: str
    commands: tuple[Command, ...]
    options: tuple[AnyOption, ...]
    examples: tuple[str, ...] = ()  # whole command lines, as typed in a shell
    others: Callable[[], Mapping[str, str]] = dict  # the program that has it, for each command of another one
    by_name: dict[str, Command] = field(default_factory=dict)

    def __post_init__(self) -> None:
        names = [(name, command) for command in self.commands for name in (command.name.lower(), *command.aliases)]
        self.by_name.update(names)
        assert len(self.by_name) == len(names), "two commands share a name"
        options = [*self.options, *(option for command in self.commands for option in command.options)]
        flags = {name for option in options if option.parse is None for name in option.names}
        values = {name for option in options if option.parse is not None for name in option.names}
        assert not flags & values, "an option is a flag of one command, and takes a value of another"

    def find(self, name: bytes) -> Command:
        """Find a command by its name, in upper or lower case. Raises UsageError, which suggests the nearest name."""
        text = name.decode("utf-8", "replace").lower()
        command = self.by_name.get(text)
        if command is not None:
            return command
        near = self.nearest(text)
        meant = _ELSEWHERE.get(text, text).split(" ")[0].lower()
        if text in _ELSEWHERE and meant in self.by_name:
            hint = f"use {_ELSEWHERE[text]}"
        elif owner := self.others().get(meant):
            hint = f"use `{owner} {_ELSEWHERE[text]}`" if text in _ELSEWHERE else f"it is a {owner} command"
        else:
            hint = f"did you mean {self.by_name[near].name}?" if near else "`help` lists the commands"
        raise UsageError(f"unknown command {show_word(name)}; {hint}")

    def nearest(self, text: str) -> str:
        """Return the command that a mistyped `text` probably means, for the hint "did you mean".

        It is the name in lower case, or empty if none is near.
        """
        elsewhere = _ELSEWHERE.get(text, " ").split(" ")[0].lower()
        return elsewhere if elsewhere in self.by_name else nearest_name(text, self.by_name)


def nearest_name(text: str, known: Iterable[str], least: float = 0.6) -> str:
    """Return the one of the `known` names that a mistyped `text` probably means; empty if none is near.

    `least` is how similar they have to be, from 0 to 1.
    """
    import difflib  # only after a mistake: it costs milliseconds

    return next(iter(difflib.get_close_matches(text, known, n=1, cutoff=least)), "")


def parse_bytes(text: str) -> bytes:
    """Return the bytes that were typed as `text`."""
    return text.encode("utf-8", "surrogateescape")


def parse_choice(text: str, choices: Sequence[str]) -> str:
    """Return the one of the `choices` that was typed, in upper or lower case. Raises ValueError if it is none."""
    if text.lower() not in choices:
        raise ValueError(f"{text!r} is not one of {', '.join(choices)}")
    return text.lower()


def parse_count(text: str, least: int = 1, most: int = 1 << 62) -> int:
    """Convert a text to a whole number. Raises ValueError unless it is one from `least` to `most`."""
    digits = text.removeprefix("-")
    if not digits.isascii() or not digits.isdigit():
        raise ValueError(f"{text!r} is not a whole number")
    if len(digits) > 100 or not least <= int(text) <= most:  # int() of a very long one costs seconds
        shown = text if len(text) <= 40 else f"{text[:40]}…"
        raise ValueError(f"{shown} is out of range: it must be between {least} and {most}")
    return int(text)


DATABASE = Option(
    ("--db",), "keys and prefixes are those of Redis database N", partial(parse_count, least=0), "N", variable=False
)
"""`index.py` adds this to every command that takes a key or a prefix."""
