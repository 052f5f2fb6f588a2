"""Drill: a job doesn't start, because a forgotten process holds its lock."""

import re
import socket

from tests.cli.kv.lock_processes import environment, start  # noqa: F401
from tests.waiting import HANG_S

# ruff: noqa: F811


def test_locks_and_a_waiting_lock_name_the_forgotten_holder(shared_cluster, start):
    forgotten = start("lock", "drill/nightly", "--ttl", "1h", "--", "sh", "-c", "echo started; cat", "--password=x")
    assert forgotten.stdout.readline() == "started\n"
    host = re.escape(socket.gethostname())

    waiter = start("lock", "drill/nightly", "--", "echo", "done")
    holder = rf"raftkv-kv \(PID {forgotten.pid}, user \S+\) on {host} for \w+"
    assert re.fullmatch(rf"Lock: waiting for 'drill/nightly', which is held by {holder}\n", waiter.stderr.readline())

    ran = shared_cluster.kv("locks", "drill/")
    header, row = ran.out.decode().splitlines()
    assert (ran.code, header.split()) == (0, ["NAME", "KIND", "HOST", "PID", "PROGRAM", "USER", "AGE", "WAITERS"])
    assert re.fullmatch(rf"drill/nightly +lock +{host} +{forgotten.pid} +raftkv-kv +\S+ +\w+ +[01]", row)

    forgotten.terminate()
    assert waiter.communicate(timeout=HANG_S) == ("done\n", "")
