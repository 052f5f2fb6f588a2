"""A clock for the reloaders, and the files of a CA rotation."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from raftkv.protocol.security import reloading
from raftkv.protocol.security.reloading import Reloader
from raftkv.protocol.transport import distrust
from tests.protocol.certificates import Authority, Files


class Clock:
    """Stands for the module `time`. Files look new, unless `wall_s` is set."""

    now_s = wall_s = 0.0

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(reloading, "time", self)
        monkeypatch.setattr(reloading, "CHECK_S", 0.002)
        monkeypatch.setattr(distrust, "SPREAD_S", 0.01)

    def monotonic(self) -> float:
        return self.now_s

    def time(self) -> float:
        return self.wall_s

    def wait(self, seconds: float, *reloaders: Reloader[Any]) -> None:
        """Let the reloaders notice a change, and check again after `seconds`."""
        for step_s in (1.0, seconds):
            self.now_s += step_s
            for each in reloaders:
                each.refresh()


class Pki:
    def __init__(self, folder: Path) -> None:
        old, new = Authority(folder / "old"), Authority(folder / "new")
        self.old, self.renewed, self.new = old.issue("node", days=5), old.issue("renewed"), new.issue("new")
        self.expired = old.issue("expired", days=-1)
        self.client_only = old.issue("client", extension="extendedKeyUsage=clientAuth")
        self.old_ca, self.new_ca = old.cert.read_bytes(), new.cert.read_bytes()
        self.both = self.old_ca + self.new_ca


def replace(path: str | Path, content: bytes) -> None:
    (staged := Path(f"{path}.new")).write_bytes(content)
    staged.replace(path)


def install(folder: Path, pair: Files, cas: bytes) -> Files:
    folder.mkdir(exist_ok=True)
    files = Files(*(str(folder / name) for name in ("tls.pem", "tls.key", "ca.pem")))
    for path, content in zip(files, (Path(pair.cert).read_bytes(), Path(pair.key).read_bytes(), cas), strict=True):
        replace(path, content)
    return files
