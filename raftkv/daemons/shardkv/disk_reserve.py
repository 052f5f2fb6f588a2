"""Refuses writes before they fill the disks of a group's majority. Leaders under nodes watch their group's disks.

A daemon exits when its disk is full, and then nothing can be deleted either. Deletions need room for their log entries
and for compactions, so only they may use the reserve. A minority that lacks room must never stop the group.

A consumer that has popped a job must be able to record it, on any connection and in any group. So the refusals begin
in the order of `Stage`, and pops stop in all groups. docs/decisions/0052-low-disks.md has the reasons.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter, defaultdict
from contextlib import suppress
from enum import IntEnum
from typing import Final, NamedTuple

from raftkv.daemons.context import Context
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.remote.group_calls import GroupCalls, named_client
from raftkv.daemons.shardkv.disk_demands import Demand, Demands
from raftkv.daemons.shardkv.migration.room import disk_room
from raftkv.daemons.shardkv.write_policy import ShardKvWritePolicy
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import ExpireIf
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.error_texts import RESERVED_FOR_DELETIONS
from raftkv.protocol.errors import Busy, RaftKVError, Unavailable
from raftkv.protocol.replies.migration import DiskRoom, decode_room_reply
from raftkv.protocol.requests.migration import PausePops, ShardRoom

POLL_S_MIN: Final = 0.2
POLL_S_MAX: Final = 10.0
FILL_BYTES_PER_S: Final = 1 << 30
"""The leader looks again before a disk could have reached the first threshold at this rate."""

RESERVE_BYTES_MIN: Final = 128 << 20
POP_MARGIN_BYTES: Final = 32 << 20
BULK_MARGIN_BYTES_MIN: Final = 128 << 20
"""Pops and bulk writes need this much free space above the reserve."""
RESUME_BYTES: Final = 8 << 20
"""A stage ends only this far above its threshold, so that it doesn't change with every log segment."""

ALLOWANCE_BYTES: Final = 16 << 20
"""How much of the reserve consumers may use, in strings and again in elements. Another program or a compaction can
take the space between two thresholds at once."""
WRITE_OVERHEAD_BYTES: Final = 512
GRACE_S: Final = 3.0
"""The allowance lasts this long after pops have stopped. That for elements lasts longer, while FLOOR_BYTES are free."""
FLOOR_BYTES: Final = 64 << 20
RENEWED_BYTES_MAX: Final = 4 << 20
LEASE_MS_MAX: Final = 300_000
"""How much of the reserve new TTLs may use. Short ones get as much again, so that sessions can't cost locks theirs."""

ANNOUNCE_S: Final = 1.0
PAUSE_S: Final = 7.0
"""How long a `PausePops` lasts. It must outlast an election in the group that sends it."""
HANDOVER_S: Final = 2.0
"""How long it lasts once its group has space again. Another full group announces its own pause meanwhile."""
CALM_S: Final = 10.0
"""A lower stage is reported only once it has lasted this long, because each compaction takes space for a moment."""


class Stage(IntEnum):
    """What a group refuses. Each stage also refuses what the earlier ones do."""

    NOTHING = 0
    BULK = 1
    POPS = 2
    WRITES = 3


_REFUSED: Final = {
    Stage.BULK: "large writes and pushes onto long queues",
    Stage.POPS: "pops",
    Stage.WRITES: "writes that add data",
}
_RETAINED: Final = "changing or deleting retained keys takes space, until `raftkv-ctl retain PREFIX --off`"


class Space(NamedTuple):
    """The disk space of one replica, such as "1/0"."""

    replica: str
    room: DiskRoom

    def spare_bytes(self, stage: Stage) -> int:
        """Return how far the free space is above the threshold at which `stage` begins."""
        reserve_bytes = max(self.room.reserve_bytes, RESERVE_BYTES_MIN)
        margins = {Stage.BULK: max(BULK_MARGIN_BYTES_MIN, reserve_bytes // 4), Stage.POPS: POP_MARGIN_BYTES}
        return self.room.free_bytes - reserve_bytes - margins.get(stage, 0)

    def stage_after(self, before: Stage) -> Stage:
        reached = [each for each in _REFUSED if self.spare_bytes(each) < (RESUME_BYTES if each <= before else 0)]
        return max(reached, default=Stage.NOTHING)

    def refusal(self, stage: Stage) -> str:
        missing_mib = math.ceil((RESUME_BYTES - self.spare_bytes(stage)) / (1 << 20))
        return (
            f"the disk of replica {self.replica} is nearly full: {_REFUSED[stage]} need {missing_mib} MiB more than "
            f"the {self.room.free_bytes >> 20} MiB that are free; the rest {RESERVED_FOR_DELETIONS}, so delete keys "
            "or other files"
        )


def fullest_needed(known: list[Space], quorum: int) -> Space:
    """Return the replica with the least room that the group can't do without."""
    return sorted(known, key=lambda space: space.spare_bytes(Stage.WRITES))[-quorum:][0]


class Renewals:
    """The keys that have got a new TTL in the reserve. A further one takes no more space than a deletion does."""

    def __init__(self) -> None:
        self._keys: set[bytes] = set()
        self._size_bytes = 0

    def admit(self, sizes: dict[bytes, int]) -> bool:
        size_bytes = self._size_bytes + sum(sizes[key] + WRITE_OVERHEAD_BYTES for key in sizes if key not in self._keys)
        if size_bytes > RENEWED_BYTES_MAX:
            return False
        self._keys.update(sizes)
        self._size_bytes = size_bytes
        return True


class ReserveState:
    """The part of the disk reserve that outlives a term. Followers keep announced pauses too, for their election."""

    def __init__(self, options: DaemonOptions, machine: KvMachine) -> None:
        self._now_s = asyncio.get_running_loop().time
        self._pause: PausePops | None = None
        """The latest announcement, which was made at `_pause_s`."""
        self._pause_s = 0.0
        may_be_paused = options.supervision is not None and len(machine.shards.groups) > 1
        self.informed_s = self._now_s() + 2 * ANNOUNCE_S if may_be_paused else 0.0
        """When a daemon that has just started can be sure to have heard of any pause."""
        self.allowed_bytes: Counter[bool] = Counter()
        """How much of the allowance is used, by whether the writes add elements."""
        self.renewals: defaultdict[bool, Renewals] = defaultdict(Renewals)
        """By whether the TTLs are short."""

    @property
    def pause(self) -> str:
        """Why pops are paused in all groups; empty if they aren't."""
        return self._pause.refusal if self._pause is not None and self._now_s() < self._pause_s + PAUSE_S else ""

    @property
    def may_stop_pops(self) -> bool:
        return bool(self.pause) or self._now_s() < self.informed_s

    def screen(self, command: Command, size_bytes: int) -> RaftKVError | None:
        """Stand in for the term's screen: a replica accepts commands a moment before it learns of its election."""
        return Unavailable("this replica has just been elected") if self.may_stop_pops else None

    def note(self, request: PausePops) -> None:
        if not request.refusal:
            if self._pause is not None and self._pause.gid == request.gid:
                self._pause_s = min(self._pause_s, self._now_s() - PAUSE_S + HANDOVER_S)
        elif not self.hears_group_below(request.gid):
            self._pause, self._pause_s = request, self._now_s()

    def hears_group_below(self, gid: int) -> bool:
        return self._pause is not None and self._pause.gid < gid and self._now_s() < self._pause_s + 2 * ANNOUNCE_S


class DiskReserve:
    """Screens the commands of one leader term while its own group or another one is short of disk space.

    The leader's own disk counts from the first command on.
    """

    def __init__(self, context: Context, machine: KvMachine, state: ReserveState, policy: ShardKvWritePolicy) -> None:
        options, replica, tasks = context.options, context.replica, context.tasks
        self._options = options
        self._replica = replica
        self._store = replica.store
        self._machine = machine
        self._state = state
        self._policy = policy
        self._tasks = tasks
        self._now_s = asyncio.get_running_loop().time
        self._calls = GroupCalls(named_client(options, replica.store), ssl=options.client_ssl)
        self._demands = Demands(machine)
        self._announcement: PausePops | None = None
        self._announcing: dict[str, asyncio.Task[None]] = {}
        self._spaces: dict[int, Space] = {}
        self._fullest = Space("", DiskRoom(0, 0))
        self._stage = Stage.NOTHING
        self._is_settled = False
        """Whether this leader has asked all voters. Until then its stage may be that of a minority."""
        self._grace_until_s = 0.0
        self._reported = Stage.NOTHING
        self._reported_until_s = 0.0
        self.begin_screening()
        if options.supervision is not None:
            self._measure_own()
            tasks.start(self._watch(), "disk-reserve")
            tasks.start(self._keep_announcing(), "disk-announcements")

    @property
    def refusal(self) -> str:
        """Why this group's own disks make it refuse writes; empty if they don't."""
        return self._fullest.refusal(self._stage) if self._stage and self._is_settled else ""

    def close(self) -> None:
        self._policy.term_ended()
        self._calls.close()

    # ---- admission

    def begin_screening(self) -> None:
        """Examine each command, until there is no reason to refuse any."""
        self._policy.begin_screening(self._screen)

    def _screen(self, command: Command, size_bytes: int) -> RaftKVError | None:
        if not self._stage and not self._state.may_stop_pops:
            self._policy.stop_screening()
            return None
        engine = self._store.engine
        demand = self._demands.of(engine, command, size_bytes)
        if self._stage and not demand.is_bulk:
            self._demands.add_copies(engine, command, demand)
        if text := self._refusal_of(command, demand, size_bytes + demand.copied_bytes):
            advice = f"; {_RETAINED}" if demand.fills_journal else ""
            return None if self._machine.is_repeated(engine, command) else Busy(text + advice)
        if demand.pops and self._now_s() < self._state.informed_s:  # gateways and coordinators retry this error
            return Unavailable("this replica has just started, and doesn't know yet whether other groups have space")
        return None

    def _refusal_of(self, command: Command, demand: Demand, size_bytes: int) -> str:
        if demand.is_bulk and self._stage >= Stage.BULK:
            return self._fullest.refusal(Stage.BULK)
        if demand.pops and self._stage >= Stage.POPS:
            return self._fullest.refusal(Stage.POPS)
        if demand.pops and (pause := self._state.pause):
            return pause
        if (demand.adds_strings or demand.adds_elements) and self._stage >= Stage.WRITES:
            is_allowed = self._take_allowance(demand.adds_elements, size_bytes)
            return "" if is_allowed else self._fullest.refusal(Stage.WRITES)
        if demand.fills_journal and self._stage >= Stage.WRITES:
            return self._fullest.refusal(Stage.WRITES)
        if demand.renewed and self._stage >= Stage.WRITES:
            is_lease = isinstance(command, ExpireIf) and 0 < command.ttl_ms <= LEASE_MS_MAX
            return "" if self._state.renewals[is_lease].admit(demand.renewed) else self._fullest.refusal(Stage.WRITES)
        return ""

    def _take_allowance(self, adds_elements: bool, size_bytes: int) -> bool:
        lasts = self._now_s() < self._grace_until_s or (adds_elements and self._fullest.room.free_bytes >= FLOOR_BYTES)
        total_bytes = self._state.allowed_bytes[adds_elements] + size_bytes + WRITE_OVERHEAD_BYTES
        if not lasts or total_bytes > ALLOWANCE_BYTES:
            return False
        self._state.allowed_bytes[adds_elements] = total_bytes
        return True

    # ---- this group's disks

    async def _watch(self) -> None:
        replica = self._replica
        while True:
            unheard = (
                replica.raft.state.plans.unheard(replica.now_ms()) if self._is_settled else []
            )  # at first, all are
            heard = [voter for voter in replica.raft.membership.voters if voter not in unheard]
            self._spaces = {voter: space for voter, space in self._spaces.items() if voter in heard}
            self._measure_own()
            await asyncio.gather(*(self._measure(each) for each in heard if each != replica.raft.replica))
            self._settle()
            spare_bytes = min((space.spare_bytes(Stage.BULK) for space in self._spaces.values()), default=0)
            await asyncio.sleep(min(max(POLL_S_MIN, spare_bytes / FILL_BYTES_PER_S), POLL_S_MAX))

    def _measure_own(self) -> None:
        with suppress(OSError):
            self._note(self._replica.raft.replica, disk_room(self._options, self._store))

    async def _measure(self, member: int) -> None:
        """A member that is heard but doesn't answer keeps its last figures."""
        if (address := self._replica.address_of(member)) is not None:
            gid = self._options.gid
            with suppress(RaftKVError):
                answer = await self._calls.ask_replica(gid, address, ShardRoom(shard=0, to_gid=gid, config_num=1))
                self._note(member, decode_room_reply(answer))

    def _note(self, member: int, room: DiskRoom) -> None:
        """A new leader acts on each answer, because a dead voter can delay the end of the round by seconds."""
        self._spaces[member] = Space(self._options.replica_name(self._replica.replica_id_of(member)), room)
        if not self._is_settled:
            self._choose_stage(Stage.NOTHING)

    def _choose_stage(self, before: Stage) -> None:
        self._stage = Stage.NOTHING
        if self._spaces:
            self._fullest = fullest_needed(list(self._spaces.values()), self._replica.raft.membership.quorum)
            self._stage = self._fullest.stage_after(before)
        if self._stage:
            self.begin_screening()

    def _settle(self) -> None:
        """Act on a whole round of answers."""
        before = self._stage if self._is_settled else Stage.NOTHING
        self._choose_stage(before)
        if self._stage < Stage.POPS:
            self._state.allowed_bytes.clear()
            self._state.renewals.clear()
        elif before < Stage.POPS and self._is_settled:
            self._grace_until_s = self._now_s() + GRACE_S
        self._is_settled = True
        if (before < Stage.POPS) != (self._stage < Stage.POPS):
            self._announce()
        self._report()

    def _report(self) -> None:
        if self._stage >= self._reported:
            self._reported_until_s = self._now_s() + CALM_S
        if self._stage == self._reported or (self._stage < self._reported and self._now_s() < self._reported_until_s):
            return
        self._reported, events = self._stage, self._replica.events
        if self._stage:
            events.add("disk", f"{events.group} refuses requests, because {self.refusal}", level=logging.WARNING)
        else:
            events.add("disk", f"{events.group} has enough disk space again")

    # ---- other groups

    async def _keep_announcing(self) -> None:
        """This is a task of its own, because a voter that hangs delays each round by seconds."""
        while True:
            await asyncio.sleep(ANNOUNCE_S)
            self._announce()

    def _announce(self) -> None:
        """Pause the pops of all groups if this one has stopped its own, or else end the pause that it has announced.

        Of several full groups, only the lowest keeps announcing. It gets its own pause too, for the handover.
        """
        gid, shards = self._options.gid, self._machine.shards
        self._announcement = None
        if len(shards.groups) < 2 or self._state.hears_group_below(gid):
            return
        if self._stage >= Stage.POPS and shards.serving:
            self._announcement = PausePops(gid, self._fullest.refusal(Stage.POPS))
        elif self._is_settled and self._state.hears_group_below(gid + 1):
            self._announcement = PausePops(gid, "")
        else:
            return
        self._announcing = {address: task for address, task in self._announcing.items() if not task.done()}
        for other, addresses in shards.groups.items():
            for address in addresses:
                if address not in self._announcing:
                    self._announcing[address] = self._tasks.start(self._send(other, address), "pause-pops")

    async def _send(self, gid: int, address: str) -> None:
        """Each address has one request in flight. If the announcement changes meanwhile, the new one follows it."""
        sent = None
        while self._announcement is not None and self._announcement != sent:
            sent = self._announcement
            with suppress(RaftKVError):
                await self._calls.ask_replica(gid, address, sent)
