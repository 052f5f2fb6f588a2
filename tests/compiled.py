"""The compiled code for the tests that start daemons: long ones run what people install.

    python -m tests.compiled            compile it if necessary, and print its folder; nothing without a compiler
    python -m tests.compiled --image    build the Docker image first, and reuse its wheel if this Python can load it

The Makefile passes the folder on as RAFTKV_TEST_COMPILED. Without that, daemons run the source.

RAFTKV_TEST_BUILDER is the process ID of a background job that builds the package, as in `.ci/run`. While that job runs,
the first command only prints the folder, and tests with daemons wait until it exists.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
import sysconfig
import time
from pathlib import Path

ROOT = Path(__file__).parents[1]
FOLDER = ROOT / "build" / "compiled"
FILES = ("pyproject.toml", "setup.py", "README.md", "LICENSE")
INSTALL = (sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-deps", "--target")
CAN_COMPILE = bool(shutil.which("cc")) and Path(sysconfig.get_path("include"), "Python.h").exists()


def environment_of(packages: str | Path) -> dict[str, str]:
    """Return the variables with which Python imports the package in `packages` instead of the source."""
    return {"PYTHONPATH": str(packages), "PYTHONSAFEPATH": "1"}


DAEMONS_ENVIRONMENT = environment_of(folder) if (folder := os.environ.get("RAFTKV_TEST_COMPILED")) else {}
"""What is added to the environment of the daemons that tests start."""


def is_builder_running() -> bool:
    try:
        os.kill(int(os.environ["RAFTKV_TEST_BUILDER"]), 0)
    except (KeyError, OSError):
        return False
    return True


def is_missing() -> bool:
    """Whether RAFTKV_TEST_COMPILED names a folder without the package. Daemons would silently run the source."""
    return bool(DAEMONS_ENVIRONMENT) and not Path(DAEMONS_ENVIRONMENT["PYTHONPATH"], "raftkv").is_dir()


def wait_for_builder() -> None:
    while is_missing() and is_builder_running():
        time.sleep(0.2)


def folder_for_source() -> Path:
    """Return the folder that belongs to the present source. It appears atomically, when the package is complete."""
    code = (path for kind in ("py", "lua", "toml") for path in ROOT.glob(f"raftkv/**/*.{kind}"))
    sources = [*FILES, *sorted(str(path.relative_to(ROOT)) for path in code)]
    digest = hashlib.sha256(sys.version.encode())
    for name in sources:
        digest.update(name.encode() + b"\0" + (ROOT / name).read_bytes())
    return FOLDER / digest.hexdigest()[:16]


def compiled(*, from_image: bool = False) -> Path:
    """Return the folder of the package, compiled from the present source."""
    packages = folder_for_source()
    if packages.exists():
        return packages
    shutil.rmtree(FOLDER, ignore_errors=True)
    source, made = FOLDER / "source", FOLDER / "made"
    if from_image and install_wheel_of_image(made):
        return made.rename(packages)
    shutil.rmtree(made, ignore_errors=True)
    shutil.copytree(ROOT / "raftkv", source / "raftkv", ignore=shutil.ignore_patterns("__pycache__"))
    for name in FILES:
        shutil.copy(ROOT / name, source)
    subprocess.run(
        [*INSTALL, made, source],
        env={**os.environ, "RAFTKV_COMPILE": "1", "RAFTKV_OPTIMIZE": "0"},
        check=True,
        stdout=sys.stderr,
    )
    return made.rename(packages)


def install_wheel_of_image(target: Path) -> bool:
    """Build the image's wheel, which tests/docker then finds in the cache, and install it. Return whether it loads."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    build = ["docker", "build", "--quiet", "--build-arg", "RAFTKV_OPTIMIZE=0", "--target", "build", ROOT]
    image = subprocess.check_output(build, text=True).strip()
    container = subprocess.check_output(["docker", "create", image], text=True).strip()
    try:
        subprocess.run(["docker", "cp", f"{container}:/dist", FOLDER], check=True, stdout=sys.stderr)
    finally:
        subprocess.run(["docker", "rm", container], check=True, stdout=subprocess.DEVNULL)
    [wheel] = (FOLDER / "dist").iterdir()
    load = [sys.executable, "-c", "import raftkv.raft.core"]
    fits = (
        subprocess.run([*INSTALL, target, wheel], stdout=sys.stderr, check=False).returncode == 0
        and subprocess.run(load, env={**os.environ, **environment_of(target)}, check=False).returncode == 0
    )
    if not fits:
        print(f"{wheel.name} doesn't run on this Python; compiling again", file=sys.stderr)
    return fits


if __name__ == "__main__":
    if CAN_COMPILE:
        print(folder_for_source() if is_builder_running() else compiled(from_image="--image" in sys.argv))
    else:
        print("there is no C compiler or no Python.h, so the daemons of the tests are interpreted", file=sys.stderr)
