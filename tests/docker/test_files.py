"""What can be said of the files without an engine."""

from __future__ import annotations

import re
import tomllib

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.docker.stack import ROOT

IMAGE = {"sys_platform": "linux", "python_version": "3.11"}


def pins_of(name: str) -> dict[str, str]:
    """The version of each package in a lock file."""
    lock = (ROOT / name).read_text(encoding="utf-8")
    pins = dict(re.findall(r"^([a-z0-9-]+)==(\S+)(?: ;.*)? \\\n    --hash=sha256:", lock, re.MULTILINE))
    assert len(pins) == len(re.findall(r"^\S+==", lock, re.MULTILINE)), "every pin has a hash"
    return pins


def test_the_lock_file_fits_what_the_project_asks_for() -> None:
    """If this fails, run the command that stands at the top of requirements.lock."""
    pins = pins_of("requirements.lock")
    assert "mypy" not in pins, "what only compiles isn't needed later"
    assert "mypy" in pins_of("requirements-build.lock")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    extras = [text for name in ("http", "redis", "s3") for text in project["project"]["optional-dependencies"][name]]
    for text in [*project["project"]["dependencies"], *extras, *project["build-system"]["requires"]]:
        wanted = Requirement(text)
        if wanted.marker is not None and not wanted.marker.evaluate(IMAGE):
            continue
        assert wanted.specifier.contains(pins[canonicalize_name(wanted.name)]), text
