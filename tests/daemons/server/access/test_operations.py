"""The permission of every operation, and that a cluster with authentication on executes it only with that one."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

import msgpack
import pytest

from raftkv.daemons.monitoring.inspection.slow_log import SlowLog
from raftkv.daemons.server import dispatch
from raftkv.daemons.server.access import checks
from raftkv.daemons.server.access.logins import Login
from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.machines.codec import CONTROLLER_COMMANDS, GROUP_COMMANDS, Codec, number_of
from raftkv.machines.commands.keys import ShardWrite
from raftkv.machines.commands.transactions import TxnLock
from raftkv.protocol import users
from raftkv.protocol.credentials import Credentials
from raftkv.protocol.errors import BadRequest, Denied, NotAuthenticated, NotLeader, RaftKVError
from raftkv.protocol.fields import Operation
from raftkv.protocol.frames import decode_body
from raftkv.protocol.messages import Verb
from raftkv.protocol.request_codec import declared_requests
from raftkv.protocol.requests.backups import BackupRequest
from raftkv.protocol.requests.base import UnknownRequest
from raftkv.protocol.requests.cluster import Forwards
from raftkv.protocol.requests.reads import PinnedRead, ReadRequest
from raftkv.protocol.transport.channel import Channel
from raftkv.protocol.users import READ, WRITE, Permissions, User
from raftkv.sim.process import DaemonProcess
from tests import wire as op
from tests.daemons.server.access.requests import (
    ADMINS,
    CARRY_COMMANDS,
    EVERYONE,
    GRANTS,
    READERS,
    ROWS,
    TXID,
    WITHOUT_CLUSTER,
    WRITERS,
    K,
    bodies,
    samples,
)
from tests.daemons.server.access.rig import KEY, Request, SecureRig, daemon_of, packed, read, relayed, txn
from tests.wire import KEY as KEY_FIELD
from tests.wire import CoordinateOp, ReadOp, UsersOp


def test_the_classes_declare_the_released_permissions_and_names() -> None:
    def row(kind: type[Operation]) -> tuple[str, list[str]]:
        flags = {"grant": kind.needs_grant, "key": kind.needs_key, "filtered": kind.is_filtered}
        permission = next(each for each in permissions if getattr(users, each.upper()) == kind.permission)
        return kind.display_name(), [permission, *filter(flags.get, flags), *["audited"] * kind.is_audited]

    permissions = ("anyone", "user", "monitor", "backup", "admin", "node")
    requests = [kind for kind in declared_requests() if kind is not PinnedRead]
    declared = {(kind.verb, kind.op() or 0): row(kind) for kind in requests}
    for verb, base in CARRY_COMMANDS.items():
        assert declared.pop((verb, 0)) == row(UnknownRequest) == ("an internal or unknown request", ["node"])
        kinds = (CONTROLLER_COMMANDS if verb == Verb.CONTROL else GROUP_COMMANDS).kinds
        declared |= {(verb, number): row(kind) for number, kind in kinds.items() if issubclass(kind, base)}
    assert declared == ROWS
    assert samples(WITHOUT_CLUSTER).keys() == ROWS.keys()


@pytest.mark.parametrize("header", [b"\x97", b"\xdc\x00\x07", b"\xdd\x00\x00\x00\x07"])
def test_a_commands_permission_is_found_in_any_encoding_of_its_number(header: bytes) -> None:
    fields = packed(0, TXID, 1, 1, 0, K)[1:]
    wide = [bytes([tag]) + op.DELETE.to_bytes(1 << (tag & 3)) for tag in range(0xCC, 0xD4)]
    for number in (bytes([op.DELETE]), *wide):
        encoded = header + number + fields
        assert number_of(encoded) == GROUP_COMMANDS.decode(encoded).number() == op.DELETE
        assert all(type(number_of(encoded[:length])) is int for length in range(len(encoded)))


class Shared:
    """The cluster, its users, and a record of the test's requests that have reached a handler or the relay."""

    def __init__(self, rig: SecureRig) -> None:
        self.rig = rig
        self.who: dict[str, Credentials | None] = {"anonymous": None, "key": KEY}
        for name, permission in GRANTS.items():
            self.who[name] = rig.user(name, permission, b"k/" if name in ("read", "write", "channel") else b"")
        self.who["elsewhere"] = rig.user("elsewhere", "read,write,channel", b"k/x/")
        self.handled = 0
        self._channels: dict[tuple[str, DaemonProcess], Channel] = {}
        for process in rig.cluster.daemons:
            daemon = daemon_of(process)
            handlers = daemon._service._dispatcher._handlers
            handlers.update({kind: self._counted(handler) for kind, handler in handlers.items()})
            daemon.member.relay.forward = self._counted(daemon.member.relay.forward)

    def _counted(self, handler: Callable[..., None]) -> Callable[..., None]:
        def counted(client: ClientConnection, request_id: int, request: Any, *rest: Any) -> None:
            is_ours = client.login.address.startswith(self.rig.clerks[0].host + ":")
            self.handled += is_ours
            if isinstance(request, BackupRequest) or (is_ours and isinstance(request, Forwards)):
                client.reply(request_id, [])  # the one would block the group's writes, and the other has no reply
            else:
                handler(client, request_id, request, *rest)

        return counted

    def ask(self, name: str, request: Request, *, is_relayed: bool = False) -> Any:
        rig, verb = self.rig, request[0]
        group = (
            rig.controllers if verb in (Verb.CONFIG, Verb.CONTROL, Verb.LEVEL, Verb.USERS, Verb.NODES) else rig.group
        )
        group = rig.cluster.groups[-1] if verb == Verb.COORDINATE else group
        process = rig.follower(group) if is_relayed else rig.leader(group)
        if name == "anonymous" or (name, process) not in self._channels:
            self._channels[name, process] = rig.open(process, self.who[name])
        self.handled = 0
        return rig.ask(self._channels[name, process], relayed(request) if is_relayed else request)

    def state(self) -> Any:
        """Return the group's data, locks and sessions, and the controllers' configuration and users."""
        rows = list(daemon_of(self.rig.leader(self.rig.group)).store.engine.scan(b"s", b"t"))
        machine = daemon_of(self.rig.leader(self.rig.controllers)).machine
        return rows, machine.users.num, cast(Any, machine).config_num


@pytest.fixture(scope="module")
def shared() -> Iterator[Shared]:
    with SecureRig(servers=2, controllers=2, coordinators=2) as rig:
        yield Shared(rig)


@pytest.mark.long
@pytest.mark.parametrize("row", ROWS, ids=lambda row: f"{row[0].name} {row[1]} {ROWS[row][0]}")
def test_an_operation_needs_exactly_its_permission(shared: Shared, row: tuple[int, int]) -> None:
    allowed, request = samples(shared.rig)[row]
    through_relay = ADMINS if "filtered" in ROWS[row][1] else allowed
    cases = [(name, False, name in allowed) for name in sorted(EVERYONE)]
    cases += [(name, True, name in through_relay) for name in sorted(EVERYONE)]
    before = shared.state()
    for name, is_relayed, _ in [case for case in cases if not case[2]]:
        error = shared.ask(name, request, is_relayed=is_relayed)
        assert type(error) is (NotAuthenticated if name == "anonymous" else Denied), (name, is_relayed, error)
        assert not shared.handled, (name, is_relayed)
    assert shared.state() == before
    for name, is_relayed, _ in [case for case in cases if case[2]]:
        reply = shared.ask(name, request, is_relayed=is_relayed)
        assert not isinstance(reply, (Denied, NotAuthenticated)), (name, is_relayed)
        is_answered_by_check = row == (Verb.READ, ReadOp.QUEUE) and name == "read"
        is_not_relayed = row == (Verb.USERS, UsersOp.FORWARDS) and is_relayed
        assert shared.handled == (not is_answered_by_check and not is_not_relayed), (name, is_relayed, reply)
    shared.rig.wait_until(lambda: not daemon_of(shared.rig.leader(shared.rig.group)).status()["prepared"], "no votes")


@pytest.mark.parametrize("is_relayed", [False, True])
def test_only_a_daemon_may_send_a_commit_decision_or_a_leaders_command(shared: Shared, is_relayed: bool) -> None:
    rig = shared.rig
    for request in (
        txn(op.TXN_DECIDE, rig.txid(), True, [0]),
        (Verb.WRITE, [1, packed(op.SET, 0, K, b"v", 0, 0)]),
        (Verb.WRITE, [1, packed(op.USERS, 0, 99, 0, 0, [], None)]),
        (Verb.CONTROL, [packed(op.INIT_CLOSED, bytes(16), 1)]),
        relayed(relayed(read(ReadOp.GET, K))),
    ):
        assert type(shared.ask("admin", request, is_relayed=is_relayed)) is Denied, request


@pytest.mark.parametrize("is_relayed", [False, True])
def test_a_malformed_request_reaches_no_handler(shared: Shared, is_relayed: bool) -> None:
    rig = shared.rig
    for request in (
        txn(op.TXN_DECIDE, rig.txid(), 0, [0]),
        rig.write(op.PUT, "k/1", b"v", None),
        read(ReadOp.GET, "k/1"),
    ):
        for name, error in (("anonymous", NotAuthenticated), ("plain", BadRequest), ("admin", BadRequest)):
            assert type(shared.ask(name, request, is_relayed=is_relayed)) is error, (name, request)
            assert not shared.handled


@pytest.mark.parametrize("is_relayed", [False, True])
def test_a_missing_login_or_cluster_wide_permission_is_refused_before_decoding(
    shared: Shared, is_relayed: bool
) -> None:
    rig = shared.rig
    for_users = [rig.write(op.PUT, None), read(ReadOp.GET, None), (Verb.COORDINATE, [CoordinateOp.COMMIT])]
    for_others = [rig.control(op.JOIN, None), txn(op.TXN_VOTE), (Verb.TRANSFER, []), (Verb.RESTORE, [b""])]
    spy = patch.object(dispatch, "decode", wraps=dispatch.decode)
    with spy as decode, patch.object(Codec, "decode_untrusted") as decode_command:
        for request in for_users + for_others:
            assert type(shared.ask("anonymous", request, is_relayed=is_relayed)) is NotAuthenticated, request
        for request in for_others:
            assert type(shared.ask("write", request, is_relayed=is_relayed)) is Denied, request
    verbs = {verb for verb, _ in for_users + for_others}  # the daemons poll each other meanwhile
    assert [call for call in decode.call_args_list if call.args[0].verb in verbs] == [] and not decode_command.called


def test_a_follower_redirects_an_unknown_command_but_does_not_relay_it(shared: Shared) -> None:
    """The leader may run a later release that knows it."""
    rig = shared.rig
    channel, request = rig.open(rig.follower(rig.group), KEY), rig.write(127, K)
    assert type(rig.ask(channel, request)) is NotLeader
    assert type(shared.ask("key", request)) is BadRequest
    assert type(shared.ask("key", request, is_relayed=True)) is BadRequest and not shared.handled


@pytest.mark.long
def test_a_refusal_does_not_depend_on_the_data(shared: Shared) -> None:
    rig = shared.rig
    on_keys = [request for allowed, request in samples(rig).values() if allowed in (READERS, WRITERS)]
    requests = [(verb, each) for verb, body in on_keys for each in (body, *bodies(verb, body))]

    def refusals() -> dict[int, str]:
        replies = enumerate((shared.ask("channel", request), shared.handled) for request in requests)
        return {at: repr(reply) for at, (reply, is_handled) in replies if not is_handled}

    assert shared.ask("key", rig.write(op.DELETE, K))[0] == 0
    without_the_key = refusals()
    assert shared.ask("key", rig.write(op.PUT, K, b"the value", None))[0] == 0
    assert refusals() == without_the_key and len(without_the_key) > 0.99 * len(requests)


def test_a_transaction_needs_read_for_what_it_reads(shared: Shared) -> None:
    for name, is_allowed in (("read", True), ("plain", False), ("elsewhere", False)):
        reply = shared.ask(name, txn(op.TXN_COMMIT, shared.rig.txid(), [[0, [[K, 10**9]], []]]))
        assert (type(reply) is not Denied) == is_allowed


def test_a_scan_or_clear_stays_within_its_prefix(shared: Shared) -> None:
    rig, keys = shared.rig, [b"a", b"k/w", b"k/x", b"k/x/1", b"k/y"]
    for key in keys:
        assert shared.ask("key", rig.write(op.PUT, key, b"v", None))[0] == 0
    for after_key in (None, b"", b"a", b"k/"):
        pairs, _ = shared.ask("elsewhere", read(ReadOp.SCAN, b"k/x/", after_key, 99, 999))
        assert [key for key, *_ in pairs] == [b"k/x/1"]
    assert type(shared.ask("elsewhere", read(ReadOp.SCAN, b"k/x", None, 99, 999))) is Denied
    assert isinstance(shared.ask("elsewhere", rig.write(op.CLEAR, b"k/x/", b"z")), RaftKVError)
    assert shared.ask("elsewhere", rig.write(op.CLEAR, b"k/x/", b""))[0] == 0
    assert shared.ask("key", read(ReadOp.EXISTS, keys)) == [True, True, True, False, True]


# ---- the check against what the handlers get, on damaged requests

ODD: list[Any] = [None, True, False, 0, 1, 2, -1, 1.0, 2.0, 48.0, 2**64 - 1, "k/1", b"", b"k", b"k/2", b"r/1", b"x"]
ODD += [[], [b"x"], [[b"x", 1]], [[b"r/1", b"v"]], [[0, [], [[b"x", None]]]], {"a": 1}, {b"x": b"v"}, TXID]


def damaged(value: Any, rng: random.Random) -> Any:
    """Return a copy with one item replaced, inserted, removed or given another type, at any depth."""
    if type(value) is list and value and rng.random() < 0.9:
        index, how = rng.randrange(len(value)), rng.random()
        if how < 0.2:
            return [*value[: index + (how < 0.1)], rng.choice(ODD), *value[index + (how < 0.1) :]]
        return [*value[:index], *([] if how < 0.3 else [damaged(value[index], rng)]), *value[index + 1 :]]
    if type(value) is bytes and value[:1] >= b"\x90" and rng.random() < 0.95:  # a command
        return msgpack.packb(damaged(msgpack.unpackb(value), rng))
    if type(value) is int and rng.random() < 0.5:
        return rng.choice([float(value), bool(value), rng.randrange(64)])
    return rng.choice(ODD)


def touched(request: Any) -> list[tuple[int, bytes]]:
    """Return the keys that a handler would read or write, without asking the request for its `needs`."""
    if isinstance(request, PinnedRead):
        return touched(request.read)
    if isinstance(request, ReadRequest):
        return [
            (READ, key)
            for key in getattr(request, "keys", [getattr(request, f) for f in ("key", "prefix") if hasattr(request, f)])
        ]
    if isinstance(request, ShardWrite):
        return [(WRITE, request.to_array()[KEY_FIELD])]
    if isinstance(request, TxnLock):
        return [(WRITE, key) for key in request.keys]
    parts = getattr(request, "parts", [])
    return [
        (need, key) for part in parts for need, pairs in ((READ, part.reads), (WRITE, part.writes)) for key, _ in pairs
    ]


class Checker:
    """A dispatcher whose handlers only return their request."""

    def __init__(self) -> None:
        def refuse(*_: Any) -> None:
            raise Denied("no")

        def handle(client: Any, request_id: int, *request: Any) -> None:
            self._outcome = request[-1]

        logins: Any = SimpleNamespace(is_ready=True, is_enforced=bool, refuse=refuse, locked_keys=lambda *_: ())
        logins.admits_keyless_nodes = False
        logins.require_key = logins.changed = lambda *_: None
        codec = Codec([*GROUP_COMMANDS.kinds.values(), *CONTROLLER_COMMANDS.kinds.values()])
        handlers = dict.fromkeys(declared_requests(), handle)
        self._dispatcher = dispatch.Dispatcher("test", handlers, codec, logins, SimpleNamespace(is_needed=bool))

    def outcome(self, permissions: Permissions, verb: int, body: list[Any]) -> Any:
        """Return the request that reaches a handler; otherwise the error code of the reply, or 0."""

        def send(frame: bytes) -> None:
            _, _, self._outcome, _ = decode_body(frame[4:])

        login = Login("h:1", None, lambda _: None)
        login.user, login.permissions = User((), {}), permissions
        client = ClientConnection(cast(Any, SimpleNamespace(send=send)), login, SlowLog("test", 1.0, float))
        self._dispatcher.dispatch(client, 1, int(verb), body)
        return self._outcome


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_the_check_sees_every_key_that_a_handler_touches(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, outcome, grants = random.Random(seed), Checker().outcome, Permissions({b"k/": WRITE, b"r/": READ})
    rows = list(samples(WITHOUT_CLUSTER).values())
    requests = [request for allowed, request in rows for _ in range(4 if allowed in (READERS, WRITERS) else 1)]
    passed = refused = 0
    for _ in range(2000):
        verb, body = rng.choice(requests) if rng.random() < 0.7 else relayed(rng.choice(requests))
        pieces = packed(verb, *body).split(b"k/")
        body = decode_body(pieces[0] + b"".join(rng.choice([b"k/", b"r/", b"x/"]) + each for each in pieces[1:]))[1:]
        for _ in range(rng.randint(0, 2)):
            body = changed if type(changed := damaged(body, rng)) is list else []
        result = outcome(grants, verb, body)
        with monkeypatch.context() as patch:
            patch.setattr(checks, "_is_allowed_key_request", lambda *_: False)
            assert outcome(grants, verb, body) == result, (verb, body)
        needs = touched(outcome(users.EVERYTHING, verb, body))
        is_allowed = all(key.startswith((b"k/", b"r/") if need == READ else b"k/") for need, key in needs)
        assert is_allowed or result == Denied.code, (verb, body)
        passed, refused = passed + (bool(needs) and isinstance(result, Operation)), refused + (not is_allowed)
    assert passed > 100 and refused > 100
