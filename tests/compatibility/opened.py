"""The clusters that release 0.1.0 left behind, on today's programs."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from raftkv.client.sync import SyncControllers, SyncRaftKV
from tests.cli.clusters import Ran, run
from tests.compatibility.data import claimed, controllers_of, unpack
from tests.compatibility.old_release import ROOT

Pairs = dict[bytes, tuple[bytes, int]]
"""Value and version by key."""


class OpenedCluster:
    """One that `raftkv local` keeps in `folder`. `expected` is what its maker has noted."""

    def __init__(self, name: str, folder: Path, expected: dict[str, Any]) -> None:
        self.folder = folder
        self.expected = expected
        self.controllers = controllers_of(name)
        self.kv = SyncRaftKV(self.controllers, timeout_s=120)
        self.map = SyncControllers(self.controllers, timeout_s=120)

    def local(self, command: str, *options: str, source: str = "") -> Ran:
        """Run `raftkv local`, today's or the release whose package is in the folder `source`."""
        arguments = ("local", command, "--data-dir", str(self.folder), *options)
        ran = run("raftkv", *arguments, PYTHONPATH=source, PYTHONSAFEPATH="1" if source else "")
        assert ran.code == 0, ran.err
        return ran

    def ctl(self, *words: str) -> Ran:
        return run("raftkv-ctl", *words, RAFTKV_CONTROLLERS=",".join(self.controllers))

    @property
    def pairs(self) -> Pairs:
        """What has to be there."""
        found = self.expected["pairs"]
        return {key.encode("latin-1"): (value.encode("latin-1"), version) for key, value, version in found}

    def stored(self) -> Pairs:
        """What is there."""
        return {key: (found.value, found.version) for key, found in self.kv.scan()}

    def value(self, key: str) -> bytes | None:
        found = self.kv.get(key.encode())
        return None if found is None else found.value


@contextmanager
def opened(name: str) -> Iterator[OpenedCluster]:
    """The directory is always the same one, so what an interrupted run has left behind can be found and stopped."""
    folder = ROOT / ".pytest_cache" / f"old-data-{name}"
    with claimed(name):
        if folder.exists():
            run("raftkv", "local", "down", "--wipe", "--data-dir", str(folder))
            shutil.rmtree(folder, ignore_errors=True)
        cluster = OpenedCluster(name, folder, unpack(name, folder))
        try:
            cluster.local("up")
            yield cluster
        finally:
            cluster.kv.close()
            cluster.map.close()
            cluster.local("down", "--wipe")
            shutil.rmtree(folder, ignore_errors=True)


def wait_until(is_so: Callable[[], bool], timeout_s: float = 120.0) -> None:
    deadline_s = time.monotonic() + timeout_s
    while not is_so():
        assert time.monotonic() < deadline_s
        time.sleep(0.1)
