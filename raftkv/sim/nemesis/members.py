"""Membership changes: permanent disk failures, replicas that are moved, added or removed, and conflicting operators.

A simulated operator retries each change until it completes, even after all other faults have healed. Meanwhile the
group's leaders and the new replica may crash.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from raftkv.client.admin.controllers import Controllers
from raftkv.client.admin.members import members_of
from raftkv.client.admin.status import read_status
from raftkv.protocol.errors import BadRequest, NoSuchGroup, RaftKVError
from raftkv.protocol.member_messages import MemberOp
from raftkv.sim.nemesis.nemesis import Nemesis
from raftkv.sim.nemesis.table import Undo, an_instant, fault, lasting, nothing
from raftkv.sim.network import cut_between
from raftkv.sim.process import DaemonProcess
from raftkv.sim.scenario import draw

if TYPE_CHECKING:
    from raftkv.sim.cluster import Group

TIMEOUT_S = 5.0
AGAIN_S = 0.4
NEW_MACHINE_S = (0.2, 5.0)
"""How long it takes until there is another disk or machine."""
BACK_S = (0.1, 3.0)
"""How long a store that was replaced is back."""
VOTERS_MIN = 2
"""An operator removes no replica of a group that would have fewer voters then."""


class Operator:
    """Somebody at a terminal, who changes the members of one group."""

    def __init__(self, nemesis: Nemesis, group: Group) -> None:
        self._nemesis = nemesis
        self._group = group
        self._client = self._connect()

    def _connect(self) -> Controllers:
        cluster = self._nemesis.cluster
        return cluster.operator(TIMEOUT_S, cluster.world.rng("operator"))

    async def until_done(self, op: MemberOp, replica_id: int, address: str | None = None) -> None:
        """Ask for a change again and again, until the group says that it is over."""
        while True:
            try:
                change = await self._client.change_members(*self._group.key, op, replica_id, address)
                if change.is_over:
                    return
            except BadRequest as refusal:
                self._nemesis.cluster.probes.hit("change of members refused")
                self._nemesis.say(f"refused: {refusal}")
                await self._rejoin_if_departed(refusal)
            except RaftKVError:
                self._nemesis.cluster.probes.hit("change of members without an answer")
                await self._client.close()  # all controllers that it knew may have moved meanwhile
                self._client = self._connect()
            await asyncio.sleep(AGAIN_S)

    async def remove_if_sound(self, process: DaemonProcess) -> bool:
        """Remove a replica, unless the group would be too small by what the operator sees. Return whether it was."""
        leader = self._group.leader()
        if leader is None:
            return False
        try:
            seen = members_of(await read_status(self._client, leader.options.address))
        except RaftKVError:
            return False
        if seen.plan is not None or seen.voters <= VOTERS_MIN:
            return False
        await asyncio.sleep(self._nemesis.rng.random())  # meanwhile somebody else may decide by the same picture
        replica_id = process.options.replica
        self._nemesis.cluster.outgoing.add(process.host)
        while True:
            try:
                await self._client.change_members(*self._group.key, MemberOp.REMOVE, replica_id, seen=seen.index)
                return True
            except BadRequest as refusal:
                self._nemesis.say(f"refused: {refusal}")
                if not await self._rejoin_if_departed(refusal):
                    self._nemesis.cluster.probes.hit("removal refused")
                    return False
            except RaftKVError:
                await asyncio.sleep(AGAIN_S)

    async def _rejoin_if_departed(self, refusal: BadRequest) -> bool:
        """Try to join the group if it has left the shard map, where its members can't be changed. Return whether so."""
        if not isinstance(refusal, NoSuchGroup) or not self._group.gid:
            return False
        with suppress(RaftKVError):
            await self._client.join({self._group.gid: self._group.present_addresses})
        return True


def operate(nemesis: Nemesis, group: Group, work: Callable[[Operator], Awaitable[None]]) -> None:
    """Have an operator do this work, in a process of its own."""

    async def main() -> None:
        await work(Operator(nemesis, group))

    nemesis.cluster.stranger(main)


@lasting(an_instant)
def new_disk(nemesis: Nemesis) -> Undo | None:
    """A disk dies for good. The daemon starts again with an empty one, and an operator has the group admit it."""
    process = nemesis.undamaged_victim()
    if process is None or not nemesis.cluster.can_find(nemesis.cluster.group_of(process)):
        return None
    replace_disk(nemesis, process)
    return nothing


def replace_disk(nemesis: Nemesis, process: DaemonProcess) -> None:
    nemesis.say(f"the disk of {process.host} dies, and it gets an empty one")
    nemesis.damage(process)
    process.lose_disk()
    group = nemesis.cluster.group_of(process)

    async def replace(operator: Operator) -> None:
        await asyncio.sleep(draw(nemesis.rng, NEW_MACHINE_S))
        if not process.running:
            process.start()
        await operator.until_done(MemberOp.REPLACE, process.options.replica)
        nemesis.say(f"{process.host} is a member again")
        nemesis.cluster.probes.hit("disk replaced")
        nemesis.repaired(process)

    operate(nemesis, group, replace)


@fault
def unmounted_group(nemesis: Nemesis) -> Undo | None:
    """All replicas of a group start with empty disks, because nobody has mounted theirs. Later they get them back."""
    groups = [group for group in nemesis.cluster.groups[1:] if group.formed]
    if not groups or not nemesis.cluster.joined:
        return None
    group = nemesis.rng.choice(groups)
    if any(process in nemesis.damaged for process in group.processes):
        return None
    nemesis.say(f"all of {group.name} start with empty disks")
    before = []
    for process in group.processes:
        nemesis.damage(process)
        process.lose_power()
        before.append((process, process.media.replace(None), process.backing.unflushed))
        process.backing.unflushed = {}
        process.start()

    def undo() -> None:
        for process, disk, unflushed in before:
            process.lose_power()
            process.media.replace(disk)
            process.backing.unflushed = unflushed
            nemesis.repaired(process)

    return undo


@fault
def copied_disk(nemesis: Nemesis) -> Undo | None:
    """A copy of a replica's disk is put into another machine, whose daemon starts beside the true one."""
    process = nemesis.undamaged_victim()
    if process is None or not process.running or not nemesis.cluster.joined:
        return None
    nemesis.say(f"a copy of {process.host} starts beside it")
    twin = nemesis.cluster.add_twin(process)
    twin.start()

    def undo() -> None:
        if twin.exit_text is not None:
            nemesis.cluster.probes.hit("copy refused")
        twin.kill()

    return undo


@lasting(an_instant)
def new_machine(nemesis: Nemesis) -> Undo | None:
    """A replica moves to another machine, with an empty disk. The old one goes on until the group sends it away.

    Then it comes back once more, with all that it had promised, and campaigns until it is sent away again.
    """
    return _move_replica(nemesis, is_cut_off=False)


@lasting(an_instant)
def replace_unreachable(nemesis: Nemesis) -> Undo | None:
    """Like `new_machine`, but the old machine is cut off from its group, so it never learns that it was replaced."""
    return _move_replica(nemesis, is_cut_off=True)


def _move_replica(nemesis: Nemesis, *, is_cut_off: bool) -> Undo | None:
    process = nemesis.undamaged_victim()
    if process is None or not nemesis.cluster.can_find(nemesis.cluster.group_of(process)):
        return None
    replace_machine(nemesis, process, is_cut_off=is_cut_off)
    return nothing


def replace_machine(nemesis: Nemesis, process: DaemonProcess, *, is_cut_off: bool = False) -> None:
    cluster = nemesis.cluster
    group = cluster.group_of(process)
    nemesis.damage(process)
    successor = cluster.add_machine(process)
    nemesis.damage(successor)
    nemesis.say(f"{process.host} is to move to {successor.host}")
    cluster.outgoing.add(process.host)
    if is_cut_off:
        nemesis.say(f"cut {process.host} from its group")
        cut_between(cluster.world.network, [process.host], group.hosts)

    async def replace(operator: Operator) -> None:
        nemesis.start_process(successor)
        await operator.until_done(MemberOp.REPLACE, process.options.replica, successor.options.address)
        nemesis.say(f"{successor.host} has taken the place of {process.host}")
        cluster.probes.hit("machine replaced")
        if not process.running:
            process.start()
        await asyncio.sleep(draw(nemesis.rng, BACK_S))
        if process.exit_text is not None:
            cluster.probes.hit("replaced store sent away")
        cluster.retire(process)
        nemesis.damaged.pop(process, None)
        nemesis.repaired(successor)

    operate(nemesis, group, replace)


@lasting(an_instant)
def come_and_go(nemesis: Nemesis) -> Undo | None:
    """Two operators each remove a replica, by the same picture of its group. Whoever goes comes back as a new one."""
    groups = [group for group in nemesis.cluster.groups if group.formed and len(group.processes) > VOTERS_MIN]
    if not groups:
        return None
    group = nemesis.rng.choice(groups)
    if not nemesis.cluster.can_find(group) or any(process in nemesis.damaged for process in group.processes):
        return None
    victims = nemesis.rng.sample(group.processes, 2)
    nemesis.say(f"two operators remove {victims[0].host} and {victims[1].host}")

    async def remove(process: DaemonProcess, operator: Operator) -> None:
        nemesis.damage(process)
        if await operator.remove_if_sound(process):
            replica_id = process.options.replica
            process.lose_disk()
            await asyncio.sleep(draw(nemesis.rng, NEW_MACHINE_S))
            if not process.running:
                process.start()
            await operator.until_done(MemberOp.ADD, replica_id, process.options.address)
            nemesis.say(f"{process.host} came back as a new one")
            nemesis.cluster.probes.hit("member removed and added")
        nemesis.repaired(process)

    for victim in victims:
        operate(nemesis, group, partial(remove, victim))
    return nothing
