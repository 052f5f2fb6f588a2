"""Daemon logging to standard error: one line per record, as text or as a JSON object.

Python's own warnings and uncaught exceptions are converted to records too, so that a JSON log contains only JSON
objects. Audit records are part of this log at every level, unless `--audit-log` gives them a file of their own.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Callable, Mapping
from datetime import UTC, datetime

from raftkv.daemons.process.log_writer import LogWriter
from raftkv.daemons.server.access.audit_file import AuditFile

STDERR = 2
FLUSH_S_MAX = 1.0

log = logging.getLogger("raftkv")
audit_log = logging.getLogger("raftkv.audit")


class JsonFormatter(logging.Formatter):
    """Makes a JSON object of a record: time (ISO 8601, UTC), level, logger, message, the fields of `who` (which daemon
    it is), and a traceback or an audit record if there is one."""

    def __init__(self, who: Mapping[str, object] | None = None) -> None:
        super().__init__()
        self._who = dict(who or {})

    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, object] = {
            "time": _utc_time(record),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
            **self._who,
        }
        if hasattr(record, "audit"):
            line.update(message="audit", audit=record.audit)
        if record.exc_info:
            line["traceback"] = self.formatException(record.exc_info)
        if record.stack_info:
            line["stack"] = self.formatStack(record.stack_info)
        return json.dumps(line, ensure_ascii=False)


class LogHandler(logging.Handler):
    """Hands each record, as a line, to a `LogWriter`, so that the daemon never waits for its standard error."""

    def __init__(self, descriptor: int | Callable[[], int]) -> None:
        super().__init__()
        self._writer = LogWriter(descriptor, self._notice)

    def emit(self, record: logging.LogRecord) -> None:
        """Write the record. One that can't be formatted is a bug; it is replaced by an error that says so."""
        try:
            line = self.format(record)
        except Exception as error:
            line = self.format(_record(logging.ERROR, f"{record.msg!r} can't be logged: {error!r}"))
        self.write(line, last=record.levelno >= logging.CRITICAL)

    def write(self, line: str, *, last: bool = False) -> None:
        self._writer.write(line + "\n", last=last)

    def flush(self) -> None:
        """Wait until the log is written, but at most FLUSH_S_MAX: whoever reads standard error may have stopped."""
        self._writer.flush(FLUSH_S_MAX)

    @property
    def lost(self) -> int:
        return self._writer.lost

    def _notice(self, count: int) -> str:
        text = f"{count} log {'line' if count == 1 else 'lines'} dropped here: standard error was not accepting output"
        return self.format(_record(logging.WARNING, text)) + "\n"


class AuditHandler(LogHandler):
    """Writes the records of the daemon `name` to `--audit-log`, one JSON object per line. Raises OSError."""

    def __init__(self, path: str, name: str) -> None:
        super().__init__(AuditFile(path).descriptor)
        self._daemon = name

    def format(self, record: logging.LogRecord) -> str:
        fields = getattr(record, "audit", None) or {"event": "error", "message": record.getMessage()}
        return json.dumps({"time": _utc_time(record), "daemon": self._daemon, **fields})

    def _notice(self, count: int) -> str:
        record = _record(logging.WARNING, "")
        record.audit = {"event": "lost", "count": count}
        return self.format(record) + "\n"


def configure_logging(level: str, form: str, who: Mapping[str, object] | None = None) -> None:
    """Send all records of at least `level` to stderr. `form` is 'text' or 'json'; each JSON object has the fields of
    `who`."""
    handler = LogHandler(STDERR)
    if form == "json":
        handler.setFormatter(JsonFormatter(who))
    else:
        handler.setFormatter(
            logging.Formatter("%(asctime)s.%(msecs)03d %(levelname)s %(message)s", datefmt="%Y-%m-%dT%H:%M:%S")
        )
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    audit_log.setLevel(logging.INFO)
    logging.captureWarnings(True)
    sys.excepthook = lambda kind, error, trace: log.critical("exiting on uncaught exception: %r", error, exc_info=error)
    sys.unraisablehook = lambda args: log.error(
        "%s: %r", args.err_msg or "ignored", args.object, exc_info=args.exc_value
    )


def open_audit_log(path: str, name: str) -> None:
    """Send the audit records of the daemon `name` to a file instead of the log. Raise OSError."""
    audit_log.handlers[:] = [AuditHandler(path, name)]
    audit_log.propagate = False


def say_last(text: str) -> None:
    """Log `text`, which says why the process ends, and wait until it is written.

    In a text log the line begins with `raftkv:`, for people. In a JSON log it is a record.
    """
    for handler in logging.getLogger().handlers:
        if isinstance(handler, LogHandler) and not isinstance(handler.formatter, JsonFormatter):
            handler.write(f"raftkv: {text}", last=True)
            break
    else:
        log.critical("%s", text)
    flush()


def flush() -> None:
    """Wait until the audit log and the log are written, but at most FLUSH_S_MAX for each."""
    for handler in (*audit_log.handlers, *logging.getLogger().handlers):
        handler.flush()


def lines_lost(logger: logging.Logger = logging.root) -> int:
    """The number of lines that the handlers of `logger` could not write, since the start."""
    return sum(handler.lost for handler in logger.handlers if isinstance(handler, LogHandler))


def _utc_time(record: logging.LogRecord) -> str:
    return datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _record(level: int, text: str) -> logging.LogRecord:
    return logging.LogRecord(log.name, level, __file__, 0, text, None, None)
