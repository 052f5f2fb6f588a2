import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv.cli import interrupts


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The commands run in this process. The settings file is config/raftkv/config.toml."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setattr(interrupts, "raise_once", lambda: None)
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)  # for speed
    umask = os.umask(0o022)
    yield
    os.umask(umask)
