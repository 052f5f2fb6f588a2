"""`raftkv completion bash|zsh|fish`: generates a completion script for the three programs from the catalogue.

The script embeds every command and option, so completion starts no program and contacts no server. In each shell it
finds the command on the line, skips options and their values, and offers candidates for the cursor position. That logic
is in the templates `completion.bash`, `.zsh` and `.fish`; this module fills in the data. Keys are completed only in
the interactive shell of raftkv-kv.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from importlib.resources import files

import click

from raftkv.cli.tools.catalogue import COMMAND, DIRECTORY, FILE, CommandRow, OptionRow, programs

SHELLS = ("bash", "zsh", "fish")
DATA = "# DATA\n"
"""The line in `completion.bash`, `.zsh` and `.fish` that `script` replaces by the commands and options."""


@click.command()
@click.argument("shell", type=click.Choice(SHELLS))
def completion(shell: str) -> None:
    """Print a shell completion script for raftkv, raftkv-kv and raftkv-ctl.

    \b
      source <(raftkv completion bash)
      raftkv completion bash > ~/.raftkv.bash       and `source ~/.raftkv.bash` in ~/.bashrc
      raftkv completion zsh > ~/.zfunc/_raftkv      and `fpath+=~/.zfunc` in ~/.zshrc, before compinit
      raftkv completion fish > ~/.config/fish/conf.d/raftkv.fish

    The script embeds all commands and options and contacts no server. Regenerate it after upgrading RaftKV. The bash
    script requires bash 4 or newer.
    """
    sys.stdout.write(script(shell))


def script(shell: str) -> str:
    """Return the completion script for bash, zsh or fish."""
    frame = files(__package__).joinpath(f"completion.{shell}").read_text(encoding="utf-8")
    before, after = frame.split(DATA)
    return before + "".join(f"{line}\n" for line in {"bash": _bash, "zsh": _zsh, "fish": _fish}[shell]()) + after


def _rows() -> Iterator[tuple[CommandRow, list[OptionRow]]]:
    """Yield every command together with the options that may follow it.

    `raftkv kv` and `raftkv ctl` are left out, because the scripts treat them as raftkv-kv and raftkv-ctl.
    """
    for program in programs():
        for row in program.all():
            if row.path.split()[0] != program.path or row.path in ("raftkv kv", "raftkv ctl"):
                continue
            wider = program.options if row is not program and program.path != "raftkv" else ()
            yield row, [*row.options, *(option for option in wider if option not in row.options)]


def _words(row: CommandRow) -> list[str]:
    """Return a text for each argument of a command: its fixed words, or one kind of word, such as FILE.

    The kind COMMAND is replaced by the names of the program's commands.
    """
    program = next(each for each in programs() if each.path == row.path.split()[0])
    commands = " ".join(below.name for below in program.below)
    return [commands if words == (COMMAND,) else " ".join(words) for words in row.words]


def _bash() -> Iterator[str]:
    for row, options in _rows():
        yield f"    {_quoted(row.path)})"
        yield f"        commands={_quoted(' '.join(below.name for below in row.below))}"
        yield f"        options={_quoted(' '.join(name for option in options for name in option.names))}"
        yield f"        words=({' '.join(map(_quoted, _words(row)))})"
        yield f"        values=({' '.join(_values(options))})"
        yield "        ;;"


def _zsh() -> Iterator[str]:
    for row, options in _rows():
        yield f"    {_quoted(row.path)})"
        yield f"        commands_=({' '.join(_described(below.name, below.summary) for below in row.below)})"
        named = [_described(name, option.help) for option in options for name in option.names]
        yield f"        options_=({' '.join(named)})"
        yield f"        words_=({' '.join(map(_quoted, _words(row)))})"
        yield f"        values_=({' '.join(_values(options))})"
        yield "        ;;"


def _values(options: Sequence[OptionRow]) -> Iterator[str]:
    """Yield for each option that takes a value what the value may be: `[--output]='plain json table'`.

    That is an entry of an associative array in bash and zsh.
    """
    for option in options:
        for name in option.names:
            if option.metavar:
                yield f"[{name}]={_quoted(' '.join(option.words))}"


def _described(name: str, text: str) -> str:
    return _quoted(f"{name}:{' '.join(text.split())}")


def _fish() -> Iterator[str]:
    rows = list(_rows())
    every = [option for _, options in rows for option in options]
    flags = {name for option in every if not option.metavar for name in option.names}
    takes = {  # an option that is a flag of another command stands behind its own one
        name if name not in flags else _fish_quoted(f"{row.path} {name}"): None
        for row, options in rows
        for option in options
        if option.metavar
        for name in option.names
    }
    yield f"set -g __raftkv_takes {' '.join(takes)}"
    below = [_fish_quoted(each.path) for row, _ in rows for each in row.below]
    yield f"set -g __raftkv_paths {' '.join(below)}"
    for row, options in rows:
        program = row.path.split()[0]
        begin = f"complete{' -c raftkv' if program != 'raftkv' else ''} -c {program} -n"
        here = _fish_quoted(f"__raftkv_is '{row.path}'")
        for each in row.below:
            yield f"{begin} {here} -a {each.name} -d {_fish_quoted(each.summary)}"
        for option in options:
            names = " ".join(f"-l {name[2:]}" if name.startswith("--") else f"-s {name[1:]}" for name in option.names)
            value = _fish_value(" ".join(option.words)) if option.metavar else ""
            yield f"{begin} {here} {names}{value} -d {_fish_quoted(' '.join(option.help.split()))}"
        for number, words in enumerate(_words(row)):
            there = _fish_quoted(f"__raftkv_is '{row.path}' {number}")
            if words:
                yield f"{begin} {there}{_fish_value(words).replace(' -x', '')}"


def _fish_value(words: str) -> str:
    """Return the arguments that make fish's `complete` offer these words for a value.

    If `words` is a kind such as FILE, fish offers what there is of that kind.
    """
    kinds = {
        FILE: " -x -a '(__raftkv_files | string split0)'",
        DIRECTORY: " -x -a '(__fish_complete_directories)'",
    }
    return kinds.get(words) or (f" -x -a {_fish_quoted(words)}" if words else " -x")


def _quoted(text: str) -> str:
    """Quote `text` as one word of bash and zsh."""
    return "'" + text.replace("'", "'\\''") + "'"


def _fish_quoted(text: str) -> str:
    """Quote `text` as one word of fish."""
    return "'" + text.replace("\\", "\\\\").replace("'", "\\'") + "'"
