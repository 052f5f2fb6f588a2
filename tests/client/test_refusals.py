"""Refused logins and permissions under faults: they are reported quickly, never as a death or a false certainty."""

import random

import pytest

from raftkv.cli.tools.top.poll import Watch
from raftkv.client.admin import losses, members, upgrade
from raftkv.client.admin.controllers import Controllers
from raftkv.client.blocking.clients import SyncRaftKV
from raftkv.client.kv import RaftKV
from raftkv.protocol.errors import BadRequest, Busy, Denied, NotAuthenticated, OutcomeUnknown, Unavailable
from raftkv.protocol.messages import Verb
from tests.client.fakes import apply_and_reset, first, on_verb, refusing, with_cluster
from tests.virtual import now

REFUSALS = pytest.mark.parametrize("error", [Denied("no"), NotAuthenticated("no")], ids=["denied", "login"])


def refuse_logins(server):
    server._on_frame = lambda connection, frame: connection.refuse(NotAuthenticated("wrong user name or secret"))
    for connection in list(server._server.connections):
        connection.refuse(NotAuthenticated("the user or its secret was removed"))


@REFUSALS
@pytest.mark.parametrize("is_lost", [False, True])
def test_a_refusal_is_definite_only_if_no_reply_was_lost(error, is_lost):
    async def run(cluster):
        cluster.everywhere(1, first(int(is_lost), apply_and_reset))
        cluster.everywhere(1, refusing(error))
        cluster.everywhere(2, first(int(is_lost), apply_and_reset))
        cluster.everywhere(2, refusing(error))
        async with RaftKV(cluster.addresses) as kv:
            with pytest.raises(OutcomeUnknown if is_lost else type(error), match=str(error)):
                await kv.put("k", "v")

    with_cluster(run)


@pytest.mark.parametrize("hangs", [False, True])
@pytest.mark.parametrize("down", [(), (0,), (1,), (2,), (0, 1), (1, 2)], ids=str)
@pytest.mark.parametrize("knows_map", [False, True])
def test_a_wrong_secret_fails_fast_while_replicas_are_down(knows_map, down, hangs):
    async def run(cluster):
        async with RaftKV(cluster.addresses, password="wrong", timeout_s=10) as kv:
            if knows_map:
                await kv.shard_count()
            for server in cluster.servers:
                if server.hello.replica not in down:
                    refuse_logins(server)
                elif hangs:
                    server.says_hello = False
                else:
                    server.stop()
            started = now()
            with pytest.raises(NotAuthenticated):
                await kv.put("k", "v")
            assert now() - started < 2.5

    with_cluster(run)


def test_one_replica_with_an_old_user_table_does_not_fail_a_request():
    async def run(cluster):
        for server in cluster.servers:
            if server.hello.replica == 2:
                refuse_logins(server)
        for n in range(10):
            async with RaftKV(cluster.addresses, password="new") as kv:
                assert await kv.put(f"k{n}", "v")

    with_cluster(run)


def refuse_connections(server):
    server._server._connections_max = 0


@pytest.mark.parametrize("seed", range(4))
def test_followers_at_their_connection_limit_are_skipped(seed):
    async def run(cluster):
        for server in cluster.servers:
            if server not in cluster.leaders.values():
                refuse_connections(server)
        async with RaftKV(cluster.addresses, rng=random.Random(seed)) as kv:
            started = now()
            await kv.put("k", "v")
            assert now() - started < 0.5

    with_cluster(run)


def test_busy_is_raised_if_all_replicas_are_at_their_connection_limit():
    async def run(cluster):
        for server in (*cluster.groups[1], *cluster.groups[2]):
            refuse_connections(server)
        async with RaftKV(cluster.addresses) as kv:
            with pytest.raises(Busy, match="connection limit"):
                await kv.put("k", "v")

    with_cluster(run)


SURVEYS = {
    "foresee": lambda client, cluster: client.foresee_loss([1]),
    "coordinators": lambda client, cluster: client.foresee_loss([1], role="coordinator"),
    "force": lambda client, cluster: client.leave([1, 2], force=True),
    "members": lambda client, cluster: members.look(client, cluster.addresses),
    "upgrade": lambda client, cluster: upgrade.releases(client, cluster.addresses),
    "top": lambda client, cluster: Watch(client, cluster.addresses, 1).poll(),
}


@REFUSALS
@pytest.mark.parametrize("survey", SURVEYS)
def test_a_refused_status_is_not_a_death(survey, error):
    async def run(cluster):
        for server in cluster.servers:
            server.rules.append(on_verb(Verb.STATUS, refusing(error)))
        async with Controllers(cluster.addresses) as client:
            with pytest.raises(type(error)):
                await SURVEYS[survey](client, cluster)
        assert not cluster.asked(Verb.CONTROL)

    with_cluster(run)


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        (refusing(Unavailable("it has not confirmed its user table")), BadRequest),
        (lambda asked: asked.connection.refuse(NotAuthenticated("removed")) or True, NotAuthenticated),
    ],
)
def test_a_daemon_that_withholds_its_status_is_alive(rule, expected):
    async def run(cluster):
        server = cluster.groups[1][0]
        server.rules.append(rule)
        async with Controllers(cluster.addresses) as client:
            with pytest.raises(expected):
                await losses.status_unless_dead(client, server.address)

    with_cluster(run)


def test_a_refusal_stays_definite_if_the_server_then_closes_the_connection(served, path):
    def refuse_and_close(asked):
        asked.refuse(NotAuthenticated("no"))
        asked.connection.refuse(NotAuthenticated("no"))
        return True

    with SyncRaftKV(served.cluster.addresses) as kv:
        kv.put("k", "v")
        for gid in (1, 2):
            served.cluster.everywhere(gid, refuse_and_close)
        with pytest.raises(NotAuthenticated):
            kv.put("k", "w")
