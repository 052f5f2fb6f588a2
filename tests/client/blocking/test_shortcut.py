"""The blocking client's fast path: first attempts on a blocking socket, and their handover to the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from raftkv.client.blocking import shortcut
from raftkv.client.blocking.clients import SyncRaftKV
from raftkv.client.blocking.runner import Runner
from raftkv.client.kv import RaftKV
from raftkv.client.rpc import direct, routing
from raftkv.client.rpc.calls import resume
from raftkv.client.rpc.direct import FirstAttempt, Link
from raftkv.client.rpc.retry import Call
from raftkv.machines import results
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.slots import shard_of
from raftkv.protocol import errors, messages
from raftkv.protocol.cluster_versions import FLOOR
from raftkv.protocol.credentials import Password
from raftkv.protocol.errors import Interrupted, OutcomeUnknown
from raftkv.protocol.frames import encode_frame
from raftkv.protocol.messages import Hello, Verb
from raftkv.protocol.requests.reads import FOLLOWER_OK
from raftkv.protocol.runtime import unpatched
from raftkv.protocol.security.reloading import REMOVAL_S
from raftkv.protocol.tls import Tls, client_context, server_context
from raftkv.protocol.transport.connection import Server
from tests.client.fakes import (
    Asked,
    FakeCluster,
    FakeServer,
    Rule,
    apply_and_drop,
    apply_and_reset,
    first,
    refusing,
    reset,
    with_cluster,
)
from tests.client.interrupts import interrupt_caller, interrupt_when
from tests.client.served import Held, Served
from tests.client.threads import start
from tests.protocol.certificates import Authority, needs_openssl
from tests.protocol.reloading import Clock, Pki, install
from tests.virtual import NEVER_S
from tests.waiting import HANG_S, wait_until
from tests.wire import APPEND, ReadOp

SHARD = shard_of(b"k", FakeCluster.shards)


@pytest.fixture
def kv(served: Served) -> Iterator[SyncRaftKV]:
    """A client that knows the leader of key 'k', and has a blocking connection to it."""
    with SyncRaftKV(served.cluster.addresses) as made:
        made.put(b"k", b"")
        made.get(b"k")
        yield made


@pytest.fixture
def leader(served: Served) -> FakeServer:
    return served.cluster.groups[served.cluster.shard_map.owner(SHARD)][0]


@contextlib.contextmanager
def without_loop() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Runner, "run", lambda *args, **options: pytest.fail("the event loop was run"))
        yield


@contextlib.contextmanager
def handling(number: int, handler: Callable[..., None]) -> Iterator[None]:
    previous = signal.signal(number, handler)
    try:
        yield
    finally:
        signal.signal(number, previous)


def assert_nothing_is_held(kv: SyncRaftKV) -> None:
    assert kv._kv._cluster.sessions.of_shard(SHARD).in_flight == 0
    assert not kv._shortcut._busy and not kv._runner.inside and not kv._kv.unsettled_writes()


def sending(frame: bytes) -> Rule:
    def rule(asked: Asked) -> bool:
        asked.connection.send(frame)
        return True

    return rule


# ---- success


def test_warm_requests_do_not_run_the_loop(served: Served, kv: SyncRaftKV) -> None:
    hellos, large = served.hellos, bytes(range(256)) * 4096
    with without_loop():
        assert kv.put(b"k", b"1") == 2
        assert kv.append(b"k", b"2") == 3
        assert kv.get(b"k") == (b"12", 3)
        assert kv.cas(b"k", b"12", large) == 4
        assert kv.get(b"k") == (large, 4)
        assert kv.delete(b"k") is True
        assert kv.get(b"k") is None
    assert served.hellos == hellos
    assert [command[3:5] for command in served.cluster.applied] == [[seq, seq] for seq in range(1, 6)]
    assert_nothing_is_held(kv)


def test_a_transaction_needs_the_loop_only_for_its_commit(transactions: Served) -> None:
    with SyncRaftKV(transactions.cluster.addresses) as kv:
        kv.run_transaction(lambda txn: txn.incr(b"k"))
        with without_loop():
            winner, loser = kv.transaction().begin(), kv.transaction().begin()
            assert (winner.incr(b"k"), loser.incr(b"k", 5)) == (2, 6)
            winner.append(b"k", b"0")
        winner.commit()
        with pytest.raises(errors.Conflict):
            loser.commit()
        assert kv.get(b"k").value == b"20"


def test_follower_reads_reach_every_replica(served: Served, leader: FakeServer) -> None:
    replicas = served.cluster.groups[leader.hello.gid]
    served.cluster.everywhere(leader.hello.gid, sending(messages.encode_reply(0, [None, 0])))
    with SyncRaftKV(served.cluster.addresses, reads="follower") as kv:
        kv.get(b"k")
        before = [len(server.requests) for server in replicas]
        with without_loop():
            for _ in range(6):
                kv.get(b"k")
    assert [len(server.requests) for server in replicas] == [count + 2 for count in before]
    assert all(asked.body[1] == FOLLOWER_OK for asked in served.cluster.asked(Verb.READ))


def test_further_threads_share_the_loop(served: Served, kv: SyncRaftKV, leader: FakeServer) -> None:
    held, writing = Held(served, Verb.WRITE), []
    for count in range(1, shortcut.LINKS_MAX + 4):
        writing.append(start(lambda: kv.append(b"k", b"+")))
        held.wait_for(count)
    assert leader.connections == shortcut.LINKS_MAX + 1
    held.answer()
    assert [ended.result(HANG_S) for ended in writing] == list(range(2, len(writing) + 2))
    kv.close()
    wait_until(lambda: leader.connections == 0)


def test_dials_in_progress_count_against_the_limit(served: Served, kv: SyncRaftKV, leader: FakeServer, monkeypatch):
    kv._shortcut._close_idle()
    dialing, go_on = [], threading.Event()

    def slow_link(*arguments, **options):
        dialing.append(arguments)
        go_on.wait(HANG_S)
        return Link(*arguments, **options)

    monkeypatch.setattr(shortcut, "Link", slow_link)
    reading = [start(lambda: kv.get(b"k")) for _ in range(shortcut.LINKS_MAX)]
    try:
        wait_until(lambda: len(dialing) == shortcut.LINKS_MAX)
        assert kv.get(b"k") is not None
        assert len(dialing) == shortcut.LINKS_MAX
    finally:
        go_on.set()
    assert all(ended.result(HANG_S) for ended in reading)


def test_a_read_that_times_out_hands_over_the_writes_at_the_same_server(served: Served, kv: SyncRaftKV, monkeypatch):
    served.cluster.everywhere(served.cluster.shard_map.owner(SHARD), first(1, apply_and_drop))
    writing = start(lambda: kv.append(b"k", b"+"))
    wait_until(lambda: len(served.cluster.applied) == 2)
    exchange = Link.exchange

    def silent_on_requests(link, body, timeout_s):
        if direct.unpackb(body)[0] == direct.KIND_REQUEST:
            raise TimeoutError
        return exchange(link, body, timeout_s)

    monkeypatch.setattr(Link, "exchange", silent_on_requests)
    assert kv.get(b"k") == (b"+", 2)
    assert writing.result(HANG_S) == 2  # its own timeout never expires here
    assert len(served.cluster.applied) == 2


@pytest.mark.long
@needs_openssl
def test_tls(long_timeouts: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = Authority(tmp_path).issue("both")
    monkeypatch.setattr(Server, "listen", partial(Server.listen, ssl=server_context(*files)))
    served, large = Served(), b"x" * 500_000
    try:
        with SyncRaftKV(served.cluster.addresses, ssl=client_context(*files)) as kv:
            kv.put(b"k", b"")
            with without_loop():
                assert kv.put(b"k", large) == 2
                assert kv.get(b"k") == (large, 2)
            held = Held(served, Verb.WRITE)
            writing = start(lambda: kv.put(b"k", b""))
            held.wait_for(1)
        assert isinstance(writing.exception(HANG_S), OutcomeUnknown)
        stranger = client_context(*Authority(tmp_path / "other").issue("client"))
        with pytest.raises(ValueError, match="certificate verify failed"):
            Link(served.cluster.addresses[0], "controller", 0, b"", stranger)
    finally:
        served.stop()


@needs_openssl
def test_write_in_flight_when_a_ca_is_removed_is_resent_and_applied_once(
    long_timeouts: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    pki, clock = Pki(tmp_path / "pki"), Clock(monkeypatch)
    tls = Tls.load(*install(tmp_path / "server", pki.new, pki.both))
    context = client_context(*install(tmp_path / "client", pki.old, pki.both))
    monkeypatch.setattr(Server, "listen", partial(Server.listen, ssl=tls.server))
    served = Served()
    try:
        with SyncRaftKV(served.cluster.addresses, ssl=context) as kv:
            kv.put(b"k", b"")
            held = Held(served, Verb.WRITE)
            writing = start(lambda: kv.put(b"k", b"x"))
            held.wait_for(1)
            install(tmp_path / "client", pki.new, pki.new_ca)
            clock.wait(REMOVAL_S, context.reloader)
            held.wait_for(2)
            held.answer()
            assert (writing.result(HANG_S), kv.get(b"k")) == (2, (b"x", 2))
        install(tmp_path / "server", pki.new, pki.new_ca)
        clock.wait(REMOVAL_S, tls.reloader)
        Link(served.cluster.groups[1][0].address, "shardkv", 1, b"", context).sock.close()  # with the new certificate
        (tmp_path / "client" / "ca.pem").unlink()
        clock.wait(0, context.reloader)
        assert "can't reload the TLS files" in caplog.text
    finally:
        served.stop()


def test_host_names(served: Served) -> None:
    cluster = served.cluster
    groups = {gid: (f"localhost:{servers[0].port}",) for gid, servers in cluster.groups.items()}
    cluster.shard_map = ShardMap(1, cluster.shard_map.owners, groups)
    with SyncRaftKV(cluster.addresses) as kv:
        kv.put(b"k", b"1")
        with without_loop():
            assert kv.get(b"k") == (b"1", 1)


# ---- handover

FAILURES: dict[str, Rule] = {
    "reset": reset,
    "reset after it applied": apply_and_reset,
    "not leader": refusing(errors.NotLeader(None)),
    "wrong group": refusing(errors.WrongGroup(1, -1)),
    "busy": refusing(errors.Busy("too many requests")),
    "locked": refusing(errors.Locked(b"t" * 16)),
    "unavailable": refusing(errors.Unavailable("no quorum")),
    "unknown": refusing(OutcomeUnknown("append")),
    "no reply": sending(encode_frame([99])),
    "no msgpack": sending(b"\0\0\0\1\xc1"),
}


@pytest.mark.parametrize("failure", FAILURES)
def test_a_failed_attempt_is_repeated_unchanged(kv: SyncRaftKV, leader: FakeServer, failure: str) -> None:
    leader.rules.append(first(1, FAILURES[failure]))
    assert kv.append(b"k", b"+") == 2
    put, attempt, *repeated = leader.asked(Verb.WRITE)
    assert attempt.connection is not put.connection and repeated[0].connection is put.connection
    assert [asked.command for asked in repeated] == [attempt.command]
    assert attempt.command[2:4] == [put.command[2], 2]
    kv.get(b"k")
    leader.rules.append(first(1, FAILURES[failure]))
    assert kv.get(b"k") == (b"+", 2)
    assert_nothing_is_held(kv)


def test_a_late_reply_reaches_no_other_request(
    served: Served, kv: SyncRaftKV, leader: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader.rules.append(first(1, apply_and_drop))
    timeouts = iter([0.01])
    monkeypatch.setattr(shortcut, "attempt_timeout_s", lambda *_: next(timeouts, NEVER_S))
    assert kv.append(b"k", b"+") == 2
    wait_until(lambda: len(leader.asked(Verb.WRITE)) == 3)
    attempt = leader.asked(Verb.WRITE)[1]
    served.do(lambda: attempt.reply([0, 99]))
    assert kv.append(b"k", b"+") == 3
    assert kv.get(b"k") == (b"++", 3)


def test_a_link_is_not_reused_after_a_frame_that_is_no_reply(kv: SyncRaftKV, leader: FakeServer) -> None:
    leader.rules.append(first(1, FAILURES["no reply"]))
    kv.get(b"k")
    kv.get(b"k")
    attempt, _, following = leader.requests[-3:]
    assert following.connection is not attempt.connection


def test_a_busy_server_gets_a_pause(kv: SyncRaftKV, leader: FakeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    pauses = iter([0.0])
    monkeypatch.setattr(Call, "next_backoff_s", lambda call: next(pauses))
    leader.rules.append(first(1, FAILURES["busy"]))
    kv.put(b"k", b"")
    assert next(pauses, None) is None


def test_an_expired_write_gets_a_new_timestamp(served: Served, kv: SyncRaftKV, leader: FakeServer) -> None:
    leader.rules.append(first(1, refusing(errors.Expired("too old"))))
    served.cluster.cluster_time_ms = 2_000
    assert kv.append(b"k", b"+") == 2
    assert [asked.command[3:6] for asked in leader.asked(Verb.WRITE)[1:]] == [[2, 2, 1_000], [2, 2, 2_000]]


def test_a_refusal_after_a_lost_reply_leaves_the_outcome_unknown(kv: SyncRaftKV, leader: FakeServer) -> None:
    leader.rules += [first(1, apply_and_reset), refusing(errors.Expired("too old"))]
    with pytest.raises(OutcomeUnknown):
        kv.append(b"k", b"+")
    assert_nothing_is_held(kv)


def test_final_refusals_are_not_resent(served: Served, kv: SyncRaftKV, leader: FakeServer) -> None:
    before, hellos = len(leader.requests), served.hellos
    with pytest.raises(errors.CasMismatch):
        kv.cas(b"k", b"other", b"")
    with pytest.raises(errors.VersionMismatch):
        kv.put(b"k", b"", if_version=7)
    leader.rules.append(refusing(errors.BadRequest("never")))
    with pytest.raises(errors.BadRequest):
        kv.put(b"k", b"")
    with pytest.raises(errors.BadRequest):
        kv.get(b"k")
    assert (len(leader.requests), served.hellos) == (before + 4, hellos)
    assert_nothing_is_held(kv)


def test_a_failed_dial_is_not_repeated_at_once(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    dials = []

    def refuse(*args: object, **options: object) -> None:
        dials.append(args)
        raise ConnectionRefusedError

    monkeypatch.setattr(shortcut, "Link", refuse)
    monkeypatch.setattr(shortcut, "REDIAL_S", NEVER_S)
    with SyncRaftKV(served.cluster.addresses) as kv:
        assert [kv.put(b"k", b"") for _ in range(4)] == [1, 2, 3, 4]
    assert len(dials) == 1


def test_the_dial_counts_against_the_timeout(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    timeouts: list[float] = []

    def slow(wait: Callable[..., bytes]) -> Callable[..., bytes]:
        def record(*arguments: Any) -> bytes:
            timeouts.append(arguments[-1])
            monkeypatch.setattr(shortcut, "monotonic", lambda: NEVER_S - 200)
            return wait(*arguments)

        return record

    monkeypatch.setattr(Link, "_receive", slow(Link._receive))
    monkeypatch.setattr(Link, "exchange", slow(Link.exchange))
    monkeypatch.setattr(shortcut, "monotonic", lambda: 0.0)
    with SyncRaftKV(served.cluster.addresses) as kv:
        kv.get(b"k")
        kv.get(b"k")
    assert timeouts == [NEVER_S / 8, 200]


def sent_append() -> FirstAttempt:
    """Return what a one-shot command leaves to a new client, which has no shard map yet."""
    attempt = FirstAttempt("append", b"k")
    attempt.address, attempt.failure = "127.0.0.1:1", ConnectionResetError()  # only a label: it is never dialled
    attempt.shard, attempt.command = SHARD, [APPEND, SHARD, b"c" * 16, 1, 1, 1_000, b"k", b"+"]
    return attempt


def test_a_resumed_write_is_unsettled_while_the_map_is_fetched() -> None:
    async def test(cluster: FakeCluster) -> None:
        async with RaftKV(cluster.addresses) as kv:
            resume(sent_append())
            task = asyncio.create_task(kv.append(b"k", b"+"))
            await asyncio.sleep(0)
            assert kv.unsettled_writes() == ["append 'k'"]
            task.cancel()
            await asyncio.wait([task])
            assert kv.unsettled_writes() == []

    with_cluster(test)


def test_a_resumed_write_is_unknown_if_the_map_is_refused() -> None:
    async def test(cluster: FakeCluster) -> None:
        cluster.everywhere(0, refusing(errors.BadRequest("never")))
        async with RaftKV(cluster.addresses) as kv:
            resume(sent_append())
            with pytest.raises(OutcomeUnknown):
                await kv.append(b"k", b"+")

    with_cluster(test)


# ---- signals


@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("is_write", [True, False])
def test_ctrl_c_at_every_call(served: Served, kv: SyncRaftKV, is_write: bool) -> None:
    """Python runs signal handlers when a function starts and when a built-in returns; so does this profile hook."""
    for count in itertools.count():
        left = count

        def strike(frame: FrameType, event: str, arg: object) -> None:
            nonlocal left
            if event in ("call", "c_return") and frame.f_globals["__name__"].startswith("raftkv."):
                left -= 1
                if left == -1:
                    raise KeyboardInterrupt

        before, outcome = kv.get(b"k"), None
        sent = len(served.cluster.asked(Verb.WRITE))
        sys.setprofile(strike)
        try:
            kv.append(b"k", b"+") if is_write else kv.get(b"k")
        except (KeyboardInterrupt, Interrupted) as error:
            outcome = type(error)
        finally:
            sys.setprofile(None)
        assert_nothing_is_held(kv)
        assert (outcome is None) == (left >= 0), "Ctrl-C was lost"
        if outcome is KeyboardInterrupt:
            assert kv.get(b"k") == before and len(served.cluster.asked(Verb.WRITE)) == sent
        version = kv.put(b"k", b"%d" % count)  # an interrupted append can't apply after this
        assert kv.get(b"k") == (b"%d" % count, version)
        if outcome is None:
            break
    assert count > 20


def test_ctrl_c_right_after_the_retry_of_a_write(
    kv: SyncRaftKV, leader: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader.rules.append(first(1, apply_and_reset))
    write = RaftKV._write

    async def write_and_interrupt(*args: Any) -> None:
        await write(*args)
        interrupt_caller(kv)

    monkeypatch.setattr(RaftKV, "_write", write_and_interrupt)
    with pytest.raises((Interrupted, KeyboardInterrupt)) as caught:
        kv.append(b"k", b"+")
    assert caught.type is Interrupted


def test_repeated_ctrl_c_does_not_leak_a_sequence_number(served: Served, kv: SyncRaftKV) -> None:
    with pytest.MonkeyPatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr("raftkv.client.rpc.sessions.ShardSession.end_of", lambda *_: signal.raise_signal(signal.SIGINT))
        kv.append(b"k", b"+")
    assert kv.append(b"k", b"+") == 3
    assert served.cluster.applied[-1][3:5] == [3, 3]
    assert_nothing_is_held(kv)


def alarm(number: int, frame: FrameType | None) -> None:
    raise TimeoutError("the program's own")


def alarm_with_varargs(*_: object) -> None:
    raise TimeoutError("the program's own")


@pytest.mark.parametrize("handler", [alarm, alarm_with_varargs])
def test_a_timeout_error_of_a_signal_handler_reaches_the_program(
    served: Served, kv: SyncRaftKV, leader: FakeServer, handler: Callable[..., None]
) -> None:
    leader.rules.append(first(1, apply_and_drop))
    with handling(signal.SIGUSR1, handler):
        thread = interrupt_when(lambda: len(served.cluster.applied) == 2, signal.SIGUSR1)
        with pytest.raises(TimeoutError, match="the program's own"):
            kv.append(b"k", b"+")
        thread.join()
    assert_nothing_is_held(kv)


# ---- event loops of the program


def in_loop(action: Callable[[], None]) -> None:
    """Run it like a notebook's cell: in a running loop, with the default SIGINT handler."""

    async def cell() -> None:
        action()

    with contextlib.closing(asyncio.new_event_loop()) as loop:
        loop.run_until_complete(cell())


def test_in_a_running_loop(transactions: Served) -> None:
    def cell() -> None:
        with SyncRaftKV(transactions.cluster.addresses) as kv:
            kv.put(b"k", b"1")
            kv.run_transaction(lambda txn: txn.append(b"k", b"2"))
            assert transactions.cluster.value(b"k") == b"12"  # type: ignore[attr-defined]
            with pytest.raises(ZeroDivisionError):
                kv.run_transaction(lambda txn: 1 // 0)

    in_loop(cell)


@pytest.mark.parametrize("has_handler", [False, True])
def test_ctrl_c_in_a_running_loop(served: Served, path: str, kv: SyncRaftKV, has_handler: bool) -> None:
    def cell() -> None:
        writes, reads = Held(served, Verb.WRITE), Held(served, Verb.READ)
        thread = interrupt_when(lambda: writes.asked)
        with pytest.raises(Interrupted, match="append 'k' may have been applied"):
            kv.append(b"k", b"+")
        thread.join()
        thread = interrupt_when(lambda: reads.asked)
        with pytest.raises(KeyboardInterrupt):
            kv.get(b"k")
        thread.join()
        served.clear_rules()
        assert kv.count() == 1

    with handling(signal.SIGINT, partial(signal.default_int_handler) if has_handler else signal.default_int_handler):
        in_loop(cell)
    assert_nothing_is_held(kv)


@pytest.mark.parametrize("failures", [1, 2])
@pytest.mark.parametrize("error", [KeyboardInterrupt, RuntimeError])
def test_the_loop_thread_fails_to_start(
    kv: SyncRaftKV, monkeypatch: pytest.MonkeyPatch, error: type[BaseException], failures: int
) -> None:
    start_thread, count = unpatched.thread.start_new_thread, itertools.count()

    def fail(*arguments: Any) -> None:
        if next(count) < failures:
            raise error
        start_thread(*arguments)

    def cell() -> None:
        with pytest.raises(error):
            kv.count()
        assert kv.count() == 1

    monkeypatch.setattr(unpatched.thread, "start_new_thread", fail)
    in_loop(cell)


def test_an_asyncio_client_in_a_second_loop(served: Served) -> None:
    kv = RaftKV(served.cluster.addresses)
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        loop.run_until_complete(kv.put(b"k", b"1"))
        with pytest.raises(RuntimeError, match="belongs to another event loop"):
            asyncio.run(kv.put(b"k", b"2"))
        assert loop.run_until_complete(kv.get(b"k")) == (b"1", 1)
        loop.run_until_complete(kv.close())


# ---- the wire


def test_the_constants_equal_those_of_the_protocol() -> None:
    for name in ("KIND_HELLO", "KIND_HELLO_REPLY", "KIND_REFUSED", "KIND_REQUEST", "KIND_REPLY"):
        assert getattr(direct, name) == getattr(messages, name)
    assert (direct.WRITE, direct.READ, direct.CONFIG, direct.GET) == (Verb.WRITE, Verb.READ, Verb.CONFIG, ReadOp.GET)
    assert (errors.NotLeader.code, errors.Unavailable.code) == (direct.NOT_LEADER, direct.UNAVAILABLE)
    assert direct.FOLLOWER_OK == FOLLOWER_OK
    assert direct.CODE == results.CODE
    assert (Hello.of_client().highest, FLOOR.number) == (direct.HIGHEST_VERSION, direct.FLOOR_VERSION)
    for cluster_id in (b"", b"C" * 16):
        assert encode_frame(direct.client_hello(cluster_id)) == messages.encode_hello(Hello.of_client(cluster_id))
    hello = Hello.of_client(b"", Password("zoë", "secret"))
    assert encode_frame(direct.client_hello(b"", ("zoë", b"secret"))) == messages.encode_hello(hello)


@pytest.mark.parametrize(("role", "gid"), [("shardkv", 7), ("coordinator", 1)])
def test_another_server_is_refused(served: Served, role: str, gid: int) -> None:
    with pytest.raises(ValueError, match="unexpected server"):
        Link(served.cluster.groups[1][0].address, role, gid, b"", None)


class ScriptedSocket:
    """It receives `pieces`, and sends at most SEND_BYTES at once. Each call takes a second of `now_s`."""

    def __init__(self, *pieces: bytes) -> None:
        self.pieces = iter(pieces)
        self.now_s = 0.0

    def settimeout(self, timeout_s: float) -> None:
        assert timeout_s > 0

    def sendall(self, data: bytes) -> None:
        assert len(data) <= direct.SEND_BYTES

    def send(self, data: bytes) -> int:
        self.now_s += 1
        return min(len(data), direct.SEND_BYTES)

    def recv(self, size: int) -> bytes:
        self.now_s += 1
        return next(self.pieces, b"")

    def exchange(self, body: bytes = b"request", timeout_s: float = 100) -> bytes:
        link = Link.__new__(Link)
        link.sock, link._timeout_s = self, 0
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(direct, "monotonic", lambda: self.now_s)
            return link.exchange(body, timeout_s)


FRAME = b"\0\0\0\5reply"


def test_a_reply_in_pieces() -> None:
    for one, two in itertools.combinations(range(1, len(FRAME)), 2):
        assert ScriptedSocket(FRAME[:one], FRAME[one:two], FRAME[two:]).exchange() == b"reply"
    assert ScriptedSocket(*(bytes([byte]) for byte in FRAME)).exchange() == b"reply"


@pytest.mark.parametrize("data", [*(FRAME[:size] for size in range(len(FRAME))), FRAME + b"\0", b"HTTP/1.1 400"])
def test_anything_but_one_frame_is_an_error(data: bytes) -> None:
    with pytest.raises(ConnectionError):
        ScriptedSocket(data).exchange()


@pytest.mark.parametrize("body", [b"", bytes(20 * direct.SEND_BYTES)], ids=["slow reply", "slow reader"])
def test_the_timeout_covers_the_whole_exchange(body: bytes) -> None:
    sock = ScriptedSocket(*(bytes([byte]) for byte in FRAME))
    with pytest.raises(TimeoutError):
        sock.exchange(body, timeout_s=5)
    assert sock.now_s == 5


def test_get_completes_the_refresh_of_an_old_cache(served: Served, kv: SyncRaftKV, monkeypatch) -> None:
    monkeypatch.setattr(routing, "BLOCKING_REFRESH_S", NEVER_S)
    monkeypatch.setattr(routing, "CLUSTER_TIME_WAIT_S", NEVER_S)
    kv.get(b"k")
    cluster, router = served.cluster, kv._kv._cluster.router
    cluster.shard_map = cluster.make_map(cluster.shard_map.num + 1)
    router._freshen_due = 0.0
    kv.get(b"k")
    assert router.cached_map.num == cluster.shard_map.num and router._freshening is None
