"""The cluster that tests share unless they kill daemons, change its shape or need special options.

It has one controller, one coordinator, group 1 with a leader and a follower, and group 2 with one replica. The groups
have Redis listeners in plain mode. A test may pause a daemon or move a shard if it undoes that.

conftest.py runs all users consecutively in one process, and stops the cluster after the last.
"""

import signal
from contextlib import ExitStack, contextmanager

import pytest

from tests.system.cluster import Cluster, running
from tests.system.resp import Resp
from tests.waiting import wait_until

FOLDER_NAME = "shared-cluster"

_stack = ExitStack()
_cluster = None
_suspect = False


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    """The shared cluster, with a keyspace that is empty at the start of each module."""
    global _cluster
    if _suspect:
        stop()
    if _cluster is None:
        folder = tmp_path_factory.mktemp(FOLDER_NAME)
        cluster = Cluster(folder, replicas=2, controllers=1, coordinators=1, redis="plain", stable_leaders=True)
        cluster.add_group(2, 1)
        _cluster = _stack.enter_context(running(cluster))
    with Resp(_cluster.leader(1).redis_port) as resp:
        wait_until(lambda: resp.ask("FLUSHALL") == b"OK")
    return _cluster


def note_failure():
    """Return the daemons' logs. The next module gets a new cluster, because the test may have left changes."""
    global _suspect
    _suspect = True
    return "\n".join(f"--- {each.name}\n{each.log()[-3000:]}" for each in (_cluster.processes if _cluster else ()))


def stop():
    global _cluster, _suspect
    _cluster, _suspect = None, False
    _stack.close()


@contextmanager
def paused(*processes):
    try:
        for process in processes:
            process.signal(signal.SIGSTOP)
        yield
    finally:
        for process in processes:
            process.signal(signal.SIGCONT)
