"""Loads a program's commands through its index, `kv/index.py` or `ctl/index.py`."""

from __future__ import annotations

from collections.abc import Collection
from importlib import import_module

from msgspec.structs import replace

from raftkv.cli.ctl.index import INDEX as CTL_INDEX
from raftkv.cli.interpreter.command_table import DATABASE, Command
from raftkv.cli.kv.index import INDEX as KV_INDEX

INDEXES = {"raftkv-kv": ("raftkv.cli.kv", KV_INDEX), "raftkv-ctl": ("raftkv.cli.ctl", CTL_INDEX)}


def load_commands(program: str, mentioned: Collection[str] | None = None) -> list[Command]:
    """Return all of the program's own commands, or at least those whose lower-case name or alias is `mentioned`."""
    commands: list[Command] = []
    package, index = INDEXES[program]
    for path, text in index:
        names = text.split()
        if mentioned is None or any(name in mentioned for name in names):
            module, _, attribute = path.rpartition(".")
            found = getattr(import_module(f"{package}.{module}"), attribute)
            entries = found if isinstance(found, tuple) else [found]
            commands += (_with_database(each) for each in entries if each.name.lower() in names)
    return commands


def _with_database(command: Command) -> Command:
    kinds = {each.completes for each in command.arguments} | {each.completes for each in command.options}
    return replace(command, options=(*command.options, DATABASE)) if "keys" in kinds else command
