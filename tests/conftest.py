"""For all tests: what they start can be interrupted, no time of day decides whether they pass, and only tests with the
marker `cluster` start daemons. Those with the marker `smoke` start only the shared cluster."""

import gc
import os
import re
import signal
import subprocess
from collections.abc import Generator, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests import compiled, scheduling, stalls
from tests import shared_cluster as shared

pytest_plugins = ["tests.cpu_times"]
pytest_xdist_make_scheduler = scheduling.make_scheduler
shared_cluster = shared.shared_cluster

settings.register_profile(
    "any machine",
    deadline=None,
    # The same examples each time, so that a run judges the change alone. HYPOTHESIS_EXAMPLES searches fresh ones.
    derandomize="HYPOTHESIS_EXAMPLES" not in os.environ,
    suppress_health_check=[HealthCheck.too_slow],
    max_examples=int(os.environ.get("HYPOTHESIS_EXAMPLES", "100")),
)
settings.load_profile("any machine")
# No test meets the developer's own settings, nor the cluster that clients without an address look for.
os.environ["XDG_DATA_HOME"] = "/nonexistent"
os.environ["XDG_CONFIG_HOME"] = "/dev/null/config"  # even root can't create it, as `raftkv secure` would
os.environ["MPLCONFIGDIR"] = str(Path(__file__).parents[1] / "build" / "matplotlib")
for name in ("RAFTKV_CONFIG", "RAFTKV_CONTEXT", "RAFTKV_CONTROLLERS", "RAFTKV_DATA_DIR"):
    os.environ.pop(name, None)
# Nor the developer's object store, nor a cloud's metadata service, which the S3 library would ask for credentials.
for name in [name for name in os.environ if name.startswith("AWS_")]:
    del os.environ[name]
os.environ["AWS_ENDPOINT_URL"] = os.environ["AWS_METADATA_ENDPOINT"] = "http://127.0.0.1:9"
os.environ["AWS_ENDPOINT_URL_STS"] = os.environ["AWS_EC2_METADATA_SERVICE_ENDPOINT"] = "https://127.0.0.1:9"

RELEASE_HANG_S = 2400
"""The least timeout of a release test. Some take ten minutes beside the others, on two slow cores."""
DAEMON_STARTERS = {
    "tests.acceptance.real_rig.RealRig",
    "tests.chaos.clean_run.run_clean",
    "tests.chaos.cluster.ChaosCluster",
    "tests.chaos.run.run",
    "tests.cli.clusters.LocalCluster",
    "tests.cli.clusters.local_up",
    "tests.compatibility.opened.opened",
    "tests.system.cluster.Cluster",
    "tests.system.cluster.Process",
}
"""The helpers that start daemons as processes. All tests of a file that imports one get the marker `cluster`."""
DAEMON_COMMAND = re.compile(
    r"""
    (controller | shardkv | coordinator | local\ up) \s (?!.*--help) .* --data-dir
    | -m\ (bench\. | tests\.chaos)  # programs that start a cluster of their own
    """,
    re.DOTALL | re.VERBOSE,
)
"""What the command lines have in common that start daemons."""
ONLY_QUICK = re.compile(r"not long and not release( and not \w+)*")
"""The expressions of `-m` that select only quick tests."""
SLOW_FILE = re.compile(
    "|".join(
        [
            r"^pytestmark = \[?\s*pytest\.mark\.(long|release|cluster|docker)\b",
            *(rf"^from {module} import .*\b{name}\b" for module, name in (x.rsplit(".", 1) for x in DAEMON_STARTERS)),
        ]
    ),
    re.MULTILINE,
)
"""Text that makes all tests of a file slow, unless they have the marker `smoke`."""


@cache
def starts_daemons(module: ModuleType) -> bool:
    """Whether a file of tests imports a helper that starts daemons."""
    return any(
        f"{getattr(value, '__module__', '')}.{getattr(value, '__name__', '')}" in DAEMON_STARTERS
        for value in vars(module).values()
    )


def runs_only_quick_tests(config: pytest.Config) -> bool:
    return ONLY_QUICK.fullmatch(config.option.markexpr) is not None


def pytest_configure(config: pytest.Config) -> None:
    if runs_only_quick_tests(config):
        # Hypothesis parses every loaded module for constants to try, which takes seconds. It still does so in CI.
        providers.is_local_module_file = lambda path: False


@cache
def is_slow_file(path: Path) -> bool:
    """Whether a file's text shows that it has no quick test."""
    text = path.read_text(encoding="utf-8")
    return "mark.smoke" not in text and SLOW_FILE.search(text) is not None


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Don't import a file whose tests would all be deselected. That saves a quarter of the quick tests' collection."""
    is_test_file = collection_path.name.startswith("test_") and collection_path.suffix == ".py"
    return True if is_test_file and runs_only_quick_tests(config) and is_slow_file(collection_path) else None


def import_own_share(config: pytest.Config) -> None:
    """Import this worker's share of the test files first, so that the other workers find them in the bytecode cache.

    Otherwise, in a new checkout, all workers rewrite the assertions of each file at the same time.
    """
    worker = getattr(config, "workerinput", None)
    if worker is None or config.args_source is not pytest.Config.ArgsSource.TESTPATHS:
        return
    paths = sorted(
        path for path in config.rootpath.glob("tests/**/test_*.py") if not pytest_ignore_collect(path, config)
    )
    for path in paths[int(worker["workerid"].removeprefix("gw")) :: worker["workercount"]]:
        with suppress(Exception, pytest.skip.Exception):  # the collection reports it
            import_module(".".join(path.relative_to(config.rootpath).with_suffix("").parts))


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session):
    """What the collection creates lives until the end, so no garbage collection needs to look at it."""
    gc.disable()
    try:
        import_own_share(session.config)
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(10_000)
        gc.enable()


def shares_cluster(item: pytest.Item | None) -> bool:
    return "shared_cluster" in getattr(item, "fixturenames", ())


@pytest.hookimpl(tryfirst=True)  # before `-m` selects by the markers, and before xdist reads the groups
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark the tests that start daemons, and say which tests have to run in the same process.

    The users of the shared cluster run consecutively in one process. Other tests with a fixture of their module run in
    one process per module; `scheduling.order` spreads the rest.
    """
    items.sort(key=lambda item: not shares_cluster(item))
    for item in items:
        if isinstance(item, pytest.Function):
            if item.get_closest_marker("docker") or shares_cluster(item) or starts_daemons(item.module):
                item.add_marker("cluster")
            if item.get_closest_marker("cluster") and not item.get_closest_marker("smoke"):
                item.add_marker("long")
            if is_slow_file(item.path) and not (item.get_closest_marker("long") or item.get_closest_marker("release")):
                raise pytest.UsageError(f"`make test` would omit {item.nodeid}; correct SLOW_FILE in tests/conftest.py")
            if item.get_closest_marker("release"):
                own = item.get_closest_marker("timeout")
                item.add_marker(pytest.mark.timeout(max(RELEASE_HANG_S, own.args[0] if own else 0)), append=False)
            fixtures = item._fixtureinfo.name2fixturedefs.values()
            if shares_cluster(item):
                item.add_marker(pytest.mark.xdist_group("shared_cluster"))
            elif any(fixture.scope == "module" for candidates in fixtures for fixture in candidates):
                item.add_marker(pytest.mark.xdist_group(item.nodeid.partition("::")[0]))
    if hasattr(config, "workerinput"):
        scheduling.order(items)


@pytest.hookimpl(tryfirst=True)  # before the fixtures start daemons
def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("cluster") and compiled.is_missing():
        pytest.fail("RAFTKV_TEST_COMPILED names a folder without the package; did its build fail?", pytrace=False)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(nextitem: pytest.Item | None) -> Generator[None, None, None]:
    """Stop the shared cluster after its last user, because an idle cluster costs CPU."""
    try:
        return (yield)
    finally:
        if not shares_cluster(nextitem):
            shared.stop()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed and shares_cluster(item):
        report.sections.append(("logs of the shared cluster", shared.note_failure()))
    if report.failed and item.get_closest_marker("cluster"):
        folder = item.config._tmp_path_factory.getbasetemp()
        report.sections.append(("stalls", stalls.evidence(folder, report.start)))
    return report


def pytest_sessionfinish() -> None:
    shared.stop()  # the run may have been interrupted


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """This runs in place of autouse fixtures, which would cost more than many tests do."""
    is_cluster_test = item.get_closest_marker("cluster")
    if is_cluster_test:
        compiled.wait_for_builder()  # here, because the test's timeout hasn't started yet
    may_start_daemons = is_cluster_test and not item.get_closest_marker("smoke")
    with interruptible(), nullcontext() if may_start_daemons else daemons_forbidden():
        return (yield)


@contextmanager
def daemons_forbidden() -> Iterator[None]:
    """Fail a test that starts a daemon other than those of the shared cluster."""
    start = subprocess.Popen.__init__

    def start_unless_daemon(popen: subprocess.Popen[Any], args: Any, *more: Any, **options: Any) -> None:
        words = [args] if isinstance(args, str | bytes | os.PathLike) else args
        command = " ".join(map(os.fsdecode, words))
        if DAEMON_COMMAND.search(command) and f"/{shared.FOLDER_NAME}" not in command:
            pytest.fail("a test that starts a daemon needs the marker `cluster`, and must not have the marker `smoke`")
        start(popen, args, *more, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(subprocess.Popen, "__init__", start_unless_daemon)
        yield


@contextmanager
def interruptible() -> Iterator[None]:
    """SIGINT and SIGHUP act as in a terminal. Background jobs and `nohup` ignore them, and children inherit that."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    hangup = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, hangup)
        signal.signal(signal.SIGINT, before)
