"""What mypyc compiles without a word, and gets wrong when it runs, isn't in the modules that are compiled."""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]


def compiled_modules() -> list[Path]:
    lists = {
        ast.unparse(node.targets[0]): ast.literal_eval(node.value)
        for node in ast.parse((ROOT / "setup.py").read_text(encoding="utf-8")).body
        if isinstance(node, ast.Assign) and isinstance(node.value, ast.Tuple)
    }
    whole = [path for package in lists["PACKAGES"] for path in sorted((ROOT / "raftkv" / package).glob("*.py"))]
    return whole + [ROOT / "raftkv" / f"{module}.py" for module in lists["MODULES"]]


def reused_names(source: str) -> Iterator[int]:
    """Yield the line of each `except … as name` whose function has given that name to other exceptions before."""
    for function in ast.walk(ast.parse(source)):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            caught: dict[str, str] = {}
            for node in ast.walk(function):
                if isinstance(node, ast.ExceptHandler) and node.name and node.type:
                    kinds = ast.unparse(node.type)
                    if caught.setdefault(node.name, kinds) != kinds:
                        yield node.lineno


@pytest.mark.long
def test_a_name_stands_for_one_kind_of_exception() -> None:
    """Compiled code may check the second kind against the first, and raise a TypeError."""
    assert list(reused_names("def f():\n try: g()\n except A as error: pass\n except B as error: pass")) == [4]
    sources = {path.relative_to(ROOT): path.read_text(encoding="utf-8") for path in compiled_modules()}
    assert [f"{path}:{line}" for path, source in sources.items() for line in reused_names(source)] == []


def nested_coroutines(source: str) -> Iterator[int]:
    for outer in ast.walk(ast.parse(source)):
        if isinstance(outer, ast.FunctionDef | ast.AsyncFunctionDef):
            inner = (node for node in ast.walk(outer) if node is not outer)
            yield from (node.lineno for node in inner if isinstance(node, ast.AsyncFunctionDef))


@pytest.mark.long
def test_no_coroutine_function_is_nested() -> None:
    """`gather_ordered` closes finished coroutines. A compiled nested one then raises AttributeError."""
    assert list(nested_coroutines("def f():\n async def g(): pass")) == [2]
    sources = {path.relative_to(ROOT): path.read_text(encoding="utf-8") for path in compiled_modules()}
    assert [f"{path}:{line}" for path, source in sources.items() for line in nested_coroutines(source)] == []


@pytest.mark.long
def test_no_interpreted_class_inherits_from_a_compiled_one() -> None:
    """Creating an instance raises TypeError, but only in a compiled installation."""
    compiled = {".".join(path.relative_to(ROOT).with_suffix("").parts) for path in compiled_modules()}
    found = []
    for path in sorted(set(ROOT.glob("raftkv/**/*.py")) - set(compiled_modules())):
        nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
        imports = (node for node in nodes if isinstance(node, ast.ImportFrom) and node.module in compiled)
        names = {alias.asname or alias.name for node in imports for alias in node.names}
        for node in nodes:
            if isinstance(node, ast.ClassDef) and names & {ast.unparse(base) for base in node.bases}:
                found.append(f"{path.relative_to(ROOT)}: {node.name}")
    assert found == []
