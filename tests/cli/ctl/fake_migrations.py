"""Fake controllers and groups that report a migration in progress."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raftkv.machines.shard_map import ShardMap
from tests.cli.ctl.statuses import COMMON
from tests.cli.fakes import FakeControllers

GROUPS = {1: ("g1:1",), 2: ("g2:1",)}
BEFORE = ShardMap(1, (1, 1, 1, 1), {1: GROUPS[1]})
AFTER = ShardMap(2, (1, 1, 2, 2), GROUPS)


def leader(gid: int, serving: list[int], migrations: list[Mapping[str, Any]] | None = None) -> dict[str, Any]:
    return {
        **COMMON,
        "role": "shardkv" if gid else "controller",
        "gid": gid,
        "replica": 0,
        "state": "leader",
        "term": 3,
        "commit_index": 9,
        "applied_index": 9,
        "address": f"g{gid}:1",
        "members": {"0": f"g{gid}:1"},
        "shards": [[shard, "serving"] for shard in serving],
        "migrations": migrations or [],
    }


def moving(shard: int, size_bytes: int = 0, waits_for: str | None = None, phase: str = "copy") -> dict[str, Any]:
    return {"shard": shard, "from": 1, "to": 2, "config_num": 2, "phase": phase, "bytes": size_bytes,
            "age_s": 1.5, "waits_for": waits_for, "slowed_by": None, "bytes_per_s": 0}  # fmt: skip


class Moving(FakeControllers):
    """Group 2 returns the `replies` in order, and then repeats the last one."""

    def __init__(self, *replies: dict[str, Any] | None) -> None:
        super().__init__(AFTER)
        self.replies = list(replies)
        self.polls = 0
        self.statuses = {"g1:1": leader(1, [0, 1])}

    async def query(self, num: int | None = None) -> ShardMap:
        if num is None and not self.calls:
            return self.shard_map  # nothing has been changed yet
        return BEFORE if num == 1 else AFTER

    async def status_of(self, address: str) -> Mapping[str, Any]:
        if address == "g2:1":
            reply = self.replies[min(self.polls, len(self.replies) - 1)]
            self.polls += 1
            if reply is None:
                raise ConnectionRefusedError(address)
            return reply
        return await super().status_of(address)
