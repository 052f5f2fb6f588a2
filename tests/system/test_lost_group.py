"""All directories of a group are gone while another one stays; real daemons, and the command line."""

from __future__ import annotations

import shutil
from pathlib import Path

import pexpect
import pytest

from raftkv.machines.slots import shard_of
from tests.cli.clusters import BIN, Ran, clean_environment, run
from tests.system.cluster import Cluster, running
from tests.waiting import HANG_S

pytestmark = pytest.mark.long

KEYS = [b"%d" % number for number in range(100)]


def leave_on_a_terminal(cluster: Cluster, answer: str) -> int | None:
    """Return the exit status."""
    arguments = ["--controllers", ",".join(cluster.controller_addresses), "leave", "2", "--lost"]
    child = pexpect.spawn(str(BIN / "raftkv-ctl"), arguments, env=clean_environment(), encoding="utf-8", timeout=HANG_S)
    child.expect("restart empty")
    child.expect_exact("Continue? (y/N) ")
    child.sendline(answer)
    child.expect("OK" if answer == "y" else "nothing was changed")
    child.expect(pexpect.EOF)
    child.close()
    status: int | None = child.exitstatus
    return status


def test_a_lost_group_is_given_up_and_founded_anew(folder: Path) -> None:
    """Its daemons come back with empty directories, as containers with new volumes do."""
    with (
        running(Cluster(folder, groups=2, controllers=1)) as cluster,
        cluster.admin() as admin,
        cluster.client() as client,
    ):

        def ctl(*words: str) -> Ran:
            return run("raftkv-ctl", *words, RAFTKV_CONTROLLERS=",".join(cluster.controller_addresses))

        for key in KEYS:
            client.put(key, b"old")
        lost = admin.query().shards_of(2)
        addresses = [process.address for process in cluster.groups[2]]

        refused = ctl("Leave", "2", "--lost", "--yes")
        assert refused.code == 1 and "group 2 responds at " in refused.err, refused.err
        for process in cluster.groups[2]:
            process.kill()
            shutil.rmtree(process.data_dir)
            process.start()

        warned = ctl("Leave", "2", "--lost")
        assert warned.code == 2 and admin.query().num == 1
        assert f"shards {lost[0]}-{lost[-1]} restart empty" in warned.err and "--yes" in warned.err
        assert leave_on_a_terminal(cluster, "n") == 1 and admin.query().num == 1
        assert leave_on_a_terminal(cluster, "y") == 0
        for key in KEYS:
            found = client.get(key)
            assert (found is None) == (shard_of(key, 10) in lost)
            client.put(key, b"new")

        cluster.leader(2)  # the daemons that waited have formed the group
        joined = ctl("Join", f"2:{','.join(addresses)}")
        assert joined.code == 0, joined.err
        assert len(admin.query().shards_of(2)) == 5
        for key in KEYS:
            found = client.get(key)
            assert found is not None and found.value == b"new"
