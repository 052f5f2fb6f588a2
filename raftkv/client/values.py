"""`Value`, what a read returns, and the checks of what the application gives: keys, values, versions, expiries."""

from __future__ import annotations

from typing import Any, NamedTuple

from raftkv.client.cluster import bad_reply
from raftkv.protocol.errors import BadRequest, TooLarge
from raftkv.protocol.limits import KEY_BYTES_MAX, NUMBER_MAX, VALUE_BYTES_MAX


class Value(NamedTuple):
    """A value and its version: the number that the shard gave its write. Later writes in the shard have higher ones."""

    value: bytes
    version: int

    @property
    def ttl_s(self) -> float | None:
        """How long the value had to live when it was read, in seconds; None if it doesn't expire."""
        return None

    @property
    def expires_ms(self) -> int | None:
        """When the value expires, by the clock of its shard; None if it doesn't. Only `put` can use this time."""
        return None


class ExpiringValue(Value):
    """A value that expires."""

    ttl_s: float | None = None
    expires_ms: int | None = None

    def __new__(
        cls, value: bytes, version: int, ttl_s: float | None = None, expires_ms: int | None = None
    ) -> ExpiringValue:
        """Require `value` and `version` only: `copy` and `pickle` pass no more, and set the other two afterwards."""
        made = super().__new__(cls, value, version)
        made.ttl_s, made.expires_ms = ttl_s, expires_ms
        return made


# Programs import both from there, and pickles name that module: those of this release are read by earlier ones, too.
Value.__module__ = ExpiringValue.__module__ = "raftkv.client.kv"


def check_key(key: bytes) -> None:
    if type(key) is not bytes:
        raise TypeError(f"a key must be bytes, not {type(key).__name__}")
    if len(key) > KEY_BYTES_MAX:
        raise TooLarge("the key", KEY_BYTES_MAX)


def check_value(what: str, value: bytes) -> None:
    if type(value) is not bytes:
        raise TypeError(f"{what} must be bytes, not {type(value).__name__}")
    if len(value) > VALUE_BYTES_MAX:
        raise TooLarge(what, VALUE_BYTES_MAX)


def check_version(if_version: int) -> None:
    if type(if_version) is not int or if_version < 0:
        raise BadRequest(f"if_version must be a version or 0, not {if_version!r}")


def expiring(value: bytes, ttl_s: float | None, expires_ms: int | None) -> bytes | list[Any]:
    """Return a value as a command has it: alone, or [value, ttl_ms, expires_ms] if it expires. Raise BadRequest."""
    if ttl_s is None and expires_ms is None:
        return value
    if ttl_s is not None and expires_ms is not None:
        raise BadRequest("a value expires after ttl_s or at expires_ms, not both")
    if ttl_s is not None and not ttl_s > 0:
        raise BadRequest(f"ttl_s must be more than 0, not {ttl_s!r}")
    if expires_ms is not None and (type(expires_ms) is not int or not 0 < expires_ms <= NUMBER_MAX):
        raise BadRequest(f"expires_ms must be that of a value, not {expires_ms!r}")
    ttl_ms = 0 if ttl_s is None else max(1, round(min(ttl_s * 1000, NUMBER_MAX)))
    return [value, ttl_ms, expires_ms or 0]


def decode_value(body: Any, of: str = "a get") -> tuple[Value | None, int]:
    """Return the value and the version in the reply to a get, or in a pair of a scan (`of`).

    If the key is absent, the value is None.
    """
    if type(body) is list and len(body) >= 2 and type(body[1]) is int:
        value, version, *expiry = body
        if value is None:
            return None, version
        if type(value) is bytes and not expiry:
            return Value(value, version), version
        if type(value) is bytes and len(expiry) >= 2 and type(expiry[0]) is int and type(expiry[1]) is int:
            return ExpiringValue(value, version, expiry[0] / 1000, expiry[1]), version
    raise bad_reply(of)


def decode_values(body: Any) -> list[tuple[Value | None, int]]:
    if type(body) is not list:
        raise bad_reply("a get")
    return [decode_value(one) for one in body]
