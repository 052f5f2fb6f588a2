"""The first start of a replica: it learns the cluster ID, and bootstraps a new group or is admitted to one.

A group bootstraps only once. If all its data directories are lost, its daemons see what looks like a first start, and
would serve the lost shards as empty. Only the controllers can detect this case.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Sequence

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.remote.control import CONTROLLERS_GID, control, known_controllers
from raftkv.daemons.remote.group_calls import GroupCalls, named_client
from raftkv.daemons.remote.map_follower import RETRY_S, open_controller
from raftkv.daemons.replica.peers.peers import Peers
from raftkv.daemons.server.access.exposure import Guard
from raftkv.daemons.tasks import Tasks
from raftkv.machines.commands.base import NO_SESSION
from raftkv.machines.commands.controller import BootstrapGroup
from raftkv.protocol.errors import GroupExists, NotAuthenticated, RaftKVError, TlsRefused, WrongPeer
from raftkv.protocol.messages import Hello
from raftkv.protocol.replies.config import decode_config_reply
from raftkv.protocol.requests.cluster import LATEST_CONFIG
from raftkv.raft.actions import HardState
from raftkv.raft.membership import Membership
from raftkv.storage.store import Store

log = logging.getLogger("raftkv.daemons.daemon")

BOOTSTRAP_RETRY_S = 2.0
"""How often a replica whose group has bootstrapped with other stores asks whether it has been declared lost."""
WAITING_NOTICE_S = 5.0
"""How often a daemon whose group isn't formed yet logs what it waits for."""


class FirstStart:
    """Completes the identity of a new data directory. `begin` is called once its first membership is durable."""

    def __init__(
        self,
        options: DaemonOptions,
        store: Store,
        peers: Peers,
        guard: Guard,
        tasks: Tasks,
        rng: random.Random,
        begin: Callable[[], None],
    ) -> None:
        self._options = options
        self._store = store
        self._peers = peers
        self._guard = guard
        self._tasks = tasks
        self._rng = rng
        self._begin = begin
        self._joining = False
        """Whether the membership with which this replica begins is written, or being written."""
        self._first: Membership | None = None
        """The membership with which a new group would begin, as far as this replica has heard of the others."""
        self._initial_members: tuple[tuple[int, bytes], ...] = ()
        """The stores that the controllers have noted as the initial members of this group, once they have."""
        self._first_start: asyncio.Task[None] | None = None

    def start(self) -> None:
        if self._options.role != "controller" and not self._store.identity.cluster_id:
            self._tasks.start(self._learn_cluster(), "learn-cluster")
        if self._store.is_fresh:
            self._tasks.start(self._complain_until_formed(), "bootstrap-notice")

    def group_formed(self, membership: Membership, hello: Hello | None) -> None:
        """Record the membership with which this replica begins durably, then begin to take part in the group.

        `hello` is that of the member from which the membership is known, or None if the group is new.
        """
        store = self._store
        if self._joining:
            return
        if hello is None and self._options.role == "controller":
            self._guard.check_creation()
        elif hello is None and self._initial_members != membership.stores:
            self._first = membership
            if self._first_start is None:
                self._first_start = self._tasks.start(self._bootstrap_group(), "bootstrap")
            return
        self._joining = True
        number = membership.replica_of(store.identity.store_id)
        assert number is not None
        store.admitted(number, store.release.cluster_version(0 if hello is None else hello.cluster_version))
        if hello is not None and hello.cluster_id:
            store.set_cluster_id(hello.cluster_id)

        def durable() -> None:
            voters = [membership.replica_id_of(voter) for voter in membership.voters]
            if store.identity.number in membership.voters:
                log.info("%s: group bootstrap complete, voters %s", self._options.name, voters)
            else:
                log.info("%s: admitted to the group, voters %s", self._options.name, voters)
            self._begin()
            self._peers.identity_changed()

        store.form(membership, HardState(), durable)

    async def _bootstrap_group(self) -> None:
        """Ask the controllers whether these stores may bootstrap the group, until they may.

        They may not if others have bootstrapped it. Then its directories are lost, or not mounted, and this replica
        waits until one of them is back, or until an operator declares the group lost.
        """
        options = self._options
        while not self._joining and not self._peers.bootstrap.missing():
            first = self._first
            assert first is not None
            try:
                allowed = await may_bootstrap(options, self._store, first.stores, self._rng)
            except RaftKVError as error:
                log.debug("%s: can't ask the controllers whether the group may bootstrap: %s", options.name, error)
                await asyncio.sleep(RETRY_S * (0.5 + self._rng.random()))
                continue
            if allowed:
                self._initial_members = first.stores
                self.group_formed(first, None)
                return
            replica_name = options.replica_name(options.replica)
            group = replica_name.rpartition("/")[0]
            self._peers.bootstrap.wait_for_admission(
                f"the group was founded with other data directories, and all of --peers have empty ones: mount the "
                f"right ones. If replicas with its data live elsewhere, `raftkv-ctl replace {replica_name} "
                f"{options.address}` "
                f"lets this one in; if all are lost, `raftkv-ctl leave {group} --lost` gives up what was in them"
            )
            await asyncio.sleep(BOOTSTRAP_RETRY_S)
        self._first_start = None

    async def _learn_cluster(self) -> None:
        """Ask the controllers for the id of the cluster until one of them knows it, and store it."""
        store = self._store
        turn = 0
        complaints: set[str] = set()
        controllers = known_controllers(self._options, store)
        hello = named_client(self._options, store)
        while not store.identity.cluster_id:
            address = controllers[turn % len(controllers)]
            turn += 1
            try:
                channel = await open_controller(address, hello(), self._options.client_ssl)
            except (TlsRefused, NotAuthenticated, WrongPeer) as error:
                complaint = str(error) if isinstance(error, TlsRefused) else f"{address}: {error}"
                if complaint not in complaints:
                    complaints.add(complaint)
                    log.warning("%s: controller %s", self._options.name, complaint)
            except (RaftKVError, OSError) as error:
                log.debug("%s: controller %s: %s", self._options.name, address, error)
            else:
                cluster_id = channel.server_hello.cluster_id
                channel.close()
                self._guard.check(channel.server_hello.cluster_version, store.identity.requires_key)
                if cluster_id and not store.identity.cluster_id:
                    store.set_cluster_id(cluster_id)
                    log.info("%s: joined cluster %s", self._options.name, cluster_id.hex())
                    self._peers.identity_changed()
                    return
            await asyncio.sleep(RETRY_S * (0.5 + self._rng.random()))

    async def _complain_until_formed(self) -> None:
        while True:
            await asyncio.sleep(WAITING_NOTICE_S)
            if not self._peers.bootstrap.in_progress:
                return
            if self._peers.bootstrap.admission is not None:
                continue  # the log has said so
            if not self._peers.bootstrap.may_form:
                where = ", ".join(self._options.controllers)
                log.warning("%s: waiting for a controller at %s", self._options.name, where)
            else:
                where = ", ".join(f"{peer} at {self._options.peers[peer]}" for peer in self._peers.bootstrap.missing())
                log.warning(
                    "%s: a new group needs all its replicas to bootstrap; waiting for %s", self._options.name, where
                )


async def may_bootstrap(
    options: DaemonOptions, store: Store, stores: Sequence[tuple[int, bytes]], rng: random.Random
) -> bool:
    """Return whether these `stores`, (replica ID, store ID) each, may bootstrap the group of this daemon.

    They may if the controllers have noted them, and may not if the group has other initial members. Raise
    RaftKVError while no leader of the controllers answers.
    """
    calls = GroupCalls(named_client(options, store), "controller", ssl=options.client_ssl)
    controllers = known_controllers(options, store)
    try:
        body = await calls.ask(CONTROLLERS_GID, controllers, LATEST_CONFIG)
        reply = decode_config_reply(body)
        command = BootstrapGroup(*NO_SESSION, options.role, options.gid, sorted(stores))
        await control(calls, controllers, command, reply.cluster_time_ms, rng)
    except GroupExists:
        return False
    finally:
        calls.close()
    return True
