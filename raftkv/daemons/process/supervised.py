"""The part of a daemon that runs under a node: its status, and the pipes to the node."""

from __future__ import annotations

import asyncio
import base64
import os
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgpack

from raftkv.daemons.coordinator.role import CoordinatorRole
from raftkv.daemons.monitoring.status import plan_waits_for
from raftkv.daemons.process.fatal import ForGood, fault_of
from raftkv.daemons.process.lifecycle import end
from raftkv.daemons.replica.readiness import CONFIGURATION
from raftkv.daemons.shardkv.role import ShardKvRole
from raftkv.protocol.replies.nodes import ChildMessage, LeaderView, ReplicaStatus
from raftkv.protocol.typed import encodable
from raftkv.raft.membership import NOBODY

if TYPE_CHECKING:
    from raftkv.daemons.daemon import Daemon
    from raftkv.daemons.member import Member

STATUS_S: Final = 0.25
TEXT_CHARACTERS_MAX: Final = 400
SOCKETS_MAX: Final = 64
"""An address has one listening socket for each IP address of its host."""
_STDIN, _STDOUT, _STDERR = range(3)


def replica_status(daemon: Daemon) -> ReplicaStatus:
    """Return what the reconciler needs to know of a daemon that has started."""
    replica, store, checks = daemon.replica, daemon.store, daemon.readiness()
    problem = next((problem for name, problem in checks if problem and name != CONFIGURATION), None)
    is_established = replica is not None and replica.is_leader and replica.raft.state.changes.may_change()
    return ReplicaStatus(
        0 if replica is None else replica.raft.term,
        store.cluster_version.number,
        problem and encodable(problem[:TEXT_CHARACTERS_MAX]),
        store.integrity.damage is not None,
        _leader_view(daemon.member) if daemon.member is not None and is_established else None,
        NOBODY if replica is None or replica.raft.leader is None else replica.raft.leader,
        daemon.gateway is not None and daemon.gateway.is_able and not any(problem for _, problem in checks),
        daemon.gateway is not None and daemon.gateway.has_shared,
    )


def _leader_view(member: Member) -> LeaderView:
    replica, raft, role = member.replica, member.replica.raft, member.role
    index = raft.membership_index if raft.membership_index <= raft.commit_index else -1
    unheard = tuple(raft.state.plans.unheard(replica.now_ms()))
    view = LeaderView(raft.committed_membership.encode(), index, unheard, plan_waits_for(replica))
    if member.reachability is not None:
        view = view._replace(unreachable=member.reachability.unreachable())
    if isinstance(role, CoordinatorRole) and role.leader is not None and role.leader.follower.registration.waits_for:
        view = view._replace(waits_for=f"it can't register yet: {role.leader.follower.registration.waits_for}")
    if not isinstance(role, ShardKvRole):
        return view
    view = view._replace(refusal="" if role.leader is None else role.leader.reserve.refusal)
    machine = role.machine
    shards = machine.shards
    is_settled = shards.here.keys() == shards.serving.keys() == shards.ours and not machine.imports.releases
    return view._replace(
        config_num=machine.config_num, is_settled=is_settled, imported_bytes=machine.imports.imported_bytes
    )


class NodePipes:
    """The child's ends of the pipes that `node/launcher.py` describes. Whatever else is printed goes to the log."""

    def __init__(self) -> None:
        self._output = os.dup(_STDOUT)
        os.dup2(_STDERR, _STDOUT)
        os.set_blocking(self._output, False)
        try:
            self._input = socket.socket(fileno=os.dup(_STDIN))
        except OSError:
            text = "this daemon's node runs a release that is too old; stop the node, and see `raftkv manual upgrades`"
            self.tell_end(ForGood(text))
            end(ForGood(text))

    def attach(self, daemon: Daemon, stopping: asyncio.Event) -> None:
        """Send the daemon's status from now on, and set `stopping` when the node closes its pipe."""
        loop = asyncio.get_running_loop()

        def on_input() -> None:
            sockets = self._receive()
            if sockets is None:
                loop.remove_reader(_STDIN)
                stopping.set()
            elif daemon.gateway is not None:
                daemon.gateway.borrow(sockets)

        def send_status() -> None:
            if daemon.serving:
                self._send(ChildMessage(replica_status(daemon)))
                loop.call_later(STATUS_S, send_status)

        loop.add_reader(_STDIN, on_input)
        send_status()

    def _receive(self) -> list[socket.socket] | None:
        """Return the sockets in the node's next message; None if it has closed its end."""
        with suppress(ConnectionError):
            data, descriptors, _, _ = socket.recv_fds(self._input, 1, SOCKETS_MAX)
            for each in descriptors:
                os.set_inheritable(each, False)
            if data:
                return [socket.socket(fileno=each) for each in descriptors]
        return None

    def tell_end(self, text: str) -> None:
        self._send(ChildMessage(None, fault_of(text), encodable(text[:TEXT_CHARACTERS_MAX])))

    def _send(self, message: ChildMessage) -> None:
        with suppress(OSError):  # the node is gone, or isn't reading
            os.write(self._output, b"\n" + base64.b64encode(msgpack.packb(message)) + b"\n")
