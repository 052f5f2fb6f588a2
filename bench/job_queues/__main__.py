"""Run job queue libraries on RaftKV and on Redis with a replica, inject faults, and account for every job.

    python -m bench.job_queues [--libraries celery,rq] [--servers raftkv,redis,redis-fsync] [--jobs 2000] [--keep DIR]

RaftKV suffers seven SIGKILLs, of group leaders and of the daemons that the clients use, and one of its two groups
leaves. Redis suffers eight failovers. The first run installs the libraries from PyPI. Requires redis-server.
The server raftkv-disks has three nodes whose disks cross the reserve five times, and needs root.
The exit status is 1 if RaftKV has lost an acknowledged job, or a functional check fails.
"""

from __future__ import annotations

import sys
import tempfile
import time
from contextlib import AbstractContextManager
from pathlib import Path

from bench.common import parser_of
from bench.job_queues.libraries import OTHERS, QUEUES
from bench.job_queues.servers import Server, raftkv, raftkv_on_low_disks, redis_with_replica
from bench.job_queues.trial import STALL_S, Outcome, Trial

LIBRARIES = {library.name: library for library in (*QUEUES, OTHERS)}
REDIS_OPTIONS = {"redis": (), "redis-fsync": ("--appendonly", "yes", "--appendfsync", "always")}


def server_of(name: str, folder: Path, nodes: int) -> AbstractContextManager[Server]:
    if name == "raftkv-disks":
        return raftkv_on_low_disks(folder)
    return raftkv(folder, nodes) if name == "raftkv" else redis_with_replica(folder, *REDIS_OPTIONS[name])


def describe(outcome: Outcome) -> str:
    held = "".join(f", {count} in {place}" for place, count in outcome.held.items())
    lost = f" {outcome.lost[:10]}" if outcome.lost else ""
    return (
        f"{outcome.acknowledged} acknowledged, {outcome.run} run ({outcome.recovered} after a worker restart){held}, "
        f"{len(outcome.lost)} lost{lost}, {outcome.duplicated} duplicated; {outcome.refused} enqueues failed, "
        f"{outcome.worker_exits} worker exits; without faults {outcome.enqueued_per_s:,.1f} enqueued/s, "
        f"{outcome.run_per_s:,.1f} run/s"
    )


def main() -> int:
    parser = parser_of(__doc__)
    parser.add_argument("--libraries", default=",".join(LIBRARIES))
    parser.add_argument("--servers", default="raftkv,redis,redis-fsync")
    parser.add_argument("--jobs", type=int, default=2_000, help="jobs to enqueue during the faults; at least 200")
    parser.add_argument("--rate-jobs", type=int, default=300, help="jobs with which the rates are measured")
    parser.add_argument("--nodes", type=int, choices=(1, 2, 3), default=3, help="RaftKV nodes that the clients use")
    parser.add_argument("--packages", type=Path, default=Path("build/job_queues"), help="where to install libraries")
    parser.add_argument("--keep", type=Path, help="keep data and logs in this new directory")
    arguments = parser.parse_args()
    has_failed = False
    with tempfile.TemporaryDirectory(dir=arguments.data_dir) as temporary:
        for library in [LIBRARIES[name] for name in arguments.libraries.split(",")]:
            print(library.requirements, flush=True)
            library.install(arguments.packages)
            for name in arguments.servers.split(","):
                folder = (arguments.keep or Path(temporary)) / f"{library.name}-{name}"
                folder.mkdir(parents=True)
                began_s = time.monotonic()
                with server_of(name, folder, arguments.nodes) as server:
                    if library is OTHERS:
                        print(f" on {name}:", flush=True)
                        checks = library.start(
                            arguments.packages, f"others {server.ports[1]} {{port}}", server.ports[2]
                        )
                        try:
                            has_failed |= checks.wait(STALL_S) != 0
                        finally:
                            checks.kill()
                        continue
                    trial = Trial(library, arguments.packages, server, folder)
                    outcome = trial.run(arguments.rate_jobs, arguments.jobs)
                print(f"  {name:11} {describe(outcome)}; {time.monotonic() - began_s:.0f} s", flush=True)
                has_failed |= name.startswith("raftkv") and bool(outcome.lost)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
