"""Sets retention rules again in shards that a restore or a lost group has left without them.

A rule is never shortened, because that would delete old values. Functions raise RaftKVError.
"""

from __future__ import annotations

from collections.abc import Mapping

from raftkv.client.kv import RaftKV
from raftkv.client.undo.rules import read_rules


async def reinstate_rules(kv: RaftKV, saved: Mapping[bytes, int]) -> dict[bytes, int]:
    """Give all shards the `saved` rules, and those that only some of them have. Return the rules that this has set."""
    shards = range(await kv.shard_count())
    found, changed = await read_rules(kv, b"", shards), {}
    for prefix in sorted(found.keys() | saved.keys()):
        states = found.get(prefix, {}).values()
        keep_ms = max([saved.get(prefix, 0), *(state.keep_ms for state in states)])
        if sum(state.keep_ms == keep_ms and state.floor_us > 0 for state in states) < len(shards):
            await kv.retain(prefix, keep_ms / 1000, all=not prefix)
            changed[prefix] = keep_ms
    return changed
