"""Names for every way to use the SDK, and what a program has used of them.

raftkv.client.kv.RaftKV                    the class, by its name
raftkv.client.kv.RaftKV.put()              a call
raftkv.client.kv.RaftKV.put(key)           … with that argument by position
raftkv.client.kv.RaftKV.put(key=)          … by name
raftkv.client.kv.RaftKV.put(ttl_s?)        … left out
raftkv.client.kv.Value.version             an attribute
"""

from __future__ import annotations

import ast
import functools
import inspect
import sys
import textwrap
from collections.abc import Callable, Iterator
from enum import Enum
from importlib import import_module
from pathlib import Path
from typing import Any

PUBLIC: dict[str, tuple[str, ...]] = {
    "raftkv": ("__version__",),
    "raftkv.client.kv": ("RaftKV", "Value", "ExpiringValue"),
    "raftkv.client.sync": ("SyncRaftKV", "SyncControllers"),
    "raftkv.client.controllers": ("Controllers", "Status"),
    "raftkv.client.transactions": ("Transaction", "TxnPhase"),
    "raftkv.client.sync_transactions": ("SyncTransaction",),
    "raftkv.client.attempts": ("Attempts",),
    "raftkv.client.txn_status": ("TxnStatus",),
    "raftkv.machines.shard_map": ("ShardMap",),
    "raftkv.machines.slots": ("shard_of",),
    "raftkv.protocol.errors": (),
    "raftkv.protocol.tls": ("client_context", "BadTls"),
}
"""The names of each module that are for users; () stands for all of its classes. docs/using/python.md says the same."""

ONLY_GIVEN = (
    "Transaction",
    "SyncTransaction",
    "Attempts",
    "Cluster",
    "Watch",
    "SyncWatch",
    "Lock",
    "SyncLock",
    "KeptKey",
    "SyncKeptKey",
)
"""Classes of which a client makes objects; how is its own affair."""

CONTEXTS = ("__enter__", "__exit__", "__aenter__", "__aexit__")


def public_names() -> Iterator[tuple[str, str, Any]]:
    """(module, name, what it is)."""
    for module_name, names in PUBLIC.items():
        module = import_module(module_name)
        for name in names or [n for n, found in vars(module).items() if is_class_of(found, module_name)]:
            yield module_name, name, getattr(module, name)


def is_class_of(found: Any, module: str) -> bool:
    return isinstance(found, type) and found.__module__ == module


def all_uses() -> set[str]:
    """Everything that the installed release offers."""
    uses: set[str] = set()
    for module, name, found in public_names():
        uses.add(f"{module}.{name}")
        if is_class_of(found, module):
            uses |= set(_uses_of_class(f"{module}.{name}", found))
        elif inspect.isfunction(found):
            uses |= set(_uses_of_call(f"{module}.{name}", found, is_method=False))
    return uses


def _uses_of_class(place: str, kind: type) -> Iterator[str]:
    for name, member in vars(kind).items():
        function = _function(member)
        if name in CONTEXTS:
            yield f"{place}.{name}()"
        elif name == _maker(kind) and function is not None and kind.__name__ not in ONLY_GIVEN:
            yield from _uses_of_call(place, function)
            yield from (f"{place}.{attribute}" for attribute in _set_by(function))
        elif name.startswith("_"):
            continue
        elif function is not None:
            yield from _uses_of_call(f"{place}.{name}", function, is_method=not isinstance(member, staticmethod))
        else:
            yield f"{place}.{name}"


def _uses_of_call(place: str, function: Callable[..., Any], *, is_method: bool = True) -> Iterator[str]:
    yield f"{place}()"
    for parameter in list(inspect.signature(function).parameters.values())[is_method:]:
        name = parameter.name
        if parameter.kind is not parameter.KEYWORD_ONLY:
            yield f"{place}({name})"
        if parameter.kind in (parameter.KEYWORD_ONLY, parameter.POSITIONAL_OR_KEYWORD):
            yield f"{place}({name}=)"
        if parameter.default is not parameter.empty:
            yield f"{place}({name}?)"


def _maker(kind: type) -> str:
    """The method that gets the arguments of a call of the class; empty for those that aren't called."""
    if issubclass(kind, Enum):
        return ""
    return "__new__" if "__new__" in vars(kind) else "__init__"


def _function(member: Any) -> Callable[..., Any] | None:
    found = getattr(member, "__func__", member)
    return found if inspect.isfunction(found) else None


def _set_by(function: Callable[..., Any]) -> Iterator[str]:
    """The public attributes that an __init__ sets."""
    try:
        source = inspect.getsource(function)
    except (OSError, TypeError):  # made by dataclass or NamedTuple, whose classes have the attributes
        return
    for node in ast.walk(ast.parse(textwrap.dedent(source))):
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and not node.attr.startswith("_"):
            yield node.attr


class Recorder:
    """Notes what one program uses, by its file: what the SDK does inside doesn't count."""

    def __init__(self, program: Path) -> None:
        self.program = str(program)
        self.used: set[str] = set(_named_in(program))

    def watch(self) -> None:
        """From here on, in this process."""
        classes = [(f"{module}.{name}", found) for module, name, found in public_names() if is_class_of(found, module)]
        places = {found: place for place, found in classes}
        for place, found in classes:
            for name, member in list(vars(found).items()):
                function = _function(member)
                if function is None or (name.startswith("_") and name not in (*CONTEXTS, _maker(found))):
                    continue
                called = place if name == _maker(found) else f"{place}.{name}"
                has_self = not isinstance(member, staticmethod) or name == "__new__"
                watched = self._watched_call(called, function, has_self)
                kind: Any = type(member) if isinstance(member, classmethod | staticmethod) else lambda same: same
                setattr(found, name, kind(watched))
            if not issubclass(found, Enum) and not any(base in places for base in found.__mro__[1:]):
                self._watch_attributes(found, places)
        for module, name, found in public_names():
            if inspect.isfunction(found):
                setattr(sys.modules[module], name, self._watched_call(f"{module}.{name}", found, has_self=False))

    def _watched_call(self, place: str, function: Callable[..., Any], has_self: bool) -> Callable[..., Any]:
        parameters = list(inspect.signature(function).parameters.values())[has_self:]

        @functools.wraps(function)
        def watched(*args: Any, **kwargs: Any) -> Any:
            if sys._getframe(1).f_code.co_filename == self.program:
                self.used.add(f"{place}()")
                given = len(args) - has_self
                for position, parameter in enumerate(parameters):
                    by_position = position < given and parameter.kind is not parameter.KEYWORD_ONLY
                    mark = "" if by_position else "=" if parameter.name in kwargs else "?"
                    self.used.add(f"{place}({parameter.name}{mark})")
            return function(*args, **kwargs)

        return watched

    def _watch_attributes(self, root: type, places: dict[type, str]) -> None:
        read: Any = root.__getattribute__

        def watched(owner: Any, name: str) -> Any:
            if sys._getframe(1).f_code.co_filename == self.program:
                self.used |= {f"{places[kind]}.{name}" for kind in type(owner).__mro__ if kind in places}
            return read(owner, name)

        root.__getattribute__ = watched  # type: ignore[method-assign, assignment]


def _named_in(program: Path) -> Iterator[str]:
    """What it names of modules: classes, functions, and the members of enums."""
    tree = ast.parse(program.read_text())
    imported: dict[str, str] = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom):
            imported.update({alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names})
    for node in ast.walk(tree):
        if isinstance(node, ast.Name) and node.id in imported:
            yield imported[node.id]
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in imported:
            yield f"{imported[node.value.id]}.{node.attr}"


if __name__ == "__main__":  # FILE PROGRAM ARGUMENT …: run it, and write what it has used into the file
    import runpy

    file, sys.argv = Path(sys.argv[1]), sys.argv[2:]
    recorder = Recorder(Path(sys.argv[0]))
    recorder.watch()
    runpy.run_path(sys.argv[0], run_name="__main__")
    file.write_text("\n".join(sorted(recorder.used)))
