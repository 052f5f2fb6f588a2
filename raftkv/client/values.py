"""`Value`, the result of a read, and validation of application arguments: keys, values, versions and expiries."""

from __future__ import annotations

import time
from collections.abc import Iterable
from contextvars import ContextVar
from datetime import timedelta
from typing import Any, NamedTuple, TypeVar, overload

from raftkv.client.rpc.cluster import bad_reply
from raftkv.client.rpc.deadlines import as_seconds
from raftkv.machines.counters import is_step
from raftkv.protocol.errors import BadRequest, TooLarge
from raftkv.protocol.limits import KEY_BYTES_MAX, NUMBER_MAX, VALUE_BYTES_MAX
from raftkv.protocol.parts import WireItem

read_time_s: ContextVar[float] = ContextVar("read time", default=0.0)
"""If set, the Unix time from which the TTLs of new values count. In a snapshot they don't count from the read."""

T = TypeVar("T")

COLLECTION_KINDS = 5


class Value(NamedTuple):
    """A value and its version, which the shard assigned to the write. Later writes in a shard get higher versions."""

    value: bytes
    version: int

    @property
    def text(self) -> str:
        """The value decoded as UTF-8. Raises UnicodeDecodeError if it is not valid UTF-8."""
        return self.value.decode()

    def json(self) -> Any:
        """Return the value parsed as JSON. Raise ValueError if it is not valid JSON."""
        import json

        return json.loads(self.value)

    @property
    def ttl_s(self) -> float | None:
        """The value's remaining time to live when it was read, in seconds; None if it doesn't expire."""
        return None

    @property
    def expires_ms(self) -> int | None:
        """The expiry time on the shard's clock; None if the value doesn't expire. It is only meaningful to `put`."""
        return None


class ExpiringValue(Value):
    """A value that expires."""

    ttl_s: float | None = None
    expires_ms: int | None = None
    _read_s = 0.0
    """The Unix time from which `ttl_s` counts. An export may print the value much later."""

    def __new__(
        cls, value: bytes, version: int, ttl_s: float | None = None, expires_ms: int | None = None
    ) -> ExpiringValue:
        """Require `value` and `version` only: `copy` and `pickle` pass no more, and set the other two afterwards."""
        made = super().__new__(cls, value, version)
        made.ttl_s, made.expires_ms, made._read_s = ttl_s, expires_ms, read_time_s.get() or time.time()
        return made


class Collection(Value):
    """A key that holds a collection of type `kind`. Only reads with the flag TYPED or KEYS_ONLY return one."""

    ttl_s: float | None = None
    expires_ms: int | None = None
    _read_s = 0.0
    kind = 0
    chunks: Iterable[list[Any]] | None = None
    """The elements, as `machines/collections/copying.py` has them, if the client holds them instead of a server."""
    work_bytes = 0
    """What writing the `chunks` counts in a transaction's `Budget`."""

    @classmethod
    def of(cls, kind: int, chunks: Iterable[list[Any]], ttl_s: float | None) -> Collection:
        """Return a collection that is not stored yet."""
        made = cls(b"", 0)
        made.kind, made.chunks, made.ttl_s, made._read_s = kind, chunks, ttl_s, time.time()
        return made

    @property
    def type_name(self) -> str:
        """What Redis' TYPE calls it."""
        from raftkv.machines.collections.operations import TYPE_NAMES

        return TYPE_NAMES[self.kind]


class Values(dict[bytes, Value]):
    """The result of `get_many`: a dict with bytes keys, in which `[]`, `in`, `get` and `pop` also accept str."""

    def __getitem__(self, key: bytes | str) -> Value:
        return super().__getitem__(key.encode() if isinstance(key, str) else key)

    def __contains__(self, key: object) -> bool:
        return super().__contains__(key.encode() if isinstance(key, str) else key)

    @overload
    def get(self, key: bytes | str, default: None = None) -> Value | None: ...
    @overload
    def get(self, key: bytes | str, default: T) -> Value | T: ...
    def get(self, key: bytes | str, default: object = None) -> object:
        return super().get(key.encode() if isinstance(key, str) else key, default)

    def pop(self, key: bytes | str, *default: Any) -> Any:
        return super().pop(key.encode() if isinstance(key, str) else key, *default)


class Keys(set[bytes]):
    """The result of `existing`: a set of bytes, in which `in` also accepts str."""

    def __contains__(self, key: object) -> bool:
        return super().__contains__(key.encode() if isinstance(key, str) else key)

    def __repr__(self) -> str:
        return repr(set(self))


def as_key(key: bytes | str, what: str = "a key") -> bytes:
    """Return the key as bytes; a str is encoded as UTF-8. Raise TooLarge, or a TypeError that names `what`."""
    if type(key) is not bytes:
        key = _encoded(what, key)
    if len(key) > KEY_BYTES_MAX:
        raise TooLarge("the key", KEY_BYTES_MAX)
    return key


def as_keys(keys: Iterable[bytes | str]) -> list[bytes]:
    """Return the distinct keys as bytes, in their order."""
    if isinstance(keys, (str, bytes)) and keys:  # in this order: a NumPy array has no truth value
        raise TypeError(f"expected a collection of keys, not one {type(keys).__name__}: put it in a list")
    if not hasattr(keys, "__iter__") and not hasattr(keys, "__getitem__"):
        raise TypeError(f"keys must be a collection of bytes or str, not {type(keys).__name__}")
    return list(dict.fromkeys(map(as_key, keys)))


def as_value(value: bytes | str, what: str = "the value") -> bytes:
    """Like `as_key`. `what` names the value in errors."""
    if type(value) is not bytes:
        value = _encoded(what, value)
    if len(value) > VALUE_BYTES_MAX:
        raise TooLarge(what, VALUE_BYTES_MAX)
    return value


def _encoded(what: str, text: object) -> bytes:
    if isinstance(text, bytes):  # a subclass
        return bytes(memoryview(text))
    if not isinstance(text, str):
        raise TypeError(f"{what} must be bytes or str, not {type(text).__name__}")
    return text.encode()


def check_version(version: int, what: str = "if_version") -> None:
    if type(version) is not int or version < 0:
        raise BadRequest(f"{what} must be a version or 0, not {version!r}")


def check_step(by: int) -> None:
    if type(by) is not int:
        raise TypeError(f"the increment `by` must be an int, not {type(by).__name__}")
    if not is_step(by):
        raise BadRequest("the increment `by` must be a signed 64-bit integer")


def expiring(value: bytes, ttl_s: float | timedelta | None, expires_ms: int | None) -> WireItem:
    """Return a value as a command has it: alone, or [value, ttl_ms, expires_ms] if it expires. Raise BadRequest."""
    if ttl_s is None and expires_ms is None:
        return value
    return [value, *as_expiry(ttl_s, expires_ms)]


def as_expiry(ttl_s: float | timedelta | None, expires_ms: int | None) -> tuple[int, int]:
    """Return the `ttl_ms` and `expires_ms` of a command. Raise BadRequest."""
    if ttl_s is not None and expires_ms is not None:
        raise BadRequest("specify either ttl_s or expires_ms, not both")
    if expires_ms is not None and (type(expires_ms) is not int or not 0 < expires_ms <= NUMBER_MAX):
        raise BadRequest(f"expires_ms must be taken from a value that was read, not {expires_ms!r}")
    return as_ttl_ms(ttl_s), expires_ms or 0


def as_ttl_ms(ttl_s: float | timedelta | None, what: str = "ttl_s") -> int:
    """Return a TTL as a command has it: in ms, and 0 for none. Raise BadRequest."""
    if ttl_s is None:
        return 0
    ttl_s = as_seconds(ttl_s, what)
    if not ttl_s > 0:
        raise BadRequest(f"{what} must be more than 0, not {ttl_s!r}")
    return max(1, round(min(ttl_s * 1000, NUMBER_MAX)))


def check_keep_ttl(ttl_s: float | timedelta | None, expires_ms: int | None) -> None:
    if ttl_s is not None or expires_ms is not None:
        raise BadRequest("specify only one of keep_ttl, ttl_s and expires_ms")


def keeping_expiry(value: bytes, replaced: Value | None) -> WireItem:
    """Like `expiring`, with the expiry of the value that is replaced."""
    if replaced is None:
        return value
    return expiring(value, replaced.ttl_s if replaced.expires_ms is None else None, replaced.expires_ms)


def decode_value(body: Any, of: str = "a get") -> tuple[Value | None, int]:
    """Return the value and the version in the reply to a get, or in a pair of a scan (`of`).

    If the key is absent, the value is None.
    """
    if type(body) is not list or len(body) < 2:
        raise bad_reply(of)
    value, version, *expiry = body
    if type(version) is not int:
        raise bad_reply(of)
    if value is None:
        return None, version
    if type(value) is not bytes:
        raise bad_reply(of)
    if not expiry:
        return Value(value, version), version
    ttl_ms, expires_ms, kind = [*expiry, None, None][:3]
    if type(ttl_ms) is not int or type(expires_ms) is not int:
        raise bad_reply(of)
    if type(kind) is not int or not 0 < kind <= COLLECTION_KINDS:
        return ExpiringValue(value, version, ttl_ms / 1000, expires_ms), version
    found = Collection(value, version)
    found.ttl_s, found.expires_ms, found.kind = ttl_ms / 1000 or None, expires_ms or None, kind
    found._read_s = read_time_s.get() or time.time()
    return found, version


def decode_values(body: Any) -> list[tuple[Value | None, int]]:
    if type(body) is not list:
        raise bad_reply("a get")
    return [decode_value(one) for one in body]
