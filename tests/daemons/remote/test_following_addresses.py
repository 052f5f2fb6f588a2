"""Members that start again elsewhere: their log says it, the controllers hear it, and everybody follows."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
from collections.abc import Coroutine
from functools import partial
from typing import Any

import pytest

from raftkv.client.ranges import pins
from raftkv.client.rpc import routing
from raftkv.client.watch.events import Changes
from raftkv.daemons.bootstrap import may_bootstrap
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.txids import txid_ms
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.errors import BadRequest
from raftkv.protocol.member_messages import MemberOp
from raftkv.protocol.messages import Hello, Verb
from raftkv.protocol.transport.channel import Channel
from raftkv.raft.membership import FIRST_GIVEN
from raftkv.sim.cluster import redis_address, shards_of
from raftkv.sim.process import DaemonProcess
from raftkv.sim.queues.connection import Connection
from raftkv.sim.workloads.redis_user import REDIS_PORT
from raftkv.storage.disk import Disk
from raftkv.storage.identity import Identity, mint
from tests.acceptance.kv_rig import Rig

ELSEWHERE = 7777
LATE_S = 0.01
SEEDS_OF_LATE_HELLOS = (3, 17)


def controllers_of(rig: Rig) -> ShardMapMachine:
    process = rig.leader(rig.cluster.groups[0])
    assert process.daemon is not None
    machine = process.daemon.machine
    assert isinstance(machine, ShardMapMachine)
    return machine


def move(rig: Rig, process: DaemonProcess) -> str:
    """Start the daemon again at another port, which only its own options name. Return the new address.

    The others of its group are there, so it finds them, and they hear of it.
    """
    rig.leader(rig.cluster.group_of(process))
    process.kill()
    return move_to(process)


def move_to(process: DaemonProcess) -> str:
    address = f"{process.host}:{ELSEWHERE}"
    peers = {**process.options.peers, process.options.replica: address}
    process.options = dataclasses.replace(process.options, listen=address, peers=peers)
    process.start()
    return address


@pytest.mark.long
def test_groups_and_clients_follow_a_group_whose_members_have_all_moved() -> None:
    with Rig(3, 1, groups=2) as rig:
        clerk = rig.clerk()
        keys = [b"k%d" % number for number in range(20)]
        for key in keys:
            clerk.do(clerk.put(key, b"1"))
        group = rig.cluster.serving_groups[0]
        rig.sleep(3.0)  # until the controllers have heard where the members live at first

        def is_shown(moved: str) -> bool:
            latest = controllers_of(rig).present
            return latest is not None and moved in latest.groups[group.gid]

        for process in group.processes:
            address = move(rig, process)
            rig.wait_until(partial(is_shown, address), "word of the move at the controllers")
        moved = tuple(f"{host}:{ELSEWHERE}" for host in group.hosts)
        for key in keys:
            clerk.do(clerk.put(key, b"2"))
        others = rig.cluster.serving_groups[1].processes
        rig.wait_until(
            lambda: all(shards_of(process).groups[group.gid] == moved for process in others),
            "all replicas of the other group know it",
        )
        assert controllers_of(rig).latest != controllers_of(rig).present


def move_controller(rig: Rig, process: DaemonProcess) -> None:
    moved = move(rig, process)
    rig.wait_until(
        lambda: all(moved in shards_of(server).shards.addresses.controllers for server in rig.servers),
        "word of the move in the group's log",
    )


@pytest.mark.long
def test_a_gateway_that_was_idle_while_all_controllers_moved_finds_them() -> None:
    with Rig(3, 2, controllers=3) as rig:
        for server in rig.servers:
            server.kill()
            server.options = dataclasses.replace(server.options, redis_listen=redis_address(server.options.address))
            server.start()
        rig.wait_until(lambda: all(server.daemon for server in rig.servers), "the gateways start")
        for process in rig.cluster.groups[0].processes:
            move_controller(rig, process)
        replies = []

        async def increment_at_each_node():
            for server in rig.servers:
                _, connection = await asyncio.get_running_loop().create_connection(Connection, server.host, REDIS_PORT)
                await connection.ask([[b"INCR", b"n"]], replies.extend, 10.0)

        rig.clerk().do(increment_at_each_node())
        assert replies == [1, 2, 3]


@pytest.mark.long
def test_a_group_and_a_client_go_on_when_all_controllers_have_moved() -> None:
    with Rig(3, 2, controllers=3, groups=2) as rig:
        clerk = rig.clerk()
        clerk.do(clerk.put(b"k", b"1"))
        for process in rig.cluster.groups[0].processes:
            move_controller(rig, process)
            clerk.do(clerk.controllers.query())
        for server in rig.servers:  # their options name only addresses at which nobody is any more
            server.kill()
            server.start()
        latest = controllers_of(rig).latest
        assert latest is not None
        num = clerk.do(clerk.controllers.move(0, 3 - latest.owner(0)))
        rig.wait_until(lambda: all(shards_of(server).config_num == num for server in rig.servers), "the group follows")


@pytest.mark.long
def test_clients_that_never_write_follow_the_controllers(monkeypatch) -> None:
    monkeypatch.setattr(routing, "CLUSTER_TIME_OLD_S", 1.0)
    monkeypatch.setattr(pins, "PIN_RENEWAL_S", 1.0)
    with Rig(3, 2, controllers=3) as rig:
        writer, reader, watcher, snapshotter = (rig.clerk() for _ in range(4))
        seen = set()

        async def repeat(request) -> None:
            while True:
                await request()
                await asyncio.sleep(0.5)

        async def watch() -> None:
            async with watcher.kv.watch(b"k") as events:
                async for event in events:
                    if isinstance(event, Changes):
                        seen.update(change.value for change in event)

        async def read() -> None:
            seen.add((found := await reader.kv.get(b"k")) and b"read " + found.value)

        writer.spawn(repeat(lambda: writer.kv.put(b"other", b"")))
        reader.spawn(repeat(read))
        watcher.spawn(watch())
        snapshotter.do(snapshotter.kv.snapshot().__aenter__())
        for process in rig.cluster.groups[0].processes:
            move_controller(rig, process)
            rig.sleep(12)
        for process in rig.servers:
            address = move(rig, process)
            rig.wait_until(lambda at=address: at in controllers_of(rig).present.groups[1], "the new address")
        writer.do(writer.kv.put(b"k", b"new"))
        rig.wait_until(lambda: {b"new", b"read new"} <= seen, "the write at the reader and the watcher")
        assert snapshotter.do(snapshotter.kv.get(b"k")).value == b"new"


def test_refresh_that_was_suspended_does_not_supply_the_cluster_time(monkeypatch) -> None:
    """A blocking client's event loop stops between calls, like this paused process."""
    monkeypatch.setattr(routing, "CLUSTER_TIME_OLD_S", 1.0)
    monkeypatch.setattr(routing, "CLUSTER_TIME_STALE_S", 4.0)
    with Rig(1, 1) as rig:
        clerk = rig.clerk()
        clerk.do(clerk.kv.get(b"k"))
        rig.sleep(1.5)
        rig.cluster.world.network.link(rig.cluster.groups[0].hosts[0], clerk.host).extra_s = 0.1
        clerk.do(clerk.kv.get(b"k"))
        clerk.process.pause()
        task = clerk.spawn(clerk.kv.transaction().begin())
        rig.sleep(10)
        clerk.process.resume()
        assert txid_ms(rig.finish(task, 5.0).txid) > 10_000


def test_a_leader_answers_a_change_of_members_that_somebody_has_passed_on_to_it() -> None:
    """The client takes it for a follower that reaches the leader, as it may have been a moment ago."""
    with Rig(3, 1) as rig:
        address = rig.leader(rig.cluster.serving_groups[0]).options.address

        async def remove_nobody() -> Any:
            channel = await Channel.open(address, Hello.of_client())
            try:
                return await channel.request(Verb.RELAY, [Verb.MEMBERS, MemberOp.REMOVE, 7, None, -1], timeout_s=5)
            finally:
                channel.close()

        assert rig.clerk().do(remove_nobody()) == [-1, True]


@pytest.mark.long
def test_a_leader_is_elected_though_one_replica_is_dead_and_another_has_moved() -> None:
    with Rig(3, 7) as rig:
        clerk = rig.clerk()
        clerk.do(clerk.put(b"k", b"1"))
        stays, moves, dies = rig.servers
        dies.kill()
        moves.kill()
        move_to(moves)
        clerk.do(clerk.put(b"k", b"2"))
        assert rig.leader(rig.cluster.group_of(stays)) in (stays, moves)


@pytest.mark.long
def test_a_store_that_was_admitted_and_never_began_may_bootstrap_a_group(monkeypatch: pytest.MonkeyPatch) -> None:
    """The group was lost before it had begun, and was given up."""

    def admitted_once(disk: Disk, expected: Identity) -> Identity:
        return dataclasses.replace(mint(disk, expected), cluster_version=PRESENT.cluster_version(1), given=FIRST_GIVEN)

    monkeypatch.setattr("raftkv.storage.store.mint", admitted_once)
    with Rig(3, 8) as rig:
        clerk = rig.clerk()
        clerk.do(clerk.put(b"k", b"1"))


def is_voter(process: DaemonProcess) -> bool:
    replica = process.daemon.replica if process.daemon is not None else None
    return replica is not None and replica.raft.replica in replica.raft.committed_membership.voters


@pytest.mark.long
def test_a_replica_is_admitted_though_nobody_is_any_more_where_its_options_look_for_the_others() -> None:
    with Rig(3, 5, controllers=3) as rig:
        clerk = rig.clerk()
        clerk.do(clerk.put(b"k", b"1"))
        process = rig.servers[0]
        process.lose_disk()
        peers = {replica_id: f"{process.host}:{ELSEWHERE + replica_id}" for replica_id in process.options.peers}
        peers[process.options.replica] = process.options.address
        controllers = (f"{process.host}:{ELSEWHERE}",)
        process.options = dataclasses.replace(process.options, peers=peers, controllers=controllers)
        process.start()

        def advice() -> str:
            return str(process.daemon.status()["admission"]) if process.daemon is not None else ""

        replica_id, group = process.options.replica, rig.cluster.group_of(process)
        rig.wait_until(lambda: f"raftkv-ctl replace 1/{replica_id} " in advice(), "advice")

        clerk.do(clerk.controllers.change_members(*group.key, MemberOp.REPLACE, replica_id))
        rig.wait_until(partial(is_voter, process), "the replica's vote")
        clusters = {server.daemon.store.identity.cluster_id for server in rig.servers if server.daemon is not None}
        assert len(clusters) == 1


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS_OF_LATE_HELLOS)
def test_a_daemon_that_finds_nobody_hears_from_the_members_that_it_is_admitted(seed: int) -> None:
    """They dial it before its admission is committed, and it answers afterwards."""
    with Rig(3, seed) as rig:
        clerk = rig.clerk()
        clerk.do(clerk.put(b"k", b"1"))
        old = rig.servers[0]
        replica_id, group, hosts = old.options.replica, rig.cluster.group_of(old), [*rig.cluster.group_of(old).hosts]
        for process in group.processes:
            process.lose_disk()
            process.start()
            rig.sleep(1.0)
            clerk.do(clerk.controllers.change_members(*group.key, MemberOp.REPLACE, process.options.replica))
            rig.wait_until(partial(is_voter, process), "the replica's vote")
            rig.sleep(1.0)
        successor = rig.cluster.add_machine(old)
        address = successor.options.address
        peers = {other: f"{successor.host}:{ELSEWHERE + other}" for other in old.options.peers}
        successor.options = dataclasses.replace(successor.options, peers={**peers, replica_id: address})
        for source, target in itertools.permutations([*hosts, successor.host], 2):
            rig.network.link(source, target).extra_s = LATE_S
        successor.start()
        rig.sleep(1.0)

        def is_member() -> bool:
            return successor.daemon is not None and successor.daemon.replica is not None

        clerk.do(clerk.controllers.change_members(*group.key, MemberOp.REPLACE, replica_id, address))
        rig.wait_until(is_member, "word of its admission")


def test_a_group_of_one_moves_by_the_command_that_its_successor_names() -> None:
    """The successor knows no other replica by its options, and hears from the controllers that the group exists."""
    with Rig(1, 5) as rig:
        clerk = rig.clerk()
        clerk.do(clerk.put(b"k", b"1"))
        old = rig.servers[0]
        replica_id, group = old.options.replica, rig.cluster.group_of(old)
        successor = rig.cluster.add_machine(old)
        address = successor.options.address
        successor.options = dataclasses.replace(successor.options, peers={replica_id: address})
        successor.start()

        def advice() -> str:
            return str(successor.daemon.status()["admission"]) if successor.daemon is not None else ""

        command = f"`raftkv-ctl replace {successor.options.replica_name(replica_id)} {address}`"
        rig.wait_until(lambda: command in advice(), "advice")
        clerk.do(clerk.controllers.change_members(*group.key, MemberOp.REPLACE, replica_id, address))
        rig.wait_until(partial(is_voter, successor), "the replica's vote")


@pytest.mark.long
def test_a_daemon_that_others_would_look_for_elsewhere_is_not_admitted() -> None:
    with Rig(3, 6, controllers=3) as rig:
        clerk = rig.clerk()
        clerk.do(clerk.put(b"k", b"1"))
        old = rig.servers[0]
        replica_id, group = old.options.replica, rig.cluster.group_of(old)
        successor = rig.cluster.add_machine(old)
        listen = successor.options.listen
        successor.options = dataclasses.replace(successor.options, peers=old.options.peers)
        successor.start()

        rig.sleep(1.0)

        async def replace() -> str:
            try:
                await clerk.controllers.change_members(*group.key, MemberOp.REPLACE, replica_id, listen)
            except BadRequest as refusal:
                return str(refusal)
            return "admitted"

        assert f"start it with `--advertise {listen}`" in clerk.do(replace())


@pytest.mark.long
def test_daemons_without_their_directories_say_one_thing_once_a_member_is_back() -> None:
    with Rig(3, 7, controllers=3) as rig:
        rig.sleep(2.0)  # until the controllers have noted the initial members
        disks = []
        for process in rig.servers:
            process.lose_power()
            disks.append((process.media.replace(None), process.backing.unflushed))
            process.backing.unflushed = {}
            process.start()

        def advice(process: DaemonProcess) -> str:
            return str(process.daemon.status()["admission"]) if process.daemon is not None else ""

        rig.wait_until(lambda: all("--lost" in advice(process) for process in rig.servers), "advice")
        first, *others = rig.servers
        first.lose_power()
        first.media.replace(disks[0][0])
        first.backing.unflushed = disks[0][1]
        first.start()
        rig.wait_until(lambda: all("raftkv-ctl replace" in advice(process) for process in others), "other advice")
        for _ in range(100):
            rig.sleep(0.1)
            assert all("raftkv-ctl replace" in advice(process) for process in others)
        for process, (disk, unflushed) in zip(others, disks[1:], strict=True):
            process.lose_power()
            process.media.replace(disk)
            process.backing.unflushed = unflushed
            process.start()
        rig.leader()


def run(rig: Rig, process: DaemonProcess, work: Coroutine[Any, Any, bool]) -> bool:
    """Run `work` in the process of a daemon."""
    found: list[bool] = []

    async def carry_out() -> None:
        found.append(await work)

    loop = process.loop
    assert loop is not None
    loop.post(lambda: loop.create_task(carry_out()))
    rig.wait_until(lambda: bool(found), "an answer")
    return found[0]


def test_only_its_initial_members_may_bootstrap_a_group() -> None:
    with Rig(3, 3) as rig:
        process = rig.servers[0]
        assert process.daemon is not None
        options, store = process.daemon.options, process.daemon.store
        others = dataclasses.replace(options, gid=5)
        stores = [(1, b"B" * 16), (0, b"A" * 16)]
        for asked, may in ((stores, True), (stores, True), ([(0, b"C" * 16)], False)):
            assert run(rig, process, may_bootstrap(others, store, asked, rig.rng)) == may
        rig.sleep(2.0)
        assert not run(rig, process, may_bootstrap(options, store, stores, rig.rng)), "that group serves shards"


@pytest.mark.long
def test_a_group_that_was_down_while_all_controllers_moved_hears_from_them() -> None:
    with Rig(3, 9, controllers=3) as rig:
        clerk = rig.clerk()
        clerk.do(clerk.put(b"k", b"1"))
        rig.sleep(3.0)
        for server in rig.servers:
            server.kill()
        controllers = rig.cluster.groups[0]
        for old in [*controllers.processes]:
            old.excuses = 1  # it is sent away
            successor = rig.cluster.add_machine(old)
            successor.start()
            replica_id = old.options.replica
            clerk.do(
                clerk.controllers.change_members(
                    "controller", 0, MemberOp.REPLACE, replica_id, successor.options.address
                )
            )
            rig.wait_until(partial(is_voter, successor), "the controller's vote")
            rig.cluster.retire(old)
        for server in rig.servers:
            server.start()
        rig.leader(rig.cluster.serving_groups[0])
        moved = {process.options.address for process in controllers.processes}
        rig.wait_until(
            lambda: all(moved == set(shards_of(server).shards.addresses.controllers) for server in rig.servers),
            "word of the new controllers in the group's log",
        )
