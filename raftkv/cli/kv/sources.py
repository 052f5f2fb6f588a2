"""Opens the file, directory or Redis that a command reads its pairs from, and defines the options for reading it."""

from __future__ import annotations

import math
import os
import re
import stat
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, closing
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING

from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError
from raftkv.cli.files.directories import Directory
from raftkv.cli.files.encodings import check_encoding
from raftkv.cli.files.pair_file import PairFile
from raftkv.cli.files.recognition import FORMATS, Stated
from raftkv.cli.files.records import Incomplete, Record, Unavailable, Unreadable, Unsupported
from raftkv.cli.files.remarks import OnRefusal, Refused, Remarks
from raftkv.cli.files.tables import SEPARATORS
from raftkv.cli.interpreter.command_table import DATABASE, Call, Flag, Option, parse_bytes, parse_choice
from raftkv.cli.interpreter.databases import database_prefix
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.kv.import_options import ATOMIC, DRY_RUN, FROM_LINE, PRUNE
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import count
from raftkv.protocol.cluster_versions import DATABASES_PREFIX
from raftkv.protocol.limits import TXN_KEYS_MAX

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.cli.kv.from_redis.source import RedisSource

    Source = PairFile | Directory | RedisSource

STDIN = 0
PATH_MAX = 4096
_REDIS_URL = re.compile(rb"(redis|valkey)s?://", re.IGNORECASE)


@asynccontextmanager
async def opened(session: Session, call: Call, name: bytes) -> AsyncIterator[tuple[Source, Remarks]]:
    """Open the source, and tell the user how it is read. Raises LocalFailure if it is refused.

    A dry run lists all refused keys, and fails at the end of the block if the command would have stopped at one.
    """

    def tell(text: str) -> None:
        note(f"{session.settings.program}: {_subject(call)}: {text}")

    outcome = f"nothing was {'compared' if call.command.name == 'Diff' else 'stored'}"
    on_refusal = OnRefusal.SKIP if call.get(SKIP_REFUSED) else OnRefusal.LIST if call.get(DRY_RUN) else OnRefusal.STOP
    async with AsyncExitStack() as stack:
        file: Source
        if _REDIS_URL.match(name):
            file = await stack.enter_async_context(aclosing(_redis(session, call, name, tell)))
        else:
            descriptor = _open(session, call.command.name, name)
            if descriptor != STDIN:
                stack.callback(os.close, descriptor)
            file = stack.enter_context(closing(_source(call, name, descriptor)))
        try:
            await file.open()
        except (Unreadable, OSError) as error:
            raise unreadable(call, error, outcome) from None
        if call.get(PRUNE) and not (file.has_known_end or call.get(TRUST_END)):
            problem = "nothing shows that the source is complete, and --prune would delete the keys that it lacks"
            advice = "use a whole export in the default format, or pass --trust-end"
            raise unreadable(call, Unreadable(f"{problem}: {advice}"), outcome)
        first = next(
            (Refused(each, why, True) for each in file.known if (why := each.refusal or each.oversize())), None
        )
        if first is not None and on_refusal is OnRefusal.STOP:
            raise unreadable(call, first, outcome)
        tell(file.how)
        is_id = call.get(KEY_COLUMN, "") not in ("", "key")  # the "key" of an export may be empty
        remarks = Remarks(tell, skips_blank_keys=is_id, checks_keys=not file.has_distinct_keys, on_refusal=on_refusal)
        yield file, stack.enter_context(closing(remarks))
    if on_refusal is OnRefusal.LIST and (first := first or remarks.first_refused):
        refused = count(remarks.refused + remarks.incomplete, "key")
        advice = "" if call.get(PRUNE) else "; --skip-refused imports the rest"
        raise LocalFailure(f"{_subject(call)}: {refused} would be refused{advice}; {outcome}", _exit_code(first))


def _redis(session: Session, call: Call, url: bytes, tell: Callable[[str], None]) -> RedisSource:
    _refuse_file_options(call, "Redis' keys are copied unchanged")
    _refuse_hidden(call)
    if find_spec("redis") is None:
        advice = "install `raftkv[redis]` (see `raftkv manual install`)"
        raise LocalFailure(f"{_subject(call)}: this needs the package redis; {advice}")
    from raftkv.cli.kv.from_redis.source import RedisSource

    is_preview = call.get(DRY_RUN)
    return RedisSource(os.fsdecode(url), session.timeout_s(call.options), tell, allows_writes=is_preview)


def _refuse_file_options(call: Call, reason: str) -> None:
    if _stated(call)._replace(trusts_end=False) != Stated() or FROM_LINE in call.options:
        raise UsageError(
            f"{_subject(call)}: {reason}, so --format, --from-line and the other options for files don't apply"
        )


def _refuse_hidden(call: Call) -> None:
    if HIDDEN in call.options:
        raise UsageError(f"{_subject(call)}: --hidden applies only to a directory")


def _source(call: Call, name: bytes, descriptor: int) -> PairFile | Directory:
    if name == b"-" or not stat.S_ISDIR(os.fstat(descriptor).st_mode):
        _refuse_hidden(call)
        file = PairFile(descriptor, _stated(call), call.get(FROM_LINE, 1), None if name == b"-" else name)
        file.keys_max = keys_max(call)
        return file
    _refuse_file_options(call, "a directory's files are read unchanged")
    return Directory(name, call.get(HIDDEN), keys_max(call))


def keys_max(call: Call) -> float:
    """Return how many keys the source may have."""
    return TXN_KEYS_MAX if call.get(ATOMIC) else math.inf


def _stated(call: Call) -> Stated:
    """Return the file's format as far as the options specify it."""
    command = call.command.name
    if call.get(HEADER) and call.get(NO_HEADER):
        raise UsageError(f"{command} takes --header or --no-header, not both")
    header = True if call.get(HEADER) else False if call.get(NO_HEADER) else None
    names = call.get(KEY_COLUMN, ""), call.get(VALUE_COLUMN, "")
    whole_record = call.get(RECORD)
    if whole_record and VALUE_COLUMN in call.options:
        raise UsageError(f"{command} takes --value or --record, not both")
    if whole_record and not call.get(KEY_COLUMN):
        raise UsageError(f"{command} --record needs --key NAME: the column or JSON member that holds the keys")
    strips_spaces = call.get(SPACES) == "strip" if SPACES in call.options else None
    return Stated(
        call.get(FORMAT),
        call.get(ENCODING),
        call.get(SEPARATOR),
        *names,
        header,
        strips_spaces,
        whole_record,
        call.get(TRUST_END),
    )


def _open(session: Session, command: str, name: bytes) -> int:
    """Return a descriptor of the file to import; the name `-` is standard input.

    Raises UsageError if it can't be read.
    """
    if name == b"-":
        if not session.one_shot:
            raise UsageError(f"{command}: - (standard input) can't be used in a script or the shell: specify a file")
        if sys.stdin is None:
            raise UsageError(f"{command}: standard input is closed: specify a file")
        return STDIN
    try:
        return os.open(os.fsdecode(name), os.O_RDONLY | os.O_CLOEXEC)
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else str(error)
        is_address = re.search(rb"://|:[0-9]+(/[0-9]*)?\Z", name)
        name = re.sub(rb"(?s).*@", b"***@", name) if is_address else name
        advice = "a Redis server is written as redis://HOST:PORT" if is_address else "use - for standard input"
        raise UsageError(f"{command}: can't read {show_word(name, PATH_MAX)}: {reason}; {advice}") from None


class Renaming:
    """Gives the keys of one source `prefix` in place of the --strip-prefix.

    With --db, `prefix` begins with that database's. So may the keys, as in the output of `Export --db`: all or none.
    """

    def __init__(self, call: Call, prefix: bytes) -> None:
        self._prefix = prefix
        self._stripped = call.get(STRIP_PREFIX, b"")
        self._is_in_database = DATABASE in call.options or prefix.startswith(DATABASES_PREFIX)
        self._database = b"" if self._stripped.startswith(DATABASES_PREFIX) else database_prefix(call)
        self._has_database: bool | None = None

    def to_store(self, records: Iterator[Record], remarks: Remarks) -> Iterator[Record]:
        """Yield the records that are not skipped, with their final keys. Raises Unreadable."""
        prefix, stripped = self._prefix, self._stripped
        for record in records:
            if remarks.is_plain(record):
                if not prefix and not stripped:
                    yield record
                    continue
            elif not remarks.admit(record):
                continue
            if prefix or stripped:
                record = record._replace(key=self._key(record), size_bytes=len(prefix) + record.size_bytes)
            if (storable := remarks.storable(record)) is not None:
                yield storable

    def _key(self, record: Record) -> bytes:
        at = record.database_bytes
        if at and self._is_in_database:
            raise Unreadable(f"{record.place} keeps its database, so --db needs a URL that ends with /0")
        name = record.key[at:].removeprefix(self._database)
        if self._database:
            has_database = len(name) < len(record.key)
            if self._has_database not in (None, has_database):
                raise Unreadable(f"{record.place}: the source has several Redis databases, but --db takes one")
            self._has_database = has_database
        if not name.startswith(self._stripped):
            raise Unreadable(f"the key {show_word(name, 200)} lacks the --strip-prefix", record.line)
        name = name.removeprefix(self._stripped)
        if self._is_in_database and name.startswith(DATABASES_PREFIX):
            raise Unreadable(f"{record.place} belongs to another Redis database: pass its number to --db")
        return record.key[:at] + self._prefix + name


def unreadable(call: Call, error: Unreadable | OSError, rest: str) -> LocalFailure:
    if isinstance(error, OSError):
        return LocalFailure(f"{_subject(call)}: can't read the file: {error.strerror}; {rest}")
    where = f"{_subject(call)}: line {error.line}" if error.line else _subject(call)
    if isinstance(error, Refused):
        rest += f"; {_skipping(call)}"
    return LocalFailure(f"{where}: {error}; {rest}", _exit_code(error))


def _skipping(call: Call) -> str:
    if call.command.name == "Diff":
        return "--skip-refused skips such keys"
    return "--dry-run lists all such keys" + ("" if call.get(PRUNE) else ", and --skip-refused skips them")


def _exit_code(error: Unreadable) -> ExitCode:
    if isinstance(error, Refused) and error.is_malformed:
        return ExitCode.USAGE
    if isinstance(error, Incomplete):
        return ExitCode.UNHEALTHY
    if isinstance(error, Unavailable):
        return ExitCode.UNAVAILABLE
    return ExitCode.REFUSED if isinstance(error, Unsupported) else ExitCode.USAGE


def _subject(call: Call) -> str:
    """Return the start of a message about a call's source, which is its first argument or its --file."""
    name = call.get(COMPARED_FILE)
    return str(call) if name is None else f"{call} --file {show_word(os.fsencode(name))}"


def _parse_separator(text: str) -> str:
    found = SEPARATORS.get(text.lower(), text)
    if found not in SEPARATORS.values():
        raise ValueError(f"{text!r} is not one of {', '.join(SEPARATORS)}")
    return found


def _column_option(part: str) -> Option[str]:
    text = f"the column or JSON member that holds the {part}s"
    if_empty = f"take the {part}s from the default column; omit it if that is meant"
    return Option((f"--{part}",), text, str, "NAME", variable=False, if_empty=if_empty)


_SPACES_CHOICES = ("keep", "strip")
_HIDDEN_CHOICES = ("include", "skip")
FORMAT = Option(
    ("--format",),
    "input format: " + ", ".join(FORMATS),
    partial(parse_choice, choices=FORMATS),
    "FORM",
    "by the file's name or content",
    variable=False,
    choices=FORMATS,
)

KEY_COLUMN = _column_option("key")
VALUE_COLUMN = _column_option("value")
RECORD = Flag(("--record",), "store each whole row or object as JSON under its --key", variable=False)
HEADER = Flag(("--header",), "the first row of a table is a header", variable=False)
NO_HEADER = Flag(("--no-header",), "the first row of a table is data", variable=False)
SEPARATOR = Option(
    ("--separator",), "field delimiter: comma, semicolon, tab or pipe", _parse_separator, "CHAR", variable=False
)
SPACES = Option(
    ("--spaces",),
    "keep or strip leading spaces in a table's fields",
    partial(parse_choice, choices=_SPACES_CHOICES),
    "HOW",
    variable=False,
    choices=_SPACES_CHOICES,
)
ENCODING = Option(
    ("--encoding",),
    "character encoding, such as windows-1252; raw leaves the bytes unchanged",
    check_encoding,
    "NAME",
    "utf-8",
    variable=False,
)
STRIP_PREFIX = Option(
    ("--strip-prefix",),
    "remove P from every key in the source",
    parse_bytes,
    "P",
    variable=False,
    if_empty="remove nothing from the keys; omit it if that is meant",
)
HIDDEN = Option(
    ("--hidden",),
    "include or skip a directory's hidden entries, which are otherwise refused",
    partial(parse_choice, choices=_HIDDEN_CHOICES),
    "HOW",
    variable=False,
    choices=_HIDDEN_CHOICES,
)
TRUST_END = Flag(("--trust-end",), "treat a source as complete although nothing marks its end", variable=False)
SKIP_REFUSED = Flag(("--skip-refused",), "list and skip the keys that are too large or unsupported", variable=False)
FILE_OPTIONS = (
    FORMAT,
    KEY_COLUMN,
    VALUE_COLUMN,
    RECORD,
    HEADER,
    NO_HEADER,
    SEPARATOR,
    SPACES,
    ENCODING,
    STRIP_PREFIX,
    HIDDEN,
    TRUST_END,
    SKIP_REFUSED,
)
"""The options that say how a source is read."""

COMPARED_FILE = Option(
    ("--file",), "compare with a file or directory, read as by Import", parse_bytes, "PATH", variable=False
)
"""The source of a Diff. That of an Import is its argument."""
