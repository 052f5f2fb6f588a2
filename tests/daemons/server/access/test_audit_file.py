"""`--audit-log`: the format, rotation, and destinations that fail or block."""

from __future__ import annotations

import json
import logging
import os
import select
from pathlib import Path
from typing import Any

import pytest

from raftkv.daemons.process.logs import AuditHandler, JsonFormatter
from raftkv.daemons.server.access.audit_file import AuditFile, problem
from tests.waiting import HANG_S


def record(**fields: Any) -> logging.LogRecord:
    return logging.makeLogRecord(
        {"name": "raftkv.audit", "levelno": logging.INFO, "levelname": "INFO", "audit": fields}
    )


def write(handler: AuditHandler, number: int) -> None:
    handler.emit(record(event="change", number=number))
    assert handler._writer.flush(HANG_S)


def numbers(path: Path) -> list[Any]:
    return [line.get("number", line.get("count")) for line in map(json.loads, path.read_text().splitlines())]


def test_records_are_appended_to_a_private_file_with_the_time_first(tmp_path: Path) -> None:
    path = tmp_path / "audit"
    for number in (1, 2):
        write(AuditHandler(str(path), "controller 0"), number)
    first = json.loads(path.read_text().splitlines()[0])
    assert list(first) == ["time", "daemon", "event", "number"] and first["time"].endswith("Z")
    assert numbers(path) == [1, 2] and path.stat().st_mode & 0o777 == 0o600


def test_in_a_json_log_the_record_is_an_object() -> None:
    assert json.loads(JsonFormatter().format(record(user="Jürgen\n")))["audit"] == {"user": "Jürgen\n"}


def test_rotation_by_renaming(tmp_path: Path) -> None:
    path = tmp_path / "audit"
    handler = AuditHandler(str(path), "d")
    write(handler, 1)
    path.rename(tmp_path / "1")
    write(handler, 2)
    path.rename(tmp_path / "2")
    path.touch()  # as logrotate's `create` does
    write(handler, 3)
    assert [numbers(tmp_path / name) for name in ("1", "2", "audit")] == [[1], [2], [3]]


def test_a_path_that_can_not_be_reopened(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path, old = tmp_path / "audit", tmp_path / "old"
    handler = AuditHandler(str(path), "d")
    path.rename(old)
    path.mkdir()
    write(handler, 10)
    assert numbers(old) == [10]
    old.unlink()
    write(handler, 11)
    write(handler, 12)
    path.rmdir()
    write(handler, 13)
    assert numbers(path) == [2, 13] and handler.lost == 2
    assert caplog.text.count(f"can't reopen --audit-log {path}: Is a directory") == 1


def test_a_fifo_needs_a_reader_and_a_stalled_one_causes_a_counted_gap(tmp_path: Path) -> None:
    path = tmp_path / "fifo"
    os.mkfifo(path)
    with pytest.raises(OSError) as refusal:
        AuditFile(str(path))
    assert problem(str(path), refusal.value).endswith("a FIFO without a reader")
    reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    handler = AuditHandler(str(path), "d")
    for _ in range(200):
        handler.emit(record(event="change", padding="x" * 10_000))
    data, lines = b"", []
    while sum(line.get("count", 1) for line in lines) < 200:
        assert select.select([reader], [], [], HANG_S)[0]
        *complete, data = (data + os.read(reader, 1 << 20)).split(b"\n")
        lines += map(json.loads, complete)
    os.close(reader)
    assert 0 < handler.lost == sum(line["count"] for line in lines if line["event"] == "lost")
