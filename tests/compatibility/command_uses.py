"""Names for every way to use the command line, and what a script has used of them.

raftkv-kv put                      the command
raftkv-kv put --if-version         … with that option
raftkv-kv put -o json              … with that word of the few that the option takes
raftkv-kv RAFTKV_TIMEOUT           the program with that variable set
config.toml daemon.reads           a key of the configuration file
exit 4                             an exit code
"""

from __future__ import annotations

import shlex
import tomllib
from collections.abc import Iterator, Sequence
from importlib import import_module
from itertools import pairwise
from typing import Any, TypedDict

PROGRAMS = ("raftkv", "raftkv-kv", "raftkv-ctl")
GROUPS = ("local",)
"""Commands of `raftkv` with commands below."""


class Ran(TypedDict):
    """One run of a program, as `recorded_command.py` writes it down."""

    program: str
    words: list[str]
    variables: list[str]
    stdin: str
    config: str
    code: int


def all_uses() -> set[str]:
    """Everything that release 0.1.0 offers, if it is the installed one: its own catalogue says so."""
    catalogue: Any = import_module("raftkv.cli.catalogue")
    client_keys, daemon_keys = _settings_keys()
    exit_codes: Any = import_module("raftkv.cli.exit_codes")
    rows = [row for program in catalogue.programs() for row in program.all()]
    uses = {use for row in rows if not row.path.startswith(("raftkv kv ", "raftkv ctl ")) for use in _uses_of_row(row)}
    uses |= {f"config.toml {key}" for key in client_keys}
    uses |= {f"config.toml daemon.{key}" for key in daemon_keys}
    return uses | {f"exit {int(code)}" for code in exit_codes.ExitCode}


def _settings_keys() -> tuple[Any, Any]:
    """The keys of the settings file, for clients and for daemons. Older releases define them in `config_file`."""
    config_file: Any = import_module("raftkv.cli.config_file")
    if hasattr(config_file, "_CLIENT_KEYS"):
        return config_file._CLIENT_KEYS, config_file._DAEMON_KEYS
    settings: Any = import_module("raftkv.client.settings")
    return settings.CLIENT_KEYS, settings.DAEMON_KEYS


def _uses_of_row(row: Any) -> Iterator[str]:
    yield row.path
    if row.path in ("raftkv kv", "raftkv ctl"):
        return  # the same programs by another name
    for words in row.words:
        yield from (f"{row.path} {word}" for word in words if _is_literal(word))
    for option in row.options:
        for name in option.names:
            yield f"{row.path} {name}"
        yield from (f"{row.path} {option.names[0]} {word}" for word in option.words if _is_literal(word))
        if " " not in row.path or row.path.startswith("raftkv "):  # those of put are those of raftkv-kv
            yield from (f"{row.path} {variable}" for variable in option.variable.split(", ") if variable)


def _is_literal(word: str) -> bool:
    """Not FILE, nor what a value begins with."""
    return word.islower()


def uses_of(ran: Ran) -> set[str]:
    """What one run has used."""
    program, words = ran["program"], ran["words"]
    uses = {f"exit {ran['code']}"}
    if program == "raftkv" and words[:1] in (["kv"], ["ctl"]):
        uses.add(f"raftkv {words[0]}")
        program, words = f"raftkv-{words[0]}", words[1:]
    uses |= _uses_of_words(program, words, ran["variables"])
    if program != "raftkv" and (not words or words[0].startswith("-")):
        for line in ran["stdin"].splitlines():
            uses |= _uses_of_words(program, shlex.split(line, comments=True), [])
    for key, value in tomllib.loads(ran["config"]).items():
        uses |= {f"config.toml {key}.{below}" for below in value} if isinstance(value, dict) else {f"config.toml {key}"}
    return uses


def _uses_of_words(program: str, words: Sequence[str], variables: Sequence[str]) -> set[str]:
    """The command is the first word; whatever stands after it may be an option, or a word that it takes."""
    length = 0 if not words or words[0].startswith("-") else 2 if words[0] in GROUPS and program == "raftkv" else 1
    commands = {" ".join([program, *words[:count]]).lower() for count in range(length + 1)}
    rest = [part for word in words[length:] for part in (word.split("=", 1) if word.startswith("--") else [word])]
    pairs = [f"{one} {two}" for one, two in pairwise(rest)]
    return {f"{command} {used}".rstrip() for command in commands for used in ("", *rest, *pairs, *variables)}
