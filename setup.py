"""`pip install .` and `make wheel` compile the modules on the request path with mypyc.

This requires a C compiler and Python's headers. If compilation fails for any reason, the build prints a one-line reason
and installs the same sources as pure Python. RAFTKV_COMPILE=1 makes the failure an error. RAFTKV_COMPILE=0 and editable
installs never compile. From Python 3.15 on, where servers can't run, the default is not to compile.
`raftkv-ctl status -o json` and the log show whether a daemon runs compiled code.
"""

import ctypes
import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py

PACKAGES = (
    "raft", "machines", "machines/collections", "machines/controller", "machines/shardkv", "machines/shardkv/changes",
    "machines/shardkv/keys", "machines/shardkv/migration", "machines/shardkv/transactions",
)  # fmt: skip
MODULES = (
    "client/ranges/groups", "client/rpc/calls", "client/rpc/pool", "client/rpc/replicas", "client/rpc/retry",
    "client/rpc/routing", "client/txn/advisory_locks", "client/txn/commit", "client/txn/coordinators",
    "client/txn/locking", "daemons/coordinator/broadcasts", "daemons/coordinator/commit_gate",
    "daemons/coordinator/locations", "daemons/coordinator/open_transactions", "daemons/coordinator/outages",
    "daemons/coordinator/two_phase_commit", "daemons/coordinator/voting", "daemons/failpoints", "daemons/member",
    "daemons/monitoring/histogram", "daemons/monitoring/inspection/slow_log", "daemons/monitoring/inspection/traces",
    "daemons/monitoring/metrics/meters", "daemons/remote/group_calls", "daemons/replica/applying",
    "daemons/replica/compaction", "daemons/replica/delays", "daemons/replica/peers/directory",
    "daemons/replica/peers/hello", "daemons/replica/peers/transport", "daemons/replica/prefetch",
    "daemons/replica/reads", "daemons/replica/replica", "daemons/replica/timeline", "daemons/replica/turns",
    "daemons/replica/waiting", "daemons/replica/writes", "daemons/server/access/checks", "daemons/server/access/logins",
    "daemons/server/client_connection", "daemons/server/dispatch", "daemons/server/service", "daemons/shardkv/effects",
    "daemons/shardkv/entry_budget", "daemons/shardkv/journals", "daemons/shardkv/lookups",
    "daemons/shardkv/migration/exports", "daemons/shardkv/migration/throttle", "daemons/shardkv/named_locks/queues",
    "daemons/shardkv/reads", "daemons/shardkv/role", "daemons/shardkv/serving", "daemons/shardkv/slice_queue",
    "daemons/shardkv/term", "daemons/shardkv/transactions/advisory_locks", "daemons/shardkv/transactions/decisions",
    "daemons/shardkv/transactions/lock_waits", "daemons/shardkv/transactions/requests",
    "daemons/shardkv/watches/parked_polls", "daemons/shardkv/watches/polls", "daemons/shardkv/watches/progress",
    "daemons/shardkv/watches/requests", "daemons/shardkv/watches/starts", "daemons/shardkv/write_policy",
    "daemons/shardkv/writes", "protocol/frames",
    "protocol/item_count", "protocol/messages", "protocol/part_lists", "protocol/raft_codec",
    "protocol/replies/migration", "protocol/replies/transactions", "protocol/replies/watches", "protocol/request_codec",
    "protocol/runtime/long_work", "protocol/transport/channel", "protocol/transport/connection",
    "protocol/transport/peer_link", "protocol/users", "redis/admission", "redis/commands/collections/hashes",
    "redis/commands/collections/lists", "redis/commands/collections/sorted_sets", "redis/commands/expiry",
    "redis/commands/strings", "redis/connection", "redis/execution/command", "redis/execution/edits",
    "redis/execution/executor", "redis/execution/jobs", "redis/execution/local", "redis/execution/operations",
    "redis/execution/plans", "redis/execution/queues", "redis/execution/router", "redis/execution/view",
    "redis/pipeline", "redis/session/multi", "redis/session/pauses", "redis/session/state", "redis/table",
    "redis/wire/parser", "salvage/uncertainty", "sim/disk", "sim/next_release", "sim/nodes/machine", "sim/process",
    "storage/direct_writes", "storage/disk", "storage/disk_waits", "storage/engine", "storage/fetches",
    "storage/memory", "storage/read_plan", "storage/rocks/engine", "storage/rocks/index", "storage/rocks/readers",
    "storage/rocks/tombstones", "storage/store", "storage/wal/format", "storage/wal/log",
)  # fmt: skip
"""Includes every module that subclasses a compiled class, because an interpreted class can't."""
MANUAL = ("*.md", "docs/**/*.md", "deploy/systemd/*", "compose/alerts.yml", "examples/*.*")
"""As in raftkv/cli/tools/manual/pages.py."""
NEVER_ON_THE_WAY = "raftkv/raft/invariants.py"
REQUIRED_TO_COMPILE = ["mypy>=2.5,<2.6", "msgspec>=0.23,<0.24"]
"""With the same bounds as in pyproject.toml. Each minor release of mypy changes what type-checks and what code is
generated. mypyc needs msgspec's types, because compiled code reads the fields of commands."""
BUILD = "build/setup"
"""Emptied before each build: setuptools packs whatever it finds in its build directory into the wheel."""
WANTED = os.environ.get("RAFTKV_COMPILE") or ("" if sys.version_info < (3, 15) else "0")
LEVEL = os.environ.get("RAFTKV_OPTIMIZE", "1")
"""The C optimization level. Generated code mostly calls the interpreter, so level 2 gains little for its long build."""
GCC_LEVEL_1 = (
    "-fno-tree-pta", "-fno-tree-dominator-opts", "-fno-tree-fre", "-fno-tree-dse", "-fno-tree-sra", "-fno-tree-sink",
    "-fno-tree-ch", "-fno-tree-loop-optimize", "-fno-tree-bit-ccp", "-fno-tree-reassoc", "-fno-tree-slsr",
    "-fno-ipa-modref", "-fno-ipa-pure-const", "-fno-ipa-reference", "-fno-dse", "-fno-if-conversion",
    "-fno-if-conversion2", "-fno-forward-propagate", "-fno-move-loop-invariants", "-fno-thread-jumps",
    "-fno-inline-functions-called-once", "-fno-shrink-wrap", "-fno-plt",
)  # fmt: skip
"""Omits passes that take a third of GCC's time and find little in generated code. -fno-plt makes its calls cheaper.
Used only if the compiler accepts them all."""
UNIT_BYTES = 1_500_000
"""Larger translation units parse the headers less often, but need more memory and keep fewer processors busy."""


class Unit(NamedTuple):
    sources: list[str]
    flags: list[str]


def run(*command: str, **options: Any) -> str | None:
    """Run a command silently. Return None if it succeeds, else the line of its output that best explains why not."""
    try:
        done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, errors="replace", **options)
    except OSError as error:
        return str(error)
    if done.returncode == 0:
        return None
    lines = done.stdout.strip().splitlines() or [f"exit status {done.returncode}"]
    return next((line for line in lines if "error: " in line.lower()), lines[-1]).strip()


def tell(line: str) -> None:
    """Write to standard error, and to the terminal as well: pip hides the output of a build that succeeds."""
    sys.stderr.write(line)
    with suppress(OSError), open("/dev/tty", "w") as terminal:
        if not sys.stderr.isatty():
            terminal.write(f"\n{line}")


def compiler_problem(*options: str) -> str | None:
    """Test the compiler on a one-line file, to fail early, before mypyc's slow generation of the C files."""
    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")
    flags = ("-I", sysconfig.get_path("include"), "-fsyntax-only", "-x", "c", "-")
    problem = run(*compiler, *options, *flags, input="#include <Python.h>\n")
    return problem and f"no working C compiler or Python headers; on Debian, install gcc and python3-dev: {problem}"


def can_install_requirements() -> bool:
    """Ask pip in advance, because a build requirement that it can't install fails the whole installation.

    This follows pip's configuration and environment variables, but not the command line of the installing pip.
    """
    pip = (sys.executable, "-E", "-m", "pip")  # -E leaves pip's isolated build environment, which hides pip
    if run(*pip, "--version"):
        return True  # another installer, such as uv, which can't be asked
    with tempfile.TemporaryDirectory() as wheels:
        options = ("--only-binary=:all:", "--retries=1", "--dest", wheels)
        return run(*pip, "download", *options, *REQUIRED_TO_COMPILE) is None


def concatenate(sources: list[str]) -> str:
    """Write C files into one translation unit, so that the compiler parses their headers once. Return its path."""
    unit = f"{sources[0]}.unit.c"
    with open(unit, "wb") as file:
        for number, source in enumerate(sources):
            file.write(b"#undef PyInit___init__\n#define PyInit___init__ unused_%d\n" % number)  # every shim has one
            file.write(Path(source).read_bytes())
    return unit


def translation_units(sources: list[str]) -> list[Unit]:
    """Divide the library's C files into units, the slowest to compile first, so that all processors finish together."""
    flags = list(GCC_LEVEL_1) if LEVEL == "1" and not compiler_problem(*GCC_LEVEL_1) else []
    generated = [source for source in sources if Path(source).name.startswith("__native")]
    runtime = [source for source in sources if source not in generated]
    simulator = [source for source in generated if re.search("___(sim___|storage___memory)", source)]
    batches: list[list[str]] = [[]]
    for source in generated:
        if source not in simulator:
            if sum(map(os.path.getsize, batches[-1])) > UNIT_BYTES:
                batches.append([])
            batches[-1].append(source)
    batches.sort(key=lambda batch: sum(map(os.path.getsize, batch)), reverse=True)
    units = [Unit(runtime, ["-O2"] if LEVEL == "1" else []), *(Unit(batch, flags) for batch in batches)]
    return [unit for unit in (*units, Unit(simulator, ["-O0"])) if unit.sources]


class BuildInParallel(build_ext):
    """Builds mypyc's output on all usable processors, and checks that the results load.

    The output is one library with all the code, and for each module a shim: an extension that imports it from there.
    `build_ext -j` parallelizes only across extensions, so it would compile the library's 230 files on one processor,
    and parse the headers for each. At -O0, it takes 266 CPU seconds instead of 185, and 194 of them are serial.
    """

    def build_extensions(self) -> None:
        library, *shims = self.extensions
        packages: dict[str, list[Extension]] = {}
        for shim in shims:
            packages.setdefault(shim.name.rpartition(".")[0], []).append(shim)
        cpus = runpy.run_path("raftkv/protocol/runtime/cpus.py")["usable_cpus"]()  # the package isn't on the path yet
        with ThreadPoolExecutor(cpus) as pool:
            objects = pool.map(partial(self.compile_unit, library), translation_units(library.sources))
            built_shims = pool.map(self.build_shims, packages.values())
            library.sources, library.extra_objects = [], list(objects)
            pool.submit(self.build_extension, library).result()
            list(built_shims)
        for extension in self.extensions:  # a toolchain can succeed and produce nothing, or code for another machine
            ctypes.CDLL(str(Path(self.get_ext_fullpath(extension.name)).resolve()))

    def compile_unit(self, library: Extension, unit: Unit) -> str:
        flags = [*library.extra_compile_args, "-w", *unit.flags]  # warnings take time, and mypyc makes them errors
        return self.compiler.compile(
            [concatenate(unit.sources)], self.build_temp, include_dirs=library.include_dirs, extra_postargs=flags
        )[0]

    def build_shims(self, shims: list[Extension]) -> None:
        """Build one file with the entry points of a package's modules, and copy it: Python picks one by file name."""
        first, *others = shims
        first.sources = [concatenate([source for shim in shims for source in shim.sources])]
        self.build_extension(first)
        for other in others:
            shutil.copy(self.get_ext_fullpath(first.name), self.get_ext_fullpath(other.name))


class BuildWithManual(build_py):
    def run(self) -> None:
        super().run()
        for file in (file for pattern in MANUAL for file in Path().glob(pattern)):
            copy = Path(self.build_lib, "raftkv/cli/tools/manual/files", file)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, copy)


def build(*, compiled: bool) -> None:
    shutil.rmtree(BUILD, ignore_errors=True)
    extensions = []
    if compiled:
        if problem := compiler_problem():
            sys.exit(f"error: {problem}")
        from mypyc.build import mypycify

        paths = [str(path) for package in PACKAGES for path in sorted(Path("raftkv", package).glob("[!_]*.py"))]
        paths += [f"raftkv/{module}.py" for module in MODULES]
        paths.remove(NEVER_ON_THE_WAY)
        # The other dependencies aren't installed during the build; `make check` checks against their types.
        flags = ["--config-file=", "--ignore-missing-imports", f"--cache-dir={BUILD}/mypy"]
        extensions = mypycify(flags + paths, opt_level=LEVEL, debug_level="0", multi_file=True, target_dir=BUILD)
    commands = {"build_ext": BuildInParallel, "build_py": BuildWithManual}
    setup(ext_modules=extensions, cmdclass=commands, options={"build": {"build_base": BUILD}})


if WANTED == "1" and "editable_wheel" in sys.argv:
    sys.exit("raftkv: RAFTKV_COMPILE=1 can't be used with an editable installation; edits would have no effect")
if not {"bdist_wheel", "build", "build_ext", "install"} & set(sys.argv):
    # Installers run `egg_info` to learn the build requirements.
    needs_mypy = "egg_info" in sys.argv and WANTED != "0"
    needs_mypy = needs_mypy and (WANTED == "1" or (not compiler_problem() and can_install_requirements()))
    setup(setup_requires=REQUIRED_TO_COMPILE if needs_mypy else [])
elif WANTED in ("0", "1"):
    build(compiled=WANTED == "1")
else:
    if find_spec("mypyc"):  # not installed if there is no compiler
        tell(
            "raftkv: compiling the servers to native code, which takes about 3 minutes on two cores. "
            "To skip this, as for a client, set RAFTKV_COMPILE=0.\n"
        )
    # In a child process, so that not even a crash of mypyc ends the installation.
    if reason := run(sys.executable, "setup.py", *sys.argv[1:], env={**os.environ, "RAFTKV_COMPILE": "1"}):
        tell(
            f"raftkv: can't compile ({reason.removeprefix('error: ')}); installing the slower interpreted version. "
            "Set RAFTKV_COMPILE=1 to see the full error.\n"
        )
        build(compiled=False)
