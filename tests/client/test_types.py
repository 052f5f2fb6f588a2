"""The installed package tells type checkers its types, and has the manual."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from raftkv.cli.tools.manual.pages import PATHS
from tests.compiled import FILES, environment_of

ROOT = Path(__file__).parents[2]
CLIENTS = ROOT / "tests" / "compatibility" / "clients"
EXAMPLES = [ROOT / "examples" / name for name in ("web_counter.py", "bulk_load.py", "worker.py")]

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """That of a new environment which has nothing but the package, out of the wheel of its source distribution."""
    folder = tmp_path_factory.mktemp("types")
    source, wheels = folder / "source", folder / "wheels"
    source.mkdir()
    shutil.copytree(ROOT / "raftkv", source / "raftkv", ignore=shutil.ignore_patterns("__pycache__"))
    for name in (*FILES, "MANIFEST.in", *PATHS.values()):
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, source / name)
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check"]
    interpreted = {**os.environ, "RAFTKV_COMPILE": "0"}  # what is compiled has the same types
    build_sdist = "from setuptools.build_meta import build_sdist; build_sdist('dist')"
    subprocess.run([sys.executable, "-c", build_sdist], cwd=source, env=interpreted, check=True)
    [sdist] = (source / "dist").iterdir()
    subprocess.run([*pip, "wheel", "--quiet", "--no-deps", "--wheel-dir", wheels, sdist], env=interpreted, check=True)
    venv.create(folder / "environment", symlinks=True)
    python = folder / "environment" / "bin" / "python"
    subprocess.run([*pip, "--python", python, "install", "--quiet", "--no-deps", *wheels.iterdir()], check=True)
    return python


def test_every_page_of_the_manual_opens_outside_the_checkout(python: Path, tmp_path: Path) -> None:
    [packages] = python.parents[1].glob("lib/python*/site-packages")
    program = """
import sys
from raftkv.cli.tools.manual import command, pages
assert pages.ROOT.is_relative_to(sys.argv[1]), pages.ROOT
for path in sys.argv[2:]:
    command.manual.main([path], standalone_mode=False)
"""
    command = [sys.executable, "-c", program, packages, *PATHS.values()]  # this Python has the dependencies
    printed = subprocess.check_output(command, cwd=tmp_path, env={**os.environ, **environment_of(packages)})
    assert printed == b"".join((ROOT / path).read_bytes() for path in PATHS.values())


def mypy(python: Path, program: str, folder: Path, *options: str) -> str:
    """What a strict mypy says of a program that has that environment."""
    (folder / "program.py").write_text(program)
    command = [sys.executable, "-m", "mypy", "--strict", "--config-file=", "--python-executable", str(python)]
    environment = {name: value for name, value in os.environ.items() if name not in ("MYPYPATH", "PYTHONPATH")}
    return subprocess.run(
        [*command, *options, "program.py"], cwd=folder, env=environment, stdout=subprocess.PIPE, text=True, check=False
    ).stdout


def test_programs_that_use_all_of_the_sdk_are_accepted(python: Path, tmp_path: Path) -> None:
    for program in (CLIENTS / "program.py", Path(__file__).with_name("typed_program.py"), *EXAMPLES):
        assert mypy(python, program.read_text(), tmp_path) == "Success: no issues found in 1 source file\n", program


def test_the_example_service_is_accepted(tmp_path: Path) -> None:
    program = (ROOT / "examples" / "user_service.py").read_text()
    (tmp_path / "raftkv").symlink_to(ROOT / "raftkv")  # FastAPI is only in this environment, where raftkv is editable
    said = mypy(Path(sys.executable), program, tmp_path, "--follow-imports=silent")
    assert said == "Success: no issues found in 1 source file\n"


def test_mistakes_are_found(python: Path, tmp_path: Path) -> None:
    program = """
import raftkv
kv = raftkv.connect()
kv.get(1)
kv.get_many(["a"]).get("a").text
kv.put_many({"a": 1})
kv.commit_if({1: 1}, {})
raftkv.conect()
"""
    said = mypy(python, program, tmp_path)
    assert 'Argument 1 to "get" of "SyncRaftKV" has incompatible type "int"; expected "bytes | str"' in said
    assert {int(line.split(":")[1]) for line in said.splitlines() if ": error: " in line} == {4, 5, 6, 7, 8}
