"""The permission of every operation, and that a cluster with authentication on executes it only with that one."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

import msgpack
import pytest

from raftkv.daemons import dispatch
from raftkv.daemons.access import checks
from raftkv.daemons.access.logins import Login
from raftkv.daemons.client_connection import ClientConnection
from raftkv.daemons.inspection.slow_log import SlowLog
from raftkv.machines.codec import CONTROLLER_COMMANDS, GROUP_COMMANDS, Codec, number_of
from raftkv.machines.collections.operations import encode_operations
from raftkv.machines.commands.controller import ControlCommand
from raftkv.machines.commands.keys import ShardWrite
from raftkv.machines.commands.transactions import TxnCommand, TxnLock
from raftkv.protocol import users
from raftkv.protocol.credentials import Credentials
from raftkv.protocol.errors import BadRequest, Denied, NotAuthenticated, NotLeader, RaftKVError
from raftkv.protocol.fields import Operation
from raftkv.protocol.frames import decode_body
from raftkv.protocol.member_messages import MemberOp
from raftkv.protocol.messages import Verb
from raftkv.protocol.request_codec import declared_requests
from raftkv.protocol.requests.backups import BackupRequest
from raftkv.protocol.requests.base import UnknownRequest
from raftkv.protocol.requests.cluster import Forwards
from raftkv.protocol.requests.reads import PinnedRead, ReadRequest
from raftkv.protocol.transport.channel import Channel
from raftkv.protocol.users import CHANNEL, READ, WRITE, Permissions, User
from raftkv.sim.process import DaemonProcess
from tests import wire as op
from tests.daemons.access.rig import KEY, Request, SecureRig, daemon_of, packed, read, relayed, txn
from tests.protocol.request_samples import SAMPLES
from tests.wire import KEY as KEY_FIELD
from tests.wire import BackupOp, CoordinateOp, InspectOp, NodesOp, PinOp, ReadOp, UsersOp, WatchOp

K = b"k/1"
TXID = bytes(16)

TABLE = """
WRITE      | user               | 1=put 2=append 3=delete 4=cas 5=put_expiring 6=append_if 7=expire_if 9=delete_if
WRITE      | user               | 11=incr 12=operate 14=incr_expiring 15=overwrite
WRITE      | user audited       | 10=clear 13=delete_slice
READ       | user               | 1=get 2=scan 3=txn_status 4=check 5=scan 6=get 7=shards 8=exists 9=queue 10=read
READ       | user               | 11=read 12=scan 13=check 14=check
CONFIG     | user               | query
STATUS     | monitor filtered   | status
CONTROL    | admin audited      | 65=join 66=leave 67=move 68=give_up 69=drain 70=lift 71=leave_drained 75=lose
CONTROL    | admin audited      | 76=restore_begin 78=restore_end 97=secret 98=allow 99=deny 100=remove_user
CONTROL    | admin audited      | 101=add_user 102=auth 105=correct_join
CONTROL    | node               | 72=register 73=found 74=locate
CONTROL    | admin              | 77=restore_mark
CONTROL    | backup audited     | 79=backed_up
TRANSFER   | admin audited      | transfer
SHARD      | node               | 1=migration 2=migration 3=migration 4=migration 5=migration 6=migration 7=migration
SHARD      | node               | 8=pause_pops
DRAIN      | admin audited      | stop_serving
TXN        | user grant         | 48=txn_commit 50=txn_decide 53=txn_beat
TXN        | node               | 49=txn_prepare 51=txn_resolve 57=txn_vote 58=txn_probe 59=txn_abort 60=txn_sweep
TXN        | user               | 52=txn_lock
COORDINATE | user grant         | 1=txn_commit 2=txn_resolve 6=snapshot
COORDINATE | user               | 3=txn_status
COORDINATE | node               | 4=txn_doubt 5=txn_recover 7=snapshot_defer
LEVEL      | admin audited      | upgrade
MEMBERS    | admin audited      | 1=replace_replica 2=add_replica 3=remove_replica
BACKUP     | backup audited     | 1=backup_halt 3=backup_prepare
BACKUP     | backup             | 2=backup_go_on 4=backup_describe 5=backup_read 6=backup_drop 7=backup_digest
RESTORE    | admin              | restore
GATEWAY    | node               | 1=gateway 2=gateway
HEALTH     | anyone filtered    | health
USERS      | admin              | 1=users
USERS      | node               | 2=fetch_users 3=forward
WATCH      | user               | 1=watch 2=watch 3=lock 4=wait
PIN        | node               | 1=snapshot_served 2=snapshot_hold 3=snapshot_confirm 4=snapshot_cancel
PIN        | user grant         | 5=snapshot_open
PIN        | user               | 6=snapshot_release
INSPECT    | monitor filtered   | 1=sizes 2=hot 3=slow 4=clients 8=events
INSPECT    | user filtered      | 5=locks
INSPECT    | user               | 6=lock 7=lock
NODES      | node key           | 1=init 2=init 4=node_report 10=dial_back 11=forward_redis
NODES      | node key audited   | 3=init
NODES      | monitor            | 5=nodes
NODES      | admin audited      | 6=scale 7=decommission 8=repair 9=drain 12=scale
"""
"""Each operation's cluster-wide permission and flags, its number, and its name in errors and audit records.

`samples` covers the permissions on keys.
"""
ROWS = {
    (Verb[verb.strip()], int(number or 0)): (name, rule.split())
    for verb, rule, operations in (line.split("|") for line in TABLE.strip().splitlines())
    for number, _, name in (each.rpartition("=") for each in operations.split())
}
CARRY_COMMANDS = {Verb.WRITE: ShardWrite, Verb.TXN: TxnCommand, Verb.CONTROL: ControlCommand}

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
        (WRITERS, write(op.INCR_EXPIRING, K, 1, 10**9)),
        (WRITERS, write(op.OVERWRITE, K, b"v", None, None)),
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
        *[(MONITORS, (Verb.INSPECT, [InspectOp[name], 1])) for name in ("HOT", "SLOW", "CLIENTS", "EVENTS")],
        (MONITORS, (Verb.INSPECT, [InspectOp.SIZES])),
        (ADMINS, control(op.JOIN, [[1, ["g1r0:7000"]]])),
        (ADMINS, control(op.CORRECT_JOIN, [[1, ["g1r0:7000"]]], 0, [])),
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
        (NODES, (Verb.NODES, [NodesOp.DESCRIBE, None])),
        *[(NODES, (Verb.NODES, [each, [[], 1, 1, 1]])) for each in (NodesOp.START, NodesOp.CREATE)],
        (NODES, (Verb.NODES, [NodesOp.REPORT, [[b"n", "a:7000", ""], b"", 0, "0.4.0", 3, True, 0, []]])),
        (MONITORS, (Verb.NODES, [NodesOp.OVERVIEW, None])),
        (ADMINS, (Verb.NODES, [NodesOp.SCALE, 2])),
        (ADMINS, (Verb.NODES, [NodesOp.DECOMMISSION, ["a:7000", False]])),
        (ADMINS, (Verb.NODES, [NodesOp.REPAIR, [True, 1000]])),
        (ADMINS, (Verb.NODES, [NodesOp.DRAIN, "a:7000"])),
        (ADMINS, (Verb.NODES, [NodesOp.REPLICAS, 5])),
        (NODES, (Verb.NODES, [NodesOp.DIAL_BACK, None])),
        (NODES, (Verb.NODES, [NodesOp.FORWARD_REDIS, ["c:1", "a:6379", "admin"]])),
        (ADMINS, control(op.SECRET, "other", bytes(32), False)),
        (ADMINS, control(op.ALLOW, "other", READ, b"")),
        (ADMINS, control(op.DENY, "other", CHANNEL, b"")),
        (ADMINS, control(op.REMOVE_USER, "nobody")),
        (ADMINS, control(op.ADD_USER, "restored", [bytes(32)], [])),
        (ADMINS, control(op.AUTH, 2)),
        (ADMINS, (Verb.USERS, [UsersOp.LIST])),
        *[(BACKUPS, (Verb.BACKUP, [each, 9, *([0, 9] if each is BackupOp.READ else [])])) for each in BackupOp],
        (BACKUPS, control(op.BACKED_UP, 1)),
        (ADMINS, (Verb.CONTROL, [packed(op.RESTORE_BEGIN, -1, TXID, 1, 2, 0, TXID, 1)])),  # fails: first_unacked > seq
        (ADMINS, control(op.RESTORE_MARK, 9, b"")),
        (ADMINS, control(op.RESTORE_END, 9, False)),
        (ADMINS, (Verb.RESTORE, [packed(op.RESTORE_FILL, 9, [[K, b"v", 0]])])),
        (NODES, control(op.REGISTER, 0, [])),
        (NODES, control(op.FOUND, "shardkv", 9, [])),
        (NODES, control(op.LOCATE, "shardkv", 9, 1, [])),
        (NODES, (Verb.USERS, [UsersOp.FETCH, 0])),
        (NODES, (Verb.USERS, [UsersOp.FORWARDS, 0])),
        *[(NODES, (verb, body)) for _, verb, body in SAMPLES if verb in (Verb.SHARD, Verb.GATEWAY)],
    ]
    return {row_of(*request): (allowed, request) for allowed, request in rows}


def row_of(verb: int, body: list[Any]) -> tuple[int, int]:
    if (verb, 0) in ROWS:
        return verb, 0
    if verb in CARRY_COMMANDS:
        return verb, msgpack.unpackb(body[-1])[0]
    return verb, body[{Verb.READ: 2, Verb.PIN: 1, Verb.GATEWAY: 2}.get(verb, 0)]


WRONG = (None, True, 1.5, "text", [], {}, [[None]], -2, b"")


def variants(value):
    """Yield copies of a nested array in which one item is wrong or missing."""
    for at, item in enumerate(value):
        yield value[:at]
        others = [wrong for wrong in WRONG if type(wrong) is not type(item) or wrong == [[None]]]
        for changed in [*others, *(variants(item) if type(item) is list else ())]:
            yield [*value[:at], changed, *value[at + 1 :]]


def bodies(verb, body):
    yield from variants(body)
    if verb in CARRY_COMMANDS:
        yield from ([*body[:-1], msgpack.packb(command)] for command in variants(msgpack.unpackb(body[-1])))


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
            daemon._relay.forward = self._counted(daemon._relay.forward)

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
        machine = daemon_of(self.rig.leader(self.rig.controllers)).role.machine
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
