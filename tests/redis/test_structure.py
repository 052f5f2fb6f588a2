"""The gateway's layers, as its package docstring lists them, and its one constructor call of `Command`."""

from __future__ import annotations

import ast
import re
from functools import cache
from graphlib import TopologicalSorter
from importlib.util import resolve_name

import pytest

from raftkv import redis
from tests.sources import MODULES

PACKAGE = redis.__name__
LAYERS = re.findall(r"^ +(\w+)/?  +\S", redis.__doc__ or "", re.MULTILINE)
"""From the top to the bottom."""
GATEWAY = [module for module in MODULES if module.startswith(f"{PACKAGE}.")]


def source(module: str) -> str:
    return MODULES[module].read_text(encoding="utf-8")


@cache
def nodes(module: str) -> list[ast.AST]:
    return list(ast.walk(ast.parse(source(module))))


def imports(module: str) -> set[str]:
    """Return the gateway's modules that this one imports anywhere: also for types, or inside a function."""
    package = module if MODULES[module].stem == "__init__" else module.rpartition(".")[0]
    found: set[str] = set()
    for node in nodes(module):
        if isinstance(node, ast.Import):
            found.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = resolve_name("." * node.level + (node.module or ""), package)
            found.update(inner if (inner := f"{base}.{alias.name}") in MODULES else base for alias in node.names)
    return found.intersection(GATEWAY)


def layer(module: str) -> str:
    return module.removeprefix(f"{PACKAGE}.").partition(".")[0]


def test_the_docstring_lists_every_layer_once() -> None:
    assert sorted(LAYERS) == sorted(set(map(layer, GATEWAY)))


@pytest.mark.long
@pytest.mark.parametrize("name", LAYERS)
def test_a_layer_imports_only_from_those_below_it(name: str) -> None:
    above = LAYERS[: LAYERS.index(name)]
    pairs = [(module, other) for module in GATEWAY if layer(module) == name for other in imports(module)]
    assert [(module, other) for module, other in pairs if layer(other) in above] == []


@pytest.mark.parametrize("name", LAYERS)
def test_a_layer_has_no_import_cycle(name: str) -> None:
    """`prepare` raises CycleError, which names the cycle."""
    TopologicalSorter({module: imports(module) for module in GATEWAY if layer(module) == name}).prepare()


def test_commands_know_neither_the_connection_nor_the_pipeline() -> None:
    """This must hold in whatever order the docstring lists the layers."""
    used = {other for module in GATEWAY if layer(module) == "commands" for other in imports(module)}
    assert used and used.isdisjoint({f"{PACKAGE}.connection", f"{PACKAGE}.pipeline"})


def test_only_admission_constructs_commands() -> None:
    """The CLI has an unrelated class of that name, so outside the gateway only its importers are searched."""
    calls = []
    for module in MODULES:
        text = source(module)
        if (module in GATEWAY or f"{PACKAGE}.execution.command" in text) and re.search(r"\bCommand(\(| as )", text):
            names = {"Command"} | {n.asname for n in nodes(module) if isinstance(n, ast.alias) and n.name == "Command"}
            calls += [
                module
                for node in nodes(module)
                if isinstance(node, ast.Call) and ast.unparse(node.func).rpartition(".")[2] in names
            ]
    assert calls == [f"{PACKAGE}.admission"]
