"""The `raftkv-kv` commands for key expiry (TTL): Ttl, Expire, Persist.

The commands that write values share two helpers from here: `expiry_of` preserves a key's existing expiry, and
`in_one_transaction` runs a read-modify-write atomically.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.command_table import Argument, Call, Command, InTransaction
from raftkv.cli.output.forms import Forms, json_bytes
from raftkv.cli.output.results import Done, Missing, Outcome, Result
from raftkv.protocol.durations import parse_lifetime
from raftkv.protocol.errors import VersionMismatch

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.txn.transaction import Transaction
    from raftkv.client.values import Value


class Lifetime(Outcome, frozen=True):
    """What Ttl returns for a key that exists: its remaining TTL. `ttl_s` is None if it never expires."""

    key: bytes
    ttl_s: float | None


def expiry_of(found: Value | None) -> dict[str, Any]:
    """Return the arguments of `put` that preserve the expiry of the value that was `found`."""
    return {} if found is None else {"expires_ms": found.expires_ms}


async def in_one_transaction(session: Session, call: Call, body: Callable[[Transaction], Awaitable[Result]]) -> Result:
    """Run `body` in the open transaction, or else in a new one that is retried on conflict."""
    txn = session.open_transaction(call.options)
    return await (session.kv(call.options).run_transaction(body) if txn is None else body(txn))


async def ttl(session: Session, call: Call) -> Result:
    """Return a key's remaining TTL."""
    (key,) = call.words
    found = await session.look_up(call.options, key)
    return Missing(key) if found is None else Lifetime(key, found.ttl_s)


async def expire(session: Session, call: Call) -> Result:
    """Set a key's TTL."""
    key, text = call.words
    try:
        ttl_s = parse_lifetime(text.decode("utf-8", "replace"))
    except ValueError as error:
        raise UsageError(f"Expire: {error}") from None
    return await _expire(session, call, key, ttl_s)


async def persist(session: Session, call: Call) -> Result:
    """Remove a key's TTL."""
    return await _expire(session, call, call.words[0], None)


async def _expire(session: Session, call: Call, key: bytes, ttl_s: float | None) -> Result:
    try:
        if (txn := session.open_transaction(call.options)) is None:
            return Done({"version": await session.kv(call.options).expire(key, ttl_s)})
        await txn.expire(key, ttl_s)
    except VersionMismatch:
        return Missing(key)
    return Done()


def ttl_text(ttl_s: float | None) -> str:
    """Return a remaining TTL in seconds. It is rounded up, so an existing key never shows 0."""
    return "-" if ttl_s is None else str(math.ceil(ttl_s))


def _lifetime_line(result: Lifetime | Missing) -> list[str]:
    return [] if isinstance(result, Missing) else [ttl_text(result.ttl_s)]


def _lifetime_object(result: Lifetime | Missing) -> Mapping[str, Any]:
    if isinstance(result, Missing):
        return {"key": json_bytes(result.key), "exists": False}
    return {"key": json_bytes(result.key), "exists": True, "ttl_s": result.ttl_s}


LIFETIME = Forms(plain=_lifetime_line, json=_lifetime_object)
"""How Ttl prints a key's remaining TTL. For a missing key it prints nothing."""


def _ok_object(result: Done | Missing) -> Mapping[str, Any]:
    if isinstance(result, Missing):
        return {"ok": False, "key": json_bytes(result.key), "exists": False}
    return {"ok": True, **result.fields}


OK_OR_MISSING = Forms(plain=lambda result: [] if isinstance(result, Missing) else ["OK"], json=_ok_object)
"""How Expire and Persist report success. For a missing key they print nothing."""


_KEY = Argument("KEY", completes="keys")

EXPIRY_COMMANDS = (
    Command(
        "Ttl",
        "print the TTL of KEY in seconds, or - if it has none",
        ttl,
        (_KEY,),
        examples=("Ttl session:17",),
        pipelines=True,
        forms=LIFETIME,
        in_transaction=InTransaction.PART,
        topic="Expiry",
    ),
    Command(
        "Expire",
        "set the TTL (time to live) of KEY to TIME",
        expire,
        (_KEY, Argument("TIME")),
        details="TIME is a duration such as 30 (seconds), 30s, 10m, 1h or 7d. Exit code 4 if the key doesn't exist.",
        examples=("Expire session:17 30m",),
        writes=True,
        pipelines=True,
        forms=OK_OR_MISSING,
        in_transaction=InTransaction.PART,
        topic="Expiry",
    ),
    Command(
        "Persist",
        "remove the TTL of KEY, so that it never expires",
        persist,
        (_KEY,),
        details="Exit code 4 if the key doesn't exist.",
        examples=("Persist session:17",),
        writes=True,
        pipelines=True,
        forms=OK_OR_MISSING,
        in_transaction=InTransaction.PART,
        topic="Expiry",
    ),
)
