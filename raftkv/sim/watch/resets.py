"""The invariant ResetHasACause: a watch is reset only if it can't be continued.

That is so after a flush, discard or restore of watched keys, and if no reachable replica has the watch's position. A
replica must have a position if it has applied all later entries since it last loaded its state, and their changes take
less than a quarter of its history's size. It counts as reachable unless the watcher asked it and got no useful reply.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftkv.client.rpc.retry import Call, brief
from raftkv.client.watch.cursors import Cursor
from raftkv.client.watch.polls import Polls, PollState, Reply, Unlisted
from raftkv.client.watch.stream import Watch, _Feed
from raftkv.machines.shardkv.changes.history import ENTRY_POSITIONS, LARGE_BYTES_MIN
from raftkv.protocol.errors import NotLeader
from raftkv.protocol.replies.watches import GONE
from raftkv.sim.probes import Probes
from raftkv.sim.process import DaemonProcess, ObservedKvMachine
from raftkv.sim.watch.oracle import GroupLog, Oracle
from raftkv.sim.watch.sequences import Sequence

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster


RECORD_BYTES_MAX: Final = 32
"""What a record takes at most, besides its key and value."""
_NOT_LEADER: Final = brief(NotLeader())


class Sent(NamedTuple):
    """When a poll was sent: the number of earlier requests, and each known replica's state machine and its loads."""

    calls: int
    machines: dict[DaemonProcess, tuple[ObservedKvMachine, int]]


class ObservedPolls(Polls):
    """Remembers a watch's requests, and the replicas that it could have sent each group's last poll to."""

    simulation: Cluster
    calls: list[Call]
    sent: dict[tuple[Any, ...], Sent]
    """By the poll's group and cursor. Watches that may share polls share this and `calls`."""

    def call(self, timeout_s: float | None = None) -> Call:
        self.calls.append(super().call(timeout_s))
        return self.calls[-1]

    async def poll(
        self, state: PollState, unlisted: Unlisted, on_interim: Callable[[Reply], None] | None = None
    ) -> Reply:
        sent, cursor, probes = self._note(state), state.cursor, self.simulation.probes

        def observed(reply: Reply) -> None:
            assert on_interim is not None
            probes.hit("watch got an interim reply")
            on_interim(reply)

        reply = await super().poll(state, unlisted, None if on_interim is None else observed)
        self.sent.setdefault((state.gid, state.cursor[:3]), sent)
        if state.cursor != cursor and self.calls[sent.calls].tried:
            probes.hit("watch retried after an interim reply")
        return reply

    async def poll_each(self, state: PollState, unlisted: Unlisted) -> Reply:
        self._note(state)
        reply = await super().poll_each(state, unlisted)
        if reply.status != GONE:
            self.simulation.probes.hit("watch continued at another replica")
        return reply

    def _note(self, state: PollState) -> Sent:
        if isinstance(state, _Feed) and state._sleepers:
            self.simulation.probes.hit("watch shared a poll")
        sent = self.sent[state.gid, state.cursor[:3]] = Sent(len(self.calls), self.machines(state.gid))
        return sent

    def machines(self, gid: int) -> dict[DaemonProcess, tuple[ObservedKvMachine, int]]:
        router = self._cluster.router
        known = router._groups.get(gid) or router._departed.get(gid)
        found = {}
        for process in self.simulation.shardkvs():
            replica = process.replica if process.running and process.options.gid == gid else None
            if replica is not None and (known is None or process.options.address in known.addresses):
                assert isinstance(replica.machine, ObservedKvMachine)
                found[process] = replica.machine, replica.machine.loads
        return found


class Resets:
    """Judges each decision of `watch` to reset, when it is made: the consumer may get the event much later."""

    def __init__(
        self, cluster: Cluster, oracle: Oracle, watch: Watch, sequence: Sequence, violate: Callable[[str, str], None]
    ) -> None:
        self.times_s: list[float] = []
        """When the resets were decided that haven't been delivered yet."""
        self._scheduler = cluster.world.scheduler
        self._probes: Probes = cluster.probes
        self._oracle = oracle
        self._sequence = sequence
        self._violate = violate
        polls = watch._polls
        self._polls = ObservedPolls(watch._cluster, polls._prefix, polls._flags, any_replica=polls._any_replica)
        self._polls.simulation, self._polls.calls, self._polls.sent = cluster, [], {}
        self._follow = watch._follow
        watch._polls, watch._follow = self._polls, self._follow_and_judge  # type: ignore[method-assign]

    def join(self, other: Resets) -> None:
        """Note that the two watches have one client, and select the same keys."""
        self._polls.calls, self._polls.sent = other._polls.calls, other._polls.sent

    async def _follow_and_judge(self, gid: int, feed: _Feed) -> str:
        reason = await self._follow(gid, feed)
        if reason:
            self.times_s.append(self._scheduler.now)
            self._judge(gid, feed.cursor, reason)
        return reason

    def _judge(self, gid: int, cursor: Cursor, reason: str) -> None:
        group, selection = self._oracle.groups[gid], self._sequence.selection
        index = _first_needed(group, cursor)
        for each in group.breaks:
            overlaps = selection.prefix.startswith(each.prefix) or selection.has(each.prefix)
            if each.log_index >= index and cursor.covered >> each.shard & 1 and overlaps:
                self._probes.hit(f"watch reset by a {each.cause}")
                return
        sent, cause = self._polls.sent[gid, cursor[:3]], "a restart or snapshot"
        unreachable = {address for call in self._polls.calls[sent.calls :] for address in _unreachable(call)}
        for process, (machine, loads) in self._polls.machines(gid).items():
            assert process.replica is not None
            first_index = machine.first_index or process.replica.applied_index + 1
            if sent.machines.get(process) != (machine, loads) or first_index > index:
                continue
            if self._bytes_since(group, index) >= process.options.watch_history_bytes // 4:
                cause = "eviction"
            elif process.options.address in unreachable:
                cause = "unreachable replicas"
            else:
                text = f"reset ({reason}) at entry {index}, but {process.host} has all entries from {first_index} on"
                self._violate("ResetHasACause", text)
                return
        self._probes.hit(f"watch reset by {cause}")

    def _bytes_since(self, group: GroupLog, index: int) -> int:
        """Return the size of the records from entry `index` on.

        Large values are evicted first, oldest first. So they count from the first one that the watcher needs.
        """
        sequence, size_bytes, needs_large = self._sequence, 0, False
        for log_index, key, value_bytes in group.records:
            if log_index >= index:
                is_large = value_bytes >= LARGE_BYTES_MIN
                needs_large |= is_large and sequence.selection.has(key) and not sequence.keys_only
                size_bytes += RECORD_BYTES_MAX + len(key) + value_bytes * (needs_large or not is_large)
        return size_bytes


def _unreachable(call: Call) -> list[str]:
    """Return the addresses that failed. A redirect counts only if the request then tried that replica to the end."""
    has_insisted = len(call.tried) == 1 and not call.has_time(asyncio.get_running_loop().time())
    return [each.address for each in call.tried.values() if has_insisted or each.ending != _NOT_LEADER]


def _first_needed(group: GroupLog, cursor: Cursor) -> int:
    """Return the index of the first entry of the group that a watcher with this cursor hasn't passed."""
    positions = [cursor.position, *cursor.offsets.values()] if cursor.shards else []
    arrivals = [group.arrivals.get(awaited, group.applied[0]) for awaited in cursor.awaited.items()]
    return min([position // ENTRY_POSITIONS for position in positions] + arrivals)
