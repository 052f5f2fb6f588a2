"""`raftkv-ctl Events`: lists what the cluster has done recently, and follows what it does."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING, Any

from raftkv.cli.exit_codes import ExitCode, one_line
from raftkv.cli.interpreter.command_table import Call, Command, Flag
from raftkv.cli.output.forms import Forms, json_bytes
from raftkv.cli.output.reports import clipped, key_cell
from raftkv.cli.output.results import Emit, Feed, Lines, Outcome, Result
from raftkv.client.admin.events import ClusterEvent, EventFeed
from raftkv.client.admin.status import STATUS_TIMEOUT_S

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session

FOLLOW_S = 0.5
KEY_COLUMNS_MAX = 100


FOLLOW = Flag(("-f", "--follow"), "keep printing new events until Ctrl-C", variable=False)


class Gap(Outcome, frozen=True):
    """Marks a partial answer. `phrase` says whose events are missing."""

    phrase: str

    @property
    def exit_code(self) -> ExitCode:
        return ExitCode.UNHEALTHY


async def _events(session: Session, call: Call) -> Result:
    timeout_s = session.timeout_s(call.options)
    feed = EventFeed(session.controllers(call.options), min(timeout_s, STATUS_TIMEOUT_S))
    first = await feed.poll(timeout_s)

    async def parts() -> AsyncIterator[ClusterEvent | Gap]:
        for event in first.events:
            yield event
        for gap in first.gaps:
            yield Gap(gap)

    async def follow(emit: Emit) -> None:
        news, marked = first, set[str]()
        while True:
            await emit([*news.events, *(Gap(gap) for gap in news.gaps if gap not in marked)])
            marked = set(news.gaps)
            await asyncio.sleep(FOLLOW_S)
            news = await feed.poll()

    return Feed(follow) if call.get(FOLLOW) else Lines(parts())


def sentence(event: ClusterEvent) -> str:
    """Return the event as one line, with its key and transaction."""
    key = "hidden key" if event.key is None else f"key {clipped(key_cell(event.key), KEY_COLUMNS_MAX)}"
    details = ", ".join(filter(None, [key if event.has_key else "", f"ID {event.txid.hex()}" if event.txid else ""]))
    return one_line(event.text) + (f" ({details})" if details else "")


def local_time(event: ClusterEvent) -> str:
    """Return the time of day, with the date unless that is today's."""
    when = time.localtime(event.unix_s)
    return time.strftime("%H:%M:%S" if when[:3] == time.localtime()[:3] else "%Y-%m-%d %H:%M:%S", when)


def _utc_time(event: ClusterEvent) -> str:
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(event.unix_s))}.{int(event.unix_s % 1 * 1000):03}Z"


def _line(part: ClusterEvent | Gap, is_table: bool = False) -> list[str]:
    if isinstance(part, Gap):
        return [f"PARTIAL: {one_line(part.phrase)}"]
    return [f"{local_time(part) if is_table else _utc_time(part)}  {sentence(part)}"]


def _object(part: ClusterEvent | Gap) -> Mapping[str, Any]:
    if isinstance(part, Gap):
        return {"time": None, "kind": "partial", "text": part.phrase}
    return {
        "time": _utc_time(part),
        "kind": part.kind,
        "text": part.text,
        "group": part.group,
        "txid": part.txid.hex() or None,
        "has_key": part.has_key,
        "key": None if part.key is None else json_bytes(part.key),
    }


EVENTS = Command(
    "Events",
    "list recent elections, migrations and repairs",
    _events,
    (),
    (FOLLOW,),
    "Prints one event per line, oldest first: in local time on a terminal, and in UTC elsewhere. Each daemon keeps\n"
    "its latest events in memory, and writes them to its log. Keys that you may not read are hidden.\n"
    "Exit code 5 if the answer is partial, because a daemon did not respond.",
    ("Events", "Events --follow", "Events -o json"),
    forms=Forms(plain=_line, json=_object, table=lambda part: _line(part, True)),
    topic="Monitoring",
)
