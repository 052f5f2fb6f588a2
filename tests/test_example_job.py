"""examples/nightly_job.sh, with a process for each machine."""

import os
import subprocess
from pathlib import Path

from tests.cli.clusters import BIN, clean_environment
from tests.waiting import HANG_S

JOB = Path(__file__).parents[1] / "examples" / "nightly_job.sh"


def test_another_machine_takes_over_and_the_job_succeeds_once(shared_cluster, tmp_path):
    environment = clean_environment(
        PATH=f"{BIN}{os.pathsep}{os.environ['PATH']}",
        RAFTKV_CONTROLLERS=shared_cluster.addresses,
        RAFTKV_TIMEOUT=str(HANG_S),
        DAY="monday",
    )
    fails_once = 'echo "$RAFTKV_FENCE" >> runs; [ "$(wc -l < runs)" -gt 1 ] || exit 9'
    command = [JOB, "report", "sh", "-c", fails_once]
    machines = [subprocess.Popen(command, cwd=tmp_path, env=environment) for _ in range(3)]
    assert sorted(machine.wait(HANG_S) for machine in machines) == [0, 0, 9]
    first, second = map(int, (tmp_path / "runs").read_text().split())
    assert first < second == int(shared_cluster.kv("get", "done:report:monday").out)


def test_a_missing_command_is_a_usage_error():
    ran = subprocess.run([JOB, "report"], capture_output=True, text=True, env=clean_environment(PATH="/nonexistent"))
    assert (ran.returncode, ran.stderr) == (2, f"usage: {JOB} NAME COMMAND...\n")
