"""`python -m tests.compatibility.interface` prints the public interface of the imported release, 0.2.0 or later.

Each line is one way to use it, so a later release must print every line of an earlier one.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from enum import Enum
from importlib import import_module
from typing import Any

import raftkv
from raftkv.cli import catalogue, exit_codes
from raftkv.daemons.redis.table import SPECS
from tests.compatibility import command_uses, python_uses

PROTOCOLS = ("__iter__", "__next__", "__aiter__", "__anext__", "__len__", "__contains__", "__getitem__")


def python_api() -> Iterator[str]:
    yield from python_uses.all_uses()
    if raftkv.__version__ == "0.2.0":  # the package has had exports since 0.3.0
        return
    for package in (raftkv, import_module("raftkv.testing")):
        for name in package.__all__:
            yield from _exported(f"{package.__name__}.{name}", getattr(package, name))
    yield from (f"fixture {name}" for name in vars(import_module("raftkv.testing.plugin")) if name[:7] == "raftkv_")


def _exported(place: str, found: Any) -> Iterator[str]:
    yield place
    if inspect.isfunction(found):
        yield from python_uses._uses_of_call(place, found, is_method=False)
        yield from _signature(place, found)
    elif isinstance(found, type):
        yield f"{place} is pickled as {found.__module__}.{found.__name__}"
        for base in found.__mro__:
            if base.__name__ in raftkv.__all__ or base.__module__ == "builtins":
                yield f"{place} is a {base.__name__}"
            if base.__module__.startswith("raftkv"):
                yield from python_uses._uses_of_class(place, base)
                attributes = [*inspect.get_annotations(base), *python_uses._set_by(base.__init__)]
                yield from (f"{place}.{name}" for name in attributes if name[0] != "_")
        for name, method in inspect.getmembers(found, inspect.isfunction):
            if name[0] != "_":
                yield from _signature(f"{place}.{name}", method)
        yield from (f"{place}.{name}()" for name in PROTOCOLS if hasattr(found, name))
        if issubclass(found, Enum):
            yield from (f"{place}.{member.name} = {member.value}" for member in found)
        if hasattr(found, "_fields"):
            yield f"{place} unpacks to {found._fields}"


def _signature(place: str, function: Any) -> Iterator[str]:
    if inspect.iscoroutinefunction(function):
        yield f"{place}() is a coroutine"
    for position, parameter in enumerate(inspect.signature(function).parameters.values()):
        if isinstance(parameter.default, int | float | str | bytes):
            yield f"{place}({parameter.name}) is {parameter.default!r} by default"
        if parameter.kind is parameter.POSITIONAL_OR_KEYWORD:
            yield f"{place}({parameter.name}) is argument {position}"


def command_line() -> Iterator[str]:
    yield from command_uses.all_uses()
    for program in catalogue.programs():
        for row in program.all():
            yield from command_uses._uses_of_row(row)
    yield from (f"exit {code.name} {code.value}" for code in exit_codes.ExitCode)


def redis_commands() -> Iterator[str]:
    for spec in SPECS:
        yield f"redis {spec.name}"
        yield from (f"redis {spec.name} {name}" for name in getattr(spec, "subcommands", None) or ())


if __name__ == "__main__":
    print(*python_api(), *command_line(), *redis_commands(), sep="\n")
