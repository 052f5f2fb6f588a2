"""`pip install .` and `make wheel` make machine code of the modules that every request passes through, by mypyc.

That takes a minute or two, a C compiler and Python's headers. Without these, the same sources are interpreted, as they
are after an editable installation, in which edits have to take effect. RAFTKV_COMPILE says otherwise: 0 never compiles,
and 1 ends with an error where it can't. `Status -o json` and the log say what a daemon runs.
"""

import os
import shutil
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from setuptools import setup
from setuptools.command.build_ext import build_ext

PACKAGES = ("raft", "machines")
MODULES = (
    "storage/disk", "storage/engine", "storage/memory", "storage/rocks", "storage/store", "storage/wal",
    "storage/wal_format",
    "protocol/connection", "protocol/frames", "protocol/messages", "protocol/peer_link", "protocol/raft_codec",
    "daemons/histogram", "daemons/service", "daemons/metrics/meters",
    "daemons/replica/applying", "daemons/replica/compaction", "daemons/replica/peers", "daemons/replica/reads",
    "daemons/replica/replica", "daemons/replica/waiting", "daemons/replica/writes",
    "daemons/shardkv/lock_waits", "daemons/shardkv/role",
    "daemons/redis/connection", "daemons/redis/direct", "daemons/redis/expiry", "daemons/redis/lanes",
    "daemons/redis/pauses",
    "daemons/redis/parser", "daemons/redis/reads", "daemons/redis/routing", "daemons/redis/strings",
    "daemons/redis/table", "daemons/redis/view", "daemons/redis/writes",
    "sim/disk", "sim/next_release", "sim/process",
)  # fmt: skip
"""With all that derives a class from one of theirs, wherever it is: an interpreted class can't."""
NEVER_ON_THE_WAY = "raftkv/raft/invariants.py"
WANTED = os.environ.get("RAFTKV_COMPILE", "")


def is_possible() -> bool:
    """Whether there are a C compiler and Python's headers."""
    compiler = (os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc").split()[0]
    return shutil.which(compiler) is not None and Path(sysconfig.get_path("include"), "Python.h").exists()


def compiled() -> dict[str, Any]:
    """What `setup` has to be told for it."""
    requirement = "mypy>=1.18"
    try:
        from mypyc.build import mypycify
    except ImportError:
        return {"setup_requires": [requirement]}  # pip asks for this first, and runs this file again with it
    if not {"bdist_wheel", "build_ext", "install"} & set(sys.argv):
        return {"setup_requires": [requirement]}  # only names and numbers are wanted
    paths = [str(path) for package in PACKAGES for path in sorted(Path("raftkv", package).glob("[!_]*.py"))]
    paths += [f"raftkv/{module}.py" for module in MODULES]
    paths.remove(NEVER_ON_THE_WAY)
    # The dependencies aren't there while it is built; the types are checked by `make check`.
    flags = ["--config-file=", "--ignore-missing-imports"]
    level = os.environ.get("RAFTKV_OPTIMIZE", "2")
    return {
        "ext_modules": mypycify(flags + paths, opt_level=level, debug_level="0", multi_file=True),
        "setup_requires": [requirement],
        "cmdclass": {"build_ext": BuildInParallel},
    }


class BuildInParallel(build_ext):
    """Compiles the files of an extension at the same time, one on each processor. mypyc makes one for each module."""

    def build_extensions(self) -> None:
        compile_some = self.compiler.compile

        def compile_all(sources: list[str], **options: Any) -> list[str]:
            with ThreadPoolExecutor(os.cpu_count()) as pool:
                found = pool.map(lambda source: compile_some([source], **options), sources)
                return [name for names in found for name in names]

        self.compiler.compile = compile_all
        super().build_extensions()


if WANTED == "1" and "editable_wheel" in sys.argv:
    sys.exit("raftkv: RAFTKV_COMPILE=1 is not for an editable installation: edits would have no effect")
if WANTED == "1" and not is_possible():
    sys.exit("raftkv: RAFTKV_COMPILE=1 needs a C compiler and Python's headers: apt-get install gcc python3-dev")
is_compiled = WANTED != "0" and is_possible() and "editable_wheel" not in sys.argv
if not is_compiled:
    sys.stderr.write("raftkv: this installation is interpreted, and takes more CPU than a compiled one\n")
setup(**(compiled() if is_compiled else {}))
