"""Two backups and a restore run at once through a proxy that fails, delays and cuts requests, and are killed or paused.

Afterwards every listed backup must pass `restore --check`. The trials of one seed share a prefix.
"""

import itertools
import json
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack, suppress

import pytest

from raftkv.cli.interpreter.programs import main
from tests.buckets.faults import FAULTS
from tests.buckets.proxy import error, proxy_of
from tests.buckets.server import SECRET
from tests.cli.clusters import clean_environment
from tests.seeds import seeds
from tests.system.cluster import Cluster, running
from tests.waiting import HANG_S

TRIALS = 4
LEASE_S = 1.0
PROGRAM = f"""
from raftkv.backup import bucket, ledger, s3
from raftkv.cli.main import raftkv_ctl
ledger.WRITER_LEASE_S, ledger.RENEW_S, ledger.POLL_S, s3.BACKOFF_S = {LEASE_S}, 1.5, 0.3, 0.02
bucket.READER_WAIT_S = {HANG_S}
raftkv_ctl()
"""
"""Leases are renewed too rarely here, so that backups often take over from each other."""


def deliver(request):
    with suppress(ConnectionError):  # the server refuses a part of a finished upload without reading it
        request.forward()


def start(stack, server, rng, timers, arguments):
    """Start a command behind a faulty proxy of its own, which may kill or pause it at a random request."""
    proxy, counter = stack.enter_context(proxy_of(server)), itertools.count()
    fate, nth = rng.choice([signal.SIGKILL, signal.SIGKILL, signal.SIGSTOP, None]), rng.randrange(55)

    def later(delay_s, function, *arguments):
        timers.append(timer := threading.Timer(delay_s, function, arguments))
        timer.start()

    def rule(request):
        if fate and next(counter) == nth:
            process.send_signal(fate)
            if fate == signal.SIGSTOP:
                later(3 * LEASE_S, process.send_signal, signal.SIGCONT)
            time.sleep(rng.choice([0, 2.5 * LEASE_S]))
        chance = rng.random()
        if chance < 0.06:
            return rng.choice([*FAULTS.values(), lambda _: error(500, "InternalError")])(request)
        if chance < 0.08:  # it arrives long after the client has sent it again
            later(rng.uniform(0, 3 * LEASE_S), deliver, request)
            return None
        time.sleep(rng.uniform(0, 0.3) if chance < 0.12 else 0)
        return request.forward()

    proxy.rule = rule
    command = [sys.executable, "-c", PROGRAM, *arguments]
    environment = clean_environment(**proxy.environment)
    process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    stack.callback(process.kill)
    return process


@pytest.mark.release
@seeds(1, 80, quick=False)
def test_every_listed_backup_is_whole(s3_server, proxy, url, tmp_path, capfd, seed):
    rng, timers, outcomes = random.Random(seed), [], Counter()

    def ctl(*words):
        code = main("raftkv-ctl", [*words, "-o", "json"])
        out, err = capfd.readouterr()
        assert code == 0, (words, err)
        return [json.loads(line) for line in out.splitlines()]

    with running(Cluster(tmp_path, groups=2, replicas=1, controllers=1)) as cluster, cluster.client() as kv:
        backup = ["backup", url, "--controllers", cluster.addresses, "--keep"]
        ctl(*backup, "1")
        for _ in range(TRIALS):
            for _ in range(rng.choice([1, 3, 24])):  # the most make a multipart upload
                kv.put(b"key:%d" % rng.randrange(40), rng.randbytes(600_000))
            with ExitStack() as stack:
                commands = [[*backup, str(rng.randint(1, 3))] for _ in range(2)]
                commands += [["restore", url, "--check"]] if rng.random() < 0.4 else []
                for words, process in [(words, start(stack, s3_server, rng, timers, words)) for words in commands]:
                    said, _ = process.communicate(timeout=HANG_S)
                    assert "Traceback" not in said and "panic" not in said and SECRET not in said, said
                    is_overtaken = process.returncode == 1 and "another backup" in said and words[0] == "backup"
                    assert process.returncode in (0, -signal.SIGKILL) or is_overtaken or is_stalled(process, said), said
                    outcomes[words[0], process.returncode, "taken over" in said] += 1
            if not rng.randrange(3):  # otherwise late requests reach into the next trial
                for timer in timers:
                    timer.join()
            backups = ctl("backups", url)
            assert backups
            for each in backups:
                check(ctl, url, each["manifest"])
        for timer in timers:
            timer.join()
        for _ in range(2):
            ctl(*backup, "1")
        (last,) = ctl("backups", url)
        ctl("restore", last["manifest"], "--check")
    print(f"outcomes (command, exit code, overtaken): {dict(outcomes)}")


def is_stalled(process, said):
    """Write barriers last a second, so a pause or a busy machine can fail a snapshot."""
    return process.returncode == 3 and "consistent snapshot" in said


def check(ctl, url, manifest):
    try:
        ctl("restore", manifest, "--check")
    except AssertionError:
        if manifest in [each["manifest"] for each in ctl("backups", url)]:  # a late request may have expired it
            raise
