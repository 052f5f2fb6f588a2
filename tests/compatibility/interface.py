"""The public interface of the imported release, as its manual defines it.

`python -m tests.compatibility.interface [FOLDER]` writes that of the baseline to uses/*.txt. Each line has a subject,
such as a method or a command, and then the ways to use it, separated by tabs. A later release must offer all of them.
"""

from __future__ import annotations

import ast
import inspect
import sys
import textwrap
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from importlib import import_module
from pathlib import Path
from typing import Any

import raftkv
from raftkv.cli import exit_codes
from raftkv.cli.tools.catalogue import programs
from raftkv.client import settings
from raftkv.http import openapi
from raftkv.redis.table import SPECS
from tests.compatibility.old_release import become_the_old_release

FOLDER = Path(__file__).parent / "uses"
PROTOCOLS = ("enter", "aenter", "iter", "next", "aiter", "anext", "len", "contains", "getitem")

Subjects = Iterator[tuple[str, Iterable[str]]]


def python_api() -> Subjects:
    """docs/using/python.md, "Public API": the package's exports, and their members without an underscore."""
    for package in (raftkv, import_module("raftkv.testing")):
        yield package.__name__, package.__all__
        for name in package.__all__:
            subject, found = f"{package.__name__}.{name}", getattr(package, name)
            if inspect.isfunction(found):
                yield f"{subject}()", _calls(found)
            elif isinstance(found, type):
                yield subject, _members(found)
                for method, function in inspect.getmembers(found, inspect.isfunction):
                    if method[0] != "_":
                        yield f"{subject}.{method}()", _calls(function)
                if name in ("RaftKV", "SyncRaftKV", "Controllers", "SyncControllers") or issubclass(found, Exception):
                    yield f"{subject}()", _calls(found.__init__)
    yield "fixtures", [name for name in vars(import_module("raftkv.testing.plugin")) if name.startswith("raftkv_")]


def _members(kind: type) -> Iterator[str]:
    for base in kind.__mro__[:-1]:
        if base is not kind and (base.__name__ in raftkv.__all__ or base.__module__ == "builtins"):
            yield f"is a {base.__name__}"
        if base.__module__.startswith("raftkv"):
            names = [*vars(base), *inspect.get_annotations(base), *_attributes_set_by(base.__init__)]
            yield from (name for name in names if name[0] != "_")
    yield from (f"__{name}__" for name in PROTOCOLS if hasattr(kind, f"__{name}__"))
    if issubclass(kind, Enum):
        yield from (f"{member.name} = {member.value}" for member in kind)
    if hasattr(kind, "_fields"):
        yield f"unpacks to {', '.join(kind._fields)}"


def _attributes_set_by(function: Callable[..., Any]) -> list[str]:
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
    except (OSError, TypeError):  # a dataclass or NamedTuple, whose class has the attributes
        return []
    return [node.attr for node in ast.walk(tree) if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)]


def _calls(function: Callable[..., Any]) -> Iterator[str]:
    """Yield `1:key` for an argument by position, `key=` for one by name, and `key?` with a simple default's value."""
    yield "async" if inspect.iscoroutinefunction(function) else "plain"
    parameters = [each for each in inspect.signature(function).parameters.values() if each.name != "self"]
    for position, each in enumerate(parameters, 1):
        if each.kind not in (each.KEYWORD_ONLY, each.VAR_KEYWORD):
            yield f"{position}:{each.name}"
        if each.kind in (each.KEYWORD_ONLY, each.POSITIONAL_OR_KEYWORD):
            yield f"{each.name}="
        if each.default is not each.empty:
            yield f"{each.name}?{repr(each.default) if isinstance(each.default, int | float | str | bytes) else ''}"


def command_line() -> Subjects:
    """docs/reference/commands.md is generated from the same catalogue."""
    for row in (row for program in programs() for row in program.all()):
        if not row.path.startswith(("raftkv kv ", "raftkv ctl ")):  # the same programs by another name
            yield row.path, (word for words in row.words for word in words if word.islower())
            for option in row.options:
                yield row.path, [*option.names, *filter(None, option.variable.split(", "))]
                yield row.path, (f"{option.names[0]} {word}" for word in option.words if word.islower())
    yield "config.toml", [*settings.CLIENT_KEYS, *(f"daemon.{key}" for key in settings.DAEMON_KEYS)]
    yield "exit codes", (f"{code.value} {code.name}" for code in exit_codes.ExitCode)


def redis_commands() -> Subjects:
    for spec in SPECS:
        yield spec.name, spec.subcommands or ()


def http_api() -> Subjects:
    document = openapi.document()
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            parameters = [f"{each['in']} {each['name']}" for each in operation.get("parameters", ())]
            yield f"{method.upper()} {path}", [*parameters, *operation["responses"]]
    for name, schema in document["components"]["schemas"].items():
        yield name, schema.get("properties", ())


PARTS = {"python": python_api, "commands": command_line, "redis": redis_commands, "http": http_api}


def offered(part: str) -> dict[str, set[str]]:
    uses = defaultdict(set)
    for subject, ways in PARTS[part]():
        uses[subject].update(ways)
    return dict(uses)


def listed(part: str, folder: Path = FOLDER) -> dict[str, set[str]]:
    rows = (line.split("\t") for line in (folder / f"{part}.txt").read_text().splitlines())
    return {subject: set(ways) for subject, *ways in rows}


if __name__ == "__main__":
    become_the_old_release("tests.compatibility.interface")
    for part in PARTS:
        lines = ("\t".join([subject, *sorted(ways)]) + "\n" for subject, ways in sorted(offered(part).items()))
        Path(*sys.argv[1:] or [FOLDER], f"{part}.txt").write_text("".join(lines))
