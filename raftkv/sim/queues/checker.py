"""The history of the scenario `queues`, and its checks. Every element is unique, so no check needs a search.

TransactionsAreAtomic   a transaction's string is written exactly if the transaction has applied, and once
NoPhantomElement        a delivered element was pushed to that queue before, by an operation that may have applied
NoDuplicateElement      an element is delivered again only after a blocking pop, and once for each reported requeue
NoElementIsLost         a pushed element is delivered or remains, unless a plain pop with an unknown outcome took it
InterruptedPopsReturn   an element is requeued if its client lost the server before it had confirmed the blocking pop
QueueOrderHolds         no pop overtakes an element that is ahead in its queue; a requeued element may be overtaken
NilIsJustified          a pop returns nil, or skips a key, only if the queue may have been empty during the call
ReceiptsAreAcknowledged no delivered element is requeued in the absence of faults
BackupIsASnapshot       a backup has the elements that were queued or undelivered then, and whole transactions
StreamIsALog            a stream has each acknowledged entry once, and readers see it without gaps or delay

A list is used from one end to the other. The members of a sorted set ascend with their scores.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import chain
from typing import NamedTuple

from raftkv.sim.check.history import Status

PADDING = b"_"
"""Long elements end with this. Messages omit it."""


@dataclass(eq=False, slots=True)
class Operation:
    """One command, EXEC or script. It has returned when the gateway has written its reply."""

    name: str
    called_s: float = 0.0
    returned_s: float = math.inf
    status: Status = Status.UNKNOWN
    pushes: list[tuple[bytes, bytes]] = field(default_factory=list)
    """(key, element), in order."""
    sources: list[bytes] = field(default_factory=list)
    """A key for each element that the operation may pop."""
    pops: list[tuple[bytes, bytes | None]] = field(default_factory=list)
    """(key, element) by the reply, in order. None says that the queue was empty."""
    has_receipt: bool = False
    is_interrupted: bool = False
    """Whether the server's end of the connection was gone after the reply, and before the client had confirmed it."""
    is_undisturbed: bool = False
    """Whether the client is known to have confirmed the reply in a run without faults."""
    target: bytes = b""
    """The list that gets the popped element. Nothing pops from there."""
    mark: bytes = b""
    """The string to which a transaction appends one byte. No other operation writes it."""

    def __str__(self) -> str:
        return f"{self.name} at {self.called_s:.3f}..{self.returned_s:.3f}"


class StreamRead(NamedTuple):
    """An XREAD that returned `entries` after the first `position` entries."""

    operation: Operation
    position: int
    entries: list[bytes]


class Backup(NamedTuple):
    """The elements of each queue in a backup, and the keys of its strings."""

    operation: Operation
    queues: dict[bytes, list[bytes]]
    strings: frozenset[bytes]


class _Step(NamedTuple):
    operation: Operation
    position: int

    def precedes(self, other: _Step) -> bool:
        if self.operation is other.operation:
            return self.position < other.position
        return self.operation.returned_s < other.operation.called_s


@dataclass
class QueueHistory:
    """The last operation is the final read, which counts as popping all that remains in the queues."""

    sorted_keys: frozenset[bytes] = frozenset()
    operations: list[Operation] = field(default_factory=list)
    requeues: dict[bytes, list[float]] = field(default_factory=dict)
    """By element, the times of the requeues that the replicas have reported."""
    calm_s: float = math.inf
    """When the cluster had recovered from the last fault."""
    marks: dict[bytes, int] = field(default_factory=dict)
    """The final length of each `Operation.mark` that exists."""
    targets: dict[bytes, list[bytes]] = field(default_factory=dict)
    """The final elements of each `Operation.target`."""
    stream_adds: dict[bytes, tuple[Operation, int]] = field(default_factory=dict)
    """By entry, its XADD and the position that it returned, counted from 0; -1 if it returned none."""
    stream_reads: list[StreamRead] = field(default_factory=list)
    stream: list[bytes] = field(default_factory=list)
    """The final entries."""
    backups: list[Backup] = field(default_factory=list)

    def problem(self) -> str | None:
        """Describe the first violation; None if there is none."""
        return next(chain(self._torn(), _Queues(self).problems(), self._stream_problems()), None)

    def has_applied(self, operation: Operation) -> bool | None:
        """None if that is unknown."""
        if operation.status is not Status.UNKNOWN:
            return operation.status is Status.OK
        return operation.mark in self.marks if operation.mark else None

    def _torn(self) -> Iterator[str]:
        for operation in self.operations:
            if operation.mark and (count := self.marks.get(operation.mark, 0)) != self.has_applied(operation):
                yield f"TransactionsAreAtomic: {operation} ({operation.status.name}) wrote its string {count} times"

    def _stream_problems(self) -> Iterator[str]:
        for entry, count in Counter(self.stream).items():
            if count > 1 or entry not in self.stream_adds or self.stream_adds[entry][0].status is Status.FAIL:
                yield f"StreamIsALog: the stream has {_show(entry)} {count} times, more often than it was added"
        added = [(add, at, entry) for entry, (add, at) in self.stream_adds.items() if add.status is Status.OK]
        for add, at, entry in added:
            if self.stream[at : at + 1] != [entry]:
                yield f"StreamIsALog: {_show(entry)} of {add} is not at position {at}"
            for other, other_at, _ in added:
                if other.returned_s < add.called_s and other_at > at:
                    yield f"StreamIsALog: {add} got a lower ID than {other}"
        for read, position, entries in self.stream_reads:
            end = position + len(entries)
            if entries != self.stream[position:end]:
                yield f"StreamIsALog: {read} did not return the entries from position {position} on"
            for add, at, entry in added:
                if at >= end and add.returned_s < read.called_s:
                    yield f"StreamIsALog: {read} missed {_show(entry)} of {add}"


class _Queues:
    """The checks of lists and sorted sets. Each relies on those before it."""

    def __init__(self, history: QueueHistory) -> None:
        self._history = history
        self._pushes: dict[bytes, dict[bytes, _Step]] = defaultdict(dict)
        """By key and element, unless the push has not applied."""
        self._takes: dict[tuple[bytes, bytes], list[_Step]] = defaultdict(list)
        self._unknown: dict[tuple[bytes, bytes], list[Operation]] = defaultdict(list)
        """By key and target, the pops without a receipt that may have taken an element."""
        for operation in history.operations:
            if history.has_applied(operation) is False:
                continue
            for position, (key, element) in enumerate(operation.pushes):
                self._pushes[key][element] = _Step(operation, position)
            for position, (key, popped) in enumerate(operation.pops):
                if popped is not None:
                    self._takes[key, popped].append(_Step(operation, position))
            if operation.status is Status.UNKNOWN and not operation.has_receipt:
                for key in operation.sources:
                    self._unknown[key, operation.target].append(operation)

    def problems(self) -> Iterator[str]:
        checks = (self._moves, self._surplus, self._losses, self._order, self._nils, self._requeues, self._backups)
        return chain.from_iterable(check() for check in checks)

    def _moves(self) -> Iterator[str]:
        """Compare the targets with the moves. An element that no reply explains was taken by an unknown move."""
        key_of = {element: key for key, pushes in self._pushes.items() for element in pushes}
        unexplained = Counter((target, each) for target, moved in self._history.targets.items() for each in moved)
        for (_, element), takes in self._takes.items():
            for move in (take.operation for take in takes if take.operation.target):
                unexplained[move.target, element] -= 1
                if unexplained[move.target, element] < 0:
                    yield f"NoElementIsLost: {move} returned {_show(element)}, which is not in {_show(move.target)}"
        used: Counter[tuple[bytes, bytes]] = Counter()
        for target, element in unexplained.elements():
            route = key_of.get(element, b""), target
            used[route] += 1
            if used[route] > len(self._unknown[route]):
                yield f"NoPhantomElement: no move explains {_show(element)} in {_show(target)}"
            else:
                self._take_unseen(route, element)

    def _take_unseen(self, route: tuple[bytes, bytes], element: bytes) -> None:
        called_s = min(operation.called_s for operation in self._unknown[route])
        self._takes[route[0], element].append(_Step(Operation("a pop without a reply", called_s), 0))

    def _surplus(self) -> Iterator[str]:
        for (key, element), takes in self._takes.items():
            push, pops = self._pushes[key].get(element), ", ".join(str(take.operation) for take in takes)
            if push is None or any(take.operation.returned_s < push.operation.called_s for take in takes):
                yield f"NoPhantomElement: {_show(element)} was not pushed to {_show(key)} before {pops}"
            requeues = len(self._history.requeues.get(element, ()))
            if len(takes) > 1 + requeues or sum(not take.operation.has_receipt for take in takes) > 1:
                yield f"NoDuplicateElement: {_show(element)} of {_show(key)}, requeued {requeues} times, went to {pops}"

    def _losses(self) -> Iterator[str]:
        for key, pushes in self._pushes.items():
            missing = [
                element
                for element, push in pushes.items()
                if self._history.has_applied(push.operation) and (key, element) not in self._takes
            ]
            if len(missing) > (excused := len(self._unknown[key, b""])):
                shown = ", ".join(f"{_show(element)} of {pushes[element].operation}" for element in missing)
                yield f"NoElementIsLost: {_show(key)} lost {shown}; {excused} plain pops have an unknown outcome"
            else:
                for element in missing:
                    self._take_unseen((key, b""), element)

    def _stays(self, key: bytes) -> list[tuple[bytes, _Step, _Step]]:
        """Return (element, push, pop) for the elements that were in the queue exactly once."""
        return [
            (element, push, self._takes[key, element][0])
            for element, push in self._pushes[key].items()
            if (key, element) in self._takes and element not in self._history.requeues
        ]

    def _order(self) -> Iterator[str]:
        stays = {key: self._stays(key) for key in self._pushes}
        for (key, element), takes in self._takes.items():
            is_sorted, own_push = key in self._history.sorted_keys, self._pushes[key][element]
            for take in takes:
                for other, push, pop in stays[key]:
                    is_ahead = other < element and push.precedes(take) if is_sorted else push.precedes(own_push)
                    if is_ahead and take.precedes(pop) and not (is_sorted and push.operation is take.operation):
                        yield (
                            f"QueueOrderHolds: {take.operation} took {_show(element)} from {_show(key)}, while "
                            f"{_show(other)} of {push.operation} stayed ahead of it until {pop.operation}"
                        )

    def _nils(self) -> Iterator[str]:
        occupied = {
            key: sorted((push.operation.returned_s, pop.operation.called_s) for _, push, pop in self._stays(key))
            for key in self._pushes
        }
        for operation in self._history.operations:
            for key in (key for key, element in operation.pops if element is None):
                empty_s = operation.called_s  # the first moment at which the queue may have been empty
                for begin_s, end_s in occupied.get(key, ()):
                    if begin_s < empty_s < end_s:
                        empty_s = end_s
                if empty_s > operation.returned_s:
                    yield f"NilIsJustified: {operation} found {_show(key)} empty, which it wasn't until {empty_s:.3f}"

    def _requeues(self) -> Iterator[str]:
        for (_, element), takes in self._takes.items():
            interrupted = [take.operation for take in takes if take.operation.is_interrupted]
            if len(interrupted) > len(self._history.requeues.get(element, ())):
                yield f"InterruptedPopsReturn: {_show(element)} was not requeued after {interrupted[-1]}"
            for pop in (take.operation for take in takes):
                later = [at_s for at_s in self._history.requeues.get(element, ()) if at_s > pop.returned_s]
                if later and (pop.is_undisturbed or pop.returned_s > self._history.calm_s):
                    yield f"ReceiptsAreAcknowledged: {_show(element)} went to {pop}, and was requeued at {later[0]:.3f}"

    def _backups(self) -> Iterator[str]:
        for backup, queues, strings in self._history.backups:
            for key, elements in queues.items():
                for element, count in Counter(elements).items():
                    if count > 1 or not self._may_be_queued(key, element, backup, strings):
                        yield f"BackupIsASnapshot: {backup} has {_show(element)} in {_show(key)} {count} times"
                for element, push, (pop, _) in self._stays(key):
                    is_pushed = push.operation.mark in strings or push.operation.returned_s < backup.called_s
                    gone_s = pop.returned_s if pop.has_receipt else pop.called_s
                    remains = pop.mark not in strings if pop.mark else gone_s > backup.returned_s
                    if is_pushed and remains and element not in elements:
                        yield f"BackupIsASnapshot: {backup} lacks {_show(element)} of {push.operation}, until {pop}"

    def _may_be_queued(self, key: bytes, element: bytes, backup: Operation, strings: frozenset[bytes]) -> bool:
        """A backup requeues an element that was delivered, unless its receipt is acknowledged."""
        if element not in self._pushes[key]:
            return False
        push = self._pushes[key][element].operation
        if push.called_s > backup.returned_s or (push.mark and push.mark not in strings):
            return False
        pops = [pop for pop, _ in self._takes.get((key, element), ()) if not pop.has_receipt]
        return not any(pop.mark in strings or pop.returned_s < backup.called_s for pop in pops)


def _show(text: bytes) -> str:
    return repr(text.rstrip(PADDING))[1:]
