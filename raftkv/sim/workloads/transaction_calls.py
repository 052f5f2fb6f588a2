"""Random calls of every method of a transaction on a few keys, each with a model of its effect on a dict."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from raftkv.client.txn.transaction import Transaction
from raftkv.protocol.errors import WrongType
from raftkv.sim.check.calls import Model, State

KEYS = 5
COLLECTION = b"collection"
"""The value of a collection in the model. All strings are numbers."""


class Planned(NamedTuple):
    name: str
    run: Callable[[Transaction], Awaitable[object]]
    model: Model


def random_call(rng: random.Random, prefix: bytes) -> Planned:
    key, other = (prefix + b"%d" % rng.randrange(KEYS) for _ in range(2))
    start, end = rng.choice((None, min(key, other))), rng.choice((None, max(key, other)))
    limit, reverse, for_update = rng.choice((None, None, 1, 2)), rng.random() < 0.3, rng.random() < 0.3
    digit = b"%d" % rng.randint(1, 9)

    def in_range(state: State) -> list[bytes]:
        return sorted(each for each in state if (start or b"") <= each and (end is None or each < end))

    async def get(txn: Transaction) -> bytes | None:
        try:
            found = await txn.get(key, for_update=for_update)
        except WrongType:
            return COLLECTION
        return None if found is None else found.value

    async def scan(txn: Transaction) -> list[tuple[bytes, bytes]]:
        pairs = txn.scan(prefix, start=start, end=end, limit=limit, reverse=reverse)
        return [(each, found.value) async for each, found in pairs]

    def model_scan(state: State) -> list[tuple[bytes, bytes]]:
        pairs = [(each, state[each]) for each in in_range(state) if state[each] != COLLECTION]
        return sorted(pairs, reverse=reverse)[:limit]

    def model_incr(state: State) -> int | None:
        if not state.get(key, b"0").isdigit():
            return None
        state[key] = b"%d" % (int(state.get(key, 0)) + 1)
        return int(state[key])

    def model_delete(state: State) -> None:
        state.pop(key, None)

    async def prefetch(txn: Transaction) -> None:
        await txn.read_ahead([key, other, unused := prefix[:-1] + b"-unused"])
        txn.forget([unused])

    bounds = f"{start!r}, {end!r}"
    calls = [
        Planned(f"get({key!r})", get, lambda state: state.get(key)),
        Planned(f"put({key!r}, {digit!r})", lambda txn: txn.put(key, digit), lambda state: state.update({key: digit})),
        Planned(
            f"append({key!r}, {digit!r})",
            lambda txn: txn.append(key, digit),
            lambda state: state.update({key: state.get(key, b"") + digit}),
        ),
        Planned(f"incr({key!r})", lambda txn: txn.incr(key), model_incr),
        Planned(f"delete({key!r})", lambda txn: txn.delete(key), model_delete),
        Planned(f"scan({bounds}, limit={limit}, reverse={reverse})", scan, model_scan),
        Planned(
            f"count({bounds})", lambda txn: txn.count(prefix, start=start, end=end), lambda state: len(in_range(state))
        ),
        Planned(
            f"delete_prefix({bounds})",
            lambda txn: txn.delete_prefix(prefix, start=start, end=end),
            lambda state: len([state.pop(each) for each in in_range(state)]),
        ),
        Planned("lock", lambda txn: txn.lock(key, other), lambda state: None),
        Planned("read_ahead", prefetch, lambda state: None),
    ]
    return rng.choice(calls)
