"""A failed compilation falls back to a clean interpreted installation, and unsupported Pythons are refused clearly.

The real `setup.py` builds a miniature package with stand-ins for mypyc and the C compiler, so nothing is compiled.
"""

from __future__ import annotations

import ast
import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
from msgpack import _cmsgpack
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
CPUS = "raftkv/protocol/runtime/cpus.py"
SOURCES = ["raftkv/__init__.py", CPUS, "raftkv/raft/__init__.py", "raftkv/raft/core.py", "raftkv/raft/invariants.py"]
PACKED = sorted([*SOURCES, "raftkv/cli/tools/manual/files/README.md"])

MYPYC = """
import os, signal, sys
from pathlib import Path
from setuptools import Extension

FAULT = os.environ["FAULT"]
if FAULT == "mypy import":
    raise ImportError("mypy is broken")

def mypycify(paths, target_dir, **options):
    if FAULT == "type check":
        print("raftkv/raft/core.py:1: error: wrong type")
        sys.exit(1)
    if FAULT == "mypyc crash":
        os.kill(os.getpid(), signal.SIGKILL)
    Path(target_dir).mkdir(parents=True)
    sources = {
        "first": [*(f"__native_raftkv___{name}" for name in ("raft___core", "raft___log", "sim___disk")), "init"],
        "second": ["second"],
        "third": ["third"],
    }
    for name in sum(sources.values(), []):
        Path(target_dir, f"{name}.c").write_text(f"// {name}\\n")
    return [Extension(f"raftkv.{name}", [f"{target_dir}/{each}.c" for each in sources[name]]) for name in sources]
"""
COMPILER = """#!/bin/sh
output=$(echo "$*" | sed 's/.*-o \\([^ ]*\\).*/\\1/')
echo "$*" >>commands
case "$FAULT: $*" in
"broken compiler:"* | "not gcc:"*-fno-tree-*) exit 1 ;;
*-fsyntax-only*) exit 0 ;;
"compile error:"*second.c*) echo "second.c:1: error: wrong code" && exit 1 ;;
"link error:"*second*.so*) echo "ld: error: no library" && exit 1 ;;
"unloadable:"*second*.so*) echo garbage >"$output" && exit 0 ;;
esac
cp "$LOADABLE" "$output"
"""
FAULTS = {
    "broken compiler": "no working C compiler",
    "mypy import": "mypy is broken",
    "type check": "core.py:1: error: wrong type",
    "mypyc crash": "exit status -9",
    "compile error": "second.c:1: error: wrong code",
    "link error": "ld: error: no library",
    "unloadable": "second.cpython",
}
"""Each with the reason that the user is given."""
OFFERED = {"mypy": "2.5.0", "msgspec": "0.23.0"}
DECLARED = [Requirement(text) for text in (*PROJECT["dependencies"], *PROJECT["optional-dependencies"]["dev"])]
TO_COMPILE = {each for each in DECLARED if each.name in OFFERED}
NOTICE = r"raftkv: compiling .* minutes .* RAFTKV_COMPILE=0\.\n"


def write(path: Path, text: str = "") -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


class Project:
    def __init__(self, root: Path) -> None:
        self.root = root
        for name in ("setup.py", "pyproject.toml", "README.md", "LICENSE"):
            shutil.copy(ROOT / name, root)
        for name in SOURCES:
            write(root / name)
        shutil.copy(ROOT / CPUS, root / CPUS)
        write(root / "tools/mypyc/__init__.py")
        write(root / "tools/mypyc/build.py", MYPYC)
        write(root / "tools/cc", COMPILER)

    def run(self, *arguments: str, fault: str = "", **variables: str) -> subprocess.CompletedProcess[str]:
        compiler = str(self.root / "tools/cc")
        environment = {
            "PATH": os.environ["PATH"], "PYTHONPATH": str(self.root / "tools"), "CC": compiler, "LDSHARED": compiler,
            "FAULT": fault, "LOADABLE": _cmsgpack.__file__, "PIP_CONFIG_FILE": os.devnull, **variables,
        }  # fmt: skip
        return subprocess.run(
            [sys.executable, *arguments],
            cwd=self.root,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
            start_new_session=True,  # without the developer's terminal
        )

    def build(self, fault: str = "", **variables: str) -> subprocess.CompletedProcess[str]:
        shutil.rmtree(self.root / "dist", ignore_errors=True)
        return self.run("-c", "from setuptools.build_meta import *; build_wheel('dist')", fault=fault, **variables)

    def packed(self) -> list[str]:
        [wheel] = (self.root / "dist").iterdir()
        with zipfile.ZipFile(wheel) as archive:
            names = sorted(name for name in archive.namelist() if ".dist-info/" not in name)
        assert wheel.name.endswith("-py3-none-any.whl") == (names == PACKED)
        return names

    def build_requirements(self, fault: str = "", **variables: str) -> str:
        hook = "from setuptools.build_meta import *; print(get_requires_for_build_wheel())"
        done = self.run("-c", hook, fault=fault, **variables)
        assert done.returncode == 0, done.stderr
        return done.stdout.splitlines()[-1]

    def offer(self, name: str) -> None:
        """Put a wheel of a build requirement into `wheels`."""
        release = f"{name}-{OFFERED[name]}"
        (self.root / "wheels").mkdir(exist_ok=True)
        with zipfile.ZipFile(self.root / f"wheels/{release}-py3-none-any.whl", "w") as wheel:
            metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {OFFERED[name]}\n"
            wheel.writestr(f"{release}.dist-info/METADATA", metadata)
            wheel.writestr(f"{release}.dist-info/WHEEL", "Wheel-Version: 1.0\n")


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("fault", FAULTS)
def test_a_failure_falls_back_with_one_line(project: Project, fault: str) -> None:
    done = project.build(fault)
    assert done.returncode == 0, done.stderr
    [line] = re.sub(NOTICE, "", done.stderr).splitlines()
    assert line.startswith("raftkv: can't compile (") and FAULTS[fault] in line and "interpreted" in line
    assert project.packed() == PACKED


@pytest.mark.parametrize("fault", ["broken compiler", "type check", "unloadable"])
@pytest.mark.long
def test_a_failure_is_an_error_if_compilation_is_required(project: Project, fault: str) -> None:
    done = project.build(fault, RAFTKV_COMPILE="1")
    assert done.returncode != 0 and FAULTS[fault] in done.stdout + done.stderr
    assert not list(project.root.glob("dist/*.whl"))


@pytest.mark.long
@pytest.mark.parametrize("fault", ["", "not gcc"])
def test_each_unit_is_compiled_with_its_flags(project: Project, fault: str) -> None:
    assert project.build(fault, RAFTKV_COMPILE="1").returncode == 0
    flags = {}
    for unit, options in re.findall(r" -c (\S+) -o \S+ -w(.*)", (project.root / "commands").read_text()):
        names = re.findall(r"// (?:__native_raftkv___)?(\w+)", (project.root / unit).read_text())
        flags[" ".join(names)] = options.split()
    assert ("-fno-tree-pta" in flags.pop("raft___core raft___log")) == (fault != "not gcc")
    assert flags == {"init": ["-O2"], "sim___disk": ["-O0"]}
    assert set(PACKED) < set(project.packed())


@pytest.mark.long
def test_one_usable_cpu_runs_one_compiler_at_a_time(project: Project) -> None:
    write(project.root / CPUS, "def usable_cpus(): return 1")
    alone = "mkdir running || exit 1\nsleep 0.1\nrmdir running\n"
    write(project.root / "tools/cc", COMPILER.replace("esac\n", f"esac\n{alone}"))
    done = project.build(RAFTKV_COMPILE="1")
    assert done.returncode == 0, done.stderr


@pytest.mark.release
def test_nothing_of_an_earlier_build_is_packed(project: Project) -> None:
    done = project.build()
    assert done.returncode == 0 and re.fullmatch(NOTICE, done.stderr)
    assert len([name for name in project.packed() if name.endswith(".so")]) == 3
    for directory in ("build/lib", "build/setup/lib"):
        write(project.root / directory / "raftkv/stale.so")
    project.build("type check")
    assert project.packed() == PACKED
    write(project.root / "build/setup/lib/raftkv/stale.so")
    assert project.build(RAFTKV_COMPILE="0").stderr == ""
    assert project.packed() == PACKED


@pytest.mark.release
def test_mypy_and_msgspec_are_required_only_if_both_can_be_installed_and_used(project: Project) -> None:
    assert len(TO_COMPILE) == 2 and all("<" in str(each) for each in TO_COMPILE)

    def required(fault: str = "", **variables: str) -> set[Requirement]:
        found = project.build_requirements(fault=fault, PIP_NO_INDEX="1", PIP_FIND_LINKS="wheels", **variables)
        return set(map(Requirement, ast.literal_eval(found)))

    assert required() == set()
    assert required(RAFTKV_COMPILE="1") == TO_COMPILE
    project.offer("mypy")
    assert required() == set()
    project.offer("msgspec")
    assert required() == TO_COMPILE
    assert required("broken compiler") == set()
    assert required(RAFTKV_COMPILE="0") == set()


def test_the_supported_versions_are_the_same_everywhere() -> None:
    first = int(PROJECT["requires-python"].removeprefix(">=3."))
    [marker] = {str(each.marker) for each in DECLARED if each.name in ("rocksdict", "xxhash", "lupa")}
    [end] = map(int, re.findall(r'^python_version < "3\.(\d+)"$', marker))
    versions = " ".join(f"3.{minor}" for minor in range(first, end))
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    assert f"\nPYTHON_VERSIONS := {versions}\n" in makefile and f"\nCLIENT_PYTHON := 3.{end}\n" in makefile
    assert f"sys.version_info < (3, {end})" in (ROOT / "setup.py").read_text(encoding="utf-8")
    explanation = (ROOT / "raftkv/cli/tools/server_packages.py").read_text(encoding="utf-8")
    assert f"< (3, {end})" in explanation and f"Python 3.{first} to 3.{end - 1}" in explanation
    for script in ("scripts/set-up-venv", ".ci/run"):
        assert f"(3, {first}) <= sys.version_info < (3, {end})" in (ROOT / script).read_text(encoding="utf-8")


def test_the_image_is_built_with_a_mypy_within_the_bounds() -> None:
    [mypy] = (Requirement(text) for text in PROJECT["optional-dependencies"]["dev"] if text.startswith("mypy"))
    [pinned] = re.findall(r"^mypy==(\S+)", (ROOT / "requirements-build.lock").read_text(encoding="utf-8"), re.MULTILINE)
    assert pinned in mypy.specifier


@pytest.mark.long
def test_set_up_venv_passes_over_a_python_that_is_too_new(tmp_path: Path) -> None:
    def fake_python(name: str, minor: int) -> None:
        """It runs `-c` as that version, and fails to make an environment, which ends the script."""
        write(
            tmp_path / name,
            f"#!{sys.executable}\nimport sys\nsys.version_info = (3, {minor}, 0)\n"
            "if sys.argv[1] == '-c': exec(sys.argv[2].replace('ensurepip, venv', 'sys'))\n"
            f"elif sys.argv[1] == '--version': print('Python 3.{minor}.0')\n"
            "else: sys.exit(1)\n",
        )

    def first_line() -> str:
        command = [str(ROOT / "scripts/set-up-venv"), str(tmp_path / "venv"), "."]
        done = subprocess.run(command, env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=False)
        assert done.returncode != 0
        return done.stderr.splitlines()[0]

    fake_python("python3", 15)
    assert re.search(r"3\.11 to 3\.14 is required .*rocksdict.* python3 is Python 3\.15\.0; .*PYTHON=", first_line())
    fake_python("python3.12", 12)
    assert first_line().endswith("venv with Python 3.12.0")
