"""A sample of each request, the users who may send it, and its malformed variants."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import msgpack

from raftkv.machines.collections.operations import encode_operations
from raftkv.machines.commands.controller import ControlCommand
from raftkv.machines.commands.keys import ShardWrite
from raftkv.machines.commands.transactions import TxnCommand
from raftkv.protocol.member_messages import MemberOp
from raftkv.protocol.messages import Verb
from raftkv.protocol.users import CHANNEL, READ
from tests import wire as op
from tests.daemons.server.access.rig import Request, packed, read, txn
from tests.protocol.request_samples import SAMPLES
from tests.wire import BackupOp, CoordinateOp, InspectOp, NodesOp, PinOp, ReadOp, UsersOp, WatchOp

K = b"k/1"
TXID = bytes(16)

TABLE = """
WRITE      | user               | 1=put 2=append 3=delete 4=cas 5=put_expiring 6=append_if 7=expire_if 9=delete_if
WRITE      | user               | 11=incr 12=operate 14=incr_expiring 15=overwrite 16=incr_capped
WRITE      | user audited       | 10=clear 13=delete_slice
WRITE      | admin audited      | 17=retain
WRITE      | backup audited     | 112=set_trail 113=trim_trail
READ       | user               | 1=get 2=scan 3=txn_status 4=check 5=scan 6=get 7=shards 8=exists 9=queue 10=read
READ       | user               | 11=read 12=scan 13=check 14=check 15=retain 16=changes
READ       | backup             | 17=read_trails
READ       | backup audited     | 18=read_users
CONFIG     | user               | query
STATUS     | monitor filtered   | status
CONTROL    | admin audited      | 65=join 66=leave 67=move 68=give_up 69=drain 70=lift 71=leave_drained 75=lose
CONTROL    | admin audited      | 76=restore_begin 78=restore_end 97=secret 98=allow 99=deny 100=remove_user
CONTROL    | admin audited      | 101=add_user 102=auth 105=correct_join 117=restore_end_at
CONTROL    | node               | 72=register 73=found 74=locate
CONTROL    | admin              | 77=restore_mark 116=restore_step
CONTROL    | backup audited     | 79=backed_up 118=begin_chain 119=end_chain
CONTROL    | backup             | 120=record_cut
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
NODES      | node key           | 1=init 2=init 4=node_report 10=dial_back 11=forward_redis 13=dial_peer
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
        (ADMINS, write(op.RETAIN, b"k/", 0, False)),
        (READERS, read(ReadOp.RULES, b"k/", [0])),
        (READERS, read(ReadOp.JOURNAL, b"k/", b"", False, [9, 0], 9, 99)),
        (WRITERS, write(op.INCR, K, 1)),
        (WRITERS, write(op.INCR_EXPIRING, K, 1, 10**9)),
        (WRITERS, write(op.INCR_CAPPED, K, 1, 0, 10**9)),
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
        (WITH_A_GRANT | BACKUPS, (Verb.PIN, [1, PinOp.OPEN, txid()])),
        (USERS, (Verb.PIN, [1, PinOp.RELEASE, txid()])),
        *[(NODES, (Verb.PIN, [1, each, txid()])) for each in (PinOp.SERVED, PinOp.CANCEL)],
        (NODES, (Verb.PIN, [1, PinOp.CONFIRM, txid(), 0, 0])),
        (NODES, (Verb.PIN, [1, PinOp.HOLD, txid(), 0, []])),
        (WITH_A_GRANT | BACKUPS, (Verb.COORDINATE, [CoordinateOp.SNAPSHOT])),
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
        (NODES, (Verb.NODES, [NodesOp.DIAL_PEER, 1])),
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
        (BACKUPS, control(op.BEGIN_CHAIN, bytes(8), None)),
        (BACKUPS, control(op.END_CHAIN, bytes(8))),
        (BACKUPS, control(op.RECORD_CUT, TXID, 1, [1, 2, 3])),
        (BACKUPS, write(op.SET_TRAIL, TXID, 0)),
        (BACKUPS, write(op.TRIM_TRAIL, TXID, 1)),
        (BACKUPS, read(ReadOp.TRAILS, TXID, [[0, 1]], 99)),
        (BACKUPS, read(ReadOp.USERS)),
        (ADMINS, (Verb.CONTROL, [packed(op.RESTORE_BEGIN, -1, TXID, 1, 2, 0, TXID, 1)])),  # fails: first_unacked > seq
        (ADMINS, control(op.RESTORE_MARK, 9, b"")),
        (ADMINS, control(op.RESTORE_END, 9, False)),
        (ADMINS, control(op.RESTORE_STEP, 9, 1, 1, b"")),
        (ADMINS, control(op.RESTORE_END_AT, 9, 1)),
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
