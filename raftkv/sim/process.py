"""Simulated machines with one process each. The process may exit and restart, each time as a new *incarnation*.

The machine's clock, disk and address persist. `DaemonProcess` runs a production `Daemon` as daemons/process/main.py
does: it exits on a disk failure or an exception in a callback. `ClientProcess` runs a coroutine that uses the SDK.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from raftkv.daemons.daemon import Daemon
from raftkv.daemons.environment import Environment, Variant
from raftkv.daemons.failpoints import Failpoints
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.process.fatal import last_words
from raftkv.daemons.replica.replica import Replica
from raftkv.machines.collections.operations import Operation
from raftkv.machines.commands.base import Command
from raftkv.machines.results import Result
from raftkv.machines.rows import DATA_END, DATA_PREFIX, prefix_end
from raftkv.machines.shardkv.keys.receipts import Receipts
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.shards import Shard
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.limits import JOURNAL_ENTRY_BYTES_MAX
from raftkv.protocol.runtime import long_work
from raftkv.raft.entry import Entry
from raftkv.sim.cold_reads import ColdReads
from raftkv.sim.commands import Requeued
from raftkv.sim.disk import DiskProfile, Media, SimDisk
from raftkv.sim.loop import Clock, ProcessEnded, SimLoop
from raftkv.sim.network import Interface, Network
from raftkv.sim.next_release import NEXT, NextKvMachine, refuse_later_row
from raftkv.sim.scheduler import Scheduler
from raftkv.sim.workers import make_gateway
from raftkv.storage.disk_waits import DiskWaits
from raftkv.storage.engine import NO_HINTS, Fetched, Hints, Overlay, Range, ScanHint, StorageEngine
from raftkv.storage.errors import StorageError, WriteStall
from raftkv.storage.fetches import Fetches
from raftkv.storage.memory import MemoryBacking, MemoryEngine
from raftkv.storage.read_plan import MISS
from raftkv.storage.store import APPLIED_KEY

Observer = Callable[[Any, Overlay, Command], None]


@dataclass
class World:
    """What all processes of a run share."""

    scheduler: Scheduler
    network: Network
    seed: str
    disk_profile: DiskProfile
    clock_step_s: float = 0.0
    probes_lag: bool = False
    read_s: float = 0.0
    """How long an engine takes for a read that misses its cache; 0 if all rows are cached."""
    has_wall_skew: bool = False
    """Whether wall clocks may be wrong in this run."""
    cpu_clock: Callable[[], float] | None = None
    """Gives each daemon a core of its own, on which it takes real CPU time. See `SimLoop.cpu_clock`."""
    journal_entry_bytes_max: int = JOURNAL_ENTRY_BYTES_MAX
    after_command: list[Observer] = field(default_factory=list)
    """If there are any, the daemons have an `ObservedKvMachine` that calls them."""

    def rng(self, purpose: str) -> random.Random:
        """Return a random generator for one purpose. Drawing from it doesn't change the numbers for other purposes."""
        return random.Random(f"{self.seed}/{purpose}")


class Process:
    """One machine with one process. `host` is its name on the network."""

    def __init__(self, world: World, host: str) -> None:
        self.world = world
        self.host = host
        self.rng = world.rng(host)
        self.clock = Clock(self.rng.uniform(1.0, 1000.0))
        self.incarnation = 0
        self.loop: SimLoop | None = None
        self.slowness = 1.0
        self.paused = False
        self.exit_text: str | None = None
        """Why the process ended of its own accord; None while it runs, or if it was killed."""
        self.kernel: Interface | None = None
        """Set if the process shares its machine with others."""
        self._past: list[SimLoop] = []

    @property
    def running(self) -> bool:
        return self.loop is not None and self.loop.alive

    def launch(self, main: Callable[[], Coroutine[Any, Any, None]]) -> SimLoop:
        """Start the process, as a new incarnation, with `main()` as its program."""
        assert not self.running
        self.incarnation += 1
        self.exit_text = None
        self.paused = False
        interface = Interface(self.world.network, self.host, self.kernel)
        loop = SimLoop(  # type: ignore[abstract]  # what daemons and clients don't use isn't there
            self.host, self.world.scheduler, self.clock, interface, self._exception
        )
        interface.loop = self.loop = loop
        loop.slowness = self.slowness
        loop.clock_step_s = self.world.clock_step_s
        loop.cpu_clock = self.world.cpu_clock if isinstance(self, DaemonProcess) else None
        self.world.scheduler.note(b"start %s" % self.host.encode())
        loop.post(self._enter, main)
        return loop

    def _enter(self, main: Callable[[], Coroutine[Any, Any, None]]) -> None:
        assert self.loop is not None
        task = self.loop.create_task(main(), name=f"main of {self.host}")
        task.add_done_callback(self._main_ended)

    def _main_ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._exception(f"main of {self.host}", error)

    def kill(self) -> None:
        """End the process at once, as SIGKILL does; the machine goes on."""
        self._end(power_loss=False)

    def lose_power(self) -> None:
        """Stop the whole machine: its peers aren't told, and what wasn't synced may be lost."""
        if self.running:
            self._end(power_loss=True)
            self.clock.restart(self.world.scheduler.now, self.rng.uniform(1.0, 60.0))

    def exit(self, text: str) -> None:
        """End the process from within; `text` says why. This doesn't return: it raises ProcessEnded."""
        if self.running:
            self.exit_text = text
            self.kill()
        raise ProcessEnded

    def _end(self, *, power_loss: bool) -> None:
        loop = self.loop
        if loop is None or not loop.alive:
            return
        self.world.scheduler.note(b"end %s" % self.host.encode())
        loop.die()
        self._past.append(loop)
        loop.interface.process_ended(silently=power_loss)

    def pause(self) -> None:
        if self.running and not self.paused:
            assert self.loop is not None
            self.paused = True
            self.loop.pause()

    def resume(self) -> None:
        if self.running and self.paused:
            assert self.loop is not None
            self.paused = False
            self.loop.resume()

    def set_slowness(self, slowness: float) -> None:
        self.slowness = slowness
        if self.loop is not None:
            self.loop.slowness = slowness

    def set_clock_rate(self, rate: float) -> None:
        self.clock.set_rate(self.world.scheduler.now, rate)
        if self.running and self.loop is not None:
            self.loop.rewake()

    def jump_clock(self, forward_s: float) -> None:
        self.clock.jump(self.world.scheduler.now, forward_s)
        if self.running and self.loop is not None:
            self.loop.rewake()

    def dispose(self) -> None:
        """End the process, and let go of all that its incarnations have left. Call this when the run is over."""
        if self.running and self.loop is not None:
            self.loop.die()
            self._past.append(self.loop)
        for loop in self._past:
            loop.dispose()
        self._past.clear()

    def _exception(self, message: str, error: BaseException | None) -> None:
        """Handle an exception that nothing has caught."""
        raise NotImplementedError


class ClientProcess(Process):
    """A process that uses the store. Any exception that it doesn't catch makes the run fail."""

    def __init__(self, world: World, host: str, on_failure: Callable[[Process, str, BaseException], None]) -> None:
        super().__init__(world, host)
        self._on_failure = on_failure

    def _exception(self, message: str, error: BaseException | None) -> None:
        if error is not None:
            self._on_failure(self, message, error)


PROGRESS_S = 0.02
"""How often a long entry reports progress."""


class SimEngine(MemoryEngine):
    """The storage engine in memory, with additions for faults and upgrades.

    Its reads can miss its cache. It can be made to stall as RocksDB may: then it takes no writes of the state machine.
    In a daemon of the present release it refuses rows that only the next release can read.
    """

    def __init__(self, process: DaemonProcess, disk: SimDisk, directory: str) -> None:
        super().__init__(disk, directory, process.backing)
        self._process = process
        self._where = directory
        self._cache = ColdReads(process, process.world.rng(f"{process.host}/{process.incarnation}/{directory}"))
        self._fetches = Fetches()
        self._fetched: dict[bytes, bytes | None] = {}
        """Like RocksDB's row cache, this has the values that fetches have read."""
        self.is_inspected = False
        """Whether a checker is reading, which must not delay the daemon."""
        assert process.loop is not None
        self.waits = DiskWaits(process.loop.time)
        if process.may_meet_later_rows:
            for key, _ in self.scan(DATA_PREFIX, DATA_END):
                refuse_later_row(key)

    def get(self, key: bytes) -> bytes | None:
        self._read(key, key + b"\0")
        if key in self._fetched and self.bad_block is None:
            return self._fetched[key]
        return super().get(key)

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        self._read(start, end)
        return super().scan(start, end)

    def scan_back(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        self._read(start, end)
        return super().scan_back(start, end)

    def _read(self, start: bytes, end: bytes) -> None:
        if self._process.read_s and not self.is_inspected:
            self._cache.read(start, end, self.waits)

    def touch(self, key: bytes, need: int, is_quick: bool = False) -> int:
        return super().touch(key, need) if self._cache.has(key, key + b"\0") else MISS

    def fetch(self, keys: list[bytes], scans: Sequence[ScanHint], done: Fetched) -> None:
        rows = [(key, key + b"\0") for key in keys]
        number, values = self._fetches.begin(keys), [self._state.get(key) for key in keys]

        def keep() -> None:
            for key, value in zip(keys, values, strict=True):
                if self._fetches.end(number, key):
                    self._fetched[key] = value
            done([len(value or b"") for value in values])

        self._cache.fetch(rows + [each for scan in scans for each in scan.ranges], keep)

    def write(
        self, changes: Mapping[bytes, bytes | None], range_deletes: Sequence[Range] = (), hints: Hints = NO_HINTS
    ) -> None:
        if self._process.engine_stalls and APPLIED_KEY in changes:
            raise WriteStall(self._where)
        if self._process.long_entries and APPLIED_KEY in changes and self._process.loop is not None:
            for _ in range(round(self._process.long_entries.popleft() / PROGRESS_S)):
                self._process.loop.block(PROGRESS_S)
                long_work.note_work(long_work.PROGRESS_BYTES)
        if self._process.may_meet_later_rows:
            for key in changes:
                refuse_later_row(key)
        self._fetches.note_write(changes.keys(), range_deletes)
        for key in list(self._fetched) if range_deletes else self._fetched.keys() & changes.keys():
            del self._fetched[key]
        super().write(changes, range_deletes, hints)


def rows_under(rows: Overlay | StorageEngine, prefix: bytes) -> dict[bytes, bytes]:
    """Return the rows whose keys begin with `prefix`, by the rest of the key.

    This is for checkers, so it also reads a bad block. Only a daemon's own reads may find the damage.
    """
    engine = rows._engine if isinstance(rows, Overlay) else rows
    assert isinstance(engine, MemoryEngine)
    bad_block, engine.bad_block = engine.bad_block, None
    if isinstance(engine, SimEngine):
        engine.is_inspected = True
    try:
        return {key[len(prefix) :]: row for key, row in rows.scan(prefix, prefix_end(prefix))}
    finally:
        engine.bad_block = bad_block
        if isinstance(engine, SimEngine):
            engine.is_inspected = False


class ObservedKvMachine(KvMachine):
    """Calls each observer with (machine, view, command) after each command, before later ones overwrite its rows.

    Each requeue within a command has its own revision, so the observers are also called before and after it.
    """

    def __init__(self, gid: int, observers: Sequence[Observer]) -> None:
        self.loads = 0
        self.first_index = 0
        """The first entry that was applied since the state was last loaded; 0 if none was."""
        self.index = 0
        self.steps = 0
        """How often the observers were called for entry `index`."""
        self.command = Command()
        self._observers = observers
        super().__init__(gid)
        self.receipts = ObservedReceipts(self)
        self.collection_writes._receipts = self.receipts

    def load(self, engine: StorageEngine | None) -> None:
        super().load(engine)
        self.loads += 1
        self.first_index = 0

    def _begin_entry(self, view: Overlay, entry: Entry) -> None:
        super()._begin_entry(view, entry)
        self.first_index = self.first_index or entry.index
        self.index = entry.index
        self.steps = 0

    def _run(self, view: Overlay, command: Command) -> Result:
        self.command = command
        result = super()._run(view, command)
        self.observe(view, command)
        return result

    def observe(self, view: Overlay, command: Command) -> None:
        self.steps += 1
        for observer in self._observers:
            observer(self, view, command)


class ObservedReceipts(Receipts):
    def __init__(self, machine: ObservedKvMachine) -> None:
        super().__init__(machine.shards, machine.keyspace, machine.collections)
        self._machine = machine

    def requeue(self, view: Overlay, shard: Shard, key: bytes, undo: Operation, is_overdue: bool) -> None:
        self._machine.observe(view, self._machine.command)
        super().requeue(view, shard, key, undo, is_overdue)
        self._machine.observe(view, Requeued(key, undo))


class DaemonProcess(Process):
    """A machine whose process is a RaftKV daemon.

    `on_failure` is called for an exception that can only be a bug. `on_exit` is called when the daemon ends itself
    because of an error, which it gets as text.
    """

    def __init__(
        self,
        world: World,
        host: str,
        options: DaemonOptions,
        on_failure: Callable[[Process, str, BaseException], None],
        on_exit: Callable[[DaemonProcess, str], None],
    ) -> None:
        super().__init__(world, host)
        self.options = options
        self.media = Media(world.rng(f"{host}/disk"), world.disk_profile)
        self.backing = MemoryBacking(world.rng(f"{host}/engine"))
        self.failpoints = Failpoints()
        self.disk: SimDisk | None = None
        self.daemon: Daemon | None = None
        """The daemon of the latest incarnation; None until it has opened its store."""
        self.started = False
        """Whether the daemon listens."""
        self.after_turn: Callable[[DaemonProcess], None] = lambda process: None
        self.excuses = 0
        """How many faults are under way that may make the daemon end itself."""
        self.excused_until = 0.0
        """Until this virtual time, the daemon may also end itself because of a fault that is over."""
        self.power_lasts_steps: int | None = None
        """Fault: after its next start, the machine loses its power when it has changed its disk so many times."""
        self.read_s = world.read_s
        self.reads_hang_until = 0.0
        """Fault: no read that misses the cache completes before this virtual time."""
        self.engine_stalls = False
        self.long_entries: deque[float] = deque()
        """Fault: the next entries that the daemon applies block its event loop for so many seconds each."""
        self.release = PRESENT
        """The release that the daemon runs unless it `is_next`."""
        self.next_release = NEXT
        self.is_next = False
        """Whether the daemon runs the next release."""
        self.beside_next = False
        """Whether other daemons of the run may run the next release."""
        self._on_failure = on_failure
        self._on_exit = on_exit
        self._stopping: asyncio.Event | None = None

    @property
    def replica(self) -> Replica | None:
        """The replica of the latest incarnation, even if that has ended; None until it is a member of its group."""
        return None if self.daemon is None else self.daemon.replica

    @property
    def may_meet_later_rows(self) -> bool:
        return self.beside_next and not self.is_next

    def start(self) -> None:
        loop = self.launch(self._main)
        loop.after_turn = self._after_turn
        self.disk = self._open_disk(loop)
        self.disk.power_lasts_steps, self.power_lasts_steps = self.power_lasts_steps, None
        self.daemon = None
        self.started = False

    def _open_disk(self, loop: SimLoop) -> SimDisk:
        return SimDisk(self.media, loop, self.lose_power)

    def lose_disk(self) -> None:
        """Let the machine lose its power and its disk, in whose place there is an empty one."""
        self.lose_power()
        self.media.replace(None)
        self.backing.unflushed = {}
        self.exit_text = None

    def stop(self) -> None:
        """Ask the daemon to end, as SIGTERM does."""
        if self.running and self._stopping is not None:
            self._stopping.set()

    async def _main(self) -> None:
        disk = self.disk
        assert disk is not None
        self._stopping = asyncio.Event()
        environment = Environment(disk, self._engine, self._fatal, self.incarnation, make_gateway=make_gateway)
        variant = Variant(
            release=self.next_release if self.is_next else self.release,
            make_kv=self._machine,
            failpoints=self.failpoints,
            probes_lag=self.world.probes_lag,
        )
        try:
            daemon = await Daemon.open(self.options, environment, variant, on_built=self._built)
        except StorageError as refusal:
            self._fatal(last_words(self.options.name, refusal))
        except OSError as error:
            self._fatal(f"{self.options.name}: {error}")
        self.started = True
        await self._stopping.wait()
        await daemon.stop()
        self.exit("stopped")

    def _built(self, daemon: Daemon) -> None:
        self.daemon = daemon

    def _machine(self, gid: int) -> KvMachine:
        if self.is_next:
            return NextKvMachine(gid)
        machine = ObservedKvMachine(gid, self.world.after_command) if self.world.after_command else KvMachine(gid)
        machine.shards.journals.entry_bytes_max = self.world.journal_entry_bytes_max
        return machine

    def _engine(self, directory: str) -> MemoryEngine:
        assert self.disk is not None
        return SimEngine(self, self.disk, directory)

    def _after_turn(self) -> None:
        self.after_turn(self)

    def _fatal(self, text: str) -> None:
        if self.running:
            self._on_exit(self, text)
        self.exit(text)

    def _exception(self, message: str, error: BaseException | None) -> None:
        """End the daemon if the disk has failed or the exception is a bug, as daemons/process/main.py does."""
        if isinstance(error, StorageError):
            if self.daemon is not None:
                self.daemon.storage_failed(error)
            self._fatal(last_words(self.options.name, error))
        if isinstance(error, Exception) and not isinstance(error, OSError):
            self._on_failure(self, message, error)
            self.exit(f"{self.options.name}: failed with {error!r}")

    def _end(self, *, power_loss: bool) -> None:
        was_running = self.running
        super()._end(power_loss=power_loss)
        if was_running and self.disk is not None:
            self.disk.die(power_loss=power_loss)
        self.started = False
