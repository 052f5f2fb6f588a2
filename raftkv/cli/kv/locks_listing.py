"""`Locks` lists named locks and elections with their holders."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Self

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.command_table import Argument, Call, Command, InTransaction, Option
from raftkv.cli.kv.options import parse_wait
from raftkv.cli.output.folding import fill
from raftkv.cli.output.forms import Forms, Row, json_bytes, table, width_of
from raftkv.cli.output.reports import clipped, key_cell
from raftkv.cli.output.results import Result, Survey, count
from raftkv.client.recipes.holders import SILENT_MS, GroupLocks, holder_text, list_locks
from raftkv.client.settings import age_text
from raftkv.protocol.errors import Busy, Denied
from raftkv.protocol.replies.locks import SEARCH_MS_MAX, HeldLock, Stop

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.kv import RaftKV

SEARCH_S_DEFAULT = 1.0
NAME_COLUMNS_MAX = 72
_HEADER = ("NAME", "KIND", "HOST", "PID", "PROGRAM", "USER", "AGE", "WAITERS")


class LockList(Survey, frozen=True):
    """The locks by name. `unsearched` are the groups that haven't examined all their expiring keys."""

    locks: Sequence[HeldLock]
    unsearched: Sequence[int]


async def locks(session: Session, call: Call) -> Result:
    search_s = call.get(SEARCH, SEARCH_S_DEFAULT)
    if search_s * 1000 > SEARCH_MS_MAX:
        raise UsageError(f"Locks: --search must be at most {SEARCH_MS_MAX // 60_000}m")
    return await survey(session.kv(call.options), call.words[0] if call.words else b"", search_s)


async def survey(kv: RaftKV, prefix: bytes, search_s: float) -> LockList:
    groups = await list_locks(kv._cluster, prefix, search_s)
    return LockList(
        sorted((lock for group in groups for lock in group.locks), key=lambda lock: lock.name),
        [group.gid for group in groups if group.stopped == Stop.UNSEARCHED],
        unanswered=[gap for group in groups if (gap := _gap(group))],
    )


def _gap(group: GroupLocks) -> str | None:
    if isinstance(group.error, Busy):
        return f"group {group.gid} is busy, so its locks are missing; retry ({group.error})"
    if isinstance(group.error, Denied):
        return f"the leader of group {group.gid} can't be reached from here, so its locks are missing; retry"
    if group.error is not None:
        return f"group {group.gid} did not answer, so its locks are missing; see `raftkv-ctl status`"
    return f"group {group.gid} has too many locks to list; use a longer PREFIX" if group.stopped == Stop.FULL else None


class _Line(Row):
    """A line that is replaced by `texts` in a window that is narrower than `width`. Those are wrapped."""

    _width: int
    _texts: Sequence[str]

    def __new__(cls, line: str, width: int, texts: Sequence[str]) -> Self:
        row = str.__new__(cls, line)
        row._width, row._texts = width, texts
        return row

    def in_window(self, columns: int) -> list[str]:
        if self._width <= columns:
            return [self]
        return [line for text in self._texts for line in fill(text, columns, 4).split("\n")]


def _kind(lock: HeldLock) -> str:
    return "election" if lock.is_election else "lock"


def _short_name(lock: HeldLock) -> str:
    return clipped(key_cell(lock.name), NAME_COLUMNS_MAX)


def _cells(lock: HeldLock) -> list[str]:
    described = ["unknown", "-", "-", "-", "-"]
    if (holder := lock.holder) is not None:
        host, pid, program, os_user = holder.process
        texts = (host, str(pid), program, holder.user or os_user, age_text(holder.age_ms))
        described = [text or "-" for text in texts]
    return [key_cell(lock.name), _kind(lock), *described, str(lock.waiters)]


def _paragraph(lock: HeldLock) -> list[str]:
    holder = "an unknown client" if lock.holder is None else holder_text(lock)
    return [_short_name(lock), f"    {_kind(lock)} held by {holder}; {count(lock.waiters, 'waiter')}"]


def _notes(result: LockList) -> Iterator[str]:
    for lock in result.locks:
        name, expires = _short_name(lock), f"it expires in {age_text(lock.ttl_ms + 999)}"
        if lock.holder is None and lock.watchers:
            yield f"{name}: the holder is unknown; watched from {', '.join(lock.watchers)}"
        elif lock.holder is None:
            yield f"{name}: no holder is known to be alive, and it may be an ordinary key; {expires}"
        elif lock.holder.silent_ms >= SILENT_MS:
            yield f"{name}: the holder has been silent for {age_text(lock.holder.silent_ms)}; {expires}"
    if result.unsearched:
        groups = f"group{'s' * (len(result.unsearched) > 1)} {', '.join(map(str, result.unsearched))}"
        yield (
            f"Not all expiring keys of {groups} were searched, so locks of dead holders may be missing; "
            "use a PREFIX, or a longer --search"
        )


def lines(result: LockList) -> list[str]:
    shown: list[str] = []
    if result.locks:
        rows = table(_HEADER, map(_cells, result.locks))
        width = max(map(width_of, rows))
        paragraphs = [[], *map(_paragraph, result.locks)]
        shown += [_Line(row, width, paragraph) for row, paragraph in zip(rows, paragraphs, strict=True)]
    elif not result.unanswered:
        shown.append("no locks")
    notes = [_Line(note, width_of(note), [note]) for note in (*_notes(result), *result.gaps())]
    return [*shown, *([""] if shown and notes else []), *notes]


def json_object(result: LockList) -> dict[str, Any]:
    return {
        "locks": [_lock_object(lock) for lock in result.locks],
        "unsearched": list(result.unsearched),
        "unanswered": list(result.unanswered),
    }


def _lock_object(lock: HeldLock) -> dict[str, Any]:
    holder = lock.holder
    return {
        "name": json_bytes(lock.name),
        "kind": _kind(lock),
        "host": holder and holder.process.host,
        "pid": holder and holder.process.pid,
        "program": holder and holder.process.program,
        "os_user": holder and holder.process.os_user,
        "user": (holder and holder.user) or None,
        "address": (holder and holder.address) or None,
        "age_s": holder and holder.age_ms / 1000,
        "silent_s": holder and holder.silent_ms / 1000,
        "ttl_s": lock.ttl_ms / 1000,
        "waiters": lock.waiters,
        "watched_from": lock.watchers,
    }


SEARCH = Option(
    ("--search",),
    "how long each group searches its expiring keys for the locks of dead holders",
    parse_wait,
    "TIME",
    f"{SEARCH_S_DEFAULT:g}s",
    variable=False,
)

LOCKS = Command(
    "Locks",
    "list named locks and elections, and their holders",
    locks,
    (Argument("PREFIX", required=False, completes="keys"),),
    (SEARCH,),
    details=(
        "Shows the holder's host, process and user, the time since it acquired the lock, and the number of\n"
        "waiters. Only locks whose keys you may read are listed.\n"
        "Exits with 5 if a group's locks are missing. For the locks of transactions, see `raftkv-ctl Txns`."
    ),
    examples=("Locks", "Locks jobs/ -o json"),
    forms=Forms(plain=lines, json=json_object),
    in_transaction=InTransaction.BESIDE,
    topic="Locks and elections",
)
