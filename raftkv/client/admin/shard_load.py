"""Finds the group that serves each shard, and computes the shards' request rates from two polls of the replicas."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from raftkv.client.admin.past_owners import look_back
from raftkv.client.admin.status import Answers, leaders_of, poll_status, responding
from raftkv.protocol.errors import Unavailable

if TYPE_CHECKING:
    from raftkv.client.admin.controllers import Controllers
    from raftkv.machines.shard_map import ShardMap
    from raftkv.protocol.replies.status import StatusReply

POLL_TIMEOUT_S = 2.0


class ShardLoad(NamedTuple):
    """The keys of a shard that are read and written per second."""

    reads_per_s: float
    writes_per_s: float

    @property
    def per_s(self) -> float:
        return self.reads_per_s + self.writes_per_s


class Layout(NamedTuple):
    """One poll of the groups, including those that have left but may still serve shards.

    `servers` has the gid of each shard that a leader reports as served.
    """

    config: ShardMap
    groups: Mapping[int, Sequence[str]]
    answers: Answers
    leaders: Mapping[int, StatusReply]
    servers: Mapping[int, int]

    def gid_of(self, shard: int) -> int:
        """Return the group that serves the shard, or else its owner."""
        return self.servers.get(shard, self.config.owner(shard))

    def gap(self, shard: int) -> str:
        """Return why the shard can't be measured; empty if it can, or if it has no owner."""
        gid = self.gid_of(shard)
        if gid and gid not in self.leaders:
            return f"group {gid} has no reachable leader"
        if gid and shard not in self.servers:
            return f"group {gid} is not serving yet"
        return ""


async def poll_layout(client: Controllers, timeout_s: float, silent: Collection[str] = ()) -> Layout:
    """Poll all replicas but the `silent` ones. Raise RaftKVError if no controller responds, or the user is refused."""
    config = await client.query()
    groups: dict[int, Sequence[str]] = {}
    answers: dict[str, StatusReply | None] = {}

    async def include(more: Mapping[int, Sequence[str]]) -> Layout:
        added = {gid: addresses for gid, addresses in more.items() if gid not in groups}
        groups.update(added)
        addresses = [address for each in added.values() for address in each if address not in silent]
        answers.update(await poll_status(client, addresses, min(timeout_s, POLL_TIMEOUT_S)))
        leaders = leaders_of(groups, answers)
        return Layout(config, groups, answers, leaders, _servers(leaders))

    layout = await include(config.groups)
    awaited = [shard for shard, gid in enumerate(config.owners) if gid and shard not in layout.servers]
    if awaited:
        with suppress(Unavailable):
            layout = await include((await look_back(client, config, awaited)).addresses)
    return layout


def _servers(leaders: Mapping[int, StatusReply]) -> dict[int, int]:
    return {shard: gid for gid, leader in leaders.items() for shard, state in leader["shards"] if state == "serving"}


def loads_between(before: Answers, after: Answers) -> dict[int, ShardLoad]:
    """Return the load of each shard that a leader serves in `after`, if that process also answered in `before`.

    Reads are summed over all replicas. Each replica applies every write, so writes are taken from the leader.
    """
    replicas = {address: answer for address, answer in responding(after).items() if "load" in answer}
    groups: dict[int, list[str]] = {}
    for address, answer in replicas.items():
        groups.setdefault(answer["gid"], []).append(address)
    leaders = leaders_of(groups, replicas)
    reads: dict[int, float] = {}
    writes: dict[int, float] = {}
    for address, answer in replicas.items():
        for shard, load in _replica_loads(before.get(address), answer):
            reads[shard] = reads.get(shard, 0.0) + load.reads_per_s
            if leaders.get(answer["gid"]) is answer:
                writes[shard] = load.writes_per_s
    return {shard: ShardLoad(reads[shard], writes_per_s) for shard, writes_per_s in sorted(writes.items())}


def _replica_loads(before: StatusReply | None, after: StatusReply) -> Iterable[tuple[int, ShardLoad]]:
    """A restarted replica yields nothing, because it has counted the writes that it replayed."""
    if before is None or before["pid"] != after["pid"] or before["uptime_s"] >= after["uptime_s"]:
        return
    elapsed_s = after["uptime_s"] - before["uptime_s"]
    earlier = {shard: (reads, writes) for shard, reads, writes in before.get("load", ())}
    for shard, reads, writes in after["load"]:
        old_reads, old_writes = earlier.get(shard, (0, 0))
        if reads < old_reads or writes < old_writes:  # a snapshot or a migration has reset the counters
            old_reads = old_writes = 0
        yield shard, ShardLoad((reads - old_reads) / elapsed_s, (writes - old_writes) / elapsed_s)
