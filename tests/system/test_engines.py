"""The comparison of stopped replicas, on which the verdicts of the chaos tests depend."""

from contextlib import closing

import pytest

from raftkv.storage.rocks.engine import RocksEngine
from tests.system.cluster import Cluster, running
from tests.system.engines import engine_dir, rows_of, unequal
from tests.waiting import wait_until


@pytest.mark.release
def test_a_replica_that_stopped_earlier_differs_only_if_it_has_diverged(tmp_path):
    with running(Cluster(tmp_path, groups=2, replicas=1)) as cluster:
        early = cluster.follower(0)
        assert early.terminate() == 0
        with cluster.admin() as controllers:
            controllers.leave([2])
        for process in cluster.controllers:
            assert process is early or process.terminate() == 0
        data_dirs = [process.data_dir for process in cluster.controllers]
        index, rows = rows_of(early.data_dir)
        assert any(rows_of(data_dir)[1] != rows for data_dir in data_dirs)

        assert unequal(data_dirs) == []
        assert rows_of(early.data_dir) == (index, rows)

        with closing(RocksEngine(str(engine_dir(early.data_dir)))) as engine:
            engine.write({b"zstray": b"1"})
        (problem,) = unequal(data_dirs)
        assert f"{early.name} (applied {index}) differ in 1 rows, first b'zstray'" in problem


@pytest.mark.release
def test_a_replica_behind_the_compacted_log_is_skipped_with_a_warning(tmp_path):
    with running(Cluster(tmp_path, groups=2, replicas=1, options=["--snapshot-entries", "5"])) as cluster:
        early = cluster.follower(0)
        assert early.terminate() == 0
        index, _ = rows_of(early.data_dir)
        late = cluster.follower(0)
        with cluster.admin() as controllers:

            def is_compacted():
                controllers.move(0, 1)
                return late.status()["first_index"] > index + 20

            wait_until(is_compacted)
        assert late.terminate() == 0
        with pytest.warns(UserWarning, match=f"{early.name} is not compared"):
            assert unequal([early.data_dir, late.data_dir]) == []
