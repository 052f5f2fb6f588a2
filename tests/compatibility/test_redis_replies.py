"""Redis commands get the same replies from the baseline's daemons and from today's."""

import random
from contextlib import contextmanager

import hiredis

from tests.compatibility.old_release import VERSION, old_environment, release_of
from tests.compatibility.transcripts import CLIENTS
from tests.system.cluster import Cluster, running
from tests.system.redis_commands import SAMPLES, CollectionCommands, Commands
from tests.system.resp import Resp

SERVER_COMMANDS = ("set k v", "memory usage k", "role", "wait 0 0", "slowlog reset", "slowlog len", "slowlog get 0")
"""Their replies describe the server, so only the types are compared."""


@contextmanager
def both_releases(folder, mode):
    """Yield the Redis ports of an old and a new cluster."""
    old, new = (
        Cluster(folder / name, replicas=1, controllers=1, coordinators=1, redis=mode) for name in ("old", "new")
    )
    with running(old, environment=old_environment()), running(new):
        daemons = old.leader(1), new.leader(1)
        assert [release_of(daemon.pid) for daemon in daemons] == [VERSION, None]
        yield [daemon.redis_port for daemon in daemons]


def listed_replies(port):
    """Return each command of clients/redis.txt with its reply."""
    lines = [line for line in (CLIENTS / "redis.txt").read_text().splitlines() if line[0] != "#"]
    with Resp(port) as redis:
        replies = [(line, redis.ask(*line[2:].split())) for line in lines]
    return [(line, type(reply) if line[0] == "~" else repr(reply)) for line, reply in replies]


def random_commands(kind, count):
    """Omit the commands whose replies are random."""

    class Comparable(kind):
        def plain(self):
            words = super().plain()
            return self.plain() if words[0] in SAMPLES else words

    commands = Comparable(random.Random(1))
    return [["flushall"], *(words for _ in range(count) for words in commands.take())]


def comparable(reply):
    """Only the code of an error is stable."""
    if isinstance(reply, hiredis.ReplyError):
        return "error", str(reply).split()[0]
    return [comparable(item) for item in reply] if isinstance(reply, list) else reply


def shape(reply):
    return [shape(item) for item in reply] if isinstance(reply, list) else type(reply)


def test_plain_mode_replies_the_same(tmp_path):
    with both_releases(tmp_path, "plain") as (old, new):
        assert listed_replies(new) == listed_replies(old)
        with Resp(old) as expected, Resp(new) as found:
            expected.wait_for_worker()
            found.wait_for_worker()
            for words in random_commands(Commands, 250) + random_commands(CollectionCommands, 250):
                assert comparable(found.ask(*words)) == comparable(expected.ask(*words)), words
            for words in map(str.split, SERVER_COMMANDS):
                assert shape(found.ask(*words)) == shape(expected.ask(*words)) != hiredis.ReplyError, words


def test_cluster_mode_replies_the_same(tmp_path):
    with both_releases(tmp_path, "cluster") as (old, new):
        assert listed_replies(new) == listed_replies(old)
