"""The installed package tells type checkers its types."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
CLIENTS = ROOT / "tests" / "compatibility" / "clients"

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """That of a new environment which has nothing but the package, out of its wheel."""
    folder = tmp_path_factory.mktemp("types")
    source, wheels = folder / "source", folder / "wheels"
    source.mkdir()
    shutil.copytree(ROOT / "raftkv", source / "raftkv", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check"]
    interpreted = {**os.environ, "RAFTKV_COMPILE": "0"}  # what is compiled has the same types
    subprocess.run([*pip, "wheel", "--quiet", "--no-deps", "--wheel-dir", wheels, source], env=interpreted, check=True)
    venv.create(folder / "environment", symlinks=True)
    python = folder / "environment" / "bin" / "python"
    subprocess.run([*pip, "--python", python, "install", "--quiet", "--no-deps", *wheels.iterdir()], check=True)
    return python


def mypy(python: Path, program: str, folder: Path) -> str:
    """What a strict mypy says of a program that has that environment."""
    (folder / "program.py").write_text(program)
    command = [sys.executable, "-m", "mypy", "--strict", "--config-file=", "--python-executable", str(python)]
    environment = {name: value for name, value in os.environ.items() if name not in ("MYPYPATH", "PYTHONPATH")}
    return subprocess.run(
        [*command, "program.py"], cwd=folder, env=environment, stdout=subprocess.PIPE, text=True, check=False
    ).stdout


def test_a_program_that_uses_all_of_the_sdk_is_accepted(python: Path, tmp_path: Path) -> None:
    program = (CLIENTS / "program.py").read_text()
    assert mypy(python, program, tmp_path) == "Success: no issues found in 1 source file\n"


def test_a_wrong_argument_is_found(python: Path, tmp_path: Path) -> None:
    program = 'from raftkv.client.sync import SyncRaftKV\nSyncRaftKV(["h:1"]).get("text")\n'
    assert 'Argument 1 to "get" of "SyncRaftKV" has incompatible type "str"; expected "bytes"' in mypy(
        python, program, tmp_path
    )
