"""All directories of a group are gone while another one stays; real daemons, and the command line."""

from __future__ import annotations

import shutil
from pathlib import Path

import pexpect
import pytest

from raftkv.backup.directory import Directory
from raftkv.machines.slots import shard_of
from tests.cli.clusters import BIN, Ran, clean_environment, run
from tests.system.cluster import Cluster, running
from tests.system.undelivered import UNDELIVERED_DECISIONS, commit
from tests.waiting import HANG_S, wait_until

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


@pytest.mark.release
def test_a_lost_group_is_declared_lost_and_bootstrapped_again(folder: Path) -> None:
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


@pytest.mark.release
def test_acknowledged_transaction_is_listed_before_it_is_aborted(folder: Path) -> None:
    """The coordinator dies before it sends any decision, and group 2 is lost with its vote."""
    cluster = Cluster(folder, groups=3, replicas=1, controllers=1, coordinators=1)
    with running(cluster, environment=UNDELIVERED_DECISIONS), cluster.client() as client:
        doomed, safe = commit(cluster, "line\nbreak", 1, 2), commit(cluster, "safe", 1, 3)
        [coordinator], [lost] = cluster.coordinators, cluster.groups[2]
        coordinator.kill()
        lost.kill()

        def warning() -> Ran | None:
            ran = cluster.ctl("Leave", "2", "--lost")
            return None if "no leader of group" in ran.err else ran  # a busy machine can exceed the status timeout

        warned = wait_until(warning)
        assert (warned.code, warned.out) == (2, b"")
        assert "may be aborted, even if acknowledged as committed" in warned.err
        assert (
            f'transaction {doomed.txid.hex()} locks "line\\nbreak' in warned.err and safe.txid.hex() not in warned.err
        )
        done = cluster.ctl("Leave", "2", "--lost", "--yes")
        assert (done.code, done.out) == (0, b"OK\n") and "may be aborted" in done.err
        coordinator.start()
        assert client.get(doomed.keys[0]) is None and client.get(safe.keys[0]) is not None


def test_only_the_right_salvaged_backup_is_accepted_and_keeps_a_commit(folder: Path) -> None:
    cluster = Cluster(folder, groups=2, replicas=1, controllers=1, coordinators=1)
    with running(cluster, environment=UNDELIVERED_DECISIONS), cluster.client() as client:
        txid, keys = commit(cluster, "key", 1, 2)
        [coordinator], [lost], salvaged = cluster.coordinators, cluster.groups[2], folder / "salvaged"
        coordinator.kill()
        lost.kill()
        assert run("raftkv", "salvage", str(lost.data_dir), "--shards", "5-9", "--to", str(salvaged)).code == 0
        assert "add --salvaged DIR" in cluster.ctl("Leave", "2", "--lost").err

        leave = ("Leave", "2", "--lost", "--yes", "--salvaged", str(salvaged))
        [(path, manifest)] = Directory(salvaged).manifests().items()
        for problem, wrong in {
            "from another cluster": manifest._replace(cluster_id="00"),
            "has no salvaged backup": manifest._replace(salvage=None),
            "lacks the lost shards 5-9": manifest._replace(places=manifest.places[::-1]),
        }.items():
            path.write_bytes(wrong.encode())
            refused = cluster.ctl(*leave)
            assert refused.code == 1 and problem in refused.err and "nothing was declared lost" in refused.err
        path.write_bytes(manifest.encode())
        done = cluster.ctl(*leave)
        assert (done.code, done.out) == (0, b"OK\n") and f"committed transaction {txid.hex()}" in done.err
        coordinator.start()
        assert cluster.ctl("Restore", str(salvaged), "--shards", "5-9").code == 0
        assert all(client.get(key) is not None for key in keys)


def test_lost_shards_are_refilled_from_the_last_cut_before_the_loss(folder: Path) -> None:
    """The follower backs the recreated shards up at once, so its latest state doesn't have their keys."""
    place = str(folder / "place")
    cluster = Cluster(folder, groups=2, replicas=1, controllers=1, coordinators=1)
    with running(cluster), cluster.client() as client, cluster.admin() as admin:
        lost = admin.query().shards_of(2)
        shards = ",".join(map(str, lost))
        wait_until(lambda: cluster.ctl("backup", "--unfollow").code == 0)  # needs cluster version 6 everywhere
        environment = clean_environment(RAFTKV_CONTROLLERS=",".join(cluster.controller_addresses))
        arguments = ["backup", place, "--follow", "--every", "100ms"]
        with pexpect.spawn(str(BIN / "raftkv-ctl"), arguments, env=environment, timeout=HANG_S) as follower:
            follower.expect("following: ")
            for key in KEYS:
                client.put(key, b"old")
            wait_until(lambda: cluster.ctl("restore", place, "--check").out.startswith(b"OK 100 keys"))
            cluster.groups[2][0].kill()
            wait_until(lambda: cluster.ctl("leave", "2", "--lost", "--yes").code == 0)
            follower.expect("has stopped recording its changes, so a new chain begins")
            follower.expect("following: ")

        refused = cluster.ctl("restore", place, "--shards", shards)
        assert refused.code == 1 and f"shard {lost[0]} was lost and recreated empty" in refused.err, refused.err
        at = refused.err.split("--at ")[1].split()[0]
        restored = cluster.ctl("restore", place, "--shards", shards, "--at", at)
        assert restored.code == 0, restored.err
        assert {key: found.value for key, found in client.scan()} == dict.fromkeys(KEYS, b"old")
