"""BLPOP, BRPOP, BZPOPMIN and BZPOPMAX: pop from the first of several keys that has an element."""

from __future__ import annotations

from functools import partial
from typing import Any

from raftkv.machines.collections import operations as op
from raftkv.redis.commands.collections.arguments import timeout_s
from raftkv.redis.execution.command import Blocking, Served
from raftkv.redis.execution.databases import split
from raftkv.redis.execution.plans import Plan
from raftkv.redis.execution.view import View
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import NO_ARRAY


def blocking_pop(kind: int, flags: int, args: Request) -> Blocking:
    keys = args[1:-1]
    return Blocking(
        keys, kind, timeout_s(args[-1]), partial(_pop_first, kind, flags, keys), partial(_plan, kind, flags, keys[0])
    )


def pop_now(kind: int, flags: int, view: View, args: Request) -> Any:
    """Execute the command in a MULTI, where it neither waits nor leaves a receipt."""
    served = blocking_pop(kind, flags, args).run(b"", False, view)
    return NO_ARRAY if served is None else served.reply


def _pop_first(kind: int, flags: int, keys: Request, receipt: bytes, has_waited: bool, view: View) -> Any:
    for key in keys:
        if has_waited and view.kind(key) != kind:  # as in Redis, a key of another type doesn't end the wait
            view.inspected.append(key)
            continue
        plan = _plan(kind, flags, key, receipt)
        served = plan.reply_to(view.apply(key, plan.operation))
        if served is not None:
            return served
    return None


def _plan(kind: int, flags: int, key: bytes, receipt: bytes) -> Plan:
    take, pop = (op.LIST_TAKE, op.LIST_POP) if kind == op.LIST else (op.SORTED_TAKE, op.SORTED_POP)
    return Plan([take, flags, receipt] if receipt else [pop, flags, 1], partial(_served, key))


def _served(key: bytes, popped: list[object] | None) -> Served | None:
    return Served(key, [split(key)[1], *popped], True) if popped else None
