"""The check of each connection, and the choice of credentials."""

import asyncio
from contextlib import closing

import pytest

import raftkv
from raftkv.client.access import Access
from raftkv.client.rpc import direct
from raftkv.protocol.transport.channel import Channel
from raftkv.protocol.transport.connection import Connection
from tests.cli.secured import CONTROLLERS, WITH_KEY, Simulated

A, B, C = "10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"


@pytest.fixture(scope="module")
def simulated():
    with closing(Simulated()) as cluster:
        cluster.app = cluster.user("app", "admin")
        cluster.ok("auth on")
        yield cluster


@pytest.fixture
def remote(monkeypatch):
    """The simulated hosts that are not on loopback."""
    hosts = set()
    monkeypatch.setattr(Connection, "is_local", lambda self: self.label.partition(":")[0] not in hosts)
    return hosts


def put(cluster, login):
    """Write to every group, and return the first error."""

    async def main():
        async with raftkv.RaftKV(CONTROLLERS, **login) as kv:
            began_s = asyncio.get_running_loop().time()
            try:
                for number in range(20):
                    await kv.put(f"k{number}", "v")
            except raftkv.RaftKVError as error:
                assert asyncio.get_running_loop().time() - began_s < kv._cluster.timeout_s / 2
                return error

    return cluster.run(main)


@pytest.mark.parametrize("place", ["controller", "group", "leader"])
def test_every_address_that_the_cluster_names_is_checked(simulated, remote, place):
    leaders = [host for host, each in simulated.daemons.items() if "g1" in host and each.daemon.replica.is_leader]
    remote.update({"controller": ["c0"], "group": ["g2r0"], "leader": leaders}[place])
    error = put(simulated, simulated.app)
    assert type(error) is raftkv.TlsRequired and f"because {min(remote)}:7000 is not on loopback" in str(error)
    assert put(simulated, {**simulated.app, "insecure": True}) is None
    assert put(simulated, WITH_KEY) is None


def test_a_refusal_after_an_unanswered_write_leaves_its_outcome_unknown(simulated, remote, monkeypatch):
    request = Channel.request

    async def lose_the_reply(channel, *arguments, **options):
        reply = await request(channel, *arguments, **options)
        if channel.address == "g2r0:7000":
            remote.add("g2r0")
            channel.abort()
            raise raftkv.ConnectionLost("reset")
        return reply

    monkeypatch.setattr(Channel, "request", lose_the_reply)
    error = put(simulated, simulated.app)
    assert type(error) is raftkv.OutcomeUnknown and "without TLS" in str(error)


@pytest.mark.parametrize(
    ("line", "has_hash"), [("secret new", True), ("secret other --certificate", False), ("allow app read a", False)]
)
def test_a_request_with_a_hash_needs_the_switch_even_with_the_cluster_key(simulated, remote, line, has_hash):
    remote.update(simulated.daemons)
    before, ran = simulated.ok("users"), simulated.ctl(line)
    assert (ran.code, "hashes of secrets without TLS" in ran.err) == (int(has_hash), has_hash)
    assert (simulated.ok("users") == before) is has_hash
    simulated.ok(line, {**WITH_KEY, "insecure": True})


@pytest.mark.parametrize(("is_loopback", "insecure"), [(False, False), (False, True), (True, False)])
def test_the_blocking_fast_path_judges_the_address_behind_a_name(secured, monkeypatch, is_loopback, insecure):
    judged = []
    monkeypatch.setattr(direct, "is_loopback", lambda ip_address: judged.append(ip_address) or is_loopback)
    name, login = secured.controllers[0].replace("127.0.0.1", "localhost"), ("app", secured.secret.encode())
    if is_loopback or insecure:
        direct.Link(name, "controller", 0, b"", None, login=login, insecure=insecure).sock.close()
    else:
        with pytest.raises(ValueError, match="needs TLS"):
            direct.Link(name, "controller", 0, b"", None, login=login)
    assert judged == ([] if insecure else ["127.0.0.1"])


@pytest.mark.parametrize(
    ("target", "argument", "variable", "expected"),
    [
        (A, None, "", False),
        (A, None, "1", True),
        (A, False, "1", False),
        (f"raftkv://{A}?insecure=1", None, "", True),
        (f"raftkv://{A}?insecure=false", None, "1", False),
    ],
)
def test_the_switch_applies_to_a_client_with_a_target(monkeypatch, target, argument, variable, expected):
    monkeypatch.setenv("RAFTKV_INSECURE", variable)
    pool = raftkv.connect_async(target, insecure=argument)._cluster.pool
    assert pool.insecure is pool.inherited().insecure is expected


def test_a_text_is_no_switch():
    with pytest.raises(raftkv.BadRequest, match="True, False or None"):
        raftkv.RaftKV([A], insecure="false")


@pytest.mark.parametrize("login", [{"user": "app", "password_file": "f"}, {"cluster_key": "k"}])
@pytest.mark.parametrize(
    ("own", "used", "applies"),
    [([A, B], [B, A], True), ([A, B], [B], True), ([A, B], [B, C], False), ([A, B], [C], False), (None, [C], True)],
)
def test_a_files_credentials_apply_only_to_its_controllers(login, own, used, applies):
    file = {**login, "tls_cert": "cert", "tls_key": "key", "tls_ca": "ca", "insecure": True}
    access = Access(used, [], [{}, file | ({"controllers": own} if own else {})])
    found = {name: getattr(access, name) for name in (*login, "insecure")}
    assert found == {name: file[name] if applies else None for name in found}
    assert access.tls == (("cert", "key", "ca") if applies else (None, None, "ca"))
    assert (f"{C} is not among" in access.withheld) is not applies


def test_another_cluster_does_not_get_the_files_secret_by_naming_its_user():
    access = Access([C], [{"user": "app"}], [{}, {"controllers": [A], "user": "app", "password_file": "f"}])
    assert access.lacks_password and "were not used" in access.explained("no password")
