"""Every operation has a row, and a cluster with authentication on executes it only with that row's permission."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, cast

import msgpack
import pytest

from raftkv.daemons.access import checks
from raftkv.daemons.access.logins import Login
from raftkv.daemons.access.operations import COMMAND_AT, OPERATIONS, WHOLE_VERB
from raftkv.daemons.client_connection import ClientConnection
from raftkv.daemons.inspection.slow_log import SlowLog
from raftkv.machines.collections.operations import encode_operations
from raftkv.machines.commands.keys import ShardWrite
from raftkv.machines.commands.transactions import TxnCommand, TxnCommit
from raftkv.machines.kv import KvMachine
from raftkv.machines.rules import refuse_parts
from raftkv.protocol.backup_messages import BackupOp
from raftkv.protocol.credentials import Credentials
from raftkv.protocol.errors import BadRequest, Denied, NotAuthenticated, RaftKVError
from raftkv.protocol.fields import from_array
from raftkv.protocol.frames import decode_body
from raftkv.protocol.inspect_messages import InspectOp
from raftkv.protocol.member_messages import MemberOp
from raftkv.protocol.messages import ReadOp, Verb, decode_read_body, decode_write_body
from raftkv.protocol.node_messages import NodesOp
from raftkv.protocol.pin_messages import PinOp
from raftkv.protocol.transport.channel import Channel
from raftkv.protocol.txn_messages import CoordinateOp, decode_coordinate_body, decode_txn_body
from raftkv.protocol.users import ADMIN, CHANNEL, READ, WRITE, Permissions, User, UsersOp
from raftkv.protocol.watch_messages import WatchOp
from raftkv.sim.process import DaemonProcess
from tests import wire as op
from tests.daemons.access.rig import KEY, Request, SecureRig, daemon_of, packed, read, relayed, txn
from tests.wire import KEY as KEY_FIELD

K = b"k/1"
TXID = bytes(16)

GRANTS = {
    "plain": "",
    "read": "read",
    "write": "write",
    "channel": "channel",
    "script": "script",
    "monitor": "monitor",
    "backup": "backup",
    "admin": "admin",
}
"""The users with one permission. The user "elsewhere" has all permissions by prefix, but only on a longer one."""
NODES = {"key"}
ADMINS = NODES | {"admin"}
BACKUPS = ADMINS | {"backup"}
MONITORS = BACKUPS | {"monitor"}
WRITERS = ADMINS | {"write"}
READERS = WRITERS | {"read"}
USERS = NODES | {*GRANTS, "elsewhere"}
WITH_A_GRANT = READERS | {"elsewhere"}
EVERYONE = USERS | {"anonymous"}

Sample = tuple[set[str], Request]
WITHOUT_CLUSTER = SimpleNamespace(
    txid=lambda: TXID,
    write=lambda number, *fields: (Verb.WRITE, [1, packed(number, 0, TXID, 1, 1, 0, *fields)]),
    control=lambda number, *fields: (Verb.CONTROL, [packed(number, -1, TXID, 1, 1, 0, *fields)]),
)


def samples(rig: Any) -> dict[tuple[int, int], Sample]:
    """Return a request for each row, and who may send it. The requests leave the cluster usable."""
    write, control, txid = rig.write, rig.control, rig.txid
    parts = [[0, [], [[K, b"v"]]]]
    rows: list[Sample] = [
        (WRITERS, write(op.PUT, K, b"v", None)),
        (WRITERS, write(op.APPEND, K, b"v")),
        (WRITERS, write(op.DELETE, K)),
        (WRITERS, write(op.CAS, K, b"v", b"w")),
        (WRITERS, write(op.PUT_EXPIRING, K, b"v", None, 10**9, 0)),
        (WRITERS, write(op.APPEND_IF, K, b"v", None)),
        (WRITERS, write(op.EXPIRE_IF, K, None, 10**9)),
        (WRITERS, write(op.DELETE_IF, K, 1)),
        (WRITERS, write(op.CLEAR, b"k/", b"")),
        (WRITERS, write(op.DELETE_SLICE, b"k/", b"", None, 9)),
        (WRITERS, write(op.INCR, K, 1)),
        (WRITERS, write(op.OPERATE, K, encode_operations([]))),
        (READERS, read(ReadOp.QUERY, K, encode_operations([]))),
        (READERS, read(ReadOp.NODES, K, 1, [1])),
        (READERS, (Verb.WATCH, [WatchOp.CHANGE, 0, K, 0, 0, 0])),
        (READERS, read(ReadOp.GET, K)),
        (READERS, read(ReadOp.SCAN, b"k/", None, 9, 99)),
        (READERS, read(ReadOp.PAGES, b"k/", None, 9, 99, [0])),
        (READERS, read(ReadOp.RANGE, b"k/", b"", None, [0], 9, 99, 0)),
        (READERS, read(ReadOp.CHECK_RANGE, b"k/", b"", None, [0], [1, 1, 1])),
        (WITH_A_GRANT, (Verb.PIN, [1, PinOp.OPEN, txid()])),
        (USERS, (Verb.PIN, [1, PinOp.RELEASE, txid()])),
        *[(NODES, (Verb.PIN, [1, each, txid()])) for each in (PinOp.SERVED, PinOp.CANCEL)],
        (NODES, (Verb.PIN, [1, PinOp.CONFIRM, txid(), 0, 0])),
        (NODES, (Verb.PIN, [1, PinOp.HOLD, txid(), 0, []])),
        (WITH_A_GRANT, (Verb.COORDINATE, [CoordinateOp.SNAPSHOT])),
        (NODES, (Verb.COORDINATE, [CoordinateOp.DEFER, 0])),
        (READERS, read(ReadOp.GETS, [b"k/x/1", K])),
        (READERS, read(ReadOp.VERSIONS, [b"k/x/1", K])),
        (READERS, read(ReadOp.EXISTS, [b"k/x/1", K])),
        (READERS, read(ReadOp.CHECK, [b"k/x/1", K])),
        (READERS, read(ReadOp.QUEUE, txid(), [b"k/x/1", b"k/queued"])),
        (USERS, read(ReadOp.OUTCOME, txid())),
        (USERS, read(ReadOp.SHARDS)),
        (READERS, (Verb.WATCH, [WatchOp.START, 0, b"k/", 0])),
        (READERS, (Verb.WATCH, [WatchOp.POLL, 0, b"k/", 0, 0, 0, 1, b"\x01", [], [], []])),
        (WRITERS, (Verb.WATCH, [WatchOp.TURN, 0, b"k/free", 0, 0])),
        (USERS, (Verb.INSPECT, [InspectOp.LOCKS, 0, b"", 0])),
        (READERS, (Verb.INSPECT, [InspectOp.HOLDER, 0, K])),
        (WRITERS, (Verb.INSPECT, [InspectOp.HOLD, 0, K, "", 0, "host", 1, "program", "user"])),
        (WRITERS, txn(op.TXN_COMMIT, txid(), parts)),
        (WRITERS, txn(op.TXN_LOCK, txid(), txid(), 0, [b"k/x/locked", b"k/locked"])),
        (WITH_A_GRANT, txn(op.TXN_BEAT, txid(), [0])),
        (WITH_A_GRANT, txn(op.TXN_DECIDE, txid(), False, [0])),
        (NODES, txn(op.TXN_PREPARE, txid(), 9, 1, [[0, [[K, 10**9]], []]])),
        (NODES, txn(op.TXN_VOTE, txid(), 9, 1, [0], [[0, [[K, 10**9]], []]])),
        (NODES, txn(op.TXN_RESOLVE, 9, 1)),
        (NODES, txn(op.TXN_PROBE, txid(), 9, 1, [0])),
        (NODES, txn(op.TXN_ABORT, txid(), [0])),
        (NODES, txn(op.TXN_SWEEP, 0, [0])),
        (WRITERS, (Verb.COORDINATE, [CoordinateOp.COMMIT, txid(), parts])),
        (WITH_A_GRANT, (Verb.COORDINATE, [CoordinateOp.RESOLVE, txid(), [0]])),
        (USERS, (Verb.COORDINATE, [CoordinateOp.STATUS, txid()])),
        (NODES, (Verb.COORDINATE, [CoordinateOp.DOUBT, [txid()]])),
        (NODES, (Verb.COORDINATE, [CoordinateOp.RECOVER, []])),
        (EVERYONE, (Verb.HEALTH, [])),
        (USERS, (Verb.CONFIG, [-1, -1, 0])),
        (MONITORS, (Verb.STATUS, [])),
        *[(MONITORS, (Verb.INSPECT, [InspectOp[name], 1])) for name in ("SIZES", "HOT", "SLOW", "CLIENTS")],
        (ADMINS, control(op.JOIN, [[1, ["g1r0:7000"]]])),
        (ADMINS, control(op.LEAVE, [9])),
        (ADMINS, control(op.GIVE_UP, [9])),
        (ADMINS, control(op.DRAIN, [9], 1)),
        (ADMINS, control(op.LEAVE_DRAINED, [9], 1)),
        (ADMINS, control(op.LIFT, 9)),
        (ADMINS, control(op.MOVE, 0, 9)),
        (ADMINS, control(op.LOSE, "shardkv", [9], 1, [], [])),
        (ADMINS, (Verb.DRAIN, [1, 99])),
        (ADMINS, (Verb.TRANSFER, [9])),
        (ADMINS, (Verb.LEVEL, [1])),
        *[(ADMINS, (Verb.MEMBERS, [each, 9, None, 10**9])) for each in MemberOp],
        *[(NODES, (Verb.NODES, [NodesOp[name], None])) for name in ("DESCRIBE", "START", "CREATE", "REPORT")],
        (MONITORS, (Verb.NODES, [NodesOp.OVERVIEW, None])),
        (ADMINS, (Verb.NODES, [NodesOp.SCALE, 2])),
        (ADMINS, (Verb.NODES, [NodesOp.DECOMMISSION, ["a:7000", False]])),
        (ADMINS, (Verb.NODES, [NodesOp.REPAIR, [True, 1000]])),
        (ADMINS, control(op.SECRET, "other", bytes(32), False)),
        (ADMINS, control(op.ALLOW, "other", READ, b"")),
        (ADMINS, control(op.DENY, "other", CHANNEL, b"")),
        (ADMINS, control(op.REMOVE_USER, "nobody")),
        (ADMINS, control(op.ADD_USER, "restored", [bytes(32)], [])),
        (ADMINS, control(op.AUTH, 2)),
        (ADMINS, (Verb.USERS, [UsersOp.LIST])),
        *[(BACKUPS, (Verb.BACKUP, [each, 0])) for each in BackupOp],
        (BACKUPS, control(op.BACKED_UP, 1)),
        (ADMINS, (Verb.CONTROL, [packed(op.RESTORE_BEGIN, -1, TXID, 1, 2, 0, TXID, 1)])),  # fails: first_unacked > seq
        (ADMINS, control(op.RESTORE_MARK, 9, b"")),
        (ADMINS, control(op.RESTORE_END, 9, False)),
        (ADMINS, (Verb.RESTORE, [packed(op.RESTORE_FILL, 9, [[K, b"v", 0]])])),
        (NODES, control(op.REGISTER, 0, [])),
        (NODES, control(op.FOUND, "shardkv", 9, [])),
        (NODES, control(op.LOCATE, "shardkv", 9, 1, [])),
        (NODES, (Verb.USERS, [UsersOp.FETCH, 0])),
        (NODES, (Verb.USERS, [UsersOp.FORWARDS])),
        (NODES, (Verb.SHARD, [1, 0, 9, 9, 1])),
        (NODES, (Verb.GATEWAY, [])),
    ]
    return {row_of(*request): (allowed, request) for allowed, request in rows}


def row_of(verb: int, body: list[Any]) -> tuple[int, int]:
    if (verb, WHOLE_VERB) in OPERATIONS:
        return verb, WHOLE_VERB
    if verb in COMMAND_AT:
        return verb, msgpack.unpackb(body[COMMAND_AT[verb]])[0]
    return verb, body[{Verb.READ: 2, Verb.PIN: 1}.get(verb, 0)]


COMMANDS = {
    Verb.WRITE: "PUT APPEND DELETE CAS PUT_EXPIRING APPEND_IF EXPIRE_IF DELETE_IF CLEAR INCR OPERATE DELETE_SLICE",
    Verb.TXN: "TXN_COMMIT TXN_PREPARE TXN_DECIDE TXN_RESOLVE TXN_LOCK TXN_BEAT TXN_VOTE TXN_PROBE TXN_ABORT TXN_SWEEP",
    Verb.CONTROL: "JOIN LEAVE MOVE GIVE_UP DRAIN LIFT LEAVE_DRAINED REGISTER FOUND LOCATE LOSE RESTORE_BEGIN "
    "RESTORE_MARK RESTORE_END BACKED_UP SECRET ALLOW DENY REMOVE_USER ADD_USER AUTH",
}
"""The commands that each verb carries. Errors and audit records have these names in lower case."""


def test_commands_keep_their_released_names() -> None:
    for verb, names in COMMANDS.items():
        assert [OPERATIONS[verb, getattr(op, name)].name for name in names.split()] == names.lower().split()


def test_administrative_commands_are_audited() -> None:
    for verb, names in COMMANDS.items():
        for name in names.split():
            is_audited = verb == Verb.CONTROL and name not in ("REGISTER", "FOUND", "LOCATE", "RESTORE_MARK")
            assert (OPERATIONS[verb, getattr(op, name)].details is not None) == is_audited, name


def test_every_operation_has_a_row() -> None:
    numbers: dict[int, Any] = {
        **{verb: [getattr(op, name) for name in names.split()] for verb, names in COMMANDS.items()},
        Verb.READ: ReadOp,
        Verb.COORDINATE: CoordinateOp,
        Verb.BACKUP: BackupOp,
        Verb.MEMBERS: MemberOp,
        Verb.USERS: UsersOp,
        Verb.WATCH: WatchOp,
        Verb.PIN: PinOp,
        Verb.INSPECT: InspectOp,
        Verb.NODES: NodesOp,
        Verb.RELAY: (),
    }
    assert set(OPERATIONS) == {(verb, number) for verb in Verb for number in numbers.get(verb, [WHOLE_VERB])}


class Shared:
    """The cluster, its users, and a record of the test's requests that have reached a handler."""

    def __init__(self, rig: SecureRig) -> None:
        self.rig = rig
        self.who: dict[str, Credentials | None] = {"anonymous": None, "key": KEY}
        for name, permission in GRANTS.items():
            self.who[name] = rig.user(name, permission, b"k/" if name in ("read", "write", "channel") else b"")
        self.who["elsewhere"] = rig.user("elsewhere", "read,write,channel", b"k/x/")
        self.handled = 0
        self._channels: dict[tuple[str, DaemonProcess], Channel] = {}
        for process in rig.cluster.daemons:
            verbs = cast(dict[int, Any], daemon_of(process)._service._verbs)
            verbs.update({verb: self._counted(handler) for verb, handler in verbs.items()})

    def _counted(self, handler: Callable[..., None]) -> Callable[..., None]:
        def counted(client: ClientConnection, *request: Any) -> None:
            self.handled += client.login.address.startswith(self.rig.clerks[0].host + ":")
            handler(client, *request)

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
        machine = daemon_of(self.rig.leader(self.rig.controllers)).role.machine
        return rows, machine.users.num, cast(Any, machine).config_num


@pytest.fixture(scope="module")
def shared() -> Iterator[Shared]:
    with SecureRig(servers=2, controllers=2, coordinators=2) as rig:
        yield Shared(rig)


@pytest.mark.long
@pytest.mark.parametrize("row", OPERATIONS, ids=lambda row: f"{Verb(row[0]).name} {row[1]:d} {OPERATIONS[row].name}")
def test_an_operation_needs_exactly_its_permission(shared: Shared, row: tuple[int, int]) -> None:
    allowed, request = samples(shared.rig)[row]
    is_filtered = OPERATIONS[row].name in ("status", "health", "sizes", "hot", "slow", "clients", "locks")
    through_relay = ADMINS if is_filtered else allowed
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
        assert shared.handled == (not is_answered_by_check), (name, is_relayed, reply)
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
def test_a_malformed_command_reaches_no_handler(shared: Shared, is_relayed: bool) -> None:
    rig = shared.rig
    for request in (txn(op.TXN_DECIDE, rig.txid(), 0, [0]), rig.write(op.PUT, "k/1", b"v", None)):
        for name, error in (("anonymous", NotAuthenticated), ("plain", BadRequest), ("admin", BadRequest)):
            assert type(shared.ask(name, request, is_relayed=is_relayed)) is error, (name, request)
            assert not shared.handled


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


# ---- the check against the handlers' own decoding, on damaged requests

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


def touched(verb: int, body: list[Any], machine: KvMachine) -> list[tuple[int, bytes]]:
    """Return the keys that a handler would read or write. Raise what it raises for a malformed request."""
    parts: Any = []
    if verb == Verb.RELAY and body and type(body[0]) is int:
        return touched(body[0], body[1:], machine)
    if verb == Verb.READ:
        fields = decode_read_body(body)._asdict()
        return [(READ, key) for key in fields.get("keys", [fields[f] for f in ("key", "prefix") if f in fields])]
    if verb == Verb.WRITE:
        raw = decode_write_body(body)[1]
        machine.validate(machine.codec.decode_untrusted(raw), ShardWrite)
        return [(WRITE, msgpack.unpackb(raw)[KEY_FIELD])]
    if verb == Verb.TXN:
        raw = decode_txn_body(body)
        machine.validate(machine.codec.decode_untrusted(raw), TxnCommand)
        command = msgpack.unpackb(raw)
        if command[0] == op.TXN_LOCK:
            return [(WRITE, key) for key in command[4]]
        parts = command[-1] if command[0] in (op.TXN_COMMIT, op.TXN_PREPARE, op.TXN_VOTE) else []
    elif verb == Verb.COORDINATE:
        parts = decode_coordinate_body(body).parts
        parts = [] if refuse_parts(from_array(TxnCommit, [TXID, parts]).parts, 1, 2) else parts
    return [
        (need, key) for _, *both in parts for need, pairs in zip((READ, WRITE), both, strict=True) for key, _ in pairs
    ]


def outcome(grants: dict[bytes, int], verb: int, body: list[Any]) -> bool | type[RaftKVError]:
    """Return whether the check passes the request to its handler, or the type of its error."""

    def refuse(*_: Any) -> None:
        raise Denied("no")

    login = Login("h:1", None, lambda _: None)
    login.user, login.permissions = User((), grants), Permissions(grants)
    client = ClientConnection(cast(Any, SimpleNamespace(send=len)), login, SlowLog("test", 1.0, float))
    logins = SimpleNamespace(
        is_ready=True, require_key=lambda *_: None, is_enforced=bool, refuse=refuse, locked_keys=lambda *_: ()
    )
    logins.changed = lambda *_: None
    try:
        return checks.check(cast(Any, logins), client, 1, verb, body) is not None
    except RaftKVError as error:
        return type(error)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_the_check_sees_every_key_that_a_handler_touches(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, machine, grants = random.Random(seed), KvMachine(1), {b"k/": WRITE, b"r/": READ}
    machine.set_level(2)
    rows = list(samples(WITHOUT_CLUSTER).values())
    requests = [request for allowed, request in rows for _ in range(4 if allowed in (READERS, WRITERS) else 1)]
    passed = refused = 0
    for _ in range(2000):
        verb, body = rng.choice(requests) if rng.random() < 0.7 else relayed(rng.choice(requests))
        pieces = packed(verb, *body).split(b"k/")
        body = decode_body(pieces[0] + b"".join(rng.choice([b"k/", b"r/", b"x/"]) + each for each in pieces[1:]))[1:]
        for _ in range(rng.randint(0, 2)):
            body = changed if type(changed := damaged(body, rng)) is list else []
        outcome({b"": ADMIN}, verb, body)  # reaches the audit's view of the request
        result = outcome(grants, verb, body)
        with monkeypatch.context() as patch:
            patch.setattr(checks, "_is_allowed_key_request", lambda *_: False)
            assert outcome(grants, verb, body) == result, (verb, body)
        try:
            needs = touched(verb, body, machine)
        except RaftKVError:
            continue
        is_allowed = all(key.startswith((b"k/", b"r/") if need == READ else b"k/") for need, key in needs)
        assert is_allowed or result is Denied, (verb, body)
        passed, refused = passed + (bool(needs) and result is True), refused + (not is_allowed)
    assert passed > 100 and refused > 100
