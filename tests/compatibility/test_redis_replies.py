"""Redis programs and databases of releases since 0.2.0 work with this one. test_old_clients.py covers 0.1.0."""

import random

import hiredis
import pytest

from raftkv.protocol.levels import COLLECTIONS_LEVEL
from tests.compatibility.old_release import LEVELS, VERSION, old_environment, release_of
from tests.compatibility.releases import each_release, switch, typed
from tests.system.cluster import Cluster, running
from tests.system.redis_commands import SAMPLES, CollectionCommands, Commands
from tests.system.resp import Resp

SINCE_0_4_0 = {"bitfield", "bitfield_ro"}
SERVER_COMMANDS = ("set k v", "memory usage k", "role", "wait 0 0", "slowlog reset", "slowlog len", "slowlog get 0")
"""Their replies describe the server, so only the types are compared."""


def small_cluster(folder):
    return Cluster(folder, replicas=1, controllers=1, redis="plain")


def redis_of(cluster):
    return Resp(cluster.groups[1][0].redis_port)


def random_commands(kind, version, count):
    """Omit the commands that the release lacks, and those whose replies are random."""
    excluded = SAMPLES | SINCE_0_4_0 if LEVELS[version] < LEVELS["0.4.0"] else SAMPLES

    class Comparable(kind):
        def plain(self):
            words = super().plain()
            return self.plain() if words[0] in excluded else words

    commands = Comparable(random.Random(1))
    return [words for _ in range(count) for words in commands.take()]


def comparable(reply):
    """Only the code of an error is stable."""
    if isinstance(reply, hiredis.ReplyError):
        return "error", str(reply).split()[0]
    return [comparable(item) for item in reply] if isinstance(reply, list) else reply


def shape(reply):
    return [shape(item) for item in reply] if isinstance(reply, list) else type(reply)


def check_replies(old, new, version, count):
    kinds = [Commands, CollectionCommands] if LEVELS[version] >= COLLECTIONS_LEVEL else [Commands]
    with redis_of(old) as expected, redis_of(new) as found:
        expected.wait_for_worker()
        found.wait_for_worker()
        for words in (words for kind in kinds for words in [["flushall"], *random_commands(kind, version, count)]):
            assert comparable(found.ask(*words)) == comparable(expected.ask(*words)), words


def test_replies_are_the_same_as_those_of_the_newest_release(tmp_path):
    version = VERSION
    with (
        running(small_cluster(tmp_path / "old"), environment=old_environment(version)) as old,
        running(small_cluster(tmp_path / "new")) as new,
    ):
        assert (release_of(old.groups[1][0].pid), release_of(new.groups[1][0].pid)) == (version, None)
        check_replies(old, new, version, 250)
        with redis_of(old) as expected, redis_of(new) as found:
            for words in map(str.split, SERVER_COMMANDS):
                assert shape(found.ask(*words)) == shape(expected.ask(*words)) != hiredis.ReplyError, words


@pytest.mark.release
@each_release
def test_replies_are_the_same_and_databases_survive_an_upgrade_and_a_restore(version, tmp_path):
    backups = str(tmp_path / "backups")
    with (
        running(small_cluster(tmp_path / "old"), environment=old_environment(version)) as old,
        running(small_cluster(tmp_path / "new")) as new,
    ):
        check_replies(old, new, version, 500)
        with redis_of(old) as expected:
            for database in (0, 1, 10):
                assert expected.ask("select", database) == expected.ask("set", "name", database, "ex", 86_400) == b"OK"
        typed(old, "ctl", "backup", backups, release=version)
        switch(old, version, None, ["terminate"] * 2)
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
