"""Histories: client operations with their call and return times, and their JSON Lines encoding.

All recorders and checkers use these classes. The classes reject malformed operations, but don't check whether a correct
store could have returned the results. docs/internals/histories.md describes the format.

    history = History({"seed": 7})
    history.add(Operation.get("c1", b"k", Output.read(b"v", 3), call_ns=10, return_ns=20))
    history.write(path)
"""

from __future__ import annotations

import base64
import binascii
import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any, Final

FORMAT: Final = 1
"""The version of the file format: `raftkv_history` in the header line."""

Element = int | bytes
"""What a transaction appends to a list. No other append to the same key has an equal element."""


class HistoryError(Exception):
    """A file isn't a history, or an operation is malformed; str() is one line that says where and why."""


class Kind(StrEnum):
    """What an operation asks for."""

    GET = "get"
    PUT = "put"
    APPEND = "append"
    DELETE = "delete"
    CAS = "cas"
    TXN = "txn"


class Status(StrEnum):
    """How an operation ended."""

    OK = "ok"  # it has its output; a mismatch is an output too
    FAIL = "fail"  # it certainly had no effect, and never will
    UNKNOWN = "unknown"  # it may have taken effect, or may still, or never


@dataclass(frozen=True, slots=True)
class Output:
    """What an operation on one key returned. A field is None if the answer didn't show it.

    - `shows_value`: the answer had a `value`, which is None for an absent key.
    - `version`: that of the value that was read, or the one that a write made.
    - `existed`: whether a delete found the key.
    - `mismatch`: a cas or a conditional put was refused and changed nothing. `version` is then the key's present one, 0
      if the key is absent.
    """

    value: bytes | None = None
    shows_value: bool = False
    version: int | None = None
    existed: bool | None = None
    mismatch: bool = False

    @classmethod
    def read(cls, value: bytes | None, version: int | None = None) -> Output:
        """Make the output of a get. `value` is None if there is no such key; `version` is then ignored."""
        return cls(value=value, shows_value=True, version=None if value is None else version)

    @classmethod
    def written(cls, version: int | None = None) -> Output:
        """Make the output of a put, an append or a cas that was done."""
        return cls(version=version)

    @classmethod
    def deleted(cls, existed: bool | None = None, version: int | None = None) -> Output:
        """Make the output of a delete. `version` is the deletion's own revision, if the answer showed it."""
        return cls(existed=existed, version=version if existed else None)

    @classmethod
    def mismatched(cls, version: int | None = None, value: bytes | None = None) -> Output:
        """Make the output of a refused cas or conditional put. `value` is the present one, None if it wasn't shown."""
        return cls(value=value, shows_value=value is not None, version=version, mismatch=True)


NOTHING: Final = Output()


@dataclass(frozen=True, slots=True)
class Step:
    """One step of a transaction: it appended `element` to the list at `key`, or read that list.

    `elements` is what a read returned, () for an absent or empty list; None if its answer is unknown.

    A scan has read all lists from `key` up to but excluding `end`, which is None for no bound. `lists` has those that
    weren't empty.
    """

    key: bytes
    element: Element | None = None
    elements: tuple[Element, ...] | None = None
    end: bytes | None = None
    lists: tuple[tuple[bytes, tuple[Element, ...]], ...] | None = None

    @property
    def is_append(self) -> bool:
        return self.element is not None

    @classmethod
    def append(cls, key: bytes, element: Element) -> Step:
        return cls(key, element=element)

    @classmethod
    def read(cls, key: bytes, elements: Iterable[Element] | None) -> Step:
        return cls(key, elements=None if elements is None else tuple(elements))

    @classmethod
    def scan(cls, start: bytes, end: bytes | None, lists: Iterable[tuple[bytes, Iterable[Element]]]) -> Step:
        return cls(start, end=end, lists=tuple((key, tuple(elements)) for key, elements in lists))


@dataclass(frozen=True, slots=True)
class Operation:
    """One operation of one client. Times are of one monotonic clock for the whole history, in nanoseconds.

    `value` is what a put or a cas sets, or what an append appends; `expected` is what a cas compares with;
    `if_version` makes a put conditional (0: the key must be absent). `return_ns` is None when no answer
    came. A client calls nothing while an operation of its own is open: after an unknown outcome
    it goes on under a new client id. Consecutive `batched` writes may be committed as one, with one version.
    """

    client: str
    kind: Kind
    key: bytes
    call_ns: int
    return_ns: int | None
    status: Status
    value: bytes | None = None
    expected: bytes | None = None
    if_version: int | None = None
    output: Output = NOTHING
    steps: tuple[Step, ...] = ()
    batched: bool = False

    def __post_init__(self) -> None:
        problem = _problem(self)
        if problem is not None:
            raise HistoryError(f"{self.kind} of client {self.client}: {problem}")

    @property
    def is_unknown(self) -> bool:
        return self.status is Status.UNKNOWN

    @classmethod
    def get(cls, client: str, key: bytes, output: Output, call_ns: int, return_ns: int) -> Operation:
        """Make a get that was answered.

        A get without an answer says nothing: leave it out, or make an `Operation` with status UNKNOWN.
        """
        return cls(client, Kind.GET, key, call_ns, return_ns, Status.OK, output=output)

    @classmethod
    def write(
        cls,
        client: str,
        kind: Kind,
        key: bytes,
        value: bytes | None,
        output: Output | None,
        call_ns: int,
        return_ns: int | None,
        *,
        expected: bytes | None = None,
        if_version: int | None = None,
    ) -> Operation:
        """Make a put, append, delete or cas. An `output` of None means that its outcome is unknown."""
        status = Status.UNKNOWN if output is None else Status.OK
        shown = NOTHING if output is None else output
        return cls(client, kind, key, call_ns, return_ns, status, value, expected, if_version, shown)

    @classmethod
    def txn(
        cls, client: str, steps: Iterable[Step], call_ns: int, return_ns: int | None, status: Status = Status.OK
    ) -> Operation:
        """Make a transaction: OK is committed, FAIL is aborted, UNKNOWN may be either, or become so later."""
        return cls(client, Kind.TXN, b"", call_ns, return_ns, status, steps=tuple(steps))


def _problem(operation: Operation) -> str | None:
    """Say why the fields of an operation don't fit together; None if they do."""
    kind, output = operation.kind, operation.output
    if operation.return_ns is not None and operation.return_ns < operation.call_ns:
        return "the return time is earlier than the call time"
    if operation.status is Status.OK and operation.return_ns is None:
        return "status 'ok' requires a return time"
    if (operation.value is not None) != (kind in (Kind.PUT, Kind.APPEND, Kind.CAS)):
        return "'value' is required for put, append and cas, and not allowed otherwise"
    if (operation.expected is not None) != (kind is Kind.CAS):
        return "'expected' is required for cas, and not allowed otherwise"
    if operation.if_version is not None and (kind is not Kind.PUT or operation.if_version < 0):
        return "'if_version' is allowed only for put, and must not be negative"
    if bool(operation.steps) and kind is not Kind.TXN:
        return "'steps' is allowed only for txn"
    if operation.batched and kind not in (Kind.PUT, Kind.APPEND, Kind.DELETE):
        return "'batched' is allowed only for put, append and delete"
    if operation.status is not Status.OK:
        return None if output == NOTHING else f"status '{operation.status}' does not allow an output"
    if output.shows_value != (kind is Kind.GET) and not output.mismatch:
        return "an output value is required for get, and otherwise allowed only with 'mismatch'"
    if output.mismatch and not (kind is Kind.CAS or operation.if_version is not None):
        return "'mismatch' is allowed only for cas and conditional put"
    if output.mismatch and output.version == 0 and output.value is not None:
        return "version 0 means that the key is absent, but the output has a value"
    if output.existed is not None and kind is not Kind.DELETE:
        return "'existed' is allowed only for delete"
    if output.version is not None and output.version < (0 if output.mismatch else 1):
        return f"invalid version {output.version}"
    return None


@dataclass(slots=True)
class History:
    """Operations in any order, and a header with whatever helps to understand them, such as seed and faults."""

    header: dict[str, Any] = field(default_factory=dict)
    operations: list[Operation] = field(default_factory=list)

    def add(self, operation: Operation) -> None:
        self.operations.append(operation)

    def __len__(self) -> int:
        return len(self.operations)

    def write(self, path: str | Path) -> None:
        """Write the history as JSON lines. Raises OSError."""
        with open(path, "w", encoding="utf-8") as file:
            file.writelines(line + "\n" for line in self.lines())

    def lines(self) -> Iterator[str]:
        """Yield the lines of the history file, without line ends."""
        yield _dump({"raftkv_history": FORMAT, **self.header})
        for operation in self.operations:
            yield encode(operation)

    @classmethod
    def read(cls, path: str | Path) -> History:
        """Read a history file. Raises HistoryError, with file and line, if it can't be opened or is malformed."""
        try:
            with open(path, "rb") as file:
                return cls.parse(file, str(path))
        except OSError as error:
            raise HistoryError(f"{path}: {error.strerror or error}") from None

    @classmethod
    def parse(cls, lines: Iterable[bytes | str], name: str = "history") -> History:
        """Read a history from the lines of a file. Raises HistoryError, which calls the file `name`."""
        history: History | None = None
        for number, line in enumerate(lines, 1):
            try:
                text = line.decode("utf-8") if isinstance(line, bytes) else line
                if not text.strip():
                    continue
                item = json.loads(text)
                if history is None:
                    history = cls(_header(item))
                else:
                    history.add(decode(item))
            except HistoryError as error:
                raise HistoryError(f"{name}:{number}: {error}") from None
            except (ValueError, RecursionError) as error:  # not UTF-8, not JSON
                raise HistoryError(f"{name}:{number}: invalid JSON: {error}") from None
        if history is None:
            raise HistoryError(f"{name}: the file is empty; a history must begin with a header line")
        return history


# ---- one operation as a line


def encode(operation: Operation) -> str:
    """Return an operation as one line of JSON, without a line end. This works for every Operation."""
    item: dict[str, Any] = {"client": operation.client, "op": str(operation.kind)}
    if operation.kind is Kind.TXN:
        item["steps"] = [_encode_step(step) for step in operation.steps]
    else:
        item["key"] = _encode_bytes(operation.key)
    for name, data in (("value", operation.value), ("expected", operation.expected)):
        if data is not None:
            item[name] = _encode_bytes(data)
    if operation.if_version is not None:
        item["if_version"] = operation.if_version
    if operation.batched:
        item["batched"] = True
    if operation.status is Status.OK and operation.kind is not Kind.TXN:
        item["out"] = _encode_output(operation.output)
    item.update(call_ns=operation.call_ns, ret_ns=operation.return_ns, status=str(operation.status))
    return _dump(item)


def decode(item: Any) -> Operation:
    """Make an operation of a parsed line of JSON. Raises HistoryError, to which `History.parse` adds file and line."""
    if not isinstance(item, dict):
        raise HistoryError("an operation must be an object")
    unknown = item.keys() - {
        "client", "op", "key", "value", "expected", "if_version", "out", "steps", "call_ns", "ret_ns", "status",
        "batched",
    }  # fmt: skip
    if unknown:
        raise HistoryError(f"unknown field {min(unknown)!r}")
    client = item.get("client")
    if isinstance(client, bool) or not isinstance(client, int | str):
        raise HistoryError("'client' must be a number or a string")
    try:
        kind, status = Kind(str(item.get("op"))), Status(str(item.get("status")))
    except ValueError as error:
        raise HistoryError(f"'op' or 'status': {error}") from None
    if not isinstance(batched := item.get("batched", False), bool):
        raise HistoryError("'batched' must be true or false")
    is_txn = kind is Kind.TXN
    return Operation(
        client=str(client),
        kind=kind,
        key=b"" if is_txn else _decode_bytes(item, "key"),
        call_ns=_decode_int(item, "call_ns"),
        return_ns=None if item.get("ret_ns") is None else _decode_int(item, "ret_ns"),
        status=status,
        value=_decode_bytes(item, "value") if "value" in item else None,
        expected=_decode_bytes(item, "expected") if "expected" in item else None,
        if_version=_decode_int(item, "if_version") if "if_version" in item else None,
        output=_decode_output(item.get("out")),
        steps=_decode_steps(item.get("steps")) if is_txn else (),
        batched=batched,
    )


def _encode_output(output: Output) -> dict[str, Any]:
    out: dict[str, Any] = {}
    if output.mismatch:
        out["mismatch"] = True
    if output.shows_value:
        out["value"] = None if output.value is None else _encode_bytes(output.value)
    if output.existed is not None:
        out["existed"] = output.existed
    if output.version is not None:
        out["version"] = output.version
    return out


def _decode_output(out: Any) -> Output:
    if out is None:
        return NOTHING
    if not isinstance(out, dict) or out.keys() - {"mismatch", "value", "existed", "version"}:
        raise HistoryError("'out' must be an object with only the fields value, version, existed and mismatch")
    value = None if out.get("value") is None else _decode_bytes(out, "value")
    mismatch, existed = out.get("mismatch", False), out.get("existed")
    if not isinstance(mismatch, bool) or not isinstance(existed, bool | None):
        raise HistoryError("'mismatch' and 'existed' must be true or false")
    return Output(
        value=value,
        # null beside a mismatch is "not shown": that the key was absent is said by version 0.
        shows_value="value" in out and not (mismatch and value is None),
        version=None if out.get("version") is None else _decode_int(out, "version"),
        existed=existed,
        mismatch=mismatch,
    )


def _encode_step(step: Step) -> list[Any]:
    if step.element is not None:
        return ["append", _encode_bytes(step.key), _encode_element(step.element)]
    if step.lists is not None:
        lists = [[_encode_bytes(key), list(map(_encode_element, elements))] for key, elements in step.lists]
        return ["scan", _encode_bytes(step.key), None if step.end is None else _encode_bytes(step.end), lists]
    elements = None if step.elements is None else [_encode_element(element) for element in step.elements]
    return ["r", _encode_bytes(step.key), elements]


def _decode_steps(steps: Any) -> tuple[Step, ...]:
    if not isinstance(steps, list):
        raise HistoryError("a txn needs 'steps', which must be an array")
    return tuple(_decode_step(step) for step in steps)


def _decode_step(step: Any) -> Step:
    match step:
        case ["append", key, element] if element is not None:
            return Step.append(_bytes_of(key, "a step's key"), _element_of(element))
        case ["r", key, None]:
            return Step.read(_bytes_of(key, "a step's key"), None)
        case ["r", key, [*elements]]:
            return Step.read(_bytes_of(key, "a step's key"), [_element_of(element) for element in elements])
        case ["scan", start, end, [*lists]]:
            end = None if end is None else _bytes_of(end, "a scan's end")
            return Step.scan(_bytes_of(start, "a scan's start"), end, map(_decode_list, lists))
    raise HistoryError(
        'a step must be ["append", KEY, ELEMENT] or ["r", KEY, [ELEMENT, …] or null] or '
        '["scan", START, END or null, [[KEY, [ELEMENT, …]], …]]'
    )


def _decode_list(item: Any) -> tuple[bytes, list[Element]]:
    match item:
        case [key, [*elements]]:
            return _bytes_of(key, "a scan's key"), [_element_of(element) for element in elements]
    raise HistoryError("each list of a scan must be [KEY, [ELEMENT, …]]")


def _encode_element(element: Element) -> Any:
    return element if isinstance(element, int) else _encode_bytes(element)


def _element_of(item: Any) -> Element:
    if isinstance(item, int) and not isinstance(item, bool):
        return item
    return _bytes_of(item, "an element")


def _encode_bytes(data: bytes) -> str | dict[str, str]:
    try:
        return data.decode("utf-8")
    except UnicodeDecodeError:
        return {"b64": base64.b64encode(data).decode("ascii")}


def _decode_bytes(item: Mapping[str, Any], name: str) -> bytes:
    return _bytes_of(item.get(name), f"{name!r}")


def _bytes_of(item: Any, what: str) -> bytes:
    if isinstance(item, str):
        try:
            return item.encode("utf-8")
        except UnicodeEncodeError:
            raise HistoryError(f"{what} has a lone surrogate; encode non-UTF-8 bytes as b64") from None
    if isinstance(item, dict) and item.keys() == {"b64"} and isinstance(item["b64"], str):
        try:
            return base64.b64decode(item["b64"], validate=True)
        except (binascii.Error, ValueError):
            raise HistoryError(f"{what} is not base64") from None
    raise HistoryError(f'{what} must be a string or {{"b64": …}}')


def _decode_int(item: Mapping[str, Any], name: str) -> int:
    number = item.get(name)
    if isinstance(number, bool) or not isinstance(number, int):
        raise HistoryError(f"{name!r} must be an integer")
    return number


def _header(item: Any) -> dict[str, Any]:
    if not isinstance(item, dict) or "raftkv_history" not in item:
        raise HistoryError('a history must begin with a header line: {"raftkv_history": 1, …}')
    if item["raftkv_history"] != FORMAT:
        raise HistoryError(f"history format {item['raftkv_history']!r} is not supported; expected {FORMAT}")
    return {name: value for name, value in item.items() if name != "raftkv_history"}


def _dump(item: Mapping[str, Any]) -> str:
    return json.dumps(item, ensure_ascii=False, separators=(",", ":"))
