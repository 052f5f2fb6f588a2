"""A catalogue of all programs, commands and options, for the reference page and shell completion.

It is derived from the command tables (`raftkv-kv`, `raftkv-ctl`) and the click commands (`raftkv`), so no command is
described twice. This module imports nearly everything; programs must not import it at startup.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache
from typing import cast

import click

from raftkv.cli.interpreter.command_table import AnyOption, Argument, Command
from raftkv.cli.interpreter.help import about_lines, program_lines
from raftkv.cli.interpreter.programs import command_table
from raftkv.cli.main import _COMMANDS, _root
from raftkv.cli.shell.backslash import Interpreter, is_own, with_backslash_commands
from raftkv.cli.shell.state import ShellState
from raftkv.protocol.users import BY_NAME

TABLE_PROGRAMS = ("raftkv-kv", "raftkv-ctl")
FILE, DIRECTORY, COMMAND = "FILE", "DIR", "COMMAND"
"""What `words` has in place of fixed words if a file, a directory or the name of a command is to be completed."""


@dataclass(frozen=True, slots=True)
class OptionRow:
    """One option of a command, as the reference page and completion need it. A flag has an empty `metavar`.

    `words` are the values that it takes, if they are known, or a kind of value such as FILE.
    """

    names: tuple[str, ...]
    metavar: str
    help: str
    variable: str = ""
    default: str = ""
    words: tuple[str, ...] = ()

    @property
    def usage(self) -> str:
        """The option's names and its metavar, such as `-o, --output FORM`."""
        return f"{', '.join(self.names)} {self.metavar}".rstrip()


@dataclass(frozen=True, slots=True)
class CommandRow:
    """One program or command, as the reference page and completion need it. `below` has its sub-commands.

    `words` says for each argument what may stand there: its fixed words, such as `on` and `off`, or one kind, such as
    FILE. An argument that may be anything else has an empty tuple.
    """

    path: str  # `raftkv local up`
    summary: str
    text: str  # the help without the options, line ends included
    options: tuple[OptionRow, ...] = ()
    below: tuple[CommandRow, ...] = ()
    words: tuple[tuple[str, ...], ...] = ()

    @property
    def name(self) -> str:
        """The last word of `path`: `up` of `raftkv local up`."""
        return self.path.rsplit(" ", 1)[-1]

    def all(self) -> Iterator[CommandRow]:
        """Yield this row, then the rows of all its sub-commands, and of theirs."""
        yield self
        for row in self.below:
            yield from row.all()


@cache
def programs() -> tuple[CommandRow, ...]:
    """Return the whole catalogue: the rows of raftkv-kv, raftkv-ctl and raftkv, each with its commands in `below`.

    They are in the order of the reference page.
    """
    return (*(_table_program(name) for name in TABLE_PROGRAMS), _click_program())


# ---- from the command tables


def _table_program(program: str) -> CommandRow:
    table = command_table(program)
    common = tuple(option for option in table.options if not option.program_only)
    commands = tuple(_table_command(program, command, (*command.options, *common)) for command in table.commands)
    text = "\n".join(program_lines(table))
    return CommandRow(program, table.about.splitlines()[0], text, _table_options(table.options), commands)


def _table_command(program: str, command: Command, options: tuple[AnyOption, ...]) -> CommandRow:
    return CommandRow(
        f"{program} {command.name.lower()}",
        command.summary,
        "\n".join(about_lines(command)),
        _table_options(options),
        words=tuple(_words(argument) for argument in command.arguments),
    )


def _table_options(options: tuple[AnyOption, ...]) -> tuple[OptionRow, ...]:
    return tuple(
        OptionRow(
            option.names,
            option.metavar if option.parse else "",
            option.help,
            option.environment if option.variable else "",
            option.default,
            option.choices or ((_METAVARS[option.metavar],) if option.metavar in _METAVARS else ()),
        )
        for option in options
    )


def _words(argument: Argument) -> tuple[str, ...]:
    """Return what completion may offer for an argument: its fixed words, or one kind of word, such as FILE.

    The tuple is empty if the argument may be anything, or if only a server could tell.
    """
    if argument.completes in _KINDS:
        return (_KINDS[argument.completes],)
    if argument.completes == "permissions":
        return tuple(BY_NAME)
    return tuple(choice.lower() for choice in argument.choices)


_KINDS = {"files": FILE, "commands": COMMAND}
_METAVARS = {"FILE": FILE, "PATH": FILE, "DIR": DIRECTORY}


def shell_rows() -> tuple[CommandRow, ...]:
    """Return the rows of the shell's own commands, such as `\\timing`, for the reference page.

    They are those of the shell of raftkv-kv. That of raftkv-ctl lacks only `\\e`.
    """
    # The commands are only listed, never run.
    table = with_backslash_commands(command_table("raftkv-kv"), ShellState({}), cast(Interpreter, None))
    own = [command for command in table.commands if is_own(command)]
    return tuple(replace(_table_command("raftkv-kv", command, ()), path=command.name) for command in own)


# ---- from click


def _click_program() -> CommandRow:
    return _click_command(_root(), "raftkv", "")


def _click_command(command: click.Command, path: str, summary: str) -> CommandRow:
    context = click.Context(command, info_name=path, help_option_names=["-h", "--help"])
    shown = inspect.cleandoc(command.help or "").replace("\b\n", "")
    params = command.get_params(context)
    options = tuple(
        _click_option(param, context) for param in params if isinstance(param, click.Option) and not param.hidden
    )
    words = tuple(_click_words(param) for param in params if isinstance(param, click.Argument))
    below: list[CommandRow] = []
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            one = command.get_command(context, name)
            assert one is not None
            text = _COMMANDS[name][2] if path == "raftkv" else one.get_short_help_str(200)
            below.append(_alias(name, text) if name in ("kv", "ctl") else _click_command(one, f"{path} {name}", text))
    usage = " ".join([path, *command.collect_usage_pieces(context)])
    return CommandRow(path, summary or shown.splitlines()[0], f"{usage}\n\n{shown}", options, tuple(below), words)


def _click_option(param: click.Option, context: click.Context) -> OptionRow:
    text, _, default = (param.help or "").partition("[default: ")
    extra = param.get_help_extra(context)
    default = default.removesuffix("]") or extra.get("default", "") or extra.get("required", "")
    metavar = "" if param.is_flag else param.make_metavar(context).strip("[]")
    if isinstance(param.type, click.types.IntParamType | click.types.FloatParamType) and param.metavar is None:
        metavar = "N"
    limits = f" ({extra['range']})" if "range" in extra else ""
    words = _click_words(param) or ((metavar,) if metavar in (FILE, DIRECTORY) else ())
    variables = ", ".join(extra.get("envvars", ()))
    return OptionRow((*param.opts, *param.secondary_opts), metavar, text.strip() + limits, variables, default, words)


def _click_words(param: click.Parameter) -> tuple[str, ...]:
    kind = param.type
    if isinstance(kind, click.Choice):
        return tuple(str(choice) for choice in kind.choices)
    if isinstance(kind, click.Path):
        return (FILE,) if kind.dir_okay is False else (DIRECTORY,)
    return (FILE,) if param.metavar == f"{FILE}..." else ()


def _alias(name: str, summary: str) -> CommandRow:
    """Return the row of `raftkv kv` or `raftkv ctl`, whose arguments click doesn't parse."""
    program = _table_program(f"raftkv-{name}")
    text = f"raftkv {name} [OPTIONS] [COMMAND ARG…]\n\nAn alias for raftkv-{name}."
    return CommandRow(f"raftkv {name}", summary, text, program.options, program.below)
