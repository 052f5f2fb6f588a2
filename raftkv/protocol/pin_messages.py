"""Snapshot messages: the bodies of PIN requests to a group (docs/decisions/0031-ranges.md). From cluster version 3.

From the coordinators' leader, which makes a *cut* through all groups:

    [config_num, SERVED]                       → the shards that the group serves
    [config_num, HOLD, cut, hold_ms, tokens]   → [those shards, term, index], once it has held its writes and pinned
    [config_num, CONFIRM, cut, term, index]    → []: nothing was written since that HOLD; writes resume either way
    [config_num, CANCEL, cut]                  → []: writes resume, and the pin is dropped

From clients:

    [config_num, OPEN, token]                  → the pinned shards; none unless this group alone can give a snapshot
    [config_num, RELEASE, token]               → []

A cut and a token are 16 random bytes. Each reader has its own token, which its READs with the flag PINNED name. The
pin is at the replica that led the group at the time. A token must never name two states, so a retried OPEN has a new
one, and a cut's tokens are valid only after CONFIRM. This module must never do I/O.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, NamedTuple

from raftkv.protocol.errors import Malformed
from raftkv.protocol.frames import exact_fields, first_fields
from raftkv.protocol.limits import ID_BYTES, PINS_MAX, SHARDS_MAX

PAUSE_MS_MAX = 1_000
"""The longest that one cut can defer commits, and the longest that it can hold a group's writes."""


class PinOp(IntEnum):
    SERVED = 1
    HOLD = 2
    CONFIRM = 3
    CANCEL = 4
    OPEN = 5
    RELEASE = 6


class PinBody(NamedTuple):
    """A PIN request. `name` is its cut or its token."""

    op: int
    name: bytes = b""
    hold_ms: int = 0
    tokens: tuple[bytes, ...] = ()
    term: int = 0
    last_index: int = 0


class Held(NamedTuple):
    """The reply to a HOLD."""

    shards: list[int]
    term: int
    last_index: int


class Cut(NamedTuple):
    """A reader's snapshot: its `token`, and the gid of the group that has pinned each shard."""

    token: bytes
    owners: list[int]


def decode_pin_body(body: list[Any]) -> PinBody:
    _, op = first_fields(body, 2)
    if type(op) is not int or op not in tuple(PinOp):
        raise Malformed("PIN: unknown operation")
    if op == PinOp.SERVED:
        return PinBody(op)
    if op == PinOp.CONFIRM:
        cut, term, index = exact_fields(body[2:], 3)
        if not _is_name(cut) or type(term) is not int or type(index) is not int:
            raise Malformed("PIN: bad arguments")
        return PinBody(op, cut, term=term, last_index=index)
    name, hold_ms, tokens = exact_fields(body[2:] if op == PinOp.HOLD else [*body[2:], 0, []], 3)
    is_valid = type(hold_ms) is int and 0 <= hold_ms <= PAUSE_MS_MAX and type(tokens) is list
    if not is_valid or len(tokens) > PINS_MAX or not all(map(_is_name, [name, *tokens])):
        raise Malformed("PIN: bad arguments")
    return PinBody(op, name, hold_ms, tuple(tokens))


def decode_shards(body: Any) -> list[int]:
    if type(body) is not list or not all(type(shard) is int and 0 <= shard < SHARDS_MAX for shard in body):
        raise Malformed("PIN: the reply is not an array of shards")
    return body


def decode_held(body: Any) -> Held:
    shards, term, index = first_fields(body, 3)
    return Held(decode_shards(shards), term, index)


def decode_cut(body: Any) -> Cut:
    token, owners = first_fields(body, 2)
    if not _is_name(token) or type(owners) is not list or not all(type(gid) is int for gid in owners):
        raise Malformed("invalid reply to a request for a snapshot")
    return Cut(token, owners)


def _is_name(value: Any) -> bool:
    return type(value) is bytes and len(value) == ID_BYTES
