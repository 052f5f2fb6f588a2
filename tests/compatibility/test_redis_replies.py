"""Redis programs and databases of releases since 0.2.0 work with this one. test_old_clients.py covers 0.1.0."""

import random

import hiredis
import pytest

from tests.compatibility.old_release import old_environment
from tests.compatibility.test_releases import typed
from tests.system.cluster import Cluster, running
from tests.system.redis_commands import SAMPLES, CollectionCommands, Commands
from tests.system.resp import Resp

pytestmark = pytest.mark.release

EXCLUDED = {"bitfield", "bitfield_ro", *SAMPLES}
"""Commands that are new in 0.4.0, or whose replies are random."""


def small_cluster(folder):
    return Cluster(folder, replicas=1, controllers=1, redis="plain")


def redis_of(cluster):
    return Resp(cluster.groups[1][0].redis_port)


def random_commands(kind):
    class Comparable(kind):
        def plain(self):
            words = super().plain()
            return self.plain() if words[0] in EXCLUDED else words

    commands = Comparable(random.Random(1))
    return [words for _ in range(500) for words in commands.take()]


def comparable(reply):
    """Only the code of an error is stable."""
    if isinstance(reply, hiredis.ReplyError):
        return "error", str(reply).split()[0]
    return [comparable(item) for item in reply] if isinstance(reply, list) else reply


@pytest.mark.parametrize(("version", "kinds"), [("0.2.0", [Commands]), ("0.3.0", [Commands, CollectionCommands])])
def test_replies_are_the_same_and_databases_survive_an_upgrade_and_a_restore(version, kinds, tmp_path):
    backups = str(tmp_path / "backups")
    with (
        running(small_cluster(tmp_path / "old"), environment=old_environment(version)) as old,
        running(small_cluster(tmp_path / "new")) as new,
    ):
        with redis_of(old) as expected, redis_of(new) as found:
            for words in (words for kind in kinds for words in [["flushall"], *random_commands(kind)]):
                assert comparable(found.ask(*words)) == comparable(expected.ask(*words)), words
            for database in (0, 1, 10):
                assert expected.ask("select", database) == expected.ask("set", "name", database, "ex", 86_400) == b"OK"
        typed(old, "ctl", "backup", backups, release=version)
        for process in old.processes:
            process.terminate()
            process.start()
        old.wait_serving()
        typed(old, "ctl", "upgrade")
        check_databases(old)
    with running(small_cluster(tmp_path / "restored")) as restored:
        typed(restored, "ctl", "restore", backups)
        check_databases(restored)


def check_databases(cluster):
    with redis_of(cluster) as node:
        for database in (0, 1, 10):
            assert node.ask("select", database) == b"OK"
            assert node.ask("get", "name") == b"%d" % database and node.ask("ttl", "name") > 0
