"""`raftkv-ctl Slow`: lists the daemons' latest slow requests, and where their time went."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from raftkv.cli.exit_codes import one_line
from raftkv.cli.interpreter.command_table import Call, Command, Option, parse_count
from raftkv.cli.output.forms import Forms, json_bytes
from raftkv.cli.output.reports import key_cell, report
from raftkv.cli.output.results import Result, Survey, count
from raftkv.client.admin.inspection import inspect_all
from raftkv.client.admin.status import STATUS_TIMEOUT_S
from raftkv.client.settings import age_text
from raftkv.protocol.requests.inspection import InspectSlow

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.protocol.replies.inspection import SlowReply, SlowRequest

REQUESTS_DEFAULT = 20
SYNC_AGE_S_MAX = 600
"""A disk counts as slow for this long after its last slow log write."""
AGE_SKEW_S = 0.1
"""The daemons answer at slightly different times, so their ages may differ by this much."""
_CAUSES = {
    "queue": "in the queue for the log; `Hot` and `Shards` show the load",
    "lock": "waiting for locks; `Txns` lists their holders, and `Hot` the contended keys",
    "disk": "waiting for the disk",
    "replication": "waiting for other replicas: their disks or the network",
    "other": "executing, or waiting for the CPU or for other groups",
}
"""The phases of a request."""
_READS = "waiting for the disk, mostly to read data that isn't cached; see `raftkv manual sizing`"


LIMIT = Option(
    ("--limit",),
    "list the latest N requests",
    partial(parse_count, most=1_000),
    "N",
    str(REQUESTS_DEFAULT),
    variable=False,
)


class Request(NamedTuple):
    """A slow request at the `replica`, which is GROUP/ID. `phases_ms` has the time of each of the _CAUSES.

    `read_ms` is the part of the disk's time that was spent on reads.
    """

    replica: str
    age_s: float
    request: str
    has_key: bool
    key: bytes | None
    address: str
    user: str
    error: str | None
    total_ms: float
    phases_ms: Mapping[str, float]
    read_ms: float = 0.0

    @property
    def may_forward(self) -> bool:
        """Whether this is a Redis command that wasn't answered from its own group's log, or a coordinator's request."""
        is_local = self.phases_ms["disk"] + self.phases_ms["replication"] > 0
        return self.replica.startswith("coordinator") or (self.request.isupper() and not is_local)


class SlowDisk(NamedTuple):
    """A replica with recent slow log writes. `age_s` is that of the latest."""

    replica: str
    address: str
    writes: int
    longest_ms: int
    age_s: float


class SlowRequests(Survey, frozen=True):
    """The latest `requests`, newest first, of all that the daemons have `kept`."""

    requests: Sequence[Request]
    kept: int
    disks: Sequence[SlowDisk]


async def _slow(session: Session, call: Call) -> Result:
    timeout_s = min(session.timeout_s(call.options), STATUS_TIMEOUT_S)
    answers, gaps = await inspect_all(session.controllers(call.options), InspectSlow(), timeout_s=timeout_s)
    requests: list[Request] = []
    disks: list[SlowDisk] = []
    for answer in answers:
        reply: SlowReply = answer.reply
        replica = f"{answer.group.label}/{reply['replica']}"
        requests += [_request(replica, each) for each in reply["requests"]]
        recent = [(age_ms, took_ms) for age_ms, took_ms in reply["syncs"] if age_ms < 1000 * SYNC_AGE_S_MAX]
        if recent:
            ages_ms, times_ms = zip(*recent, strict=True)
            disks.append(SlowDisk(replica, answer.address, len(recent), max(times_ms), min(ages_ms) / 1000))
    requests.sort(key=lambda request: request.age_s)
    disks.sort(key=lambda disk: (-disk.writes, -disk.longest_ms))
    return SlowRequests(requests[: call.get(LIMIT, REQUESTS_DEFAULT)], len(requests), disks, unanswered=gaps)


def _request(replica: str, slow: SlowRequest) -> Request:
    times_us = (slow["queue_us"], slow["lock_us"], slow["disk_us"], slow["replication_us"], slow["other_us"])
    return Request(
        replica,
        slow["age_ms"] / 1000,
        slow["request"],
        slow["has_key"],
        slow["key"],
        slow["address"],
        slow["user"],
        slow["error"],
        slow["total_us"] / 1000,
        {phase: time_us / 1000 for phase, time_us in zip(_CAUSES, times_us, strict=True)},
        slow["read_us"] / 1000,
    )


def _lines(result: SlowRequests) -> list[str]:
    rows = [
        [
            age_text(int(1000 * each.age_s)),
            each.replica,
            f"{each.total_ms:.0f}",
            *(f"{time_ms:.0f}" for time_ms in each.phases_ms.values()),
            one_line(each.request)
            + (f" {key_cell(each.key)}" if each.has_key else "")
            + (f" ({one_line(each.error)})" if each.error else "")
            + (f" (read {each.read_ms:.0f} ms)" if each.read_ms >= 1 else ""),
        ]
        for each in result.requests
    ]
    header = ["AGO", "REPLICA", "MS", "QUEUE", "LOCK", "DISK", "REPLICATION", "OTHER", "REQUEST"]
    return report(header, rows, [*_findings(result), *result.gaps()])


def _has_waited_for_another(request: Request, shown: Sequence[Request]) -> bool:
    """Whether a request may have passed work on to another one that is shown, whose phases are then the cause."""
    latest_s, earliest_s = request.age_s - AGE_SKEW_S, request.age_s + request.total_ms / 1000
    return request.may_forward and any(not each.may_forward and latest_s <= each.age_s <= earliest_s for each in shown)


def _findings(result: SlowRequests) -> Iterator[str]:
    shown = result.requests
    if shown:
        times_ms = {phase: sum(each.phases_ms[phase] for each in shown) for phase in _CAUSES}
        times_ms["other"] -= sum(each.phases_ms["other"] for each in shown if _has_waited_for_another(each, shown))
        longest = max(times_ms, key=times_ms.__getitem__)
        which = count(result.kept, "slow request")
        which = which if len(shown) == result.kept else f"the latest {len(shown)} of {which}"
        is_reading = longest == "disk" and 2 * sum(each.read_ms for each in shown) > times_ms["disk"]
        cause = _READS if is_reading else _CAUSES[longest]
        yield f"{which} spent {times_ms[longest] / (sum(times_ms.values()) or 1):.0%} of the time {cause}"
    else:
        yield "no slow requests"
    for disk in result.disks:
        yield (
            f"slow disk: {disk.replica} at {one_line(disk.address)}: {count(disk.writes, 'log write')} took up to "
            f"{disk.longest_ms} ms, the last {age_text(int(1000 * disk.age_s))} ago"
        )


def _object(result: SlowRequests) -> Mapping[str, Any]:
    return {
        "requests": [
            {
                "replica": each.replica,
                "age_s": each.age_s,
                "request": each.request,
                "has_key": each.has_key,
                "key": None if each.key is None else json_bytes(each.key),
                "address": each.address,
                "user": each.user,
                "error": each.error,
                "total_ms": each.total_ms,
                "phases_ms": each.phases_ms,
                "read_ms": each.read_ms,
            }
            for each in result.requests
        ],
        "kept": result.kept,
        "slow_disks": [
            {
                "replica": disk.replica,
                "address": disk.address,
                "writes": disk.writes,
                "longest_ms": disk.longest_ms,
                "age_s": disk.age_s,
            }
            for disk in result.disks
        ],
        "unanswered": list(result.unanswered),
    }


SLOW = Command(
    "Slow",
    "list recent slow requests, and their causes",
    _slow,
    (),
    (LIMIT,),
    "Each daemon keeps its latest requests and log writes that took at least its --slow-threshold. The times are\n"
    "in ms. JSON also has each request's client and user. Keys that you may not read are hidden.\n"
    "Exit code 5 if the answer is partial, because a daemon did not respond.",
    ("Slow", "Slow --limit 100 -o json"),
    forms=Forms(plain=_lines, json=_object),
    aliases=("slowlog",),
    topic="Monitoring",
)
