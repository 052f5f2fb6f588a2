"""The command table of all state machines: each command's number, fields in order, sender and cluster version.

A command is an array of its number followed by its fields. Numbers are stored in logs, so they are never changed or
reused. A new command needs an unreleased cluster version (`docs/upgrading.md`): replicas of an older release stop
at an unknown number, so the command must not enter the log until all replicas know it. Adding a field also requires a
new command, because an array of unexpected length has no effect.

The following fields need explanation. `_ms` stands for milliseconds, and a gid is a group ID.

    client_id          16 random bytes
    seq                the request's sequence number, counted from 1 for each client and shard
    first_unacked      the lowest sequence number whose reply the client hasn't received yet
    first_sent_ms      the cluster time at which the request was first sent; retries keep it
    if_version         the version that the key must have, 0 if it must be absent; nil for no condition
    ttl_ms             the value's time to live; 0 if `expires_ms` is given
    expires_ms         the value's expiry time on the shard's clock; 0 if `ttl_ms` is given
    map_time_ms        a lower bound of cluster time (the controllers' clock)
    rows_max           the maximum number of keys to examine
    by                 a signed 64-bit integer
    spared             a longer prefix whose keys are not deleted; empty for none
    low                the key at which a slice begins
    operations         a bin: the msgpack array of operations that `collections/operations.py` describes
    owner              the owner ID of a collection's pages (`collection_rows.py`)

    config_num         in a migration: the configuration that assigned the shard to the destination group
    attempt            the number of this import attempt, from 1
    list_id            identifies the source's change list: the log index of the entry that started the list
    chunk              how many chunks the import has applied before this one; IMPORT_ASK counts as one
    rows               an array of [suffix, row, or nil if it was deleted]; a suffix is the part of an engine key
                       after the shard's prefix
    cursor             the suffix after which the next page begins; nil at the end of a pass
    source_index       the log index of the source's state that the page was read from
    base_index         the source's log index up to which its changes have been copied
    stamp_floor_ms     the shard's minimum timestamp
    drain              the number of a drain (`group/drains.py`)
    gids, shards, kept the fields of a loss record (`protocol/losses.py`)
    restore            the number of a restore; `protocol/restores.py` explains backup_id, floor_ms and mark
    pieces             an array of [key, value, ttl_ms or 0, type, [[number, page], …]]: collections with some pages

    role               a group's role: "shardkv" or "coordinator"
    stores             a group's initial members: an array of [replica ID, store ID], ascending
    index              the log index of a group's membership
    seats              the addresses of a group's members: an array of [replica ID, address], ascending
    revision, change   the node table's revision, and a bin with a `Change` (`protocol/node_records.py`)

    txid               the transaction ID, 16 bytes: the cluster time at which the client created it, and 8 random bytes
    age                when this transaction, or an earlier attempt at it, first requested a lock; encoded like a txid
    parts              an array of [shard, reads, writes]; reads are [key, version], writes [key, value], each key once.
                       The value is nil to delete the key, and [value, ttl_ms, expires_ms] if it is to expire: the time
                       to live counts from the commit. From cluster version 2 on it may be [operations, the 16-byte
                       digest of their replies] (`collection_writes.py`). From version 3 on, a part may have a fourth
                       item: the scanned ranges, as [prefix, low, high or nil, number of keys found in this shard]
    coordinator        the gid of the coordinator group
    term               the term of that group's leader
    shards             in TXN_VOTE: all shards of the transaction, including those of other groups
    safe_ms            the safe point: no shard holds, or will hold, a vote for a txid older than this cluster time
    digest             a 16-byte hash of the parts: a txid must not be reused with different parts

    credential         the SHA-256 of a secret, or empty for a certificate; nil drops the user's older credential
    permissions, mode  the bits and the `Mode` of `protocol/users.py`; `users.py` explains the fields of USERS
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, unique
from typing import Final, NamedTuple

# Groups that serve shards
PUT: Final = 1
APPEND: Final = 2
DELETE: Final = 3
CAS: Final = 4  # replace the value if it is as expected
PUT_EXPIRING: Final = 5
APPEND_IF: Final = 6  # append if the key is at a version
EXPIRE_IF: Final = 7  # let a value expire at another time, or never, if the key is at a version
SET: Final = 8  # store a value, for a sender that never repeats the command
DELETE_IF: Final = 9  # delete a key if it is at a version
CLEAR: Final = 10  # delete the shard's keys that have a prefix
INCR: Final = 11  # add to the integer in a key
OPERATE: Final = 12  # apply operations to the collection in a key
DELETE_SLICE: Final = 13  # delete a bounded number of the shard's keys that have a prefix
CONFIG: Final = 32  # take the next configuration
MAP_TIME: Final = 33  # move map time on, and drop what has grown too old
IMPORT_START: Final = 34  # begin to copy a shard
IMPORT_CHUNK: Final = 35  # store a page of the copy
IMPORT_ASK: Final = 36  # note that the source is asked to freeze the shard
IMPORT_INSTALL: Final = 37  # store the last changes, and serve the shard
IMPORT_DROP: Final = 38  # give this attempt at the import up
IMPORT_RELEASED: Final = 39  # note that the source has deleted the shard
EXPORT_LIST: Final = 40  # begin to list the keys of a shard that change
EXPORT_ASK: Final = 41  # freeze the shard for its next owner
EXPORT_RELEASE: Final = 42  # delete the shard: its next owner has all of it
STOP_SERVING: Final = 43  # close the shards, if they are empty, so that the last group can leave
SERVE_AGAIN: Final = 44  # open the shards again: the last group stays
PURGE: Final = 45  # remove keys that have expired
LOCATED: Final = 46  # remember where the controllers and other groups live
CONFIG_LOST: Final = 47  # take the next configuration, which gives up groups that are lost
TXN_COMMIT: Final = 48  # commit a transaction whose shards are all here
TXN_PREPARE: Final = 49  # vote on a transaction, and lock its keys on a yes
TXN_DECIDE: Final = 50  # commit or abort it in these shards; what is aborted can't be prepared there any more
TXN_RESOLVE: Final = 51  # say what earlier terms of the coordinators have prepared, and let them prepare no more
TXN_LOCK: Final = 52  # take explicit locks
TXN_BEAT: Final = 53  # a heartbeat: keep a transaction's explicit locks
RESTORE_CLOSE: Final = 54  # close the shards, if they are empty, so that a backup is restored into them
RESTORE_FILL: Final = 55  # store pairs of the backup
RESTORE_OPEN: Final = 56  # serve the shards again: the restore is over
TXN_VOTE: Final = 57  # like TXN_PREPARE, but a yes in all of `shards` is the commit, and a no leaves a tombstone
TXN_PROBE: Final = 58  # make the votes of these shards final: seal another leader's yes, or else abort
TXN_ABORT: Final = 59  # abort a transaction of which some shard has a tombstone, even if these have voted yes
TXN_SWEEP: Final = 60  # take a safe point, drop old outcomes, and report how far the safe point may advance
USERS: Final = 61  # update the copy of the user table
REAP: Final = 62  # delete pages of a collection that no longer exists
RESTORE_PIECES: Final = 63  # store collections of the backup, or some of their pages

# Controllers
INIT: Final = 64  # found the cluster
JOIN: Final = 65
LEAVE: Final = 66
MOVE: Final = 67
GIVE_UP: Final = 68  # let groups leave, and if none is left give up all shards with their data
DRAIN: Final = 69  # begin to drain the last groups
LIFT: Final = 70  # end the drain: the groups stay
LEAVE_DRAINED: Final = 71  # let the drained groups leave
REGISTER: Final = 72  # keep the addresses of a group of coordinators
FOUND: Final = 73  # let stores found a group, unless others have founded it before
LOCATE: Final = 74  # keep where the members of a group live
LOSE: Final = 75  # give up groups that are lost with all their disks
RESTORE_BEGIN: Final = 76  # keep the map as it is while a backup is restored
RESTORE_MARK: Final = 77  # keep how far the restore has got
RESTORE_END: Final = 78  # complete the restore, or cancel it
BACKED_UP: Final = 79  # keep the map time of a backup that is complete
INIT_CLOSED: Final = 96  # create the cluster with authentication on
SECRET: Final = 97  # give a user a credential, and create the user if needed
ALLOW: Final = 98
DENY: Final = 99
REMOVE_USER: Final = 100
ADD_USER: Final = 101  # create a user from a backup, unless it exists
AUTH: Final = 102  # set the authentication mode
PLACE: Final = 103  # change the node table, if it and the shard map are still as the leader saw them

# Coordinators, beside MAP_TIME, LOCATED and USERS
BEGIN: Final = 80
DECIDE: Final = 81  # commit or abort a transaction that has begun
FENCE: Final = 82  # keep a transaction that isn't known from beginning
SETTLE: Final = 83  # commit or abort a fenced transaction, by what its shards know of it
END: Final = 84  # note that all shards have heard how these transactions ended
TAKE_OVER: Final = 85  # as the new leader: abort what has begun and isn't decided
UNFENCE: Final = 86  # drop the record of a fenced transaction whose outcome its shards no longer know


@unique
class Sender(Enum):
    """Who sends a command to the leader that writes it to the log."""

    CLIENT = "a client"
    LEADER = "the group's own leader"
    GROUP = "another group's leader"
    COORDINATOR = "the coordinators' leader"


class CommandSpec(NamedTuple):
    """What is known of one kind of command.

    Its last fields, as many as `optional` says, may be missing: earlier releases leave them out.
    """

    number: int
    name: str
    fields: tuple[str, ...]
    sender: Sender
    level: int = 0
    optional: int = 0

    @property
    def items(self) -> int:
        """The length of the command's array: its number and all fields."""
        return len(self.fields) + 1


CommandTable = dict[int, CommandSpec]

_HEADER: Final = ("shard", "client_id", "seq", "first_unacked", "first_sent_ms")
"""The fields that follow the number in every command of a client's session. Such a command is applied once, however
often it is sent (`sessions.py`)."""
_CLIENT, _LEADER, _GROUP, _COORDINATOR = Sender.CLIENT, Sender.LEADER, Sender.GROUP, Sender.COORDINATOR
_LOCATED: Final = CommandSpec(LOCATED, "LOCATED", ("controllers", "groups"), _LEADER, 1)
_USERS: Final = CommandSpec(USERS, "USERS", ("since", "num", "mode", "revoked_num", "rows", "names"), _LEADER, 2)


def table_of(commands: Iterable[CommandSpec]) -> CommandTable:
    """Return a table in which these commands are looked up by their numbers. No two may have the same number."""
    table: CommandTable = {}
    for command in commands:
        assert command.number not in table, command
        table[command.number] = command
    return table


def above(table: CommandTable, level: int) -> frozenset[int]:
    """Return the numbers of the commands that need a higher level than `level`: a group at that level refuses them."""
    return frozenset([number for number, command in table.items() if command.level > level])


GROUP_COMMANDS: Final[CommandTable] = table_of(
    (
        CommandSpec(PUT, "PUT", (*_HEADER, "key", "value", "if_version"), _CLIENT),
        CommandSpec(APPEND, "APPEND", (*_HEADER, "key", "suffix"), _CLIENT),
        CommandSpec(DELETE, "DELETE", (*_HEADER, "key"), _CLIENT),
        CommandSpec(CAS, "CAS", (*_HEADER, "key", "expected", "new"), _CLIENT),
        CommandSpec(
            PUT_EXPIRING, "PUT_EXPIRING", (*_HEADER, "key", "value", "if_version", "ttl_ms", "expires_ms"), _CLIENT
        ),
        CommandSpec(APPEND_IF, "APPEND_IF", (*_HEADER, "key", "suffix", "if_version"), _CLIENT, 1),
        CommandSpec(EXPIRE_IF, "EXPIRE_IF", (*_HEADER, "key", "if_version", "ttl_ms"), _CLIENT, 1),
        CommandSpec(SET, "SET", ("shard", "key", "value", "ttl_ms", "expires_ms"), _LEADER, 1),
        CommandSpec(DELETE_IF, "DELETE_IF", (*_HEADER, "key", "if_version"), _CLIENT, 1),
        CommandSpec(CLEAR, "CLEAR", (*_HEADER, "prefix", "spared"), _CLIENT, 1),
        CommandSpec(INCR, "INCR", (*_HEADER, "key", "by"), _CLIENT, 2),
        CommandSpec(OPERATE, "OPERATE", (*_HEADER, "key", "operations"), _CLIENT, 2),
        CommandSpec(DELETE_SLICE, "DELETE_SLICE", (*_HEADER, "prefix", "low", "high", "rows_max"), _CLIENT, 3),
        CommandSpec(CONFIG, "CONFIG", ("encoded_map",), _LEADER),
        CommandSpec(MAP_TIME, "MAP_TIME", ("map_time_ms",), _LEADER),
        CommandSpec(IMPORT_START, "IMPORT_START", ("shard", "config_num", "attempt", "source_gid", "list_id"), _LEADER),
        CommandSpec(
            IMPORT_CHUNK,
            "IMPORT_CHUNK",
            ("shard", "config_num", "attempt", "list_id", "chunk", "rows", "cursor", "source_index"),
            _LEADER,
        ),
        CommandSpec(IMPORT_ASK, "IMPORT_ASK", ("shard", "config_num", "attempt", "list_id"), _LEADER),
        CommandSpec(
            IMPORT_INSTALL,
            "IMPORT_INSTALL",
            (
                "shard",
                "config_num",
                "attempt",
                "list_id",
                "chunk",
                "rows",
                "revision",
                "last_delete_revision",
                "stamp_floor_ms",
                "map_time_ms",
                "clock_ms",
            ),
            _LEADER,
            optional=1,
        ),
        CommandSpec(IMPORT_DROP, "IMPORT_DROP", ("shard", "config_num", "attempt", "list_id"), _LEADER),
        CommandSpec(IMPORT_RELEASED, "IMPORT_RELEASED", ("shard", "config_num"), _LEADER),
        CommandSpec(EXPORT_LIST, "EXPORT_LIST", ("shard", "to_gid", "config_num", "attempt"), _GROUP),
        CommandSpec(
            EXPORT_ASK, "EXPORT_ASK", ("shard", "to_gid", "config_num", "attempt", "list_id", "base_index"), _GROUP
        ),
        CommandSpec(EXPORT_RELEASE, "EXPORT_RELEASE", ("shard", "to_gid", "config_num"), _GROUP),
        CommandSpec(STOP_SERVING, "STOP_SERVING", ("drain", "config_num"), _CLIENT),
        CommandSpec(SERVE_AGAIN, "SERVE_AGAIN", ("drain",), _LEADER),
        CommandSpec(PURGE, "PURGE", ("shard", "rows_max"), _LEADER),
        _LOCATED,
        CommandSpec(CONFIG_LOST, "CONFIG_LOST", ("encoded_map", "map_time_ms", "gids", "shards", "kept"), _LEADER, 1),
        CommandSpec(TXN_COMMIT, "TXN_COMMIT", ("txid", "parts"), _CLIENT),
        CommandSpec(TXN_PREPARE, "TXN_PREPARE", ("txid", "coordinator", "term", "parts"), _COORDINATOR),
        CommandSpec(TXN_DECIDE, "TXN_DECIDE", ("txid", "commit", "shards"), _COORDINATOR),
        CommandSpec(TXN_RESOLVE, "TXN_RESOLVE", ("coordinator", "term"), _COORDINATOR),
        CommandSpec(TXN_LOCK, "TXN_LOCK", ("txid", "age", "shard", "keys"), _CLIENT),
        CommandSpec(TXN_BEAT, "TXN_BEAT", ("txid", "shards"), _CLIENT),
        CommandSpec(RESTORE_CLOSE, "RESTORE_CLOSE", ("restore", "config_num", "floor_ms"), _CLIENT, 1),
        CommandSpec(RESTORE_FILL, "RESTORE_FILL", ("restore", "pairs"), _CLIENT, 1),
        CommandSpec(RESTORE_OPEN, "RESTORE_OPEN", ("restore", "is_complete"), _LEADER, 1),
        CommandSpec(TXN_VOTE, "TXN_VOTE", ("txid", "coordinator", "term", "shards", "parts"), _COORDINATOR, 2),
        CommandSpec(TXN_PROBE, "TXN_PROBE", ("txid", "coordinator", "term", "shards"), _COORDINATOR, 2),
        CommandSpec(TXN_ABORT, "TXN_ABORT", ("txid", "shards"), _COORDINATOR, 2),
        CommandSpec(TXN_SWEEP, "TXN_SWEEP", ("safe_ms", "shards"), _COORDINATOR, 2),
        CommandSpec(REAP, "REAP", ("shard", "owner"), _LEADER, 2),
        CommandSpec(RESTORE_PIECES, "RESTORE_PIECES", ("restore", "pieces"), _CLIENT, 2),
        _USERS,
    )
)

CONTROLLER_COMMANDS: Final[CommandTable] = table_of(
    (
        CommandSpec(INIT, "INIT", ("cluster_id", "shards"), _LEADER),
        CommandSpec(JOIN, "JOIN", (*_HEADER, "groups"), _CLIENT),
        CommandSpec(LEAVE, "LEAVE", (*_HEADER, "gids"), _CLIENT),
        CommandSpec(MOVE, "MOVE", (*_HEADER, "moved_shard", "gid"), _CLIENT),
        CommandSpec(GIVE_UP, "GIVE_UP", (*_HEADER, "gids"), _CLIENT),
        CommandSpec(DRAIN, "DRAIN", (*_HEADER, "gids", "config_num"), _CLIENT),
        CommandSpec(LIFT, "LIFT", (*_HEADER, "drain"), _CLIENT),
        CommandSpec(LEAVE_DRAINED, "LEAVE_DRAINED", (*_HEADER, "gids", "drain"), _CLIENT),
        CommandSpec(REGISTER, "REGISTER", (*_HEADER, "gid", "addresses"), _COORDINATOR),
        CommandSpec(FOUND, "FOUND", (*_HEADER, "role", "gid", "stores"), _GROUP, 1),
        CommandSpec(LOCATE, "LOCATE", (*_HEADER, "role", "gid", "index", "seats"), _GROUP, 1),
        CommandSpec(LOSE, "LOSE", (*_HEADER, "role", "gids", "config_num", "shards", "kept"), _CLIENT, 1),
        CommandSpec(RESTORE_BEGIN, "RESTORE_BEGIN", (*_HEADER, "backup_id", "floor_ms"), _CLIENT, 1),
        CommandSpec(RESTORE_MARK, "RESTORE_MARK", (*_HEADER, "restore", "mark"), _CLIENT, 1),
        CommandSpec(RESTORE_END, "RESTORE_END", (*_HEADER, "restore", "is_complete"), _CLIENT, 1),
        CommandSpec(BACKED_UP, "BACKED_UP", (*_HEADER, "map_time_ms"), _CLIENT, 1),
        CommandSpec(INIT_CLOSED, "INIT_CLOSED", ("cluster_id", "shards"), _LEADER, 2),
        CommandSpec(SECRET, "SECRET", (*_HEADER, "name", "credential", "keeps_old"), _CLIENT, 2),
        CommandSpec(ALLOW, "ALLOW", (*_HEADER, "name", "permissions", "prefix"), _CLIENT, 2),
        CommandSpec(DENY, "DENY", (*_HEADER, "name", "permissions", "prefix"), _CLIENT, 2),
        CommandSpec(REMOVE_USER, "REMOVE_USER", (*_HEADER, "name"), _CLIENT, 2),
        CommandSpec(ADD_USER, "ADD_USER", (*_HEADER, "name", "credentials", "grants"), _CLIENT, 2),
        CommandSpec(AUTH, "AUTH", (*_HEADER, "mode"), _CLIENT, 2),
        CommandSpec(PLACE, "PLACE", ("revision", "config_num", "change"), _LEADER, 3),
    )
)

COORDINATOR_COMMANDS: Final[CommandTable] = table_of(
    (
        CommandSpec(MAP_TIME, "MAP_TIME", ("map_time_ms",), _LEADER),
        _LOCATED,
        _USERS,
        CommandSpec(BEGIN, "BEGIN", ("txid", "digest", "shards"), _LEADER),
        CommandSpec(DECIDE, "DECIDE", ("txid", "commit"), _LEADER),
        CommandSpec(FENCE, "FENCE", ("txid", "shards"), _LEADER),
        CommandSpec(SETTLE, "SETTLE", ("txid", "commit"), _LEADER),
        CommandSpec(END, "END", ("txids",), _LEADER),
        CommandSpec(TAKE_OVER, "TAKE_OVER", (), _LEADER),
        CommandSpec(UNFENCE, "UNFENCE", ("txid",), _LEADER, 2),
    )
)
