"""Today's watches, locks and elections against the daemons of earlier releases."""

import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

import raftkv
from raftkv import BadRequest, LockLost, LockTimeout
from tests.compatibility.old_release import old_command, old_environment
from tests.system.cluster import Cluster, running
from tests.virtual import NEVER_S
from tests.waiting import HANG_S, wait_until

pytestmark = pytest.mark.release


def old_cluster(folder, version):
    cluster = Cluster(folder, groups=2, replicas=1, controllers=1, coordinators=1)
    return running(cluster, environment=old_environment(version))


def check_no_watches(kv):
    with pytest.raises(BadRequest, match=r"^watches need release 0\.3\.0 or later in group \d"), kv.watch("k"):
        pass
    with pytest.raises(BadRequest, match=r"^watches need release 0\.3\.0"):
        next(kv.observe("election"))


def test_release_0_1_0_refuses_watches_and_locks(tmp_path):
    with old_cluster(tmp_path, "0.1.0") as cluster, cluster.client() as kv:
        check_no_watches(kv)
        for held in (kv.lock("k"), kv.campaign("k", "v"), kv.keep("k", "v")):
            with pytest.raises(BadRequest, match=r"'k' requires release 0\.2\.0 or later"), held:
                pass
        assert kv.count() == 0


def test_release_0_2_0_refuses_watches_and_serves_locks(tmp_path):
    with old_cluster(tmp_path, "0.2.0") as cluster, ThreadPoolExecutor() as pool, cluster.client() as kv:
        check_no_watches(kv)
        keys = [cluster.key_of(1), cluster.key_of(2)]

        def increment():
            with kv.campaign("lock", "me", ttl_s=NEVER_S) as held:
                kv.run_transaction(lambda txn: [txn.guard(held), *map(txn.incr, keys)])
                return held.fence

        with kv.lock("lock", ttl_s=NEVER_S) as first:
            waiters = [pool.submit(increment) for _ in range(3)]
            with pytest.raises(LockTimeout), kv.lock("lock", wait_s=0.5):
                pass
        assert len({first.fence, *(waiter.result(HANG_S) for waiter in waiters)}) == 4

        with pytest.raises(LockLost), kv.keep("kept", "v", ttl_s=NEVER_S) as kept:
            wait_until(lambda: kept._kept._tasks and kept._kept._tasks[1].done())
            kept.check()
            kv.delete("kept")
            kv.run_transaction(lambda txn: [txn.guard(kept), *map(txn.incr, keys)])
        assert [kv.get(key).text for key in keys] == ["3", "3"]

        with pytest.raises(BadRequest, match="is not a lock: it has no TTL"), kv.lock(keys[0]):
            pass


def test_release_0_3_0_serves_locks_and_is_named_as_a_gap_in_their_list(tmp_path):
    with old_cluster(tmp_path, "0.3.0") as cluster, cluster.client() as kv, kv.lock("lock", ttl_s=NEVER_S):
        with pytest.raises(LockTimeout, match="held by another client; waited"), kv.lock("lock", wait_s=0):
            pass
        ran = cluster.kv("locks")
    assert ran.code == 5
    assert [line.partition(";")[0] for line in ran.out.decode().splitlines()] == [
        f"PARTIAL: group {gid} can't list locks before release 0.4.0" for gid in (1, 2)
    ]


def test_a_client_of_release_0_3_0_shares_an_election_and_is_listed(shared_cluster):
    environment = {**old_environment("0.3.0"), "RAFTKV_CONTROLLERS": shared_cluster.addresses}
    options = {"env": environment, "text": True, "stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    campaign = old_command("kv", "elect", "mixed", "old", "--ttl", "1h", "--", "sh", "-c", "echo elected; cat")
    with raftkv.connect(shared_cluster.addresses, timeout_s=HANG_S) as kv, ExitStack() as stack:

        def start(command):
            process = stack.enter_context(subprocess.Popen(command, **options))
            stack.callback(process.terminate)
            return process

        def listed():
            return json.loads(shared_cluster.kv("-o", "json", "locks", "mixed").out)["locks"][0]

        with kv.campaign("mixed", "new", ttl_s=NEVER_S):
            old, observer = start(campaign), start(old_command("kv", "elect", "mixed", "--observe"))
            assert observer.stdout.readline() == "new\n"
            observer.terminate()
            wait_until(lambda: listed()["waiters"] == 1)
            assert listed()["pid"] == os.getpid()
        assert old.stdout.readline() == "elected\n"
        assert next(kv.observe("mixed")).value == b"old"
        wait_until(lambda: listed()["watched_from"])
        assert (listed()["kind"], listed()["host"]) == ("election", None)
        with pytest.raises(LockTimeout, match="held by another client"), kv.lock("mixed", wait_s=0):
            pass
