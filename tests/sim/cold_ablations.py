"""Rules for prefetching, each with a way to switch it off; see `ablations`."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.daemons.shardkv.reads import ReadRequests
from raftkv.machines.rows import KIND_VALUE
from raftkv.machines.shardkv.keys.reads import Reads
from raftkv.protocol.requests.reads import Get, ReadRequest
from raftkv.storage.fetches import Fetches
from tests.sim.ablations import NOT_LINEARIZABLE, Ablation, scenario

COLD = scenario(
    "cold reads",
    {"move": 1},
    virtual_seconds=12,
    cluster={"groups": 2, "shards": 4},
    disk={"read_ms": 5},
    workload={"keys": 24, "think_s": [0.01, 0.05], "follower_reads": 0.0},
)


def fetched_value_is_cached(patch: pytest.MonkeyPatch) -> None:
    """What a thread has read enters the row cache, although the row may have been written since."""
    end = Fetches.end
    patch.setattr(Fetches, "end", lambda self, number, key: end(self, number, key) or key[15:16] == KIND_VALUE)


def parked_read_skips_its_checks(patch: pytest.MonkeyPatch) -> None:
    """A read checks its shard and the locks when it arrives, but not after it has been parked."""
    handle, answer, readable = ReadRequests._handle, ReadRequests._answer, Reads._readable
    checked: dict[tuple[Any, int], Any] = {}
    current: list[Any] = [None]

    def check_on_arrival(self: ReadRequests, client: Any, request_id: int, request: ReadRequest) -> None:
        shard = self._machine.shards.serving.get(request.shard)
        if self._store.waits.is_cold and type(request) is Get and shard and request.key not in shard.locks.writers:
            checked[client, request_id] = shard
        handle(self, client, request_id, request)

    def answer_unchecked(self: ReadRequests, reading: Any) -> None:
        current[0] = checked.pop(reading[:2], None)
        answer(self, reading)
        current[0] = None

    patch.setattr(ReadRequests, "_handle", check_on_arrival)
    patch.setattr(ReadRequests, "_answer", answer_unchecked)
    patch.setattr(Reads, "_readable", lambda *arguments: current[0] or readable(*arguments))


COLD_ABLATIONS = {
    "a prefetched value is used after it has changed": Ablation(
        fetched_value_is_cached, COLD, ("RevisionNeverFalls", *NOT_LINEARIZABLE)
    ),
    "a parked read skips its checks": Ablation(parked_read_skips_its_checks, COLD, NOT_LINEARIZABLE),
}
