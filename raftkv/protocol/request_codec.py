"""Converts between the classes of `protocol/requests/` and the (verb, body) that a frame carries.

Decoding has two steps, so that a daemon can check the sender's permission before it spends time on the fields.
"""

from __future__ import annotations

from functools import cache
from importlib import import_module
from typing import Any, Final, cast, final

from msgspec.structs import astuple

from raftkv.protocol.errors import Malformed
from raftkv.protocol.limits import KEY_BYTES_MAX, NUMBER_MAX, SHARDS_MAX
from raftkv.protocol.messages import Verb
from raftkv.protocol.requests.base import Request, UnknownRequest
from raftkv.protocol.requests.commands import TxnRequest
from raftkv.protocol.requests.reads import PINNED, Get, PinnedRead, ReadRequest

# In Python 3.11, each access to an enum's member runs Python code.
_WRITE: Final = int(Verb.WRITE)
_READ: Final = int(Verb.READ)
_TXN: Final = int(Verb.TXN)
_CONTROL: Final = int(Verb.CONTROL)
_RESTORE: Final = int(Verb.RESTORE)
_PIN: Final = int(Verb.PIN)
_NO_OP: Final = 0
"""Operation numbers begin with 1."""


@final
class Layout:
    """What a request class says about its body. Compiled code reads these attributes much faster than the class's."""

    def __init__(self, kind: type[Request]) -> None:
        self.verb = int(kind.verb)
        self.op = kind.op() or _NO_OP
        self.start = 1 if self.verb in (_WRITE, _READ, _TXN, _PIN) else 0
        """Where the fields begin. The number of the sender's configuration may precede them."""
        self.op_at = self.start + kind.op_at
        self.is_plain = kind.to_fields is Request.to_fields and not kind.__struct_defaults__
        self.validates = kind.validate is not Request.validate


_layouts: Final[dict[object, Layout]] = {}


def _layout_of(kind: type[Request]) -> Layout:
    layout = _layouts.get(kind)
    if layout is None:
        layout = _layouts[kind] = Layout(kind)
    return layout


def encode(request: Request, config_num: int = -1) -> tuple[int, list[object]]:
    """Return the verb and body of a request. `config_num` is the configuration by which the sender has routed it."""
    if type(request) is TxnRequest:  # a shortcut, because a coordinator sends four for each commit
        return _TXN, [config_num, request.command]
    layout = _layout_of(type(request))
    body: list[object] = [config_num] if layout.start else []
    body.extend(astuple(request) if layout.is_plain else request.to_fields())
    if layout.op != _NO_OP:
        body.insert(layout.op_at, layout.op)
    return layout.verb, body


def in_relay(verb: int, body: list[object]) -> tuple[int, list[object]]:
    """Wrap an encoded request in a RELAY, which a replica forwards to its leader."""
    return int(Verb.RELAY), [verb, *body]


@cache
def declared_requests() -> tuple[type[Request], ...]:
    """Import all of `protocol/requests/`, and return the classes that can be sent: those without subclasses."""
    from pkgutil import iter_modules

    package = import_module("raftkv.protocol.requests")
    modules = [import_module(f"{package.__name__}.{each.name}") for each in iter_modules(package.__path__)]
    kinds = [kind for module in modules for kind in vars(module).values() if type(kind) is type(Request)]
    bases = {base for kind in kinds for base in kind.__bases__}
    return tuple([kind for kind in dict.fromkeys(kinds) if hasattr(kind, "verb") and kind not in bases])


@final
class RequestKinds:
    """Finds the class of a request."""

    def __init__(self) -> None:
        self._kinds: dict[int, dict[int, type[Request]]] = {}
        self._op_at: dict[int, int] = {}
        for kind in declared_requests():
            layout = _layout_of(kind)
            kinds = self._kinds.setdefault(layout.verb, {})
            assert layout.op not in kinds, kind
            kinds[layout.op] = kind
            if layout.op != _NO_OP:
                self._op_at[layout.verb] = layout.op_at

    def of(self, verb: int, body: list[Any]) -> type[Request]:
        """Return the class for any verb and body, whose fields may be malformed. A `PinnedRead` gives its read's."""
        op = _NO_OP
        op_at = self._op_at.get(verb)
        if op_at is not None:
            if op_at >= len(body) or type(body[op_at]) is not int or body[op_at] == _NO_OP:
                return UnknownRequest
            op = body[op_at]
        kinds = self._kinds.get(verb)
        kind = None if kinds is None else kinds.get(op)
        return UnknownRequest if kind is None else kind


def decode(kind: type[Request], body: list[Any]) -> Request:
    """Decode a body whose class `RequestKinds` has found. Raise Malformed or BadRequest."""
    get = _plain_get(body) if kind is Get else None
    if get is not None:
        return get
    if kind is UnknownRequest:
        raise Malformed("unknown request type or operation")
    layout = _layout_of(kind)
    checks_config_num = layout.start and layout.verb != _PIN  # no release checks that of a PIN
    if checks_config_num and not (body and _is_number(body[0], -1, NUMBER_MAX)):
        raise Malformed("the request must begin with the number of a configuration")
    array = body[layout.start :]
    if layout.op_at > layout.start:  # msgspec expects the tag first
        array.insert(0, array.pop(layout.op_at - layout.start))
    is_pinned = layout.verb == _READ and _has_flag(body[1], PINNED)
    token = array.pop() if is_pinned else b""
    if type(token) is not bytes:
        raise Malformed("a read of a snapshot must end with its token")
    request = kind.from_array(array)
    if layout.validates:
        request.validate()
    return PinnedRead(cast(ReadRequest, request), token) if is_pinned else request


def command_in(verb: int, body: list[Any]) -> bytes | None:
    """Return the command of a well-formed `CommandRequest`, and None for any other request.

    This is the hot path of every write, so it doesn't create the request.
    """
    if verb in (_WRITE, _TXN):
        is_valid = len(body) == 2 and _is_number(body[0], -1, NUMBER_MAX)
    else:
        is_valid = len(body) == 1 and verb in (_CONTROL, _RESTORE)
    command: object = body[-1] if is_valid else None
    return command if type(command) is bytes else None


def _plain_get(body: list[Any]) -> Get | None:
    """Return a GET if it is well-formed and not pinned. This is a shortcut: msgspec would add a tenth to its cost."""
    if len(body) != 5:
        return None
    config_num, flags, _, shard, key = body
    is_valid = _is_number(config_num, -1, NUMBER_MAX) and _is_number(flags, 0, PINNED - 1)
    is_valid = is_valid and _is_number(shard, 0, SHARDS_MAX - 1) and type(key) is bytes and len(key) <= KEY_BYTES_MAX
    return Get(flags, shard, key) if is_valid else None


def _is_number(value: object, low: int, high: int) -> bool:
    return type(value) is int and low <= value <= high


def _has_flag(flags: object, flag: int) -> bool:
    return type(flags) is int and flags & flag != 0
