"""A simulated cluster with coordinators, and clients that send transactions without the SDK."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Mapping
from typing import Any

import msgpack

from raftkv.client.txn.status import TxnStatus
from raftkv.daemons.coordinator.role import CoordinatorRole
from raftkv.daemons.coordinator.two_phase_commit import TwoPhaseCommit
from raftkv.daemons.remote.group_calls import GroupCalls
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.machines.slots import shard_of
from raftkv.machines.txids import make_txid
from raftkv.protocol.errors import Busy, OutcomeUnknown, RaftKVError, Unavailable
from raftkv.protocol.messages import Hello, Verb
from raftkv.protocol.replies.transactions import State, decode_state_reply
from raftkv.protocol.requests.base import Request
from raftkv.protocol.requests.commands import TxnRequest
from raftkv.sim.cluster import COORDINATORS_GID, Group, shards_of
from raftkv.sim.process import DaemonProcess
from tests.acceptance.kv_rig import Clerk, Rig
from tests.wire import CoordinateOp, ReadOp

RETRYABLE = (Busy, Unavailable, OutcomeUnknown)
Part = list[Any]


class TxnRig(Rig):
    """Two groups that share the shards, three coordinators and one controller."""

    def __init__(self, seed: int = 0, *, groups: int = 2, shards: int = 10, servers: int = 3, **options: Any) -> None:
        super().__init__(servers, seed, groups=groups, shards=shards, coordinators=3, **options)
        self.wait_until(lambda: bool(self.controllers_machine().coordinators), "the coordinators are registered")

    # ---- the cluster

    @property
    def coordinators(self) -> Group:
        assert self.cluster.coordinators is not None
        return self.cluster.coordinators

    def controllers_machine(self) -> ShardMapMachine:
        daemon = self.cluster.groups[0].processes[0].daemon
        assert daemon is not None and isinstance(daemon.machine, ShardMapMachine)
        return daemon.machine

    def coordinator_machine(self, process: DaemonProcess) -> CoordinatorMachine:
        assert process.daemon is not None and isinstance(process.daemon.machine, CoordinatorMachine)
        return process.daemon.machine

    def cluster_version_of(self, group: Group) -> int:
        """The highest cluster version that a running replica of the group has applied."""
        stores = [process.daemon.store for process in group.processes if process.daemon and self.is_up(process)]
        return max((store.cluster_version.number for store in stores if store is not None), default=0)

    def driver(self, process: DaemonProcess) -> TwoPhaseCommit | None:
        """A coordinator's `TwoPhaseCommit`; None unless it leads."""
        assert process.daemon is not None and isinstance(process.daemon.role, CoordinatorRole)
        leader = process.daemon.role.leader
        return None if leader is None else leader.transactions

    def tasks_of_term(self) -> list[asyncio.Task[None]]:
        """The running tasks of the coordinators' leader, except for its polls of the controllers."""
        tasks = self.leader(self.coordinators).daemon.role.leader._tasks._tasks
        return [task for task in tasks if task.get_name() != "map-follower"]

    def group_of_key(self, key: bytes) -> Group:
        return self.group_of_shard(shard_of(key, self.shards))

    def group_of_shard(self, shard: int) -> Group:
        gid = self.controllers_machine().config(-1).owner(shard)
        return next(group for group in self.cluster.serving_groups if group.gid == gid)

    def keys(self, count: int = 2, prefix: bytes = b"k") -> list[bytes]:
        """Return keys that belong to the groups in round-robin order."""
        latest = self.controllers_machine().config(-1)
        found: list[bytes] = []
        gids = sorted(latest.groups)
        number = 0
        while len(found) < count:
            key = prefix + b"%d" % number
            number += 1
            if latest.owner(shard_of(key, self.shards)) == gids[len(found) % len(gids)]:
                found.append(key)
        return found

    def part(self, writes: Mapping[bytes, bytes | None], reads: dict[bytes, int] | None = None) -> list[Part]:
        """The parts of a transaction."""
        parts: dict[int, Part] = {}
        for key, version in (reads or {}).items():
            parts.setdefault(shard_of(key, self.shards), [0, [], []])[1].append([key, version])
        for key, value in writes.items():
            parts.setdefault(shard_of(key, self.shards), [0, [], []])[2].append([key, value])
        return [[shard, reads_of, writes_of] for shard, (_, reads_of, writes_of) in sorted(parts.items())]

    # ---- leftovers

    def locks_left(self) -> list[str]:
        """Describe the prepared transactions, open records and unlogged transactions at all running replicas."""
        left = []
        for group in self.cluster.serving_groups:
            for process in group.processes:
                if self.is_up(process) and shards_of(process).participants.in_doubt():
                    left.append(f"{process.host} has {len(shards_of(process).participants.in_doubt())} prepared")
        for process in self.coordinators.processes:
            if self.is_up(process) and self.coordinator_machine(process).open:
                left.append(f"{process.host} has {len(self.coordinator_machine(process).open)} open")
            if self.is_up(process) and (driver := self.driver(process)) is not None and driver.unlogged:
                left.append(f"{process.host} drives {len(driver.unlogged)}")
        return left

    def wait_clean(self, within_s: float = 30.0) -> float:
        return self.wait_until(lambda: not self.locks_left(), "no lock is left", within_s)

    def start_dead(self) -> None:
        for process in self.cluster.daemons:
            if not process.running:
                process.start()

    # ---- failpoints

    def arm(self, group: Group, name: str, action: Callable[[DaemonProcess], float], times: int = 1) -> list[str]:
        """Run `action` the first `times` that a replica reaches the failpoint. Those hosts are added to the result."""
        reached: list[str] = []
        for process in group.processes:
            process.failpoints.arm(name, self._action(process, name, action, times, reached))
        return reached

    def _action(
        self,
        process: DaemonProcess,
        name: str,
        action: Callable[[DaemonProcess], float],
        times: int,
        reached: list[str],
    ) -> Callable[[], float]:
        def act() -> float:
            if len(reached) >= times:
                return 0.0
            reached.append(process.host)
            return action(process)

        return act

    def crash_at(self, group: Group, name: str, times: int = 1) -> list[str]:
        """Crash the process that reaches the failpoint, and restart it shortly afterwards."""

        def crash(process: DaemonProcess) -> float:
            self.scheduler.after(0.5, self._start_again, process)
            process.excused_until = float("inf")
            process.exit(f"failpoint {name}")
            return 0.0

        return self.arm(group, name, crash, times)

    def _start_again(self, process: DaemonProcess) -> None:
        if not process.running:
            process.start()


class LateGroupRig(TxnRig):
    """The daemons of the `second` coordinator group haven't been started."""

    def __init__(self, **options: Any) -> None:
        super().__init__(coordinator_groups=2, **options)

    def _start(self, join: bool) -> None:
        cluster = self.cluster
        self.second = cluster.groups.pop()
        cluster.daemons = [process for process in cluster.daemons if process not in self.second.processes]
        super()._start(join)

    def start_second(self) -> None:
        self.cluster.groups.append(self.second)
        self.cluster.daemons += self.second.processes
        for process in self.second.processes:
            process.start()

    @property
    def registered(self) -> list[int]:
        return list(self.controllers_machine().coordinators)

    def wait_registered(self) -> None:
        self.wait_until(lambda: self.registered == [1, 2], "both groups have registered")


def kill(group: Group) -> None:
    for process in group.processes:
        process.kill()


class RawRequest(Request):
    """Sends any body, even a malformed one."""

    body: list[Any]

    def to_fields(self) -> list[Any]:
        return self.body


class RawCoordinate(RawRequest):
    verb = Verb.COORDINATE


class RawRead(RawRequest):
    verb = Verb.READ


class TxnClient:
    """Sends raw requests to the coordinators and the groups, from a clerk's process."""

    def __init__(self, rig: TxnRig) -> None:
        self.rig = rig
        self.clerk: Clerk = rig.clerk()
        self.rng: random.Random = self.clerk.rng
        self._coordinators = GroupCalls(Hello.of_client, "coordinator")
        self._groups = GroupCalls(Hello.of_client)

    def do(self, work: Coroutine[Any, Any, Any], within_s: float = 60.0) -> Any:
        return self.clerk.do(work, within_s)

    def txid(self, age_ms: int = 0) -> bytes:
        return make_txid(self.rig.controllers_machine().cluster_time_ms - age_ms, self.rng.randbytes(8))

    async def coordinate(self, body: list[Any]) -> Any:
        """Send a request to the coordinators, trying each replica once."""
        addresses = list(self.rig.coordinators.addresses.values())
        return await self._coordinators.ask(COORDINATORS_GID, addresses, RawCoordinate(body))

    async def coordinate_with_retries(self, body: list[Any]) -> Any:
        while True:
            try:
                return await self.coordinate(body)
            except RETRYABLE:
                await asyncio.sleep(0.05)

    async def commit(self, txid: bytes, parts: list[Part]) -> State | RaftKVError:
        """Return the state, or the error with which the commit was refused."""
        try:
            return decode_state_reply(await self.coordinate_with_retries([CoordinateOp.COMMIT, txid, parts]))
        except RaftKVError as error:
            return error

    async def resolve(self, txid: bytes, shards: list[int]) -> State:
        return decode_state_reply(await self.coordinate_with_retries([CoordinateOp.RESOLVE, txid, shards]))

    async def status(self, txid: bytes) -> State:
        """Return the state according to the coordinators alone."""
        return decode_state_reply(await self.coordinate_with_retries([CoordinateOp.STATUS, txid]))

    async def outcome(self, txid: bytes) -> State:
        """Return the state that `txn status` reports. It asks the shards if the coordinators have no record."""
        status = await self.clerk.kv.txn_status(txid)
        return State.BEGUN if status is TxnStatus.PENDING else State[status.name]

    async def txn(self, gid: int, command: list[Any]) -> Any:
        """Send one TXN request to the group's leader, without retries."""
        group = next(group for group in self.rig.cluster.serving_groups if group.gid == gid)
        addresses = list(group.addresses.values())
        return await self._groups.ask(gid, addresses, TxnRequest(msgpack.packb(command)), 1)

    async def read(self, operation: ReadOp, shard: int, *args: Any, gid: int = 0) -> Any:
        group = self.rig.group_of_shard(shard)
        addresses = list(group.addresses.values())
        return await self._groups.ask(group.gid, addresses, RawRead([0, operation, shard, *args]), 1)

    async def values(self, keys: list[bytes]) -> list[bytes | None]:
        found = [await self.clerk.kv.get(key) for key in keys]
        return [None if value is None else value.value for value in found]


def check_outcome(rig: TxnRig, client: TxnClient, txid: bytes, keys: list[bytes], result: Any) -> State:
    """Check that the outcome is the same everywhere and matches the client's `result`, and that no lock is left."""
    rig.wait_clean()
    state: State = client.do(client.outcome(txid))
    assert state in (State.COMMITTED, State.ABORTED)
    assert (result is State.COMMITTED) == (state is State.COMMITTED), result
    assert client.do(client.values(keys)) == [b"new" if state is State.COMMITTED else None] * len(keys)
    for key in keys:
        outcome = client.do(client.read(ReadOp.OUTCOME, shard_of(key, rig.shards), txid))
        assert outcome is None or outcome[0] == state
    rig.wait_equal()
    return state
