"""Measure the latency of one group of three replicas during log compaction, snapshot transfer and catch-up.

    python -m bench.disturbed [--seconds 10] [--behind-seconds 30] [--times 3] [--keys 100000]

Starts and fills a cluster on loopback. A closed loop of 64 connections, half put and half get, measures the capacity.
An open loop then schedules requests at random times, at 30 % of the capacity. Latency counts from the scheduled time,
which avoids coordinated omission. Each phase is a separate load from one process:

  quiet        the baseline: no log compaction and no lagging follower; runs first and last, and the better run counts
  compaction   the engine is flushed and the log compacted, at the daemon's default number of entries and at a tenth of
               it; only requests scheduled within half a second of a compaction count
  snapshot     a follower is paused until the entries it needs are compacted away; measured from its resumption until it
               has caught up, which includes creating, sending and installing a checkpoint; `--times` runs are combined
  catch-up     a follower is killed, misses `--behind-seconds` of puts at full speed, and is restarted; measured from
               its start, which also costs CPU, until it has caught up; runs once with default settings, which require
               a snapshot, and once with a leader that never compacts its log

Prints p50, p99 and maximum latency of puts and gets, and p99 as a multiple of the baseline; the limit is 3. The clients
and all replicas share one machine's CPUs and disk, so a starting follower slows the leader and the load generator,
unlike in a real cluster. Timer resolution adds up to 1 ms to every latency, including the baseline. The phases are
short, so a single disk stall can determine a p99, and some machines stall every 20 s even when idle. Compare several
runs.
"""

from __future__ import annotations

import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import uvloop

from bench.common import (
    fill,
    parser_of,
    temporary_cluster,
    wait_idle,
)
from bench.native import Workload
from bench.timeline import Done, Latency, Timeline
from raftkv.daemons.options import SNAPSHOT_ENTRIES_DEFAULT
from raftkv.protocol.messages import Hello, Verb
from raftkv.protocol.transport.channel import Channel
from tests.system.cluster import Cluster, Process

LOAD_SHARE = 0.3
CAPACITY_CONNECTIONS = 64
OPEN_CONNECTIONS = 256
"""More than can be in flight at that load, but for a stall."""
BAR = 3.0
SETTLE_S = 1.0
"""Of a load, before what is looked at and after it."""
NEAR_S = 0.5
LOOK_S = 0.02
WAIT_S_MAX = 120.0
CAUGHT_UP_ENTRIES = 64
"""As little behind as a replica may be to get a vote."""
UNCUT = ("--snapshot-entries", str(10**9), "--snapshot-bytes", str(10**12))


@dataclass
class Phase:
    """The successful requests that were due during a disturbance, and its description."""

    name: str
    done: list[Done] = field(default_factory=list)
    errors: Counter[str] = field(default_factory=Counter)
    seconds: float = 0.0
    detail: str = ""

    def latency(self, is_put: bool) -> Latency:
        return Latency.of(one for one in self.done if one.tag == is_put)


def print_latencies(quiet: Phase, phases: Sequence[Phase]) -> None:
    for phase in (quiet, *phases):
        for is_put in (True, False):
            latency = phase.latency(is_put)
            ratio = latency.p99_ms / quiet.latency(is_put).p99_ms
            verdict = f"  {ratio:5.2f} × quiet (≤ {BAR:g}: {'met' if ratio <= BAR else 'missed'})"
            print(
                f"{phase.name:22} {'put' if is_put else 'get'} {latency.requests:7,} requests  "
                f"p50 {latency.p50_ms:6.2f} ms  p99 {latency.p99_ms:7.2f} ms  longest {latency.max_ms:7.1f} ms"
                f"{'' if phase is quiet else verdict}"
            )


class Bench:
    """One cluster, and its phases."""

    def __init__(self, cluster: Cluster, keys: int, seconds: float) -> None:
        self.cluster = cluster
        self.group = cluster.groups[1]
        self.workload = Workload(cluster, keys)
        self.seconds = seconds
        self.rate = 0.0
        self._base = {process.name: list(process.arguments) for process in self.group}

    def find_capacity(self) -> None:
        capacity = self.workload.measure("mixed", CAPACITY_CONNECTIONS, self.seconds).rate
        self.rate = LOAD_SHARE * capacity
        print(f"capacity {capacity:,.0f}/s; the load is {self.rate:,.0f}/s", flush=True)

    def restart(self, options: Sequence[str], processes: Sequence[Process] = ()) -> None:
        """Restart `processes`, by default all replicas, with these additional options."""
        some = processes or self.group
        for process in some:
            process.signal(signal.SIGTERM)
        for process in some:
            process.wait(60)
            process.arguments = [*self._base[process.name], *options]
        for process in some:
            process.start()
        for process in some:
            process.wait_ready(WAIT_S_MAX)
        self.cluster.wait_serving()

    @contextmanager
    def open_loop(self) -> Iterator[Timeline]:
        """Wait until the group is idle, then run the open loop from before the block until after it."""
        wait_idle([process for process in self.group if process.running], WAIT_S_MAX)
        with self.workload.running("mixed", OPEN_CONNECTIONS, rate=self.rate) as timeline:
            time.sleep(SETTLE_S)
            yield timeline
            time.sleep(SETTLE_S)

    @contextmanager
    def phase(self, name: str) -> Iterator[Phase]:
        """Run the block under load. Afterwards the phase has the requests that were due during the block."""
        phase = Phase(name)
        with self.open_loop() as timeline:
            start_s = time.monotonic()
            yield phase
            end_s = time.monotonic()
        phase.done, phase.errors, phase.seconds = timeline.due((start_s, end_s)), timeline.errors, end_s - start_s

    # ---- phases

    def quiet(self) -> Phase:
        with self.phase("quiet") as phase:
            time.sleep(self.seconds)
        return phase

    def compaction(self, entries: int, times: int) -> Phase:
        """Watch at least `times` compactions of the log, unless that takes too long."""
        self.restart(["--snapshot-entries", str(entries)])
        cuts_s: list[float] = []
        latest_s, first_index = 0.0, -1

        def seen(status: dict[str, Any]) -> bool:
            nonlocal latest_s, first_index
            now_s = time.monotonic()
            if first_index not in (-1, status["first_index"]):
                if now_s - latest_s > NEAR_S / 2:
                    cuts_s.append(now_s)
                latest_s = now_s
            first_index = status["first_index"]
            passed_s = now_s - start_s
            return (passed_s >= self.seconds and len(cuts_s) >= times) or passed_s >= WAIT_S_MAX / 2

        with self.open_loop() as timeline:
            start_s = time.monotonic()
            self.wait_until(seen)
        done = timeline.due(*((cut_s - NEAR_S, cut_s + NEAR_S) for cut_s in cuts_s))
        return Phase(f"compaction {entries:,}", done, timeline.errors, detail=f"{len(cuts_s)} times")

    def snapshots(self, times: int) -> Phase:
        total = Phase("snapshot")
        for _ in range(times):
            follower = self.cluster.follower(1)
            before = follower.status()["snapshots_installed"]
            follower.signal(signal.SIGSTOP)
            with self.workload.running("put", CAPACITY_CONNECTIONS):
                self.wait_until(partial(is_cut_off, number=self.number(follower)))
            with self.phase("snapshot") as phase:
                follower.signal(signal.SIGCONT)
                self.wait_until(partial(has_caught_up, number=self.number(follower)))
            installed = follower.status()["snapshots_installed"] - before
            total.done += phase.done
            total.errors += phase.errors
            total.detail += f"{'; ' if total.detail else ''}{installed} installed in {phase.seconds:.1f} s"
        return total

    def catch_up(self, name: str, behind_seconds: float, *, until_cut_off: bool) -> Phase:
        follower = self.cluster.follower(1)
        last = self.status()["last_index"]
        follower.kill()
        with self.workload.running("put", CAPACITY_CONNECTIONS) as puts:
            time.sleep(behind_seconds)
            if until_cut_off:
                self.wait_until(partial(is_cut_off, number=self.number(follower)))
        behind = f"{len(puts):,} puts in {self.status()['last_index'] - last:,} entries"
        with self.phase(name) as phase:
            follower.start()
            self.wait_until(partial(has_caught_up, number=self.number(follower)))
        installed = follower.status()["snapshots_installed"]
        how = f"{installed} snapshots installed" if installed else "by the log"
        phase.detail = f"{behind} behind; caught up {how} in {phase.seconds:.1f} s"
        return phase

    # ---- looking at the leader

    def number(self, process: Process) -> str:
        """Return the replica ID, as a key of the leader's status."""
        return str(self.group.index(process))

    def status(self) -> dict[str, Any]:
        return self.cluster.leader(1).status()

    def wait_until(self, is_so: Callable[[dict[str, Any]], bool]) -> None:
        """Poll the leader's status until it satisfies `is_so`."""
        leader = self.cluster.leader(1)

        async def look() -> None:
            channel = await Channel.open(leader.address, Hello.of_client())
            end_s = time.monotonic() + WAIT_S_MAX
            try:
                while not is_so(await channel.request(Verb.STATUS, [], timeout_s=10)):
                    assert time.monotonic() < end_s, f"timed out after {WAIT_S_MAX:g} s"
                    time.sleep(LOOK_S)  # noqa: ASYNC251 - nothing else happens in this process
            finally:
                channel.close()

        uvloop.run(look())


def is_cut_off(status: dict[str, Any], number: str) -> bool:
    """Whether the leader's log no longer has what that follower needs next."""
    return bool(status["first_index"] > status["peers"][number]["match"] + 1)


def has_caught_up(status: dict[str, Any], number: str) -> bool:
    peer = status["peers"][number]
    return bool(peer["state"] == "replicate" and status["last_index"] - peer["match"] <= CAUGHT_UP_ENTRIES)


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument(
        "--seconds", type=float, default=10.0, help="duration of the capacity and baseline runs; minimum for compaction"
    )
    parser.add_argument(
        "--behind-seconds", type=float, default=30.0, help="duration of the puts that a killed follower misses"
    )
    parser.add_argument(
        "--times", type=int, default=3, help="number of snapshots, and minimum number of log compactions"
    )
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--phases", default="log,snapshot,catch-up,compaction", help="beside quiet")
    arguments = parser.parse_args()
    phases: list[Phase] = []

    def note(phase: Phase) -> None:
        phases.append(phase)
        errors = f"; errors {dict(phase.errors)}" if phase.errors else ""
        print(f"{phase.name}: {phase.detail}{errors}", flush=True)

    with temporary_cluster(arguments.data_dir) as cluster:
        bench = Bench(cluster, arguments.keys, arguments.seconds)
        bench.restart(UNCUT)
        fill(cluster, arguments.keys)
        bench.find_capacity()
        quiets = [bench.quiet()]
        if "log" in arguments.phases:
            bench.restart([], [cluster.follower(1)])
            note(bench.catch_up("catch-up by log", arguments.behind_seconds, until_cut_off=False))
        if "snapshot" in arguments.phases or "catch-up" in arguments.phases:
            bench.restart([])
        if "snapshot" in arguments.phases:
            note(bench.snapshots(arguments.times))
        if "catch-up" in arguments.phases:
            note(bench.catch_up("catch-up by snapshot", arguments.behind_seconds, until_cut_off=True))
        if "compaction" in arguments.phases:
            for entries in (SNAPSHOT_ENTRIES_DEFAULT, SNAPSHOT_ENTRIES_DEFAULT // 10):
                note(bench.compaction(entries, arguments.times))
        bench.restart(UNCUT)
        quiets.append(bench.quiet())
    first_ms, last_ms = (quiet.latency(True).p99_ms for quiet in quiets)
    print(f"p99 of quiet puts: {first_ms:.2f} ms at the start, {last_ms:.2f} ms at the end")
    print_latencies(quiets[first_ms > last_ms], phases)


if __name__ == "__main__":
    main()
