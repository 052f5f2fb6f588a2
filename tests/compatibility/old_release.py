"""Earlier releases out of git's history, by default the baseline, whose programs and daemons run beside today's.

`subprocess.run(old_command("kv", "get", "k"), env=old_environment())` runs the old client. Any other `python -m raftkv`
in that environment is the old program too: the daemons that it starts, and those of `tests/system/cluster.py`, whose
`Process.start` takes an environment. Releases before the baseline serve to record their data, and to show that their
daemons are refused.

Until the next release is begun, the working tree has the same version number as the newest release here. Tests
therefore identify a process with `release_of`, not by the version that it reports.
"""

from __future__ import annotations

import io
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from functools import cache
from pathlib import Path

import pytest

import raftkv
from tests.compatibility.archives import unpack_all

VERSION = "0.6.0"
"""The baseline."""
COMMITS = {
    "0.1.0": "7e34237",
    "0.2.0": "da6b9bd",
    "0.3.0": "20f8883",
    "0.4.0": "08b6eef3",
    "0.5.0": "79c84931",
    "0.6.0": "c16f87a8",
}
CLUSTER_VERSIONS = {version: cluster_version for cluster_version, version in enumerate(COMMITS)}
"""The highest cluster version of each release."""
ROOT = Path(__file__).parents[2]


@cache
def old_source(version: str = VERSION) -> Path:
    """The folder that holds the old package `raftkv`; it is unpacked once and kept beside pytest's cache.

    Where the history isn't there, the test that asks is skipped; with CI=true it fails.
    """
    folder = ROOT / ".pytest_cache" / f"raftkv-{version}-{COMMITS[version]}"
    if not folder.exists():
        _unpack(archive(version, "raftkv"), folder, version)
    return folder


def old_environment(version: str = VERSION) -> dict[str, str]:
    """This process's environment, but Python imports the old package, whatever else is installed or in its folder."""
    path = [str(old_source(version)), *filter(None, [os.environ.get("PYTHONPATH")])]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(path), "PYTHONSAFEPATH": "1"}


def release_of(pid: int) -> str | None:
    """Return the earlier release that a running `python -m raftkv` has imported, or None for any other code."""
    process = Path(f"/proc/{pid}")
    python, *arguments = (process / "cmdline").read_text().split("\0")
    variables = tuple(each for each in (process / "environ").read_text().split("\0") if each.startswith("PYTHON"))
    return _release_imported_by((python, *arguments[: arguments.index("-m")]), variables, (process / "cwd").readlink())


@cache
def _release_imported_by(python: tuple[str, ...], variables: tuple[str, ...], directory: Path) -> str | None:
    environment = dict(each.split("=", 1) for each in variables)
    command = [*python, "-c", "import raftkv; print(raftkv.__path__[0], end='')"]
    package = Path(subprocess.check_output(command, env=environment, cwd=directory, text=True)).resolve()
    return next((version for version in COMMITS if package == (old_source(version) / "raftkv").resolve()), None)


def old_command(*arguments: str) -> list[str]:
    """The command line of an old program, such as `old_command("local", "up")`. It needs `old_environment()`."""
    return [sys.executable, "-m", "raftkv", *arguments]


def old_test_environment(version: str = VERSION) -> dict[str, str]:
    """Return `old_environment`, in which today's tests can be imported too."""
    environment = old_environment(version)
    environment["PYTHONPATH"] += os.pathsep + str(ROOT)
    return environment


def old_module_command(module: str, *arguments: str) -> list[str]:
    """Return the command that runs a module of the tests under an earlier release, which gets today's names."""
    return [sys.executable, "-m", "tests.compatibility.renames", module, *arguments]


def printed_by_baseline(program: str, *arguments: str) -> list[str]:
    """Run a program with the baseline's package, today's names and today's tests. Return the lines of its output."""
    prelude = "import raftkv, tests.compatibility.renames as r; r.add_current_names(); print(raftkv.__path__[0])\n"
    command = [sys.executable, "-c", prelude + program, *arguments]
    package, *lines = subprocess.check_output(command, env=old_test_environment(), text=True).splitlines()
    assert Path(package).parent == old_source()
    return lines


def become_the_old_release(module: str, version: str = VERSION) -> None:
    """Run `python -m MODULE` again in the old environment, unless this process is in it already."""
    if Path(raftkv.__file__).is_relative_to(old_source(version)):
        return
    os.execve(sys.executable, old_module_command(module, *sys.argv[1:]), old_test_environment(version))


def archive(version: str, *paths: str) -> bytes:
    """Return these paths of a release, or all its files, as a tar archive."""
    command = ["git", "-C", str(ROOT), "archive", "--format=tar", COMMITS[version], *paths]
    try:
        return subprocess.run(command, capture_output=True, check=True).stdout
    except FileNotFoundError:
        reason = "git is not installed"
    except subprocess.CalledProcessError as error:
        reason = os.fsdecode(error.stderr).strip()
    message = f"release {version} is not in git's history here: {reason}"
    if os.environ.get("CI") == "true":
        pytest.fail(f"{message}; check the whole history out", pytrace=False)
    pytest.skip(message)


def _unpack(tar_file: bytes, folder: Path, version: str) -> None:
    """All of it or nothing: several test processes may do this at once, and the first one wins."""
    folder.parent.mkdir(exist_ok=True)
    unfinished = Path(tempfile.mkdtemp(prefix=f"{folder.name}.", dir=folder.parent))
    try:
        with tarfile.open(fileobj=io.BytesIO(tar_file)) as files:
            unpack_all(files, unfinished)
        about = unfinished / f"raftkv-{version}.dist-info" / "METADATA"  # what `--version` reads
        about.parent.mkdir()
        about.write_text(f"Metadata-Version: 2.1\nName: raftkv\nVersion: {version}\n")
        unfinished.rename(folder)
    except OSError:
        if not folder.exists():
            raise
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)
