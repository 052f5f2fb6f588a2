"""Measure the time to replace a replica that has lost its disk, and the effect on client latency.

    python -m bench.members [--gb 1] [--times 3] [--seconds 10] [--checks] [--data-dir DIR]

Starts one group of three replicas on loopback and fills it with random 10,000-byte values. An open loop then runs at 30
% of the group's capacity, half put and half get, as in `bench.disturbed`. Meanwhile the script kills a follower,
deletes its directory, restarts it, and runs `raftkv-ctl replace`. It prints the time until the replica is a voter,
measured from the daemon's start and from the command, and the latency during that period next to the baseline. With
`--checks`, it then measures `raftkv-ctl verify`, and a scrub of all three replicas at once.

`--snapshot-bytes-per-s` limits the leader's snapshot transfer rate. The clients and all replicas share one machine.
"""

from __future__ import annotations

import shutil
import time

from bench.common import (
    KEY_BYTES,
    ctl,
    fill,
    parser_of,
    temporary_cluster,
)
from bench.disturbed import WAIT_S_MAX, Bench, Phase, print_latencies

VALUE_BYTES = 10_000
LOADED_KEYS = 1_000
"""So many keys are read and written meanwhile; their values are small from then on."""
REPLACE_S_MAX = 1_800.0


def replacement(bench: Bench) -> Phase:
    victim = bench.cluster.follower(1)
    with bench.open_loop() as timeline:
        victim.kill()
        shutil.rmtree(victim.data_dir)
        start_s = time.monotonic()
        victim.start()
        victim.wait_ready(WAIT_S_MAX)
        command_s = time.monotonic()
        ctl(bench.cluster, "replace", f"1/{bench.number(victim)}", timeout_s=REPLACE_S_MAX)
        end_s = time.monotonic()
    detail = f"{end_s - start_s:.1f} s, of which the command took {end_s - command_s:.1f}"
    return Phase("replace", timeline.due((start_s, end_s)), timeline.errors, detail=detail)


def verification(bench: Bench) -> Phase:
    with bench.phase("verify") as phase:
        ctl(bench.cluster, "verify")
    phase.detail = f"{phase.seconds:.1f} s"
    return phase


def scrub(bench: Bench) -> Phase:
    def checked_bytes() -> int:
        return sum(process.status()["checked_bytes"] for process in bench.group)

    bench.restart(["--scrub-interval", "1"])
    with bench.phase("scrub") as phase:
        before = checked_bytes()
        time.sleep(bench.seconds)
        phase.detail = f"{(checked_bytes() - before) / 1e6:.0f} MB checked"
    return phase


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--gb", type=float, default=1.0, help="total size of the values, in GB (10^9 bytes)")
    parser.add_argument("--times", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10.0, help="duration of the capacity and baseline runs")
    parser.add_argument("--checks", action="store_true", help="also measure verify and the scrub")
    arguments = parser.parse_args()
    with temporary_cluster(arguments.data_dir) as cluster:
        fill(cluster, round(arguments.gb * 1e9 / VALUE_BYTES), KEY_BYTES, VALUE_BYTES)
        bench = Bench(cluster, LOADED_KEYS, arguments.seconds)
        bench.restart(["--scrub-bytes-per-s", "1"])  # the first scrub would begin after a minute
        bench.find_capacity()
        quiet = bench.quiet()
        phases = [replacement(bench) for _ in range(arguments.times)]
        if arguments.checks:
            phases += [verification(bench), scrub(bench)]
    for phase in phases:
        print(f"{phase.name}: {phase.detail}; errors {dict(phase.errors) or 'none'}")
    print_latencies(quiet, phases)


if __name__ == "__main__":
    main()
