"""The state machine of a group that serves shards: the keys in them, with their versions, and the clients' sessions.

What a command does is decided when it is applied. That includes whether the group serves the shard: a command that got
into the log just before the shard was frozen may still be refused. Nothing here may depend on anything but the rows and
the log.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftkv.machines.addresses import Addresses, located_problem
from raftkv.machines.clearing import clear
from raftkv.machines.commands import APPEND as APPEND
from raftkv.machines.commands import APPEND_IF as APPEND_IF
from raftkv.machines.commands import CAS as CAS
from raftkv.machines.commands import (
    CLEAR,
    DELETE_IF,
    GROUP_COMMANDS,
    INCR,
    LOCATED,
    PURGE,
    RESTORE_CLOSE,
    RESTORE_FILL,
    RESTORE_OPEN,
    SERVE_AGAIN,
    STOP_SERVING,
)
from raftkv.machines.commands import CONFIG as CONFIG
from raftkv.machines.commands import CONFIG_LOST as CONFIG_LOST
from raftkv.machines.commands import DELETE as DELETE
from raftkv.machines.commands import EXPIRE_IF as EXPIRE_IF
from raftkv.machines.commands import MAP_TIME as MAP_TIME
from raftkv.machines.commands import PUT as PUT
from raftkv.machines.commands import PUT_EXPIRING as PUT_EXPIRING
from raftkv.machines.commands import SET as SET
from raftkv.machines.counters import incremented, is_step
from raftkv.machines.drains import Drain
from raftkv.machines.expiry import Expiry, Found
from raftkv.machines.exports import Exports, Page
from raftkv.machines.header import CLIENT_ID, KEY, SHARD, header_problem
from raftkv.machines.imports import Counters, Imports, Rows
from raftkv.machines.kv_reads import Pair, pairs_at_rest, read_page
from raftkv.machines.locks import Outcome, Prepared
from raftkv.machines.losses import revision_after
from raftkv.machines.machine import Command, SessionedMachine
from raftkv.machines.moves import (
    EXPORT_ASK,
    EXPORT_LIST,
    EXPORT_RELEASE,
    IMPORT_ASK,
    IMPORT_CHUNK,
    IMPORT_DROP,
    IMPORT_INSTALL,
    IMPORT_RELEASED,
    IMPORT_START,
    MOVE_OPS,
    shape_problem,
)
from raftkv.machines.participants import Participants
from raftkv.machines.restores import BACKUP_OPS, Refill, refuse_backup_fields
from raftkv.machines.results import (
    CAS_MISMATCH,
    LOCKED,
    OK,
    TOO_LARGE,
    UNAVAILABLE,
    VERSION_MISMATCH,
    WRONG_GROUP,
    Result,
    bad_request,
    raise_if_refused,
)
from raftkv.machines.rows import (
    MAP_TIME_KEY,
    VALUE_HEADER,
    VALUE_HEADER_BYTES,
    ImportProgress,
    Incarnation,
    ShardMeta,
    expiry_of,
    pack_u64,
    prefix_end,
    unpack_u64,
    unpack_value,
)
from raftkv.machines.sessions import SESSION_CACHE_WEIGHT, SESSION_LIFETIME_MS
from raftkv.machines.shard_map import NO_GROUP, ShardMap
from raftkv.machines.shard_states import ShardEvent, ShardState
from raftkv.machines.shards import Shard, Shards
from raftkv.machines.slots import shard_of
from raftkv.machines.txn_commands import EXPIRED_MARK, TXN_OPS, is_term, refuse_txn_shape
from raftkv.protocol import errors
from raftkv.protocol.limits import GID_MAX, KEY_BYTES_MAX, NUMBER_MAX, VALUE_BYTES_MAX
from raftkv.protocol.losses import NO_LOSS, Loss, loss_problem
from raftkv.protocol.restores import CLOSED
from raftkv.raft.entry import Entry, EntryKind

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine

_ITEMS: Final = {
    op: GROUP_COMMANDS[op].items
    for op in (PUT, APPEND, DELETE, CAS, PUT_EXPIRING, APPEND_IF, EXPIRE_IF, DELETE_IF, CLEAR, INCR)
}
"""How many items each command of a client's session has, by the command's number."""
_SET_ITEMS: Final = GROUP_COMMANDS[SET].items
_VALUE: Final = KEY + 1
"""The position of the value in a command that writes one key. APPEND and APPEND_IF have the suffix there, CAS the
expected value."""
_IF_VERSION: Final = KEY + 2
"""The position of the version that the key must have, in PUT, PUT_EXPIRING and APPEND_IF."""
_NEW: Final = KEY + 2
"""The position of the new value in a CAS."""

CAS_CURRENT_BYTES_MAX: Final = 128
"""When a CAS finds another value than expected, its reply contains that value if it has at most so many bytes: the
reply is kept in the session's row. Instead of a longer value the reply has None, beside a version that isn't 0."""
SEARCHED_WRITES_MAX: Final = 64
"""How many writes of a prepared transaction `prepared_write` looks at."""


class KvMachine(SessionedMachine):
    """The state machine of a group that serves shards: carries out writes, transactions and moves, and answers reads.

    `gid` is the group's number.
    """

    def __init__(
        self,
        gid: int,
        *,
        session_lifetime_ms: int = SESSION_LIFETIME_MS,
        cache_weight: int = SESSION_CACHE_WEIGHT,
    ) -> None:
        assert 0 < gid <= GID_MAX, gid
        super().__init__(GROUP_COMMANDS, session_lifetime_ms, cache_weight)
        self.gid = gid
        self._shards = Shards(gid)
        self._serving = self._shards.serving
        self._imports = Imports(self._shards)
        self._exports = Exports(self._shards)
        self._drain = Drain(self._shards)
        self._refill = Refill(self._shards)
        self._expiry = Expiry(self._shards)
        self._participants = Participants(self._shards, self._expiry, self._refuse_shard)
        self._index = 0
        self._writes: dict[int, Callable[[Overlay, Shard, Command], Result]] = {
            PUT: self._put,
            APPEND: self._append,
            DELETE: self._delete,
            CAS: self._cas,
            PUT_EXPIRING: self._put_expiring,
            APPEND_IF: self._append_if,
            EXPIRE_IF: self._expire_if,
            DELETE_IF: self._delete_if,
            CLEAR: self._clear,
            INCR: self._incr,
        }
        """The handlers of the commands of clients' sessions, by number."""
        self._system = {
            CONFIG: self._apply_config,
            CONFIG_LOST: self._apply_lossy_config,
            MAP_TIME: self._take_map_time,
            STOP_SERVING: self._stop_serving,
            SERVE_AGAIN: self._drain.lift,
            RESTORE_CLOSE: self._close_for_restore,
            RESTORE_FILL: self._refill.fill,
            RESTORE_OPEN: self._refill.open,
            PURGE: self._expiry.purge,
            LOCATED: self._shards.located,
            IMPORT_START: self._imports.start,
            IMPORT_CHUNK: self._imports.chunk,
            IMPORT_ASK: self._imports.ask,
            IMPORT_INSTALL: self._install,
            IMPORT_DROP: self._imports.drop,
            IMPORT_RELEASED: self._imports.released,
            EXPORT_LIST: self._export_list,
            EXPORT_ASK: self._exports.ask,
            EXPORT_RELEASE: self._exports.release,
            **self._participants.handlers,
        }
        self._reset(None)

    def dead_ranges(self) -> list[tuple[bytes, bytes]]:
        return self._shards.dead_ranges()

    def _reset(self, engine: StorageEngine | None) -> None:
        self._shards.load(engine)
        self._imports.load(engine)
        self._exports.load(engine)
        self._drain.load(engine)
        self._refill.load(engine)
        self._sessions.clear(engine)
        row = None if engine is None else engine.get(MAP_TIME_KEY)
        self._set_map_time(0 if row is None else unpack_u64(row))
        self._participants.load(engine, self._map_time_ms)

    def load(self, engine: StorageEngine) -> None:
        self._reset(engine)

    def set_level(self, level: int) -> None:
        super().set_level(level)
        self._shards.set_level(level)

    def apply(self, view: Overlay, entry: Entry, commands: Sequence[Command] | None = None) -> list[Result]:
        results = super().apply(view, entry, commands)
        self._exports.note_changes(view, entry.index)
        return results

    # ---- what a shell asks

    @property
    def config(self) -> ShardMap | None:
        """The latest shard map that this group has applied; None before the first."""
        return self._shards.config

    @property
    def config_num(self) -> int:
        return self._shards.config_num

    @property
    def shard_count(self) -> int:
        """The cluster's number of shards; 0 before the first configuration."""
        return self._shards.count

    def serves(self, shard: int) -> bool:
        return shard in self._serving

    def shard_states(self) -> list[tuple[int, ShardState]]:
        """Return (shard, state) of every shard that isn't absent, ascending."""
        return [(number, shard.state) for number, shard in sorted(self._shards.here.items())]

    def held_shards(self) -> list[list[int]]:
        """Return [shard, state, gid, since] of every shard that isn't absent, ascending.

        If the shard is on its way, `gid` is the group at its other end, and `since` the number of the configuration
        that moves it; else both are 0.
        """
        found = []
        for number, shard in sorted(self._shards.here.items()):
            gid = since = 0
            if shard.state is ShardState.IMPORTING:
                gid, since = self._imports.progress[number].source_gid, shard.incarnation.config_num
            elif shard.state is ShardState.EXPORTING:
                gid, since = self._exports.lists[number].to_gid, self._exports.lists[number].config_num
            found.append([number, int(shard.state), gid, since])
        return found

    def owns(self, shard: int) -> bool:
        """Whether this group is the shard's latest owner, even if another group still serves the shard."""
        return shard in self._shards.ours

    def prefixes(self) -> list[bytes]:
        """Return the prefixes of all engine keys that belong to shards of this group."""
        here = self._shards.here.values()
        return [prefix for shard in here for prefix in (shard.prefix, shard.meta_key)]

    def awaited_shards(self) -> list[int]:
        """Return the shards that the map gave to this group and that it doesn't serve yet, ascending."""
        if self._refill.closed_for:
            return []
        absent = self._shards.ours.difference(self._serving)
        if self._drain.num:
            absent = {number for number in absent if not self._drain.is_drained(number)}
        return sorted(absent)

    def holder(self, shard: int) -> int:
        """Return the gid of the group to ask for a shard that isn't served here; -1 when none is known.

        If the shard is on its way to this group, that is the group it comes from. If it is on its way from here, it is
        the group that gets it. Otherwise it is the shard's last owner, or the one before if the last one is this group.
        """
        importing, exporting = self._imports.progress.get(shard), self._exports.lists.get(shard)
        last, before, _ = self._shards.owner(shard)
        if self._drain.is_drained(shard):
            gid = NO_GROUP
        elif importing is not None:
            gid = importing.source_gid
        elif exporting is not None:
            gid = exporting.to_gid
        else:
            gid = before if last == self.gid else last
        return -1 if gid == NO_GROUP else gid

    def get(self, engine: StorageEngine, shard: int, key: bytes, may_be_stale: bool = False) -> Found:
        """Return (value, version) of a key; the value is None if the key is absent.

        For a value that expires two more items follow: its remaining time as of the last entry applied, and when it
        expires by the shard's clock, both in ms. `engine` must hold the state that was applied last. Raise WrongGroup
        unless the shard is served here, and Locked while a prepared transaction decides what the key holds. With
        `may_be_stale` the value from before that transaction is returned instead.
        """
        here = self._serving.get(shard)
        if here is None:
            raise self.wrong_group(shard)
        writer = here.locks.writers.get(key)
        if writer is not None and not may_be_stale:
            raise errors.Locked(writer)
        row = engine.get(here.value_prefix + key)
        if row is None:
            return None, self._shards.absent_version(here)
        if row[0]:
            return self._expiry.read(here, key, row)
        return row[VALUE_HEADER_BYTES:], int.from_bytes(row[1:VALUE_HEADER_BYTES])  # `unpack_value`, without a call

    def absent_trace(self, shard: int, key: bytes, version: int) -> int:
        """Return a number that shows later whether an absent key has existed in the meantime.

        `version` is the version that `get` returned for the key. If the key is absent again later and the number is the
        same, the key has been absent all the time. A different number proves nothing.
        """
        return version if version & EXPIRED_MARK else self._shards.here[shard].delete_trace(key)

    def scan(
        self,
        engine: StorageEngine,
        shard: int,
        prefix: bytes,
        after_key: bytes | None,
        max_pairs: int,
        max_bytes: int,
    ) -> tuple[list[list[Any]], bool | bytes]:
        """Return a page of the shard's keys that begin with `prefix` and come after `after_key`; see `read_page`.

        Raise WrongGroup unless the shard is served here, and Locked while a prepared transaction decides what is on the
        page.
        """
        here = self._serving.get(shard)
        if here is None:
            raise self.wrong_group(shard)
        page, more = read_page(
            engine, here.value_prefix, prefix, after_key, max_pairs, max_bytes, partial(self._expiry.read, here)
        )
        if here.locks.writers:
            last_key = page[-1][0] if more is True else more or None
            writer = _writer_on_page(here, prefix, after_key, last_key)
            if writer is not None:
                raise errors.Locked(writer)
        return page, more

    def pairs_at_rest(
        self, engine: StorageEngine, shard: int, is_committed: Callable[[bytes, Prepared], bool], start: bytes
    ) -> Iterator[Pair]:
        """Yield all that a shard holds in a copy of this machine's state; see `kv_reads.pairs_at_rest`."""
        here = self._shards.here[shard]
        clock_ms = here.clock_ms if here.state == ShardState.EXPORTING else self._shards.clock_ms(here)
        return pairs_at_rest(engine, here, clock_ms, is_committed, start)

    def outcome_at_rest(self, engine: StorageEngine, shard: int, txid: bytes) -> Outcome | None:
        """Like `outcome`, for a backup's copy, in which the shard may also be frozen."""
        return self._participants.outcome(engine, self._shards.here[shard], txid)

    def wrong_group(self, shard: int) -> errors.WrongGroup:
        return errors.WrongGroup(self.config_num, self.holder(shard))

    @property
    def drain_num(self) -> int:
        """The number of the drain for which this group has closed its shards; 0 if they are open.

        A drain lets the last groups leave the cluster.
        """
        return self._drain.num

    @property
    def restore_num(self) -> int:
        """The number of the restore for which this group has closed its shards; 0 if they are open."""
        return self._refill.closed_for

    def in_doubt(self) -> list[tuple[bytes, int, int, int]]:
        """Return the transactions that wait for the coordinators' decision; see `Participants.in_doubt`."""
        return self._participants.in_doubt()

    def held_locks(self, at_most: int) -> list[tuple[bytes, int, str, list[bytes], int]]:
        """Return the locks that transactions hold in this group's shards; see `Participants.held`."""
        return self._participants.held(at_most)

    @property
    def explicit_locks(self) -> int:
        return self._participants.explicit_locks

    @property
    def sweep_pending(self) -> bool:
        return self._sessions.sweep_pending or self.outcomes_to_sweep

    @property
    def outcomes_to_sweep(self) -> bool:
        """Whether the last sweep of transactions' outcomes stopped at its limit."""
        return self._participants.sweep_pending

    @property
    def unlocks(self) -> int:
        """A counter that advances whenever requests which wait for a lock have to look again whether they may go on.

        A lock may have gone, or a shard may have ceased to be served.
        """
        return self._participants.releases + self._shards.changes

    def outcome(self, engine: StorageEngine, shard: int, txid: bytes) -> Outcome | None:
        """Return how a transaction ended in the shard; None if there is no record of it.

        Raise WrongGroup unless the shard is served here.
        """
        here = self._serving.get(shard)
        if here is None:
            raise self.wrong_group(shard)
        return self._participants.outcome(engine, here, txid)

    def is_expired(self, shard: int, txid: bytes) -> bool:
        """Whether a transaction is so old that the record of its end may have been dropped.

        The shard must be served here.
        """
        return self._participants.is_expired(self._serving[shard], txid)

    def check(self, engine: StorageEngine, shard: int, keys: Sequence[bytes]) -> list[int]:
        """Return the keys' present versions, which tell a transaction whether they have changed since it read them.

        All are from one applied state. Raise WrongGroup unless the shard is served here, and Locked while a prepared
        transaction writes one of the keys.
        """
        return [self.get(engine, shard, key)[1] for key in keys]

    def is_prepared(self, shard: int, txid: bytes) -> bool:
        """Whether the transaction is prepared in the shard: its keys are locked until the decision has come.

        False if the shard isn't served here.
        """
        here = self._serving.get(shard)
        return here is not None and txid in here.locks.prepared

    def prepared_by(self, shard: int, txid: bytes) -> int:
        """Return the gid of the coordinators that have prepared the transaction in the shard; 0 if none have.

        The shard must be served here.
        """
        prepared = self._serving[shard].locks.prepared.get(txid)
        return 0 if prepared is None else prepared.coordinator

    def prepared_write(self, shard: int, key: bytes, txid: bytes) -> tuple[bytes, int] | None:
        """Return the value that a prepared transaction writes, and its version if that is the shard's next write.

        Return None unless the transaction has a vote in a shard that is served here, and the value doesn't expire.
        """
        here = self._serving.get(shard)
        if here is not None and here.locks.writers.get(key) == txid and here.locks.prepared[txid].shards:
            for written, item in here.locks.prepared[txid].writes[:SEARCHED_WRITES_MAX]:
                if written == key and type(item) is bytes:
                    return item, here.revision + 1
        return None

    def voters(self, shard: int, txid: bytes) -> list[int]:
        """Return all shards of a transaction for which `shard` holds a yes to TXN_VOTE; else an empty list.

        The shard may also be frozen.
        """
        here = self._shards.here.get(shard)
        prepared = None if here is None else here.locks.prepared.get(txid)
        return [] if prepared is None else prepared.shards

    def holds_locks(self, shard: int, txid: bytes) -> bool:
        """Whether the transaction has any lock in the shard. False if the shard isn't served here."""
        here = self._serving.get(shard)
        return here is not None and (txid in here.locks.prepared or txid in here.locks.held)

    def check_locks(self, shard: int, keys: Sequence[bytes]) -> None:
        """Raise Busy if the group can't keep so many more locks that clients ask for. The shard must be served here."""
        raise_if_refused(self._participants.refuse_locks(shard, keys))

    def commit_blocked_by(self, command: Command) -> tuple[int, bytes] | None:
        """Return (shard, txid) of a prepared transaction that a TXN_COMMIT has to wait for, or None.

        It holds a key of the TXN_COMMIT.
        """
        return self._participants.awaited_by(command)

    def writer_blocked_by(self, shard: int, key: bytes) -> bytes | None:
        """Return the txid of the transaction whose lock forbids plain writes to the key.

        Plain writes belong to no transaction. Return None if no transaction has such a lock, or if the shard isn't
        served here.
        """
        here = self._serving.get(shard)
        return None if here is None else here.locks.of_write(key, self._map_time_ms)

    @property
    def expiry(self) -> Expiry:
        """The part of this machine that knows which keys expire, and when the next of them is due."""
        return self._expiry

    # ---- what the daemons ask to move shards

    @property
    def changes(self) -> int:
        """A counter that advances whenever the code that moves shards may have something new to do.

        Then shards, the configuration or releases have changed.
        """
        return self._shards.changes

    def importing(self) -> list[int]:
        """Return the shards that are being imported, ascending."""
        return sorted(self._imports.progress)

    def import_of(self, shard: int) -> tuple[Incarnation, ImportProgress] | None:
        """Return which import of the shard is under way, and how far it is; None if the shard isn't being imported."""
        progress = self._imports.progress.get(shard)
        return None if progress is None else (self._shards.here[shard].incarnation, progress)

    def state(self, shard: int) -> ShardState:
        here = self._shards.here.get(shard)
        return ShardState.ABSENT if here is None else here.state

    def owned_since(self, shard: int) -> int:
        """Return the number of the configuration that gave the shard to its latest owner."""
        return self._shards.owner(shard).since

    def past_owners(self, engine: StorageEngine, shard: int) -> Iterator[int]:
        """Yield the other groups that ever owned the shard, the latest first, once each.

        The shard may still be at any of them.
        """
        return self._shards.past_owners(engine, shard)

    def addresses_of(self, engine: StorageEngine, gid: int) -> tuple[str, ...]:
        """Return the latest known addresses of a group; empty if no configuration has it."""
        return self._shards.addresses_of(engine, gid)

    @property
    def addresses(self) -> Addresses:
        """What this group remembers of where the controllers are, and the groups that have moved since they joined."""
        return self._shards.addresses

    @property
    def groups(self) -> dict[int, tuple[str, ...]]:
        """The latest known addresses of each group in the latest map, by gid."""
        return self._shards.groups

    @property
    def given_up_ms(self) -> int:
        """The map time at which the cluster last gave up all that was in its shards; 0 if it never did."""
        return self._shards.floor_ms

    def releases(self) -> list[tuple[int, int, int]]:
        """Return the shards that have arrived here, and that their sources have to be told to delete.

        Each is (shard, configuration number, source gid). It stays until the source has acknowledged this release.
        """
        return [(*key, gid) for key, gid in sorted(self._imports.releases.items())]

    def release_source(self, shard: int, config_num: int) -> int:
        """Return the gid of the group that still has to delete the shard after its move here; -1 once it has.

        `config_num` is the configuration that brought the move.
        """
        return self._imports.releases.get((shard, config_num), -1)

    def check_export(self, shard: int, to_gid: int, config_num: int) -> None:
        """Raise an error if the shard can't go to group `to_gid`, or can't go yet.

        It is the error with which EXPORT_LIST would be refused. Every replica can tell, without the log.
        """
        raise_if_refused(self._exports.refusal(shard, to_gid, config_num))

    def pull(self, engine: StorageEngine, shard: int, claim: tuple[int, int, int, int], cursor: bytes) -> Page:
        """Return the next page of the shard's rows for the group that copies it; see `Exports.pull`."""
        return self._exports.pull(engine, shard, claim, cursor)

    def changed_rows(
        self, engine: StorageEngine, shard: int, claim: tuple[int, int, int, int], since: int, cursor: bytes
    ) -> tuple[Page, list[int] | None]:
        """Return a page of the rows that entries after `since` have changed, and the shard's counters if it is frozen.

        The page is that of `Exports.changes`. The counters are [revision, last-delete revision, stamp floor in ms, map
        time in ms]. They are None before the shard is frozen, when they may still change.
        """
        page = self._exports.changes(engine, shard, claim, since, cursor)
        counters = self._exports.counters(shard)
        return page, None if counters is None else [*counters, self._map_time_ms]

    def frozen_clock_ms(self, shard: int) -> int:
        """Return the time at which a frozen shard's clock has stopped; see `Exports.clock_ms`."""
        return self._exports.clock_ms(shard)

    # ---- shape: the same before the log and at apply

    def _refuse_shape(self, command: Command) -> Result | None:
        if type(command) is not list or not command or type(command[0]) is not int:
            return bad_request("the command is not an array that begins with its number")
        number = command[0]
        if number == SET:
            return self._refuse_set_shape(command)
        items = _ITEMS.get(number)
        if items is None:
            return self._refuse_system_shape(number, command)
        problem = header_problem(command, items)
        if problem is not None:
            return bad_request(problem)
        if number == CLEAR:
            return _refuse_clear(command)
        refusal = self._refuse_key(command[SHARD], command[KEY])
        if refusal is not None or number == DELETE:
            return refusal
        if number == DELETE_IF:
            return None if _is_number(command[-1]) else bad_request("the version is not a number")
        if number == INCR:
            return None if is_step(command[-1]) else bad_request("the increment is not a 64-bit integer")
        if number == EXPIRE_IF:
            _, _, _, _, _, _, _, if_version, ttl_ms = command
            return _refuse_version(if_version) or (
                None if _is_number(ttl_ms) else bad_request("the remaining time is not a number")
            )
        refusal = _refuse_value(command[_VALUE])
        if refusal is not None:
            return refusal
        if number in (PUT, PUT_EXPIRING, APPEND_IF):
            refusal = None if command[_IF_VERSION] is None else _refuse_version(command[_IF_VERSION])
            if refusal is not None:
                return refusal
            if number == PUT_EXPIRING:
                _, _, _, _, _, _, _, _, _, ttl_ms, expires_ms = command
                if not is_term(ttl_ms, expires_ms):
                    return bad_request("the expiry is neither a remaining time nor a time")
        elif number == CAS:
            new = command[_NEW]
            if type(new) is not bytes:
                return bad_request("the new value is not bytes")
            if len(new) > VALUE_BYTES_MAX:
                return [TOO_LARGE, "the new value", VALUE_BYTES_MAX]
        return None

    def _refuse_set_shape(self, command: Command) -> Result | None:
        if len(command) != _SET_ITEMS:
            return bad_request("wrong number of items in the command")
        _, shard, key, value, ttl_ms, expires_ms = command
        lives_on = type(ttl_ms) is int and type(expires_ms) is int and ttl_ms == expires_ms == 0
        if not lives_on and not is_term(ttl_ms, expires_ms):
            return bad_request("the expiry is neither a remaining time nor a time")
        return self._refuse_key(shard, key) or _refuse_value(value)

    def _refuse_key(self, shard: Any, key: Any) -> Result | None:
        if type(key) is not bytes:
            return bad_request("the key is not bytes")
        if len(key) > KEY_BYTES_MAX:
            return [TOO_LARGE, "the key", KEY_BYTES_MAX]
        shards = self._shards.count
        if type(shard) is not int or (shards and shard != shard_of(key, shards)):
            return bad_request("the key is not of this shard")
        return None

    def _refuse_system_shape(self, number: int, command: Command) -> Result | None:
        if number in MOVE_OPS:
            problem = shape_problem(command)
            return None if problem is None else bad_request(problem)
        if number in TXN_OPS:
            return refuse_txn_shape(command, self._shards.count, self.level)
        if number not in self._system:
            return bad_request("unknown command")
        if len(command) != GROUP_COMMANDS[number].items:
            return bad_request("wrong number of items in the command")
        _, *fields = command
        if number in BACKUP_OPS:
            return refuse_backup_fields(number, fields)
        if number in (STOP_SERVING, SERVE_AGAIN, PURGE):
            least = 0 if number == PURGE else 1
            good = all(type(field) is int and least <= field <= NUMBER_MAX for field in fields)
            return None if good else bad_request("an argument is not a number")
        if number == LOCATED:
            problem = located_problem(*fields)
            return None if problem is None else bad_request(problem)
        field, *loss = fields
        if number in (CONFIG, CONFIG_LOST) and type(field) is not bytes:
            return bad_request("the configuration is not bytes")
        if number == CONFIG_LOST:
            problem = loss_problem(*loss)
            return None if problem is None else bad_request(problem)
        if number == MAP_TIME and (type(field) is not int or not 0 <= field <= NUMBER_MAX):
            return bad_request("the map time is not a number")
        return None

    # ---- client writes

    def _answer(self, view: Overlay, command: Command) -> Result:
        shard = self._serving.get(command[SHARD])
        if shard is None:
            return self._refuse_shard(command[SHARD])
        if command[0] == SET:
            _, _, key, value, ttl_ms, expires_ms = command
            return self._set(view, shard, key, value, ttl_ms, expires_ms)
        session_key = shard.session_prefix + command[CLIENT_ID]
        horizon_ms = max(self._horizon_ms, shard.stamp_floor_ms)
        return self._sessions.answer_once(view, session_key, horizon_ms, command, self._write, shard)

    def _refuse_shard(self, shard: int) -> Result:
        return [WRONG_GROUP, self.config_num, self.holder(shard)]

    def _write(self, view: Overlay, shard: Shard, command: Command) -> Result:
        """Carry out a write to one key. While a transaction holds the key, refuse the write: it may be sent again."""
        if not shard.locks.is_free and command[0] != CLEAR:
            holder = shard.locks.of_write(command[KEY], self._map_time_ms)
            if holder is not None:
                return [LOCKED, holder]
        return self._writes[command[0]](view, shard, command)

    def _set(self, view: Overlay, shard: Shard, key: bytes, value: bytes, ttl_ms: int, expires_ms: int) -> Result:
        """Store a value as a PUT does, but keep no reply: nobody sends this command twice."""
        if not shard.locks.is_free:
            holder = shard.locks.of_write(key, self._map_time_ms)
            if holder is not None:
                return [LOCKED, holder]
        if ttl_ms or expires_ms:
            return self._store_expiring(view, shard, key, value, ttl_ms, expires_ms)
        return self._store(view, shard, key, value)

    def _put(self, view: Overlay, shard: Shard, command: Command) -> Result:
        _, _, _, _, _, _, key, value, if_version = command
        if if_version is not None:
            refusal = self._refuse_version(view, shard, key, if_version)
            if refusal is not None:
                return refusal
        return self._store(view, shard, key, value)

    def _store(self, view: Overlay, shard: Shard, key: bytes, value: bytes) -> Result:
        """Store a value that doesn't expire, at the shard's next revision."""
        revision = shard.revision + 1
        shard.revision = revision
        self._shards.counted(shard)
        view.put(shard.value_prefix + key, VALUE_HEADER.pack(0, revision) + value)
        return [OK, revision]

    def _refuse_version(self, view: Overlay, shard: Shard, key: bytes, if_version: int) -> Result | None:
        row = self._expiry.live(view, shard, key)
        version = 0 if row is None else unpack_value(row)[1]
        return None if version == if_version else [VERSION_MISMATCH, version]

    def _put_expiring(self, view: Overlay, shard: Shard, command: Command) -> Result:
        _, _, _, _, _, _, key, value, if_version, ttl_ms, expires_ms = command
        if if_version is not None:
            refusal = self._refuse_version(view, shard, key, if_version)
            if refusal is not None:
                return refusal
        return self._store_expiring(view, shard, key, value, ttl_ms, expires_ms)

    def _store_expiring(
        self, view: Overlay, shard: Shard, key: bytes, value: bytes, ttl_ms: int, expires_ms: int
    ) -> Result:
        shard.revision += 1
        self._shards.counted(shard)
        self._expiry.put(view, shard, key, value, ttl_ms, expires_ms)
        return [OK, shard.revision]

    def _append(self, view: Overlay, shard: Shard, command: Command) -> Result:
        _, _, _, _, _, _, key, suffix = command
        return self._store_appended(view, shard, key, suffix)

    def _store_appended(self, view: Overlay, shard: Shard, key: bytes, suffix: bytes) -> Result:
        """Append `suffix` to the key's value, which keeps its expiry."""
        row = self._expiry.live(view, shard, key)
        value = suffix if row is None else unpack_value(row)[0] + suffix
        if len(value) > VALUE_BYTES_MAX:
            return [TOO_LARGE, "the value with the suffix", VALUE_BYTES_MAX]
        return self._replace(view, shard, key, row, value)

    def _incr(self, view: Overlay, shard: Shard, command: Command) -> Result:
        """Add to the key's counter, which keeps its expiry. The result is [0, sum, version]."""
        _, _, _, _, _, _, key, by = command
        row = self._expiry.live(view, shard, key)
        try:
            total = incremented(None if row is None else unpack_value(row)[0], by)
        except errors.BadCounter as error:
            return error.to_result()
        return [OK, total, self._replace(view, shard, key, row, str(total).encode())[1]]

    def _replace(self, view: Overlay, shard: Shard, key: bytes, row: bytes | None, value: bytes) -> Result:
        """Store a value with the expiry of `row`, the key's present row."""
        if row is not None and row[0]:
            return self._store_expiring(view, shard, key, value, 0, expiry_of(row))
        return self._store(view, shard, key, value)

    def _append_if(self, view: Overlay, shard: Shard, command: Command) -> Result:
        """Append to the value if the key is at the version that the command names.

        A conditional PUT of the whole value would have the same effect, but would put the whole value into the log.
        """
        _, _, _, _, _, _, key, suffix, if_version = command
        if if_version is not None:
            refusal = self._refuse_version(view, shard, key, if_version)
            if refusal is not None:
                return refusal
        return self._store_appended(view, shard, key, suffix)

    def _expire_if(self, view: Overlay, shard: Shard, command: Command) -> Result:
        """Let the key's value expire after `ttl_ms`, or never if that is 0.

        If the command names a version, the key has to be at it. Unlike a PUT, the command doesn't contain the value.
        """
        _, _, _, _, _, _, key, if_version, ttl_ms = command
        row = self._expiry.live(view, shard, key)
        if row is None:
            return [VERSION_MISMATCH, 0]
        value, version = unpack_value(row)
        if if_version not in (None, version):
            return [VERSION_MISMATCH, version]
        if ttl_ms:
            return self._store_expiring(view, shard, key, value, ttl_ms, 0)
        return self._store(view, shard, key, value)

    def _delete(self, view: Overlay, shard: Shard, command: Command) -> Result:
        _, _, _, _, _, _, key = command
        return self._remove(view, shard, key)

    def _remove(self, view: Overlay, shard: Shard, key: bytes) -> Result:
        if self._expiry.live(view, shard, key) is None:
            return [OK, False, self._expiry.version(view, shard, key)]
        shard.revision += 1
        shard.deleted(key)
        self._shards.counted(shard)
        view.delete(shard.value_prefix + key)
        return [OK, True, shard.revision]

    def _delete_if(self, view: Overlay, shard: Shard, command: Command) -> Result:
        _, _, _, _, _, _, key, if_version = command
        return self._refuse_version(view, shard, key, if_version) or self._remove(view, shard, key)

    def _clear(self, view: Overlay, shard: Shard, command: Command) -> Result:
        _, _, _, _, _, _, prefix, spared = command
        return clear(view, self._shards, self._exports, shard, prefix, spared, self._map_time_ms)

    def _cas(self, view: Overlay, shard: Shard, command: Command) -> Result:
        _, _, _, _, _, _, key, expected, new = command
        row = self._expiry.live(view, shard, key)
        if row is None:
            return [CAS_MISMATCH, None, 0]
        current, version = unpack_value(row)
        if current != expected:
            return [CAS_MISMATCH, current if len(current) <= CAS_CURRENT_BYTES_MAX else None, version]
        return self._store(view, shard, key, new)

    # ---- the system's commands

    def _stop_serving(self, view: Overlay, drain: int, config_num: int) -> Result:
        return self._drain.begin(view, drain, config_num, len(self._exports.lists))

    def _close_for_restore(self, view: Overlay, restore: int, config_num: int, floor_ms: int) -> Result:
        return self._refill.close(view, restore, config_num, floor_ms, len(self._exports.lists))

    def _take_map_time(self, view: Overlay, map_time_ms: int) -> Result:
        """Advance map time, and drop what is too old by it.

        This applies to sessions, lists of changed keys for other groups, explicit locks and outcomes of transactions.
        """
        self._advance_map_time(view, map_time_ms)
        ranges = [
            (self._serving[number].session_prefix, prefix_end(self._serving[number].session_prefix))
            for number in sorted(self._serving)
        ]
        self._sessions.sweep(view, ranges, self._horizon_ms)
        self._exports.map_time_taken(view, self._map_time_ms)
        self._participants.map_time_taken(view, self._map_time_ms)
        return [OK, self._map_time_ms]

    def _advance_map_time(self, view: Overlay, map_time_ms: int) -> None:
        if map_time_ms > self._map_time_ms:
            self._set_map_time(map_time_ms)
            self._participants.set_map_time(map_time_ms)
            view.put(MAP_TIME_KEY, pack_u64(map_time_ms))

    def _apply_config(self, view: Overlay, encoded_map: bytes) -> Result:
        """Take the next configuration. A configuration that was taken before changes nothing.

        A shard that is served here is served on, whichever group owns it now, until its next owner asks for it. Only a
        configuration that gives shards up stops this group from serving them at once.
        """
        return self._take_config(view, encoded_map, NO_LOSS)

    def _apply_lossy_config(
        self,
        view: Overlay,
        encoded_map: bytes,
        map_time_ms: int,
        gids: list[int],
        shards: list[int],
        kept: list[list[int]],
    ) -> Result:
        """Take the next configuration, which gives up groups that are lost, and the data of some shards with them."""
        return self._take_config(view, encoded_map, Loss(map_time_ms, gids, shards, kept))

    def _take_config(self, view: Overlay, encoded_map: bytes, loss: Loss) -> Result:
        try:
            config = ShardMap.decode(encoded_map)
        except ValueError:
            return bad_request("the configuration can't be decoded")
        shards = self._shards
        if config.num <= shards.config_num:
            return [OK, shards.config_num]
        if config.num != shards.config_num + 1:
            return bad_request("a configuration before this one is missing")
        if shards.count not in (0, config.shards):
            return bad_request("the configuration has another number of shards")
        lost = frozenset(loss.shards)
        if max([*lost, *(number for number, _ in loss.kept)], default=0) >= config.shards:
            return bad_request("the configuration gives up a shard that there isn't")
        if self._refill.closed_for:  # the restore is over, and the leader has to log first how it has ended
            return [UNAVAILABLE, CLOSED]
        self._drain.config_taken(view)
        if config.given_up_ms or self.gid in loss.gids:
            self._give_up(view, range(config.shards))
        elif loss.gids:
            self._give_up(view, lost)
            kept = [number for number, gid in loss.kept if gid == self.gid]
            self._exports.importers_lost(view, loss.gids, kept, revision_after(loss.map_time_ms))
            self._participants.seal_votes(view, [self._serving[number] for number in kept if number in self._serving])
            self._imports.sources_lost(view, loss.gids)
        for number in shards.take_config(view, config, encoded_map, loss):
            revision, floor_ms = 0, shards.floor_ms
            if number in lost:
                revision, floor_ms = revision_after(loss.map_time_ms), loss.map_time_ms
            meta = ShardMeta(ShardState.SERVING, Incarnation(config.num, 0), revision, revision, floor_ms)
            shards.arrive(view, number, ShardEvent.FIRST_ASSIGNED, meta)
        self._imports.config_taken(view)
        self._exports.config_taken(view)
        return [OK, config.num]

    def _give_up(self, view: Overlay, numbers: Collection[int]) -> None:
        """Delete all that is here of these shards."""
        self._imports.give_up(view, numbers)
        self._exports.give_up(view, numbers)
        self._shards.give_up(view, numbers)

    def _install(
        self,
        view: Overlay,
        number: int,
        config_num: int,
        attempt: int,
        list_id: int,
        chunk: int,
        rows: Rows,
        revision: int,
        last_delete_revision: int,
        stamp_floor_ms: int,
        map_time_ms: int,
        clock_ms: int = 0,
    ) -> Result:
        """Store the last rows of a shard that was imported, and serve it from here on.

        Map time advances to `map_time_ms`, that of the source: a request that had expired there must not be executed
        here. Entries of release 0.1.0 may lack `clock_ms`.
        """
        counters = Counters(revision, last_delete_revision, stamp_floor_ms, clock_ms)
        result = self._imports.install(view, number, config_num, attempt, list_id, chunk, rows, counters)
        if result[1]:
            self._advance_map_time(view, map_time_ms)
            self._participants.arrived(view, self._shards.here[number])
        return result

    def _export_list(self, view: Overlay, number: int, to_gid: int, config_num: int, attempt: int) -> Result:
        return self._exports.open_list(view, number, to_gid, config_num, attempt, self._index, self._map_time_ms)

    def _begin_entry(self, view: Overlay, entry: Entry) -> None:
        """Keep the entry's index, and take the time at which it was made as the group's replicated time.

        Map time is another clock: only MAP_TIME commands and imported shards advance it.
        """
        self._index = entry.index
        if entry.stamp_ms > self._shards.time_ms:
            self._shards.time_ms = entry.stamp_ms
        if entry.kind == EntryKind.HALT:
            self._participants.seal_votes(view, self._serving.values())

    def _flush(self, view: Overlay) -> None:
        self._sessions.flush(view)
        self._shards.flush(view)


def _refuse_value(value: Any) -> Result | None:
    if type(value) is not bytes:
        return bad_request("the value is not bytes")
    return [TOO_LARGE, "the value", VALUE_BYTES_MAX] if len(value) > VALUE_BYTES_MAX else None


def _refuse_clear(command: Command) -> Result | None:
    _, shard, _, _, _, _, prefix, spared = command
    if not _is_number(shard) or type(prefix) is not bytes or type(spared) is not bytes:
        return bad_request("the shard is not a number, or a prefix is not bytes")
    if max(len(prefix), len(spared)) > KEY_BYTES_MAX:
        return [TOO_LARGE, "the prefix", KEY_BYTES_MAX]
    return bad_request("the spared keys don't have the prefix") if spared and not spared.startswith(prefix) else None


def _is_number(value: Any) -> bool:
    return type(value) is int and 0 <= value <= NUMBER_MAX


def _refuse_version(version: Any) -> Result | None:
    if version is None or _is_number(version):
        return None
    return bad_request("the version is neither absent nor a number")


def _writer_on_page(shard: Shard, prefix: bytes, after_key: bytes | None, last_key: bytes | None) -> bytes | None:
    """Return the txid of a prepared transaction that writes a key of a page, or None.

    While there is one, the page can't be shown. The page has the keys that begin with `prefix`, from behind `after_key`
    up to `last_key`. None stands for no bound.
    """
    return next(
        (
            txid
            for key, txid in shard.locks.writers.items()
            if key.startswith(prefix)
            and (after_key is None or key > after_key)
            and (last_key is None or key <= last_key)
        ),
        None,
    )
