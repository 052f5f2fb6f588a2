"""A machine that runs a node. Its processes share power, clock, disk, file locks and ports.

The node and its children are production code. This module stands in for `node/launcher.py` and its pipes, and
for the service manager, which restarts a node that has exited.
"""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, cast

from raftkv.daemons.controller.reconciler import Reconciler
from raftkv.daemons.controller.role import ControllerRole
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.process.fatal import ForGood, fault_of
from raftkv.daemons.process.supervised import replica_status
from raftkv.node.directory import WrongDirectory
from raftkv.node.hangs import Activity
from raftkv.node.node import NodeDaemon
from raftkv.node.options import NodeOptions
from raftkv.protocol.node_records import GroupId
from raftkv.protocol.replies.nodes import ChildMessage, ReplicaStatus
from raftkv.sim.disk import Directory, Media, MediaFile, SimDisk
from raftkv.sim.loop import Clock, SimLoop
from raftkv.sim.network import Interface, Listener
from raftkv.sim.process import ClientProcess, DaemonProcess, World
from raftkv.sim.workloads.redis_user import REDIS_PORT
from raftkv.storage.disk import parent_of
from raftkv.storage.errors import DirectoryInUse, StorageError
from raftkv.storage.identity import Identity
from raftkv.storage.memory import MemoryBacking

if TYPE_CHECKING:
    from raftkv.sim.nodes.cluster import NodeCluster

DATA_DIR = "data"
FREE_BYTES = 100 << 30
SPAWN_S = (0.02, 0.4)
STOP_S_MAX = 12.0
"""As in daemons/process/main.py."""
RESTART_S = 1.0


class Volume:
    """What is mounted at a machine's data directory."""

    def __init__(self, world: World, name: str) -> None:
        self.media = Media(world.rng(f"{name}/disk"), world.disk_profile)
        self.backing = MemoryBacking(world.rng(f"{name}/engine"))
        self.free_bytes = FREE_BYTES
        """What the file system reports, unless the media is full."""
        self.launches: Counter[str] = Counter()
        self.stores: dict[str, bytes] = {}
        """The store that has taken part in its group from each directory."""

    @property
    def data(self) -> Directory:
        found = self.media.root.entries.get(DATA_DIR)
        return found if isinstance(found, Directory) else Directory()

    def create_file(self, name: str) -> None:
        self.data.entries[name] = self.data.durable[name] = MediaFile()

    def identity(self, name: str) -> Identity | None:
        """Return None unless this directory has an intact identity file."""
        directory = self.data.entries.get(name)
        file = directory.entries.get("identity") if isinstance(directory, Directory) else None
        try:
            return Identity.decode(name, bytes(file.content)) if isinstance(file, MediaFile) else None
        except StorageError:
            return None


class SharedDisk(SimDisk):
    """One process's access to a machine's disk."""

    def __init__(self, machine: Machine, loop: SimLoop) -> None:
        super().__init__(machine.volume.media, loop, machine.power_off)
        self._machine = machine

    def lock(self, path: str) -> None:
        if not self.exists(path):
            self.open_file(path, new=True)
        if any(disk.alive and path in disk._locks for disk in self._machine.disks):
            raise DirectoryInUse(parent_of(path))
        super().lock(path)

    def free_bytes(self, path: str) -> int:
        return min(self._machine.volume.free_bytes, self.room_bytes())

    def remove_tree(self, path: str) -> None:
        if parent_of(path) == DATA_DIR and self.exists(path):
            self._machine.cluster.invariants.check_deletion(self._machine, path.rpartition("/")[2])
        super().remove_tree(path)

    def die(self, *, power_loss: bool) -> None:
        """The machine loses its page cache only once all its processes have ended."""
        super().die(power_loss=False)


class ChildProcess(DaemonProcess):
    """One launch of a daemon. It implements `node.children.Process`."""

    def __init__(self, machine: Machine, options: DaemonOptions) -> None:
        cluster = machine.cluster
        super().__init__(
            cluster.world, machine.host, options, cluster.failed, lambda _, text: cluster.exited(self, text)
        )
        self.machine, self.volume = machine, machine.volume
        self.clock, self.kernel = machine.clock, machine.kernel
        self.media, self.backing = self.volume.media, self.volume.backing
        self.group = GroupId(options.role, options.gid)
        self.directory = options.data_dir.rpartition("/")[2]
        self.incarnation = self.volume.launches[self.directory]
        self.volume.launches[self.directory] += 1
        self.after_turn = lambda _: cluster.after_turn(self)
        self.store = b""
        """Its store ID, once it takes part in its group."""
        self.read_s = machine.read_s
        self.hangs = False
        """Fault: it is paused, and doesn't just wait for a CPU."""
        self._is_stopping = False

    @property
    def reconciler(self) -> Reconciler | None:
        """The reconciler of its present term, if it leads the controllers."""
        role = None if self.daemon is None else self.daemon.role
        return role.leader.reconciler if isinstance(role, ControllerRole) and role.leader is not None else None

    def activity(self) -> Activity | None:
        return Activity(0.0, not self.hangs)

    def status(self) -> ReplicaStatus | None:
        daemon = self.daemon
        if daemon is None or not self.started or self.paused or not daemon.serving:
            return None
        status = replica_status(daemon)
        self.machine.cluster.census.note_status(self, status)
        return status

    def outcome(self) -> ChildMessage | None:
        text = self.exit_text or "it was killed"
        return None if self.running else ChildMessage(None, fault_of(text), str(text))

    def lend(self, sockets: Sequence[socket.socket]) -> None:
        if self.running and self.loop is not None and self.daemon is not None and self.daemon.gateway is not None:
            copies = [cast(Listener, each).dup(self.loop.interface) for each in sockets]
            self.loop.post(self.daemon.gateway.borrow, copies)

    def stop(self) -> None:
        if not self._is_stopping:
            self._is_stopping = True
            self.world.scheduler.after(STOP_S_MAX, self.kill)
        if self.running and self.loop is not None:
            self.loop.post(super().stop)

    def _open_disk(self, loop: SimLoop) -> SimDisk:
        return self.machine.open_disk(loop)

    async def _main(self) -> None:
        await asyncio.sleep(self.machine.rng.uniform(*SPAWN_S))
        if self._is_stopping:
            self.exit("stopped")
        if self.directory in self.machine.misconfigured:
            self.exit(ForGood(f"{self.options.name}: can't open the audit log"))
        await super()._main()


class NodeProcess(ClientProcess):
    """One run of `raftkv node`. When it ends, its children stop gracefully."""

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine.cluster.world, machine.host, machine.cluster.failed)
        self.clock, self.kernel = machine.clock, machine.kernel
        self.node: NodeDaemon | None = None
        """Set once it has started."""
        self.stopping = asyncio.Event()
        self._machine = machine
        self._children: list[ChildProcess] = []
        self._disk = machine.open_disk(self.launch(self._main))

    async def _main(self) -> None:
        machine = self._machine
        try:
            node = NodeDaemon(machine.options, self._disk, self._launch, self.exit)
            await node.start()
        except (StorageError, OSError) as error:
            machine.cluster.node_refused(machine, error)
            if not isinstance(error, WrongDirectory):
                self.world.scheduler.after(RESTART_S, machine.start_node)
            self.exit(str(error))
        machine.cluster.census.watch(node)
        self.node = node
        await self.stopping.wait()
        await node.stop()
        self.exit("stopped")

    def exit(self, text: str) -> None:
        if "bug in raftkv" in text:
            self._machine.cluster.violate(f"UnexpectedExit: {text}")
        super().exit(text)

    def _launch(self, options: DaemonOptions) -> ChildProcess:
        child = self._machine.launch(options)
        self._children.append(child)
        return child

    def _end(self, *, power_loss: bool) -> None:
        super()._end(power_loss=power_loss)
        self._disk.die(power_loss=power_loss)
        for child in self._children:
            if child.running:
                child.stop()


class Machine:
    """`misconfigured` are the directories whose daemons exit at once although their data is intact.

    `ailments` counts the faults in progress that leave the machine running, but not healthy.
    """

    def __init__(self, cluster: NodeCluster, name: str, options: NodeOptions) -> None:
        self.cluster = cluster
        self.options = options
        self.address = options.address
        self.host = self.address.partition(":")[0]
        self.zone = (options.shared.zone or "").lower()
        self.rng = cluster.world.rng(name)
        self.volume = Volume(cluster.world, name)
        self.clock = Clock(self.rng.uniform(1.0, 1000.0))
        self.kernel: Interface | None = None
        """None while the machine is off."""
        self.process: NodeProcess | None = None
        self.disks: list[SharedDisk] = []
        self.misconfigured: set[str] = set()
        self.ailments = 0
        self.read_s = cluster.world.read_s
        self._children: list[ChildProcess] = []

    def __str__(self) -> str:
        return self.host

    @property
    def children(self) -> list[ChildProcess]:
        """The running daemons, including those of a node that has died."""
        self._children = [child for child in self._children if child.running]
        return self._children

    @property
    def node(self) -> NodeDaemon | None:
        return self.process.node if self.process is not None and self.process.running else None

    @property
    def forwards(self) -> bool:
        """Whether the node itself accepts the Redis clients, and not one of its daemons."""
        acceptors = [] if self.kernel is None else self.kernel.acceptors(REDIS_PORT)
        return self.process is not None and any(each.interface.loop is self.process.loop for each in acceptors)

    @property
    def refuses_while_ready(self) -> bool:
        port = None if self.node is None else self.node._redis
        return port is not None and not port.problem and not (self.kernel and REDIS_PORT in self.kernel.listeners)

    def boot(self, *, starts_node: bool = True) -> None:
        if self.kernel is None:
            self.kernel = Interface(self.cluster.world.network, self.host)
            self.clock.restart(self.cluster.world.scheduler.now, self.rng.uniform(1.0, 60.0))
        if starts_node:
            self.start_node()

    def start_node(self) -> None:
        if self.kernel is not None and (self.process is None or not self.process.running):
            self.process = NodeProcess(self)
            self.cluster.launched.append(self.process)

    def stop_node(self) -> None:
        """Send SIGTERM."""
        if self.process is not None and self.process.loop is not None:
            self.process.loop.post(self.process.stopping.set)

    def power_off(self) -> None:
        if self.kernel is not None:
            for process in filter(None, (*self.children, self.process)):
                process._end(power_loss=True)
            self.volume.media.forget_unsynced()
            self.kernel.on = False
            self.kernel = None

    def set_read_s(self, read_s: float) -> None:
        self.read_s = read_s
        for child in self.children:
            child.read_s = read_s

    def open_disk(self, loop: SimLoop) -> SharedDisk:
        self.disks = [*(disk for disk in self.disks if disk.alive), SharedDisk(self, loop)]
        return self.disks[-1]

    def launch(self, options: DaemonOptions) -> ChildProcess:
        child = ChildProcess(self, options)
        child.start()
        self._children.append(child)
        self.cluster.launched.append(child)
        return child
