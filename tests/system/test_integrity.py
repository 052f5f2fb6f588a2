"""What operators see of damaged disks: `verify`, the scrub, a doubtful log, and a rolled-back directory."""

import itertools
import os
import random
import shutil
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from raftkv.storage.rocks.engine import RocksEngine
from tests.ports import free_port
from tests.seeds import some
from tests.system.cluster import Cluster, running
from tests.system.damage import flip_value, problems, start
from tests.waiting import wait_until

pytestmark = pytest.mark.cluster

VALUE = random.Random(1).randbytes(9000)
TABLES = "engine/*/*.sst"


def write_everywhere(cluster):
    """Write VALUE, between keys that keep it out of the blocks that a start reads."""
    with cluster.client() as kv:
        kv.put_many({"{k}a": bytes(9000), "{k}cold": VALUE, "{k}z": bytes(9000)})
    index = cluster.leader(1).status()["commit_index"]
    wait_until(
        lambda: all(each.status().get("applied_index", 0) >= index for each in cluster.groups[1] if each.running)
    )


def crash_with_garbled_tail(process):
    """Leave garbage where the next batch would begin, as a power failure may."""
    process.kill()
    segment = max(process.data_dir.glob("wal/*.wal"))
    end = -(-len(segment.read_bytes().rstrip(b"\0")) // 4096) * 4096
    with segment.open("r+b") as file:
        file.seek(end)
        file.write(VALUE[:4096])


@pytest.mark.release
def test_verify_names_a_replica_whose_row_was_changed_with_valid_checksums(tmp_path):
    with running(Cluster(tmp_path, controllers=1)) as cluster:
        write_everywhere(cluster)
        victim = cluster.groups[1][1]
        victim.terminate()
        assert problems(cluster) == {"1/1": "unverified"}
        with closing(RocksEngine(str(victim.data_dir / "engine/1"))) as engine:
            engine.write({key: row[:-1] + b"!" for key, row in engine.scan(b"s", b"t") if row.endswith(VALUE)})
        start(victim)
        ran = cluster.ctl("verify")
        assert ran.code == 5
        assert b"\nDIFFERS: 1/1: it differs from the majority in the values of shard" in ran.out
        assert b"1/0" not in ran.out and b"1/2" not in ran.out
        (victim.data_dir / "engine/1/CURRENT").unlink()  # a copy has its own
        assert problems(cluster) == {"1/1": "damaged"}


@pytest.mark.release
def test_verify_raises_no_false_alarm_under_transactions_expiry_and_migration(tmp_path):
    cluster, stopping = Cluster(tmp_path, controllers=1, groups=2, coordinators=3), threading.Event()

    def repeat(connect, step, pause_s):
        with connect() as client:
            for number in itertools.count(1):
                step(client, number)
                if stopping.wait(pause_s):
                    return number

    def transfer(kv, number):
        kv.run_transaction(lambda txn: (txn.incr(f"a{number % 17}", -1), txn.incr(f"b{number % 13}", 1)))

    with running(cluster), ThreadPoolExecutor() as pool:
        with cluster.client() as kv:
            kv.put_many((f"k{number}", VALUE[:500]) for number in range(3000))
        loads = [
            pool.submit(repeat, cluster.client, transfer, 0.02),
            pool.submit(repeat, cluster.client, lambda kv, number: kv.put(f"e{number}", "v", ttl_s=0.2), 0.02),
            pool.submit(
                repeat, cluster.admin, lambda admin, n: admin.move(n % 10, 3 - admin.query().owner(n % 10)), 0.5
            ),
        ]
        try:
            for _ in some(range(50)):
                assert problems(cluster) == {}
        finally:
            stopping.set()
        print("transactions, expiring keys, moves:", [load.result() for load in loads])


@pytest.mark.release
def test_the_scrub_finds_cold_damage_and_the_leader_steps_aside(tmp_path):
    with running(Cluster(tmp_path, controllers=1)) as cluster:
        write_everywhere(cluster)
        victim, metrics = cluster.groups[1][0], f"127.0.0.1:{free_port()}"
        victim.terminate()
        start(victim, extra=["--scrub-interval", "1", "--metrics-listen", metrics])
        assert cluster.ctl("lead", "1/0").code == 0
        wait_until(lambda: "the scrub found no damage" in victim.log())
        table = flip_value(victim.data_dir, TABLES, VALUE)
        wait_until(lambda: victim.status()["damaged"] and cluster.leader(1) is not victim)
        with urllib.request.urlopen(f"http://{metrics}/metrics") as page:
            assert b"\nraftkv_storage_damaged 1.0\n" in page.read()
        ran = cluster.ctl("status")
        assert ran.code == 5 and f"{table.name} in its data directory is damaged" in ran.out.decode()
        assert cluster.ctl("backup", str(tmp_path / "backup")).code == 0
        for command in (["lead", "1/0"], ["replace", "1/0"], ["replace", "1/0", victim.address]):
            ran = cluster.ctl(*command)
            assert ran.code == 1 and "1/0 is running with a damaged file" in ran.err

        cluster.groups[1][1].kill()  # the damaged replica still counts towards the majority
        assert "its group needs it for a majority" in cluster.ctl("replace", "1/0").err
        assert cluster.kv("put", "{k}zz", "v").code == 0
        start(cluster.groups[1][1])
        cluster.kv("append", "{k}cold", "x")
        assert victim.wait() == os.EX_CONFIG and "must be replaced" in victim.last_words()
        assert (victim.data_dir / "DAMAGED").read_text().startswith(f"engine/1/{table.name}: Corruption")


@pytest.mark.release
def test_replace_times_out_and_status_warns_if_the_new_replica_rejects_every_snapshot(tmp_path):
    with running(Cluster(tmp_path, controllers=1, options=["--snapshot-entries", "1"])) as cluster:
        write_everywhere(cluster)
        victim = cluster.groups[1][0]
        victim.terminate()
        shutil.rmtree(victim.data_dir)
        start(victim)
        incoming = victim.data_dir / "incoming"
        incoming.rmdir()
        incoming.touch()
        assert cluster.ctl("replace", "1/0", "--no-wait").code == 0
        wait_until(lambda: b"snapshots in a row" in cluster.ctl("status").out)
        assert cluster.ctl("--timeout", "3", "replace", "1/0").code == 3
        incoming.unlink()
        assert cluster.ctl("replace", "1/0").code == 0
        assert victim.status()["snapshot_rejections"] == 0


@pytest.mark.release
def test_a_group_recovers_when_a_power_failure_garbles_every_log(tmp_path):
    with running(Cluster(tmp_path, controllers=1)) as cluster:
        write_everywhere(cluster)
        for process in cluster.processes:
            crash_with_garbled_tail(process)
        start(*cluster.processes)
        wait_until(lambda: cluster.ctl("status").code == 0)
        assert all("may have been acknowledged" in process.log() for process in cluster.processes)
        cluster.leader(1).kill()  # the doubts have ended, so two votes are enough again
        with cluster.client() as kv:
            assert kv.get("{k}cold").value == VALUE


@pytest.mark.release
def test_a_doubtful_replica_waits_for_an_absent_one_until_the_operator_accepts_its_log(tmp_path):
    with running(Cluster(tmp_path, controllers=1)) as cluster:
        write_everywhere(cluster)
        absent, doubtful, other = cluster.groups[1]
        absent.kill()
        other.kill()
        crash_with_garbled_tail(doubtful)
        start(doubtful, other)
        assert cluster.kv("--timeout", "3", "get", "{k}cold").code == 3
        wait_until(lambda: b"restart this one with --accept-log-tail" in cluster.ctl("status").out)
        doubtful.terminate()
        start(doubtful, extra=["--accept-log-tail"])
        assert cluster.kv("get", "{k}cold").code == 0


@pytest.mark.release
def test_the_intact_replica_says_to_keep_its_directory_after_a_rollback_of_another(tmp_path):
    with running(Cluster(tmp_path, controllers=1)) as cluster:
        write_everywhere(cluster)
        intact, rolled_back, lagging = cluster.groups[1]
        lagging.terminate()
        rolled_back.terminate()
        shutil.copytree(rolled_back.data_dir, tmp_path / "old")
        start(rolled_back)
        write_everywhere(cluster)
        term = intact.status()["term"]
        rolled_back.kill()
        intact.terminate()
        rolled_back.data_dir = tmp_path / "old"
        start(rolled_back, lagging)
        while (leader := cluster.leader(1)).status()["term"] <= term + 1:
            leader.terminate()
            start(leader)
        for _ in range(5):
            write_everywhere(cluster)
        intact.start()
        assert intact.wait() == os.EX_CONFIG
        assert "keep this data directory" in intact.last_words() and "Traceback" not in intact.log()
