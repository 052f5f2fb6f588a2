"""Who gets a connection to a daemon, and what an anonymous one may cost."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any

import pytest

from raftkv.client.rpc.direct import client_hello
from raftkv.protocol.credentials import KIND_CHALLENGE, KIND_PROOF, ClusterKey, Password, answer_challenge
from raftkv.protocol.errors import Busy, Denied, Malformed, NotAuthenticated, ReplicaMustBeReplaced, WrongCluster
from raftkv.protocol.frames import LENGTH
from raftkv.protocol.limits import HELLO_BYTES_MAX, HELLO_TIMEOUT_S, LOGIN_FAILURES_MAX, LOGIN_TIMEOUT_S
from raftkv.protocol.messages import (
    HELLO_ITEMS,
    HELLO_ITEMS_OF_CLUSTER_VERSION_0,
    KIND_HELLO_REPLY,
    KIND_REFUSED,
    KIND_REPLY,
    KIND_REQUEST,
    Hello,
    Verb,
    encode_hello_reply,
    encode_refused,
    hello_array,
)
from raftkv.protocol.transport.connection import Connection, Server
from raftkv.sim.cluster import PORT
from raftkv.sim.process import ClientProcess
from tests.daemons.server.access.rig import KEY, OTHER_KEY, SecureRig, Wire, daemon_of, packed, read
from tests.wire import PUT, ReadOp

STATUS = [KIND_REQUEST, 1, Verb.STATUS]


@pytest.fixture(scope="module")
def rig() -> Iterator[SecureRig]:
    with SecureRig() as rig:
        yield rig


def wire_to(rig: SecureRig) -> Wire:
    return Wire(rig, rig.leader(rig.group))


def kinds(frames: list[list[Any]]) -> list[int]:
    return [frame[0] for frame in frames]


@pytest.mark.long
def test_a_proof_is_accepted_once(rig: SecureRig) -> None:
    hello, wire = hello_array(Hello(credentials=KEY)), wire_to(rig)
    proof = answer_challenge(KEY, hello, wire.send(hello)[0])
    assert [frame[:3:2] for frame in wire.send(proof, STATUS)][1:] == [[KIND_REPLY, 0]]
    replay = wire_to(rig)
    assert kinds(replay.send(hello, proof, STATUS)) == [KIND_CHALLENGE, KIND_REFUSED]
    assert type(replay.refusal) is NotAuthenticated


def test_a_reflected_challenge_is_no_proof(rig: SecureRig) -> None:
    wire = wire_to(rig)
    ((_, _, macs),) = wire.send(hello_array(Hello(credentials=OTHER_KEY)))
    assert kinds(wire.send([KIND_PROOF, macs[0]], STATUS)) == [KIND_REFUSED]


def test_a_request_in_place_of_the_proof_is_refused(rig: SecureRig) -> None:
    assert kinds(wire_to(rig).send(hello_array(Hello(credentials=KEY)), STATUS)) == [KIND_CHALLENGE, KIND_REFUSED]


def test_a_challenge_must_be_answered_in_time(rig: SecureRig) -> None:
    wire = wire_to(rig)
    wire.send(hello_array(Hello(credentials=KEY)))
    rig.sleep(HELLO_TIMEOUT_S)
    assert type(wire.refusal) is Busy, "the dialler retries, and doesn't take the server for a wrong one"


def test_a_silent_connection_is_closed_at_the_handshake_deadline(rig: SecureRig) -> None:
    wire = wire_to(rig)
    rig.sleep(HELLO_TIMEOUT_S - 1)
    assert wire.refusal is None
    rig.sleep(2)
    assert "no handshake within 20 s" in str(wire.refusal)


def test_a_request_behind_the_hello_runs_as_its_user(rig: SecureRig) -> None:
    user = rig.user("pipelined", "monitor")
    frames = wire_to(rig).send(hello_array(Hello(credentials=user)), STATUS)
    assert kinds(frames) == [KIND_HELLO_REPLY, KIND_REPLY] and frames[1][2] == 0
    refusals = [
        wire_to(rig).send(hello_array(Hello(credentials=wrong)), STATUS)
        for wrong in (Password(user.user, "wrong"), Password(user.user), Password("nobody", user.secret.decode()))
    ]
    assert refusals == [[[KIND_REFUSED, NotAuthenticated.code, ["wrong user name or secret"]]]] * 3


def test_a_request_inside_the_hello_is_checked_like_any_other(rig: SecureRig) -> None:
    def replies(user: Password | None, cluster_id: bytes = b"", request: bytes = packed(*STATUS)) -> list[list[Any]]:
        return wire_to(rig).send(client_hello(cluster_id, user and (user.user, user.secret), request))

    def code_of(user: Password | None) -> int:
        frames = replies(user)
        assert kinds(frames) == [KIND_HELLO_REPLY, KIND_REPLY]
        return frames[1][2]

    monitor = rig.user("embedded", "monitor")
    assert [code_of(user) for user in (monitor, rig.user("powerless"), None)] == [0, Denied.code, NotAuthenticated.code]
    assert kinds(replies(Password(monitor.user, "wrong"))) == [KIND_REFUSED]
    assert kinds(replies(monitor, cluster_id=b"x" * 16)) == [KIND_REFUSED]
    assert kinds(replies(monitor, request=b"\xc1")) == [KIND_HELLO_REPLY, KIND_REFUSED]


@pytest.mark.parametrize("items", [HELLO_ITEMS_OF_CLUSTER_VERSION_0, HELLO_ITEMS, None], ids=["short", "full", "admin"])
@pytest.mark.parametrize(("role", "purpose"), [("controller", "client"), ("shardkv", "peer"), ("client", "peer")])
def test_a_daemons_hello_needs_the_key(rig: SecureRig, role: str, purpose: str, items: int | None) -> None:
    hello = Hello(role=role, purpose=purpose, gid=1, replica=1, address="elsewhere:1", cluster_version=9, highest=9)
    hello.credentials = None if items else rig.user("root", "admin")
    wire = wire_to(rig)
    assert kinds(wire.send(hello_array(hello)[:items], STATUS)) == [KIND_REFUSED]
    assert "--cluster-key" in str(wire.refusal)


def test_a_hello_that_is_too_deep_to_encode_again_is_refused(rig: SecureRig) -> None:
    wire = wire_to(rig)
    body = packed(*hello_array(Hello(credentials=KEY)), 0)[:-1] + b"\x91" * 1020 + b"\x00"
    wire.send(LENGTH.pack(len(body)) + body, STATUS)
    assert type(wire.refusal) in (Malformed, NotAuthenticated)


# ---- anonymous clients


def anonymous(rig: SecureRig) -> Wire:
    wire = wire_to(rig)
    assert kinds(wire.send(hello_array(Hello())[:HELLO_ITEMS_OF_CLUSTER_VERSION_0])) == [KIND_HELLO_REPLY]
    return wire


def test_an_anonymous_client_is_closed_after_three_refusals(rig: SecureRig) -> None:
    frames = anonymous(rig).send(*[STATUS] * 50)
    assert kinds(frames) == [KIND_REPLY] * LOGIN_FAILURES_MAX + [KIND_REFUSED]
    assert {frame[-2] for frame in frames} == {NotAuthenticated.code}


def test_only_an_anonymous_client_is_closed_after_ten_seconds(rig: SecureRig) -> None:
    channel, wire = rig.open(rig.leader(rig.group), rig.user("idle")), anonymous(rig)
    rig.sleep(LOGIN_TIMEOUT_S - 1)
    ((*_, health),) = wire.send([KIND_REQUEST, 1, Verb.HEALTH])
    assert health["auth"]["mode"] == "on" and "locks" not in health and "store_id" not in health
    rig.sleep(1)
    assert "no login within 10 s" in str(wire.refusal)
    assert not channel.closed


def test_only_an_anonymous_client_is_limited_to_small_frames(rig: SecureRig) -> None:
    wire = anonymous(rig)
    assert wire.send(LENGTH.pack(1 << 20) + bytes(HELLO_BYTES_MAX - LENGTH.size)) == []
    wire.send(b"x")
    assert "limited to 65536 bytes" in str(wire.refusal)
    channel = rig.open(rig.leader(rig.group), rig.user("large", "write"))
    assert rig.ask(channel, rig.write(PUT, b"k", bytes(1 << 20), None))[0] == 0


def test_closed_connections_leave_no_login(rig: SecureRig) -> None:
    logins = daemon_of(rig.leader(rig.group)).logins._logins
    before = set(logins)
    for who in (Password("nobody", "x"), OTHER_KEY, None):
        wire_to(rig).send(hello_array(Hello(credentials=who)), *[STATUS] * LOGIN_FAILURES_MAX)
    assert set(logins) <= before


# ---- between daemons


@pytest.mark.parametrize(
    "answer",
    [
        encode_refused(ReplicaMustBeReplaced("go away")),
        encode_refused(WrongCluster(b"a" * 16, b"b" * 16)),
        encode_hello_reply(Hello(role="shardkv", gid=1, replica=1, purpose="peer", cluster_version=9, highest=9)),
    ],
    ids=["must be replaced", "another cluster", "a later version"],
)
def test_a_server_without_the_key_cannot_end_a_daemon(answer: bytes) -> None:
    hellos: list[Any] = []

    def on_frame(connection: Connection, frame: list[Any]) -> None:
        hellos.append(frame)
        connection.send(answer)

    async def serve() -> None:
        await Server.listen(gone.host, PORT, lambda connection: setattr(connection, "on_frame", on_frame))

    with SecureRig(servers=2) as rig:
        survivor, gone = rig.servers
        rig.end(gone, "kill")
        mock = ClientProcess(rig.cluster.world, gone.host, rig.cluster.failed)
        mock.launch(serve)
        rig.wait_until(lambda: len(hellos) >= 3, "three attempts")
        mock.dispose()
        assert survivor.running


@pytest.mark.long
def test_the_key_rotates_by_restarts() -> None:
    both = ClusterKey([*KEY.keys, *OTHER_KEY.keys])
    with SecureRig() as rig:
        kv = rig.kv_as(rig.user("app", "write"))
        for key in (both, OTHER_KEY):
            for process in rig.cluster.daemons:
                rig.restart_with(process, cluster_key=key)
                rig.wait_ready()
                rig.do(kv.append(b"k", b"x"))
        assert rig.ask(rig.open(rig.leader(rig.group), both), read(ReadOp.GET, b"k"))[0] == b"x" * 8
        with pytest.raises(NotAuthenticated, match="different cluster keys"):
            rig.open(rig.leader(rig.group), KEY)


@pytest.mark.long
def test_a_new_daemon_with_another_key_logs_why_it_waits() -> None:
    with SecureRig(servers=1) as rig:
        [process] = rig.group.processes
        rig.end(process, "lose_disk")
        process.options = dataclasses.replace(process.options, cluster_key=OTHER_KEY)
        process.start()
        rig.wait_until(lambda: "waiting for a controller" in rig.log, "the notice")
        warnings = [record.getMessage() for record in rig.logged if record.levelname == "WARNING"]
        [why] = [line for line in warnings if line.startswith(process.options.name) and "cluster keys" in line]
        assert rig.cluster.controllers[0] in why
