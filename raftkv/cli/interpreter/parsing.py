"""Parses the arguments of a command line, or the words of a line of a script or the shell, by the command table.

This module never contacts a server and never prints.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import Struct

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.command_table import (
    VALUE_FILE,
    AnyOption,
    Call,
    Command,
    CommandTable,
    InTransaction,
    nearest_name,
)
from raftkv.cli.interpreter.databases import in_database
from raftkv.cli.interpreter.options import INSECURE, VERSION, OptionValues
from raftkv.cli.interpreter.slips import refuse_semicolon, refuse_shell_syntax, refuse_slips
from raftkv.cli.interpreter.words import SHELL_SYNTAX, Word, show_word
from raftkv.client.settings import SWITCH_TEXTS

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


class Parsed(Struct, frozen=True):
    """A command line as `parse` understands it: the command, its arguments (`words`) and the options.

    `command` is None if there were no words, or only options.
    """

    command: Command | None
    words: tuple[bytes, ...]
    options: OptionValues
    quoted: tuple[bool, ...] = ()
    program: tuple[bytes, ...] = ()
    literal: int = 0

    def call(self) -> Call:
        """Return the command with its arguments and options as a `Call`, which can be executed.

        `command` must not be None. Raises UsageError if there are too few or too many arguments, or for a slip.
        """
        assert self.command is not None
        words, has_file = self.words, VALUE_FILE in self.command.options and VALUE_FILE in self.options
        if has_file and len(words) >= len(self.command.arguments):
            raise UsageError(f"{self.command.name} takes {self.command.arguments[-1].name} or --file, not both")
        self.command.check_arity((*words, b"") if has_file and words else words)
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
    given: dict[str, tuple[AnyOption, str, str | None]] = {}  # as typed: what a value means depends on the command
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
        if name in VALUE_FILE.names and text is not None:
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
    if VERSION.key in given and command_row is not None and (command_row.writes or plain[1:]):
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
    # --flag=no is the same as no flag, except that it must override the settings file's `insecure`.
    return Parsed(
        command_row,
        tuple(word.data for word in words_after),
        OptionValues({key: value for key, value in options.items() if value is not False or key == INSECURE.key}),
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
    table: CommandTable, command: Command | None, known: Mapping[str, AnyOption], data: bytes
) -> tuple[str, AnyOption, str | None]:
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
    near = nearest_name(name, known, 0.75) if name.startswith("--") else ""
    hint = f"did you mean {near}? " if near else ""
    shown = show_word(data.partition(b"=")[0] if name.startswith("--") else data)  # --password=… must not be echoed
    raise UsageError(f"unknown option {shown}; {hint}put `--` before arguments that begin with a dash")


def _value(option: AnyOption, name: str, text: str | None) -> Any:
    """Convert the text of an option to its value. A flag without a text is True. Raises UsageError."""
    if option.parse is None:
        if text is None:
            return True
        if text.lower() not in SWITCH_TEXTS:
            raise UsageError(f"{name} takes no value other than yes or no")
        return SWITCH_TEXTS[text.lower()]
    assert text is not None
    try:
        return option.parse(text)
    except ValueError as error:
        raise UsageError(f"{name}: {error}") from None
