"""The compiled code for the tests that start daemons: long ones run what people install.

    python -m tests.compiled      compile it, unless that is done, and print its folder; nothing where that can't be

`make test-all` passes the folder on as RAFTKV_TEST_COMPILED. Without that, daemons run the source.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

ROOT = Path(__file__).parents[1]
FOLDER = ROOT / "build" / "compiled"
FILES = ("pyproject.toml", "setup.py", "README.md", "LICENSE")
CAN_COMPILE = bool(shutil.which("cc")) and Path(sysconfig.get_path("include"), "Python.h").exists()


def environment_of(packages: str | Path) -> dict[str, str]:
    """Return the variables with which Python imports the package in `packages` instead of the source."""
    return {"PYTHONPATH": str(packages), "PYTHONSAFEPATH": "1"}


DAEMONS_ENVIRONMENT = environment_of(folder) if (folder := os.environ.get("RAFTKV_TEST_COMPILED")) else {}
"""What is added to the environment of the daemons that tests start."""


def compiled() -> Path:
    """Return the folder of the package, compiled from the present source."""
    code = (path for kind in ("py", "lua", "toml") for path in ROOT.glob(f"raftkv/**/*.{kind}"))
    sources = [*FILES, *sorted(str(path.relative_to(ROOT)) for path in code)]
    digest = hashlib.sha256(sys.version.encode())
    for name in sources:
        digest.update(name.encode() + b"\0" + (ROOT / name).read_bytes())
    packages = FOLDER / digest.hexdigest()[:16]
    if packages.exists():
        return packages
    shutil.rmtree(FOLDER, ignore_errors=True)
    source, made = FOLDER / "source", FOLDER / "made"
    shutil.copytree(ROOT / "raftkv", source / "raftkv", ignore=shutil.ignore_patterns("__pycache__"))
    for name in FILES:
        shutil.copy(ROOT / name, source)
    subprocess.run(
        [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", made, source],
        env={**os.environ, "RAFTKV_COMPILE": "1", "RAFTKV_OPTIMIZE": "0"},
        check=True,
        stdout=sys.stderr,
    )
    return made.rename(packages)


if __name__ == "__main__" and CAN_COMPILE:
    print(compiled())
