"""Unique tokens: infers from a value that was read which writes produced it, and in what order.

A token is the data that one operation writes or appends. A key's tokens are *fit* if all are unique, none is empty, and
none is a prefix of another. A value then parses in only one way: an initial write (its base) followed by appends. All
values with the same base are stages of one chain. If the tokens are not fit, `Tokens.of` returns None instead of
guessing.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import pairwise

from raftkv.sim.check.history import Kind, Operation, Status
from raftkv.sim.check.verdict import Anomaly


class Contradiction(Exception):
    """Raised for a value or a version that can't have been there, given what else was seen."""

    def __init__(self, name: str, text: str, operations: Sequence[Operation]) -> None:
        super().__init__(text)
        self.anomaly = Anomaly(name, text, tuple(operations))


class Chain:
    """How a value grew: the write that began it, and the appends after it, up to the longest value seen."""

    __slots__ = ("ends", "lengths", "value", "writers")

    def __init__(self) -> None:
        self.value = b""
        self.writers: list[int] = []
        self.lengths: list[int] = []  # how long the value is after each writer
        self.ends: dict[int, int] = {}  # length of the value -> position of the writer


def prefix_free(tokens: Iterable[bytes]) -> bool:
    """Whether values made of these tokens can be read in one way only: all differ, none is empty or begins another."""
    ordered = sorted(tokens)
    if ordered and not ordered[0]:
        return False
    return not any(later.startswith(token) for token, later in pairwise(ordered))


class Tokens:
    """How the values of one key grew, append by append, as far as the values given to `observe` show it.

    Operations are given by their index in `operations`, which has no reads without an answer.
    """

    def __init__(self, operations: Sequence[Operation]) -> None:
        """Call `Tokens.of` instead of this: it first checks that the written tokens can be told apart."""
        self.operations = operations
        self.writer_of = {
            operation.value: index
            for index, operation in enumerate(operations)
            if operation.value is not None and _may_have_written(operation)
        }
        self._lengths = sorted({len(token) for token in self.writer_of})
        self.chains: dict[int, Chain] = {}  # by base writer
        self.place: dict[int, tuple[int, int]] = {}  # writer -> its base writer and its position in that chain
        self.seen_by: dict[int, int] = {}  # writer -> the first operation that showed its token

    @classmethod
    def of(cls, operations: Sequence[Operation]) -> Tokens | None:
        """Make the tokens of one key, before any value is observed. Return None if they can't be told apart."""
        written = [op.value for op in operations if op.value is not None and _may_have_written(op)]
        return cls(operations) if prefix_free(written) else None

    def parse(self, value: bytes) -> list[int] | None:
        """Return which operations wrote the parts of `value`, in order; None if it doesn't consist of written parts."""
        writers: list[int] = []
        start = 0
        while start < len(value):
            for length in self._lengths:
                writer = self.writer_of.get(value[start : start + length])
                if writer is not None:
                    break
            else:
                return None
            writers.append(writer)
            start += length
        return writers or None

    def find(self, value: bytes) -> int | None:
        """Return which operation wrote the last part of `value`; None if it isn't known that the key had this value."""
        first = self._base_of(value)
        chain = self.chains.get(first) if first is not None else None
        if chain is None:
            return None
        position = chain.ends.get(len(value))
        return chain.writers[position] if position is not None and chain.value.startswith(value) else None

    def observe(self, value: bytes, observer: int) -> int:
        """Note that operation `observer` shows that `value` was there. Return the writer of its last token.

        Raises Contradiction if nobody wrote such a value (phantom), if a token is in it twice or was seen elsewhere
        (duplicate), or if another reader saw another order of appends (fork).
        """
        first = self._base_of(value)
        chain = self.chains.get(first) if first is not None else None
        if first is None or chain is None:
            return self._extend(Chain(), value, observer)
        position = chain.ends.get(len(value))
        if position is not None and chain.value.startswith(value):
            return chain.writers[position]
        if len(value) > len(chain.value) and value.startswith(chain.value):
            return self._extend(chain, value, observer)
        if self.parse(value) is None:
            raise self._phantom(value, observer)
        other = self.seen_by[chain.writers[-1]]
        text = f"two readers saw different orders: {show(value)} and {show(chain.value)}"
        raise Contradiction("fork", text, [self.operations[other], self.operations[observer]])

    def stage(self, writer: int) -> bytes:
        """Return the key's value just after the operation `writer`. A value with its token must have been observed."""
        base, position = self.place[writer]
        chain = self.chains[base]
        return chain.value[: chain.lengths[position]]

    def _base_of(self, value: bytes) -> int | None:
        for length in self._lengths:
            writer = self.writer_of.get(value[:length])
            if writer is not None:
                return writer
        return None

    def _extend(self, chain: Chain, value: bytes, observer: int) -> int:
        """Lengthen `chain` to `value`, which begins with it. Return the writer of the last token.

        Raises Contradiction as `observe` does.
        """
        writers = self.parse(value[len(chain.value) :])
        if writers is None:
            raise self._phantom(value, observer)
        operations = self.operations
        length = len(chain.value)
        base = chain.writers[0] if chain.writers else writers[0]
        for writer in writers:
            token = operations[writer].value
            assert token is not None
            earlier = self.place.get(writer)
            if earlier is not None:
                other = self.seen_by[writer]
                text = f"{show(token)} was written once, but was seen at two places: {show(value)}"
                involved = dict.fromkeys((writer, other, observer))
                raise Contradiction("duplicate", text, [operations[index] for index in involved])
            if chain.writers and operations[writer].kind is not Kind.APPEND:
                text = f"{show(token)} was {operations[writer].kind}, not appended, but follows others in {show(value)}"
                raise Contradiction("phantom", text, [operations[writer], operations[observer]])
            length += len(token)
            self.place[writer] = (base, len(chain.writers))
            self.seen_by[writer] = observer
            chain.ends[length] = len(chain.writers)
            chain.lengths.append(length)
            chain.writers.append(writer)
        chain.value = value
        self.chains[base] = chain
        return chain.writers[-1]

    def _phantom(self, value: bytes, observer: int) -> Contradiction:
        failed = [
            operation
            for operation in self.operations
            if operation.status is Status.FAIL and operation.value and operation.value in value
        ]
        text = f"nobody wrote {show(value)}" + (", but there are writes that failed" if failed else "")
        return Contradiction("phantom", text, [*failed[:3], self.operations[observer]])


def _may_have_written(operation: Operation) -> bool:
    return operation.status is not Status.FAIL and not operation.output.mismatch


def show(value: bytes | None, limit: int = 60) -> str:
    """Return a value in quotes for people to read, without its middle if it is long."""
    if value is None:
        return "absent"
    text = value.decode("utf-8", "backslashreplace")
    if len(text) > limit:
        text = f"{text[: limit // 2 - 1]}…{text[-(limit // 2) :]}"
    return f'"{plain(text)}"'


def plain(text: str) -> str:
    """Escape line ends and control characters. Do so with all texts from a history file: it may contain anything."""
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode("ascii") for char in text)
