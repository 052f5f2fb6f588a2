"""`raftkv local logs`: merges the daemons' log files by time, and follows them. It needs no running daemon."""

import heapq
import re
import sys
import time
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raftkv.cli.output.forms import printable
from raftkv.cli.output.printers import has_lost_reader, write_all
from raftkv.cli.tools.local.admission import replica_name_of
from raftkv.cli.tools.local.cluster import require_state
from raftkv.cli.tools.local.faults import Faults
from raftkv.cli.tools.local.ready import STATUS_TIMEOUT_S, log_path

POLL_S = 0.2
_TIME = re.compile(rb'(?:\{"time": ")?(\d{4}-\d\d-\d\dT[\d:.]+)')


class Line(NamedTuple):
    time: bytes = b""  # in a traceback, that of the line before
    replica: str = ""
    end: int = 0  # the file offset
    text: bytes = b""


def _new_lines(path: Path, replica: str, latest: dict[str, Line], follow: bool) -> Iterator[Line]:
    """Yield the lines after `latest[replica]`, or all if that line is gone because the file was rotated."""
    with suppress(FileNotFoundError), path.open("rb") as file:
        line = latest[replica]
        file.seek(line.end - len(line.text))
        if file.read(len(line.text)) != line.text:
            line = latest[replica] = Line(end=file.seek(0))
        while (text := file.readline()) and (text.endswith(b"\n") or not follow):
            timestamp = found[1] if (found := _TIME.match(text)) else line.time
            line = latest[replica] = Line(timestamp, replica, line.end + len(text), text)
            yield line


def print_logs(data_dir: Path, names: Sequence[str], tail: int | None, follow: bool) -> None:
    """Print the last `tail` lines of each named replica, or of all. Raises UsageError, LocalFailure and OSError."""
    named = [Faults(data_dir, STATUS_TIMEOUT_S, print).find("local logs", name, None) for name in names]
    latest = defaultdict[str, Line](Line)
    while sys.stdout is not None and not has_lost_reader(out := sys.stdout.buffer):
        paths = {
            str(replica_name_of(each)): log_path(data_dir, each) for each in named or require_state(data_dir).processes
        }
        logs, width = [_new_lines(path, name, latest, follow) for name, path in paths.items()], max(map(len, paths))
        for line in heapq.merge(*(log if tail is None else deque(log, min(tail, sys.maxsize)) for log in logs)):
            text = printable(line.text.rstrip(b"\n")).encode()
            write_all(out, b"%-*b | %b\n" % (width, line.replica.encode(), text))
        out.flush()
        if not follow:
            return
        tail = None
        time.sleep(POLL_S)
    raise BrokenPipeError
