"""The old program is the old program, although today's is installed and lies in the current folder."""

from __future__ import annotations

import subprocess
import sys

import pytest

from raftkv.protocol.cluster_versions import PRESENT
from tests.compatibility import old_release
from tests.compatibility.old_release import ROOT, old_command, old_environment, old_source


def output(command: list[str], version: str = old_release.VERSION) -> str:
    return subprocess.check_output(command, env=old_environment(version), cwd=ROOT, text=True)


@pytest.mark.long
def test_it_says_its_version() -> None:
    assert output(old_command("--version")) == f"raftkv, version {old_release.VERSION}\n"


@pytest.mark.long
@pytest.mark.parametrize("version", old_release.COMMITS)
def test_its_package_is_that_of_the_history(version: str) -> None:
    program = "import raftkv, raftkv.cli.main as main; print(raftkv.__version__, main.__file__)"
    assert output([sys.executable, "-c", program], version) == f"{version} {old_source(version)}/raftkv/cli/main.py\n"


def test_every_release_before_this_one_is_listed() -> None:
    earlier = {release: number for number, release in enumerate(PRESENT.first) if release != PRESENT.name}
    assert earlier.items() <= old_release.CLUSTER_VERSIONS.items()
    assert list(old_release.CLUSTER_VERSIONS) == list(old_release.COMMITS)


@pytest.mark.parametrize(("ci", "outcome"), [("true", pytest.fail.Exception), ("", pytest.skip.Exception)])
def test_without_the_history(monkeypatch: pytest.MonkeyPatch, ci: str, outcome: type[BaseException]) -> None:
    monkeypatch.setenv("CI", ci)
    monkeypatch.setitem(old_release.COMMITS, "0.1.0", "0" * 40)
    with pytest.raises(outcome, match=r"release 0\.1\.0 is not in git's history here: fatal"):
        old_release.archive("0.1.0")
