"""Starts the membership changes that operators request, and watches the members' addresses and responses.

The Raft core executes the steps, and rejects any that would cost the group its majority (`raft/plans.py`). Before
adding a store, the leader checks the daemon at the address that the operator specified. A repeated request attaches to
the change in progress, or reports that it is complete. This module must never admit a store that has voted before, or
that belongs to another group or cluster.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.remote.group_calls import named_client
from raftkv.daemons.replica.peers.peers import Peers
from raftkv.daemons.replica.proposals import caught_up
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.daemons.tasks import Tasks
from raftkv.machines.shard_map import ADDRESSES_MAX
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.cluster_versions import too_old
from raftkv.protocol.errors import BadRequest, Busy, HandshakeRefused, RaftKVError
from raftkv.protocol.member_messages import MANAGED
from raftkv.protocol.messages import Hello
from raftkv.protocol.requests.cluster import AddReplica, ChangeMembers, RemoveReplica, ReplaceReplica
from raftkv.protocol.transport.channel import Channel, settle
from raftkv.raft.changes import RecordSeats
from raftkv.raft.entry import Entry
from raftkv.raft.errors import RaftRefusal
from raftkv.raft.membership import Membership

LOOK_S = 0.5
"""How often a leader checks that its members respond, and that the log has their current addresses."""
SILENT_TIMEOUTS = 2
"""A member is reported as down if two checks in a row find it silent for this many election timeouts."""
NOBODY_JOINS = -1


class Members:
    """Handles the verb MEMBERS, and keeps the members' addresses in the log up to date while this replica leads."""

    def __init__(self, options: DaemonOptions, replica: Replica, peers: Peers, tasks: Tasks) -> None:
        self._options = options
        self._replica = replica
        self._store = replica.store
        self._peers = peers
        self._tasks = tasks
        self._hello = named_client(options, replica.store)
        self._watching: asyncio.Task[None] | None = None

    def role_changed(self, role: str) -> None:
        """Monitor the members while this replica is the leader."""
        if role != "leader" and self._watching is not None:
            self._watching.cancel()
            self._watching = None
        elif role == "leader" and self._watching is None:
            self._watching = self._tasks.start(self._watch(), "members")

    async def _watch(self) -> None:
        silent_looks: dict[int, int] = {}
        while True:
            await asyncio.sleep(LOOK_S)
            silent_looks = self._report_silence(silent_looks)
            self._record_addresses()

    def _report_silence(self, before: dict[int, int]) -> dict[int, int]:
        """Return for how many checks in a row each member has been silent. After its own pause, a leader finds all."""
        replica = self._replica
        events, oldest_ms = replica.events, replica.now_ms() - SILENT_TIMEOUTS * self._options.election_timeout_ms
        looks: dict[int, int] = {}
        for member, (_, _, _, last_heard_ms) in replica.raft.peer_progress().items():
            looks[member] = before.get(member, 0) + 1 if last_heard_ms < oldest_ms else 0
            replica_id = events.replica_name(replica.replica_id_of(member))
            if looks[member] == 2:
                events.add("member", f"{replica_id} is down: it does not respond to {events.own_name}")
            elif not looks[member] and before.get(member, 0) >= 2:
                events.add("member", f"{replica_id} is back")
        return looks

    def _record_addresses(self) -> None:
        replica, seats = self._replica, self._peers.discovery.seats()
        if seats != replica.raft.membership.seats and all(seat.address for seat in seats):
            with suppress(RaftRefusal):  # another change is in progress; retry later
                replica.raft.propose_membership(RecordSeats(seats), replica.now_ms())
                replica.wake()

    # ---- operators' requests

    def change(self, client: ClientConnection, request_id: int, request: ChangeMembers) -> None:
        refuse_if_managed(self._options, request)
        if not self._replica.is_leader:
            raise self._replica.not_leader()
        self._tasks.start(self._answer(client, request_id, request), "change of members")

    async def _answer(self, client: ClientConnection, request_id: int, request: ChangeMembers) -> None:
        try:
            if type(request) is RemoveReplica:
                answer = await self._remove(request)
            else:
                answer = await self._admit(request)
        except RaftKVError as error:
            client.refuse(request_id, error)
        else:
            client.reply(request_id, answer)

    async def _remove(self, request: ChangeMembers) -> list[int]:
        replica = self._replica
        membership = _settled(replica)
        present, joins = (
            membership.at(request.replica_id),
            membership.plan and membership.store_of(membership.plan.joins),
        )
        if not present or request.store not in (b"", joins):
            return [NOBODY_JOINS, True]
        self._check_seen(request)
        await self._begin(lambda now_ms: replica.raft.dismiss(request.replica_id, now_ms))
        replica.events.add(
            "repair", f"{self._options.replica_name(request.replica_id)} is being removed from its group"
        )
        return [present[-1], True]

    async def _admit(self, request: ChangeMembers) -> list[int]:
        replica, where = self._replica, self._options.replica_name(request.replica_id)
        await caught_up(replica)  # a new leader may not have applied the latest cluster version yet
        address = request.address
        if address is None:
            present = replica.raft.membership.at(request.replica_id)
            if not present:
                raise BadRequest(f"there is no replica {where}; add it with `raftkv-ctl add {where}=HOST:PORT`")
            address = self._peers.directory.address_of(present[0])
            assert address is not None
        waiting = await self._who_waits(address, request.replica_id)
        if request.store not in (b"", waiting.store_id):
            raise BadRequest(f"the daemon at {address} has another data directory than the one to admit")
        membership = _settled(replica)
        present, plan = membership.at(request.replica_id), membership.plan
        number = membership.replica_of(waiting.store_id)
        if number is not None:
            return [number, plan is None or plan.joins != number]
        if waiting.formed:
            raise BadRequest(
                f"the daemon at {address} has the data of a replica that was removed: start it with an empty --data-dir"
            )
        if type(request) is ReplaceReplica and not present:
            raise BadRequest(f"there is no replica {where}; add it with `raftkv-ctl add {where}={address}`")
        is_joining = plan is not None and plan.joins in present and plan.joins in membership.learners
        if type(request) is AddReplica and present and not is_joining:
            raise BadRequest(f"replica {where} already exists; replace it with `raftkv-ctl replace {where} {address}`")
        if type(request) is AddReplica and not present and len(membership.members) >= ADDRESSES_MAX:
            raise BadRequest(f"a group has at most {ADDRESSES_MAX} replicas: remove one first")
        self._check_seen(request)
        if is_joining:
            assert plan is not None
            coming = membership.seat_of(plan.joins)
            if coming is not None and coming.address != address:
                raise BadRequest(
                    f"the daemon at {coming.address} is already joining as {where}; wait for that change to finish, "
                    f"or cancel it with `raftkv-ctl remove {where}`"
                )
            # The joining replica has lost its directory. As a learner, it is safe to remove.
            await self._begin(lambda now_ms: replica.raft.dismiss(request.replica_id, now_ms))
        store_id = waiting.store_id
        await self._begin(lambda now_ms: replica.raft.admit(store_id, request.replica_id, address, now_ms))
        number = replica.raft.membership.replica_of(store_id)
        replica.events.add("repair", f"the daemon at {address} was admitted as {where}")
        return [NOBODY_JOINS if number is None else number, False]

    def _check_seen(self, request: ChangeMembers) -> None:
        """Raise BadRequest if the membership has changed since the operator read it."""
        raft = self._replica.raft
        if request.seen < 0 or raft.has_members_of(request.seen):
            return
        replica_ids = sorted({raft.membership.replica_id_of(member) for member in raft.membership.members})
        members = ", ".join(self._options.replica_name(replica_id) for replica_id in replica_ids)
        raise BadRequest(
            f"another client changed the group's membership; the members are now {members}; check them and retry"
        )

    async def _who_waits(self, address: str, replica_id: int) -> Hello:
        """Return the hello of the daemon at `address`. Raise BadRequest if it is unsuitable, Busy if unreachable."""
        parse_address(address)
        where = self._options.replica_name(replica_id)
        try:
            channel = await Channel.open(address, self._hello(), ssl=self._options.client_ssl)
        except HandshakeRefused as error:
            raise BadRequest(f"the daemon at {address} can't be {where}: {error}") from None
        except (RaftKVError, OSError) as error:
            # It may be starting, so the client retries until its deadline.
            raise Busy(
                f"no daemon is responding at {address} ({error}); start one there as {where}, with an empty --data-dir"
            ) from None
        hello = channel.server_hello
        channel.close()
        if (hello.role, hello.gid) != (self._options.role, self._options.gid):
            group = f" of group {hello.gid}" if hello.gid else ""
            raise BadRequest(f"the daemon at {address} can't be {where}: it is a {hello.role}{group}")
        if hello.replica != replica_id:
            raise BadRequest(f"the daemon at {address} can't be {where}: it was started with --id {hello.replica}")
        if hello.highest < self._store.cluster_version.number:
            raise BadRequest(too_old(f"the daemon at {address}", hello.release, self._store.cluster_version))
        if hello.address not in ("", address):
            there = await self._peers.discovery.probe(hello.address)
            if there is None or there.store_id != hello.store_id:
                raise BadRequest(
                    f"the daemon at {address} advertises {hello.address}, where "
                    f"{'no' if there is None else 'a different'} daemon responds; start it with `--advertise {address}`"
                )
        return hello

    async def _begin(self, begin: Callable[[int], Entry]) -> None:
        """Start a change in the core, and wait until its first entry is applied. Raise the error if it is refused."""
        committed: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._replica.propose_change(begin, settle, committed)
        await committed


def refuse_if_managed(options: DaemonOptions, request: ChangeMembers) -> None:
    """Raise BadRequest for an operator's request under a node. Only the reconciler's requests name a store."""
    if options.supervision is not None and not request.store:
        raise BadRequest(MANAGED)


def _settled(replica: Replica) -> Membership:
    """Return the membership. Raise Busy while its last change is uncommitted, and so may be rolled back."""
    raft = replica.raft
    if raft.membership_index > raft.commit_index:
        raise Busy("another membership change has just started")
    return raft.membership
