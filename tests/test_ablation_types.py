"""The type check of ablations reports each kind of stale patch, and a crash doesn't count as a detection."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.patching import is_crash

SAMPLE = """\
from typing import Any, NamedTuple

import msgspec
import pytest

from tests import patching
from tests.patching import returning, setting

class Row(NamedTuple):
    key: bytes

class Command(msgspec.Struct):
    shard: int

class Inner:
    _count = 0

class Product:
    def __init__(self) -> None:
        self._inner = Inner()

    def step(self, number: int, is_last: bool = False) -> int:
        return number

def ablation(patch: pytest.MonkeyPatch, product: Product, unknown: Any, name: str, row: Row) -> None:
    product._inner._count = product.step(1)
    patch.setattr(Product, "step", lambda self, n, is_last=False: self._inner._count)
    returning(Product, "step", 0)
    getattr(product, "_inner", None)
    msgspec.structs.replace(Command(1), shard=2)

    print(product._old)  # has no attribute "_old"
    product._old = 1  # has no attribute "_old"
    product._inner._old = 1  # has no attribute "_old"
    product.step()  # Missing positional argument
    unknown._old = 1  # attribute of Any
    unknown()  # call of Any
    patch.setattr(Product, "_old", None, raising=False)  # has no attribute "_old"
    patch.setattr(patching, "old", None)  # has no attribute "old"
    patch.setattr(Product, name, None)  # literally
    patch.setattr(Product, "step", lambda self, number: 0)  # incompatible type
    patch.setattr(Product, "step", lambda self, number, last=False: 0)  # incompatible type
    patch.setattr(Product, "_inner", lambda self: Inner())  # No overload variant
    setting(Product, "step", lambda self, number, is_last=False: self._old)  # has no attribute "_old"
    returning(Product, "step", None)  # incompatible type
    returning(Product, "_inner", Inner())  # only a function
    getattr(product, "_old", None)  # has no attribute "_old"
    setattr(product, name, None)  # literally
    msgspec.structs.replace(Command(1), old=2)  # has no attribute "old"
    row._replace(**unknown)  # literally
"""
"""The comments are parts of the expected errors."""


@pytest.mark.long
def test_stale_lines_are_reported(tmp_path: Path) -> None:
    sample = tmp_path / "sample_ablations.py"
    sample.write_text(SAMPLE)
    command = [sys.executable, "-m", "tests.ablation_types", sample]
    check = subprocess.run(command, cwd=Path(__file__).parent.parent, capture_output=True, text=True)
    errors = re.findall(r"py:(\d+): error: (.*)", check.stdout)
    lines = enumerate(SAMPLE.splitlines(), 1)
    expected = {str(number): line.partition("# ")[2] for number, line in lines if "# " in line}
    assert check.returncode == 1
    assert {number for number, _ in errors} == set(expected), check.stdout + check.stderr
    assert {number for number, text in errors if expected[number] in text} == set(expected), check.stdout


@pytest.mark.parametrize("error", [AttributeError("_old"), ExceptionGroup("tasks", [TypeError()]), NameError()])
def test_exception_of_a_stale_patch_is_a_crash(error: Exception) -> None:
    assert is_crash("NotWell: no leader", f"UnexpectedException: g1r0: task: {error!r}")


def test_failed_assertion_is_no_crash() -> None:
    assert not is_crash(f"UnexpectedException: g1r0: task: {AssertionError()!r}")
