"""The command table: command definitions and the argument parser.

The table is the only description of each command. `help`, `--help` and the parser for command lines, scripts and the
shell all read it. This module never contacts a server and never prints.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec import Struct, field

from raftkv.cli.commands.databases import in_database
from raftkv.cli.exit_codes import UsageError
from raftkv.cli.output.forms import OK, Forms
from raftkv.cli.slips import refuse_semicolon, refuse_shell_syntax, refuse_slips
from raftkv.cli.words import JSON_HINT, SHELL_SYNTAX, Word, begins_json, show_word
from raftkv.protocol.durations import parse_lifetime

if TYPE_CHECKING:
    from raftkv.cli.output.results import Result
    from raftkv.cli.session import Session

PROGRAM_USAGE = "[-- COMMAND …]"


class Argument(Struct, frozen=True):
    """One argument of a command: one word, or several if `many`.

    `is_value`: the word is a value, which may also come from a file or from standard input (`calls.with_values`).
    `completes` says what a shell offers for it: keys, gids, departed groups, shards, txids, files, commands, places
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


class Option(Struct, frozen=True):
    """An option of a program or of one command.

    `parse` turns the text behind it into a value, or raises ValueError. An option without `parse` is a flag.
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
    many: bool = False  # it may be given several times, and its value is a tuple; no variable can set it

    @property
    def key(self) -> str:
        """The option's key in `Call.options`: its first long name as a Python identifier."""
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


VALUE_FILE = Option(("--file",), "read the value from PATH, instead of the last argument", str, "PATH", variable=False)


class Call(Struct, frozen=True):
    """A command as the user called it: with its arguments (`words`), and the values of its options by key."""

    command: Command
    words: tuple[bytes, ...]
    options: Mapping[str, Any]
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

    def values_of(self, option: Option) -> tuple[Any, ...]:
        """Return the values that the option was given: none, one, or several if it is `many`."""
        value = self.options.get(option.key)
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
        given = (option.forms for option in self.command.options if self.options.get(option.key))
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

_PREFIX_OPTIONS = ("--prefix", "--recurse", "-recurse", "--recursive", "--match", "--pattern")
_OPTIONS_ELSEWHERE = {
    "Get": {
        **dict.fromkeys(_PREFIX_OPTIONS, "Scan PREFIX"),
        **dict.fromkeys(("--keys", "-keys", "--keys-only"), "Scan --keys PREFIX"),
        **dict.fromkeys(("--from", "--from-key"), "Scan --from KEY"),
        "--count-only": "Count PREFIX",
    },
    "Scan": {
        **dict.fromkeys(_PREFIX_OPTIONS, "Scan PREFIX"),
        **dict.fromkeys(("--print0", "-print0", "--zero"), "Scan --null PREFIX"),
        "--keys-only": "Scan --keys PREFIX",
    },
    "Put": {"--version": "Put KEY VALUE --if-version N"},
    "Delete": {**dict.fromkeys(_PREFIX_OPTIONS, "Delete --prefix PREFIX"), "--version": "Delete KEY --if-version N"},
    "Exists": dict.fromkeys(_PREFIX_OPTIONS, "Count PREFIX"),
    **{
        name: dict.fromkeys(_PREFIX_OPTIONS, f"{name} PREFIX") for name in ("Count", "Watch", "Export", "Ls", "Changes")
    },
}
"""What to type for the options of etcdctl, consul and redis-cli, by command."""
_ETCDCTL_OPTIONS = {
    **dict.fromkeys(("--endpoints", "--endpoint"), "use `--controllers HOST:PORT,…`, with the controllers' addresses"),
    **dict.fromkeys(("-w", "-wjson", "-wtable", "--write-out"), "use `-o json`, `-o table` or `-o plain`"),
    **dict.fromkeys(("--command-timeout", "--dial-timeout"), "use `--timeout SECONDS`"),
    "--cacert": "use `--tls-ca FILE`",
    "--cert": "use `--tls-cert FILE --tls-key FILE`",
    "--rev": "each key has its own versions: `Get KEY --at-version N` reads an old value of a retained prefix, "
    "`Changes --key KEY` lists them, and `Watch --after TOKEN` resumes a watch",
}
"""Advice on the options that etcdctl takes with any command, or with several."""


class Command(Struct, frozen=True):
    """One command: its names and help, its arguments and options, and the function that executes it (`run`)."""

    name: str
    summary: str  # short enough for one row of `help` at 80 columns
    run: Handler
    arguments: tuple[Argument, ...] = ()
    options: tuple[Option, ...] = ()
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
    def typical_options(self) -> list[Option]:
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
        if any(option.key == "ttl" for option in self.options):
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
    options: tuple[Option, ...]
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
        return elsewhere if elsewhere in self.by_name else _nearest(text, self.by_name)


class Parsed(Struct, frozen=True):
    """A command line as `parse` understands it: the command, its arguments (`words`) and the options.

    `command` is None if there were no words, or only options.
    """

    command: Command | None
    words: tuple[bytes, ...]
    options: dict[str, Any]
    quoted: tuple[bool, ...] = ()
    program: tuple[bytes, ...] = ()
    literal: int = 0

    def call(self) -> Call:
        """Return the command with its arguments and options as a `Call`, which can be executed.

        `command` must not be None. Raises UsageError if there are too few or too many arguments, or for a slip.
        """
        assert self.command is not None
        words, has_file = self.words, VALUE_FILE in self.command.options and "file" in self.options
        if has_file and len(words) >= len(self.command.arguments):
            raise UsageError(f"{self.command.name} takes {self.command.arguments[-1].name} or --file, not both")
        self.command.check_arity((*words, b"") if has_file else words)
        call = Call(self.command, words, self.options, self.quoted, self.program, self.literal)
        refuse_slips(call)
        return in_database(call)


def parse(
    table: CommandTable,
    words: Sequence[Word],
    *,
    environment: Mapping[str, str],
    on_a_line: bool = False,
    in_transaction: bool = False,
) -> Parsed:
    """Parse `words` into a command, its arguments and its options. Raises UsageError.

    Options may stand anywhere before a `--`. A quoted word, `-`, and numbers such as `-5` are never options.
    `on_a_line` means a line of a script or the shell: there, options with `program_only` are refused, and the
    `environment` sets only the command's own options.

    After the name of a command with `takes_program`, the first `--` begins the program, unless the command is part of
    the open transaction (`in_transaction`).
    """
    known = {name: option for option in table.options for name in option.names}
    for command in table.commands:
        known.update({name: option for option in command.options for name in option.names})
    plain: list[Word] = []
    given: dict[str, tuple[Option, str, str | None]] = {}  # as typed: what a value means depends on the command
    program: list[Word] | None = None
    repeated = ""
    texts: dict[str, list[str | None]] = {}
    swallowed, joined_file = "", False
    literal_from: int | None = None
    rest = iter(words)
    for word in rest:
        if word == Word(b"--") and plain and _takes_program(table, plain[0].data, in_transaction):
            program = list(rest)
            break
        if word.quoted or literal_from is not None or not looks_like_option(word.data):
            plain.append(word)
            continue
        if word.data == b"--":
            literal_from = max(len(plain), 1)
            continue
        named = table.find(plain[0].data) if plain else None
        name, option, text = _option(table, named, known, word.data)
        if option.program_only and on_a_line:
            raise UsageError(f"{name} is allowed only on the command line of {table.program}, not in a script or shell")
        if name == "--file" and text is not None:
            joined_file = True
        if option.parse is not None and text is None:
            following = next(rest, None)
            if following is None:
                raise UsageError(f"{name} needs a value: {_instead(named, name) or option.usage}")
            text = following.data.decode("utf-8", "surrogateescape")
            if not following.quoted and text.startswith("--") and text.partition("=")[0] in known:
                swallowed = f"{name} needs a value before {text}; if that is the value, write {name}={text}"
        texts.setdefault(option.key, []).append(text)
        if not option.many and option not in table.options and len(set(texts[option.key])) > 1:
            repeated = f"{name} is given more than once; specify it once, and run one command for each value"
        given[option.key] = (option, name, text)
    command_row = table.find(plain[0].data) if plain else None
    if swallowed and command_row is not None and command_row.writes:  # as in `--prefix $UNSET --dry-run`
        raise UsageError(swallowed)
    if repeated:
        raise UsageError(repeated)
    if joined_file and command_row is not None and VALUE_FILE in command_row.options:  # it may be a visitor's text
        raise UsageError("write --file PATH as two arguments; if --file=… is a key or a value, put -- before it")
    if "version" in given and command_row is not None and (command_row.writes or plain[1:]):
        raise _foreign_option(table, command_row, "--version")  # it would print the version, and skip the command
    if on_a_line and command_row is not None and command_row.is_destructive:
        refuse_shell_syntax(command_row, plain[1:])
    if on_a_line and command_row is not None and program is None and literal_from is None:
        refuse_semicolon(command_row, words[-1])
    if command_row is not None and program is not None:
        _check_program(command_row, program, on_a_line)
    options: dict[str, Any] = {}
    own = command_row.options if command_row is not None else ()
    for option in (*table.options, *own):
        if option.key in given:
            _, name, text = given.pop(option.key)
            values = tuple(_value(option, name, each) for each in (texts[option.key] if option.many else [text]))
            options[option.key] = values if option.many else values[0]
        elif on_a_line and option not in own:
            continue  # the program has read the variable, and its command line may have overruled that
        elif option.variable and environment.get(option.environment):
            options[option.key] = _value(option, option.environment, environment[option.environment])
    for option, *_ in given.values():
        raise _foreign_option(table, command_row, option.names[-1])
    words_after = plain[1:]
    return Parsed(
        command_row,
        tuple(word.data for word in words_after),
        {key: value for key, value in options.items() if value is not False},  # --flag=no is the same as no flag
        tuple(word.quoted for word in words_after),
        tuple(word.data for word in program or ()),
        0 if literal_from is None else max(len(plain) - literal_from, 0),
    )


def _takes_program(table: CommandTable, name: bytes, in_transaction: bool) -> bool:
    command = table.by_name.get(name.decode("utf-8", "replace").lower())
    if command is None or (in_transaction and command.in_transaction is InTransaction.PART):
        return False
    return command.takes_program


def _check_program(command: Command, program: Sequence[Word], on_a_line: bool) -> None:
    """Raise UsageError if the words after `--` can't be executed, or seem to be meant for a Unix shell."""
    if not program:
        raise UsageError(f"{command.name} needs a command after --: usage: {command.usage}")
    for data, quoted in program:
        if b"\0" in data:
            raise UsageError(f"{command.name}: a command's argument can't contain a NUL byte: {show_word(data)}")
        if on_a_line and not quoted and (SHELL_SYNTAX.match(data) or data in (b"<", b"&", b"&&")):
            advice = "quote it, or use sh -c '…'"
            raise UsageError(f"{command.name}: no shell runs the command, so {show_word(data)} has no effect; {advice}")


def looks_like_option(data: bytes) -> bool:
    """Whether a word is an option: `-x…` and `--…` are; `-` (a value) and `-5` (a number) aren't."""
    return len(data) > 1 and data[:1] == b"-" and data[1:2] not in b"0123456789."


def _instead(command: Command | None, name: str) -> str:
    """Return advice on what to type in place of another program's option; empty if there is none."""
    usage = _OPTIONS_ELSEWHERE.get(command.name, {}).get(name) if command else None
    return f"use `{usage}`" if usage else ""


def _foreign_option(table: CommandTable, command: Command | None, name: str) -> UsageError:
    subject, see = (command.name, f"help {command.name}") if command else (table.program, f"{table.program} --help")
    advice = _instead(command, name) or f"`{see}` lists its options"
    return UsageError(f"{subject} has no option {name}; {advice}")


def _option(
    table: CommandTable, command: Command | None, known: Mapping[str, Option], data: bytes
) -> tuple[str, Option, str | None]:
    """Find the option that is meant by a word such as `--limit`, `--limit=5` or `-ojson`.

    Returns its name as typed, the option, and its text, which is None unless it is in the same word. Raises UsageError
    if there is no such option, or if `command`, when it is known already, doesn't take it.
    """
    text = data.decode("utf-8", "surrogateescape")
    name, equals, value = text.partition("=")
    if command is not None:
        own = {each: option for option in (*table.options, *command.options) for each in option.names}
        if name not in own and (name in known or _instead(command, name)):
            raise _foreign_option(table, command, name)
        known = own
    if name in known:
        return name, known[name], value if equals else None
    if not text.startswith("--") and text[:2] in known and known[text[:2]].parse is not None:
        return text[:2], known[text[:2]], text[2:]
    if name in _ETCDCTL_OPTIONS:
        raise UsageError(f"unknown option {name}; {_ETCDCTL_OPTIONS[name]}")
    near = _nearest(name, known, 0.75) if name.startswith("--") else ""
    hint = f"did you mean {near}? " if near else ""
    shown = show_word(data.partition(b"=")[0] if name.startswith("--") else data)  # --password=… must not be echoed
    raise UsageError(f"unknown option {shown}; {hint}put `--` before arguments that begin with a dash")


def _nearest(text: str, known: Iterable[str], least: float = 0.6) -> str:
    """Return the one of the `known` names that a mistyped `text` probably means; empty if none is near.

    `least` is how similar they have to be, from 0 to 1.
    """
    import difflib  # only after a mistake: it costs milliseconds

    return next(iter(difflib.get_close_matches(text, known, n=1, cutoff=least)), "")


_FLAG_TEXTS = {
    **dict.fromkeys(("1", "true", "yes", "on"), True),
    **dict.fromkeys(("0", "false", "no", "off"), False),
}


def _value(option: Option, name: str, text: str | None) -> Any:
    """Convert the text of an option to its value. A flag without a text is True. Raises UsageError."""
    if option.parse is None:
        if text is None:
            return True
        if text.lower() not in _FLAG_TEXTS:
            raise UsageError(f"{name} takes no value other than yes or no")
        return _FLAG_TEXTS[text.lower()]
    assert text is not None
    try:
        return option.parse(text)
    except ValueError as error:
        raise UsageError(f"{name}: {error}") from None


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
"""`commands/index.py` adds this to every command that takes a key or a prefix."""
