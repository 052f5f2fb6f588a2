"""Writes the logged commits of old data, through the groups' logs, and starts clusters that are below the floor."""

from __future__ import annotations

from hashlib import blake2b
from typing import NamedTuple

import msgpack
import pytest

from raftkv.daemons.replica.peers.versions import Versions
from raftkv.daemons.replica.proposals import submit
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.coordinator import Begin, Decide, End, Fence
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.limits import ID_BYTES
from raftkv.protocol.replies.transactions import State
from raftkv.sim.cluster import COORDINATORS_GID
from tests.daemons.coordinator.rig import LateGroupRig, Part, TxnClient, TxnRig
from tests.wire import TXN_DECIDE, TXN_PREPARE

OLD_VERSION = 1
"""The highest cluster version at which commits were logged."""


class Progress(NamedTuple):
    """The coordinators' commands, how many of the two shards have prepared, and how many have the decision."""

    logged: tuple[type[Command], ...]
    prepared: int
    decided: int
    outcome: State


PROGRESS = {
    "no record": Progress((), 2, 0, State.ABORTED),
    "begun": Progress((Begin,), 0, 0, State.ABORTED),
    "partly prepared": Progress((Begin,), 1, 0, State.ABORTED),
    "prepared": Progress((Begin,), 2, 0, State.ABORTED),
    "fenced": Progress((Fence,), 2, 0, State.ABORTED),
    "aborted": Progress((Begin, Decide), 2, 0, State.ABORTED),
    "aborted and ended": Progress((Begin, Decide, End), 2, 2, State.ABORTED),
    "committed": Progress((Begin, Decide), 2, 0, State.COMMITTED),
    "partly committed": Progress((Begin, Decide), 2, 1, State.COMMITTED),
    "committed everywhere": Progress((Begin, Decide), 2, 2, State.COMMITTED),
    "committed and ended": Progress((Begin, Decide, End), 2, 2, State.COMMITTED),
}
"""The states in which a crash can leave a logged commit."""


def write_logged_commit(rig: TxnRig, client: TxnClient, state: str) -> tuple[bytes, list[Part]]:
    """Leave a transaction that writes `rig.keys()` in `state`. The present coordinator leader doesn't drive it."""
    logged, prepared, decided, outcome = PROGRESS[state]
    txid, parts = client.txid(), rig.part(dict.fromkeys(rig.keys(), b"new"))
    shards, commit = [part[0] for part in parts], outcome is State.COMMITTED
    leader = rig.leader(rig.coordinators)
    commands = (Begin(txid, digest_of(parts), shards), Fence(txid, shards), Decide(txid, commit), End([txid]))

    def log(command: Command) -> None:
        proposed = []
        leader.loop.post(lambda: proposed.append(submit(leader.replica, command)))
        rig.wait_until(lambda: any(each.done() for each in proposed), "the command is applied")
        assert proposed[0].result()[0] == 0

    for part in parts[:prepared]:
        prepare = [TXN_PREPARE, txid, COORDINATORS_GID, leader.replica.raft.term, [part]]
        assert client.do(client.txn(rig.group_of_shard(part[0]).gid, prepare)) == [0, 1]
    for shard in shards[:decided]:
        client.do(client.txn(rig.group_of_shard(shard).gid, [TXN_DECIDE, txid, commit, [shard]]))
    for command in commands:
        if type(command) in logged:
            log(command)
    return txid, parts


def digest_of(parts: list[Part]) -> bytes:
    return blake2b(msgpack.packb(parts), digest_size=ID_BYTES).digest()


class OldRig(LateGroupRig):
    """A cluster at version OLD_VERSION. Its daemons serve there only so that a test can write old data."""

    def __init__(self) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Versions, "known_by_all", lambda self: OLD_VERSION)
            super().__init__(servers=1)
        assert {self.cluster_version_of(group) for group in self.cluster.groups} == {OLD_VERSION}

    def _start(self, join: bool) -> None:
        for process in self.cluster.daemons:
            process.release = PRESENT._replace(lowest=OLD_VERSION)
        super()._start(join)

    def install(self) -> None:
        """Kill all daemons, and install the present release."""
        for process in [*self.cluster.daemons, *self.second.processes]:
            if process.running:
                process.kill()
            process.release = PRESENT
