"""What all programs share: the server's address, and files that record jobs independently of the server."""

import os
import time

HOST, PORT = "127.0.0.1", int(os.environ["JOBS_PORT"])
URL = f"redis://{HOST}:{PORT}/0"
IS_RECOVERY = "JOBS_RECOVERY" in os.environ
"""Whether this worker replaces one that was stopped at the end of the trial."""
HAS_BACKLOG = "JOBS_BACKLOG" in os.environ
"""Whether jobs are slow. Some of huey's are then delayed, so that its consumer moves them to the schedule and back."""
RECORD_BYTES = 32


def record(name, number):
    """Append a job's number and the time to a file in the current directory, with one atomic write."""
    if HAS_BACKLOG and name == "runs":
        time.sleep(0.1)
    with open(name, "ab", buffering=0) as file:
        file.write(b"%10d %20.6f\n" % (number, time.time()))


def count(name):
    return os.stat(name).st_size // RECORD_BYTES  # noqa: PTH116
