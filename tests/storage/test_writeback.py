"""The thread that sends growing tables to the device."""

from __future__ import annotations

import os
import queue
import shutil
import sys
import threading
from pathlib import Path

import pytest

from raftkv.storage.rocks.engine import RocksEngine
from raftkv.storage.rocks.writeback import PIECE_BYTES, Writeback
from tests.storage.helpers import run
from tests.waiting import HANG_S

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it uses inotify")


def resources() -> tuple[int, int]:
    watches = [path for path in Path("/proc/self/fd").iterdir() if "inotify" in os.path.realpath(path)]
    return len(watches), sum(thread.name == "rocksdb-writeback" for thread in threading.enumerate())


def test_whole_pieces_of_tables_are_sent(tmp_path: Path) -> None:
    writeback, sent = Writeback(str(tmp_path)), queue.SimpleQueue()
    real = writeback._libc.sync_file_range
    writeback._libc.sync_file_range = lambda table, start, size, flags: sent.put(
        (size, real(table, start, size, flags))
    )
    (tmp_path / "LOG").write_bytes(bytes(5 * PIECE_BYTES))
    (tmp_path / "000001.sst").write_bytes(b"short")
    (tmp_path / "000002.sst").write_bytes(bytes(PIECE_BYTES + 1))
    assert sent.get(timeout=HANG_S) == (PIECE_BYTES, 0)
    writeback.close()
    assert sent.empty()


@pytest.mark.parametrize("ending", ["close", "abandon"])
def test_engine_releases_the_thread(tmp_path: Path, ending: str) -> None:
    watches, threads = before = resources()
    engine = RocksEngine(str(tmp_path))
    assert resources() == (watches + 1, threads + 1)
    engine.close() if ending == "close" else run(engine.abandon())
    assert resources() == before


@pytest.mark.parametrize("is_missing_at_first", [True, False])
def test_missing_directory_is_harmless(
    tmp_path: Path, is_missing_at_first: bool, caplog: pytest.LogCaptureFixture
) -> None:
    before = resources()
    writeback = Writeback(str(tmp_path / ("missing" if is_missing_at_first else "")))
    assert ("No such file or directory" in caplog.text) == is_missing_at_first
    shutil.rmtree(tmp_path)
    writeback.close()
    writeback.close()
    assert resources() == before
