"""The fault scheduler: injects faults at random times, heals each after a while, and heals all at the end of a run."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from raftkv.sim.nemesis.table import DURATIONS, FAULTS, Undo
from raftkv.sim.process import DaemonProcess
from raftkv.sim.scenario import NemesisPlan, draw

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster, Group

EXITED_RESTART_S = (0.3, 2.0)
"""How soon a daemon that ended by itself is started again."""
AFTERMATH_S = 5.0
"""For so long after a fault of its disk has ended, a daemon may still end itself because of it."""
MAP_CHANGES = ("join", "leave", "move")
"""These faults are ordinary operation, and so no excuse for a key that expires late."""


class Nemesis:
    """Begins faults at random times until `heal`."""

    def __init__(self, cluster: Cluster, plan: NemesisPlan) -> None:
        self.cluster = cluster
        self.rng = cluster.world.rng("nemesis")
        self.plan = plan
        self.counts: dict[str, int] = {}
        self.timeline: list[tuple[float, str]] = []
        self.active: dict[int, tuple[str, Undo]] = {}
        self.troubled: dict[int, tuple[float, float]] = {}
        """By fault number: [begin, end) of each fault except changes of the map. Keys may expire late because of it."""
        self.healed = False
        self._every_s = draw(self.rng, plan.every_s)
        self._names = list(plan.faults)
        self._weights = list(plan.faults.values())
        self._number = 0
        self.damaged: dict[DaemonProcess, None] = {}
        """The replicas whose data is damaged at present, as keys: a set that keeps its order."""

    def start(self) -> None:
        if self._names:
            self._later(draw(self.rng, self.plan.start_s))

    def _later(self, delay_s: float) -> None:
        self.cluster.world.scheduler.after(delay_s, self._strike)

    def _strike(self) -> None:
        if self.healed:
            return
        is_early = self.plan.after_clients and self.cluster.workload.is_held_back
        if len(self.active) < self.plan.at_once and not is_early:
            self.begin(self.rng.choices(self._names, self._weights)[0])
        self._later(self.rng.expovariate(1 / self._every_s))

    def begin(self, name: str) -> bool:
        """Begin the fault `name` now. Return False if the cluster has nothing that it can strike."""
        undo = FAULTS[name](self)
        if undo is None:
            return False
        self.counts[name] = self.counts.get(name, 0) + 1
        self._number += 1
        self.active[self._number] = (name, undo)
        if name not in MAP_CHANGES:
            self.cluster.note_fault()
            self.troubled[self._number] = self.cluster.world.scheduler.now, float("inf")
        self.cluster.world.scheduler.after(DURATIONS[name](self.rng), self._end, self._number)
        return True

    def _end(self, number: int) -> None:
        active = self.active.pop(number, None)
        if active is not None:
            self.say(f"end of {active[0]}")
            active[1]()
            if number in self.troubled:
                self.troubled[number] = self.troubled[number][0], self.cluster.world.scheduler.now

    @property
    def total(self) -> int:
        """How many faults have begun."""
        return sum(self.counts.values())

    def heal(self) -> None:
        """End all faults for good, and start every daemon that is down."""
        self.say("all heals")
        self.healed = True
        for number in list(self.active):
            self._end(number)
        self.cluster.world.network.mend_all()
        if self.cluster.upgrade_ordered or self.cluster.scenario.cluster.next_floor:
            for process in self.cluster.daemons:
                if not process.is_next:
                    self.exchange(process)
        for process in self.cluster.daemons:
            process.resume()
            process.set_slowness(1.0)
            process.set_clock_rate(1.0)
            process.media.heal()
            process.engine_stalls = False
            process.long_entries.clear()
            process.power_lasts_steps = None
            if process.disk is not None:
                process.disk.power_lasts_steps = None
            if not process.running:
                process.start()

    def later(self, delay_s: float, act: Callable[[], object]) -> None:
        """Call `act` after a delay, as a later part of a fault, unless all has healed by then."""

        def unless_healed() -> None:
            if not self.healed:
                act()

        self.cluster.world.scheduler.after(delay_s, unless_healed)

    def say(self, text: str) -> None:
        self.timeline.append((self.cluster.world.scheduler.now, text))

    # ---- what faults are made of

    def process_exited(self, process: DaemonProcess) -> None:
        """Start a daemon again that ended by itself, as a supervisor does.

        One with damaged data stays down until its data is repaired.
        """
        if process not in self.damaged or self.healed:
            self.cluster.world.scheduler.after(draw(self.rng, EXITED_RESTART_S), self.start_process, process)

    def start_process(self, process: DaemonProcess) -> None:
        if not process.running and process in self.cluster.daemons:
            self.say(f"{process.host} starts")
            process.start()

    def exchange(self, process: DaemonProcess) -> None:
        """Kill a daemon, and give it the program of the other release for its next start."""
        process.kill()
        process.is_next = not process.is_next
        self.say(f"{process.host} gets the {'next' if process.is_next else 'present'} release")

    def start_all(self, processes: list[DaemonProcess]) -> None:
        for process in processes:
            self.start_process(process)

    def running(self) -> list[DaemonProcess]:
        return [process for process in self.cluster.daemons if process.running]

    def some_process(self) -> DaemonProcess | None:
        """Choose a running daemon at random; half of the time, take the leader of that daemon's group instead, if there
        is one.

        Return None if no daemon runs.
        """
        running = self.running()
        if not running:
            return None
        process = self.rng.choice(running)
        if self.rng.random() < 0.5:
            leader = self.cluster.group_of(process).leader()
            if leader is not None:
                return leader
        return process

    def some_group(self) -> Group:
        return self.rng.choice(self.cluster.groups)

    def undamaged_victim(self) -> DaemonProcess | None:
        """Choose a replica whose data may be damaged, in a group where no other replica's data is damaged.

        Return None if there is no such group of at least three replicas.
        """
        groups = [
            group
            for group in self.cluster.groups
            if group.formed and len(group.processes) > 2 and not any(p in self.damaged for p in group.processes)
        ]
        if not groups:
            return None
        return self.rng.choice(self.rng.choice(groups).processes)

    def damage(self, process: DaemonProcess) -> None:
        """Note that the data of a replica is damaged; it may end itself because of that."""
        self.damaged[process] = None
        process.excuses += 1

    def repaired(self, process: DaemonProcess) -> None:
        """Start a replica whose data is again what it was before the damage."""
        self.damaged.pop(process, None)
        self.excused(process)
        self.start_process(process)

    def excused(self, process: DaemonProcess) -> None:
        """Note that a fault of a daemon's disk is over. For `AFTERMATH_S` it may still make the daemon end itself."""
        process.excuses -= 1
        process.excused_until = self.cluster.world.scheduler.now + AFTERMATH_S
