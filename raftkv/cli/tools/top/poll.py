"""Polls the whole cluster for `raftkv top`, and computes rates from two polls.

A poll is a Status (admin/status.py) that also records response times, and may fetch new events. If the controllers have
no quorum, it polls the groups of the last known configuration. A group's rate counts committed log entries, and a
shard's load counts the keys that are read and written.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import TYPE_CHECKING, Any, cast

from msgspec import structs

from raftkv.cli.ctl.status.command import cluster_health
from raftkv.cli.ctl.status.health import ClusterHealth, ReplicaHealth
from raftkv.cli.ctl.status.replica_health import replicas_of
from raftkv.client.admin.events import ClusterEvent, EventFeed
from raftkv.client.admin.nodes import overview
from raftkv.client.admin.shard_load import ShardLoad, loads_between
from raftkv.client.admin.status import Answers, is_managed, leaders_of, poll_status, read_status
from raftkv.protocol.errors import Denied, NotAuthenticated, RaftKVError

if TYPE_CHECKING:
    from raftkv.client.admin.controllers import Controllers
    from raftkv.machines.shard_map import ShardMap
    from raftkv.protocol.replies.nodes import Overview
    from raftkv.protocol.replies.status import StatusReply

POLL_TIMEOUT_S = 1.0
"""How long one daemon may take to answer before it counts as down: a stopped one must not stop the display."""
EVENTS_MAX = 200

Group = tuple[str, int | None]
"""A Raft group: its role, and its gid if it serves shards, as in `("shardkv", 2)`; else its name and None."""


def group_of(replica: ReplicaHealth) -> Group:
    return replica.group if replica.gid is None else replica.role, replica.gid


@dataclass(frozen=True, slots=True)
class Load:
    """How many transactions and locks there are in the cluster, summed up over what the leaders report.

    `open` is the number of open transactions over several groups, and `oldest_s` the age of the oldest. Both come from
    the coordinators.
    """

    open: int = 0
    oldest_s: float = 0.0
    prepared: int = 0
    locked_keys: int = 0
    waiting: int = 0


@dataclass(frozen=True, slots=True)
class Sample:
    """What one poll found out about the cluster. `at_s` is its time, by the clock of the event loop."""

    at_s: float
    health: ClusterHealth
    latencies_s: Mapping[str, float] = field(default_factory=dict)  # by address, of those that answered
    load: Load = Load()
    answers: Answers = field(default_factory=dict)
    nodes: Overview | str | None = None  # a text says why they are unknown; None on a cluster without nodes
    events: Sequence[ClusterEvent] = ()  # the latest, oldest first
    event_gaps: Sequence[str] = ()

    def committed(self) -> dict[Group, int]:
        """Return how far the log of each group is committed: the highest commit index of its replicas."""
        found: dict[Group, int] = {}
        for replica in self.health.replicas:
            if replica.commit_index is not None:
                group = group_of(replica)
                found[group] = max(found.get(group, 0), replica.commit_index)
        return found


def rates(before: Sample | None, now: Sample) -> dict[Group, float]:
    """Return how many log entries a second each group has committed between two polls.

    Groups whose commit index isn't known from both are left out.
    """
    if before is None or now.at_s <= before.at_s:
        return {}
    earlier = before.committed()
    return {
        group: (index - earlier[group]) / (now.at_s - before.at_s)
        for group, index in now.committed().items()
        if index >= earlier.get(group, index + 1)  # a lower index is that of another cluster, which is there now
    }


def shard_loads(before: Sample | None, now: Sample) -> dict[int, ShardLoad]:
    """Return the load of the shards between two polls, as far as it is known."""
    return {} if before is None else loads_between(before.answers, now.answers)


class Watch:
    """Polls a cluster again and again through `client`.

    It remembers the shard map and the coordinators for polls in which no controller answers.
    """

    def __init__(
        self, client: Controllers, controllers: Sequence[str], timeout_s: float, *, has_events: bool = False
    ) -> None:
        self._client = client
        self._controllers = controllers
        self._poll_timeout_s = min(timeout_s, POLL_TIMEOUT_S)
        self._map: ShardMap | None = None
        self._coordinators: list[ReplicaHealth] = []
        self._feed = EventFeed(client, self._poll_timeout_s) if has_events else None
        self._events: list[ClusterEvent] = []

    async def poll(self) -> Sample:
        """Ask all daemons. Raises RaftKVError if no controller answers, unless one has answered an earlier poll.

        Raises Denied or NotAuthenticated if a group refuses the user, as `cluster_health` does.
        """
        reading = asyncio.get_running_loop().create_task(self._read_events())
        try:
            sample = await self._poll_status()
            gaps = await reading
        finally:
            reading.cancel()
        return replace(sample, events=self._events, event_gaps=gaps)

    async def _read_events(self) -> Sequence[str]:
        """Add the new events, and return the gaps."""
        if self._feed is None:
            return ()
        try:
            events, gaps = await self._feed.poll()
        except RaftKVError as error:
            return [str(error)]
        self._events = sorted([*self._events, *events], key=lambda event: event.unix_s)[-EVENTS_MAX:]
        return gaps

    async def _poll_status(self) -> Sample:
        recorder = _Recorder(self._client, self._map, self._poll_timeout_s)
        client = cast("Controllers", recorder)
        health = await cluster_health(client, self._controllers, self._poll_timeout_s)
        replicas, problems, notices = list(health.replicas), [*recorder.problems, *health.problems], [*health.notices]
        controllers = [replica.address for replica in replicas if replica.role == "controller"]
        self._controllers = controllers or self._controllers  # they may move one by one while somebody looks on
        coordinators = [replica for replica in replicas if replica.role == "coordinator"]
        if not coordinators and self._coordinators:  # no controller names them now, but an earlier poll found them
            answers = await poll_status(client, [each.address for each in self._coordinators], self._poll_timeout_s)
            for gid, group in groupby(self._coordinators, lambda each: each.coordinator_gid):
                addresses = [each.address for each in group]
                replicas += replicas_of("coordinator", None, addresses, answers, problems, notices, coordinator_gid=gid)
        self._map, self._coordinators = recorder.map, coordinators or self._coordinators
        health = structs.replace(health, replicas=replicas, problems=problems, notices=notices)
        now_s = asyncio.get_running_loop().time()
        nodes = await self._nodes(recorder.answers)
        return Sample(now_s, health, recorder.latencies_s, _load(recorder.answers), recorder.answers, nodes)

    async def _nodes(self, answers: Answers) -> Overview | str | None:
        if not is_managed(answers):
            return None
        try:
            async with asyncio.timeout(self._poll_timeout_s):
                return await overview(self._client)
        except TimeoutError:
            return "no leader of the controllers responds"
        except RaftKVError as error:
            return str(error)


class _Recorder:
    """A client of the controllers for one poll, which also keeps the answers and how long they took.

    If no controller says what the shard map is, `query` returns the last `known` one. It waits for no answer longer
    than `poll_timeout_s`, so that a cluster that has fallen silent is shown so at once.
    """

    def __init__(self, client: Controllers, known: ShardMap | None, poll_timeout_s: float) -> None:
        self._client = client
        self._poll_timeout_s = poll_timeout_s
        self.map = known
        self.problems: list[str] = []
        self.answers: dict[str, StatusReply] = {}
        self.latencies_s: dict[str, float] = {}

    async def query(self, num: int | None = None) -> ShardMap:
        if num is not None:
            try:
                async with asyncio.timeout(self._poll_timeout_s):
                    return await self._client.query(num)
            except TimeoutError:
                raise TimeoutError(f"no answer within {self._poll_timeout_s:g} s") from None
        if self.map is None:
            found = await self._client.query()
        else:
            try:
                async with asyncio.timeout(self._poll_timeout_s):
                    found = await self._client.query()
            except (Denied, NotAuthenticated):
                raise
            except (RaftKVError, OSError, TimeoutError):
                self.problems = [f"the shard map can't be read; configuration {self.map.num} is the last that was"]
                return self.map
        self.map = found
        return found

    async def status_of(self, address: str) -> StatusReply:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        self.answers[address] = answer = await read_status(self._client, address)
        self.latencies_s[address] = loop.time() - began_s
        return answer

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)


def _load(answers: Mapping[str, StatusReply]) -> Load:
    """Sum up what the leaders say of transactions and locks."""
    groups: dict[Group, list[str]] = {}
    for address, answer in answers.items():
        groups.setdefault((answer["role"], answer["gid"]), []).append(address)
    open_, oldest_ms, prepared, locked, waiting = 0, 0, 0, 0, 0
    for leader in leaders_of(groups, answers).values():
        open_ += int(leader.get("open", 0))
        oldest_ms = max([oldest_ms, *(int(txn["age_ms"]) for txn in leader.get("transactions", ()))])
        prepared += int(leader.get("prepared", 0))
        locked += int(leader.get("explicit_locks", 0))
        waiting += int(leader.get("waiting_for_locks", 0))
    return Load(open_, oldest_ms / 1000, prepared, locked, waiting)
