"""The transaction participant in a shard group: votes, decisions, single-group commits, explicit locks and outcomes.

A transaction must take effect in all its shards or in none, although they may belong to groups with separate logs, and
any leader may crash halfway. So each shard first *votes*. A yes stores the transaction's writes and locks its keys, so
that the shard can still commit it whatever happens later.

For example, a client moves money from `a` in shard 1 to `b` in shard 2, which belong to different groups:

1. The coordinators' leader sends each group a `TxnVote` that lists both shards. Both keys are unchanged, so both shards
   vote yes. The transaction is now committed, although no log says so. The leader replies to the client, and crashes.
2. The next leader finds the transaction with `TxnResolve`, and sends a `TxnProbe` to both shards. Each *seals* its yes,
   so that the old leader can no longer withdraw it, and answers VOTED.
3. The leader sends `TxnDecide`. Each shard applies its write, releases the lock, and stores the *outcome*, "committed".

Suppose instead that the leader had crashed before its `TxnVote` reached shard 2. The probe then stores the outcome
"aborted" there, a *tombstone*, and the new leader releases the lock in shard 1 with `TxnAbort`. If the delayed
`TxnVote` arrives after all, it finds the tombstone and is refused, so it can't commit the transaction.

The rules:

- A vote checks each shard when its command is applied: the group must serve the shard, the keys must still have the
  versions that were read, the scanned ranges must have no new keys, and no other transaction may have locked any.
  Within one group, `TxnCommit` makes the same checks and commits in a single command.
- Each shard stores how a transaction ended as its outcome, which migrates with the shard. A txid that has an outcome
  never acquires a lock again.
- A cross-group transaction follows one of two commit rules (docs/decisions/0021-votes-are-the-commit.md). With
  `TxnPrepare`, the coordinators' log decides. With `TxnVote`, from cluster version 2, the transaction is committed if
  all its shards have voted yes, and aborted if one has a tombstone.
- The leader that requested a `TxnVote` may withdraw it until that leader concludes that the transaction is committed.
  Any other observer must therefore seal a vote before relying on it.
- Outcomes are eventually garbage-collected. If a txid is older than the horizon and has no outcome, it is unknown
  whether or how its transaction ended, and its commands are rejected as `Expired`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from raftkv.machines.collections.pages import Budget
from raftkv.machines.commands.transactions import (
    TxnAbort,
    TxnCommit,
    TxnDecide,
    TxnHeartbeat,
    TxnLock,
    TxnPrepare,
    TxnProbe,
    TxnResolve,
    TxnSweep,
    TxnVote,
)
from raftkv.machines.key_ranges import ranges_of
from raftkv.machines.records import Found, has_operations, item_from_wire
from raftkv.machines.results import (
    ABORTED,
    BUSY,
    CODE,
    CONFLICT,
    EXPIRED,
    LOCKED,
    OK,
    Result,
    bad_request,
)
from raftkv.machines.revisions import EXPIRED_MARK, is_as_read
from raftkv.machines.rows import (
    FENCE_PREFIX,
    KIND_OUTCOME,
    OUTCOME_CURSOR_KEY,
    SAFE_POINT_KEY,
    pack_gid,
    pack_u64,
    prefix_end,
    unpack_gid,
    unpack_u64,
)
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.keys.ranges import prepared_writes
from raftkv.machines.shardkv.transactions.locks import (
    LOCK_MS,
    LOCKS_MAX,
    SEALED,
    Explicit,
    Outcome,
    Prepared,
    explicit_key,
    fence_key,
    load_locks,
    outcome_key,
    pack_explicit,
    pack_fence,
    pack_outcome,
    pack_prepared,
    prepared_key,
    unpack_outcome,
)
from raftkv.machines.shardkv.transactions.range_checks import RangeChecks
from raftkv.machines.sweeps import sweep
from raftkv.machines.txids import txid_ms
from raftkv.machines.versioned import on
from raftkv.protocol.cluster_versions import VOTES_VERSION
from raftkv.protocol.parts import Part, Write
from raftkv.protocol.runtime.long_work import note_work

if TYPE_CHECKING:
    from raftkv.machines.shardkv.keys.collection_writes import CollectionWrites
    from raftkv.machines.shardkv.keys.keyspace import Keyspace
    from raftkv.machines.shardkv.placement import Placement
    from raftkv.machines.shardkv.shards import Shard, Shards
    from raftkv.storage.engine import Overlay, RowSource, StorageEngine

OUTCOME_LIFETIME_MS: Final = 3_600_000
"""The minimum cluster time for which an outcome is kept. An older transaction without an outcome is rejected."""
CONFLICT_KEYS_MAX: Final = 100
"""The maximum number of changed or locked keys that a conflict reports."""
SEARCHED_WRITES_MAX: Final = 64
"""How many writes of a prepared transaction `prepared_write` searches."""

YES: Final = 1
"""As a vote: the transaction can commit. In the result of `TxnDecide`: it is committed in that shard."""
NO: Final = 0
"""In the result of `TxnDecide`: the transaction is aborted in that shard."""
NOT_HERE: Final = -1
"""In the result of `TxnDecide`: this group doesn't serve that shard."""
COMMITTED: Final = 2
"""In the result of `TxnPrepare` or `TxnVote`, in place of a vote: the transaction is committed already."""
VOTED: Final = 3
"""In the result of `TxnVote` or `TxnProbe`: a sealed yes. Of `TxnDecide`: a yes, so the abort is refused."""
FORGOTTEN: Final = -2
"""In the result of an abort or a probe: the shard has no record of the transaction, which is too old to get a vote."""

_new_tuple: Final = tuple.__new__
_CANCELLED = "it was cancelled or lost its locks"
_REPLACED = "its coordinator has been replaced"
_OTHER_CONTENT = "this transaction ID was already used to prepare different reads or writes"


class InDoubt(NamedTuple):
    """A transaction that was prepared in `shard` at cluster time `since_ms`, and awaits group `coordinator`."""

    txid: bytes
    coordinator: int
    shard: int
    since_ms: int


class HeldLock(NamedTuple):
    """A transaction's locks of one `kind`, "prepared" or "explicit", in `shard`.

    They were taken at or after cluster time `since_ms`, which may be a minute early. `voted_ms` is the exact group time
    of a vote, if that is known.
    """

    txid: bytes
    shard: int
    kind: str
    keys: list[bytes]
    since_ms: int
    voted_ms: int | None = None


class Participants:
    """Executes the transaction commands in the shards of one group: votes, commits, aborts and explicit locks."""

    def __init__(self, shards: Shards, keyspace: Keyspace, placement: Placement, collections: CollectionWrites) -> None:
        self._collections = collections
        self._shards = shards
        self._keyspace = keyspace
        self._placement = placement
        self.ranges = RangeChecks(shards, placement, keyspace)
        self.handlers = [
            on(TxnCommit, self._commit),
            on(TxnPrepare, self._prepare),
            on(TxnDecide, self._decide),
            on(TxnResolve, self._resolve),
            on(TxnLock, self._lock),
            on(TxnHeartbeat, self._heartbeat),
            on(TxnVote, self._vote),
            on(TxnProbe, self._probe),
            on(TxnAbort, self._abort),
            on(TxnSweep, self._advance_safe_point),
        ]
        self._releases = 0
        self.load(None)

    def load(self, engine: StorageEngine | None) -> None:
        """Load the locks and fences from the engine, replacing those in memory. Call this after `Shards.load`."""
        self._fences: dict[int, int] = {}
        self._explicit = 0
        self._explicit_as_of = -1
        self._releases += 1
        self.sweep_pending = False
        self._safe_ms = 0
        if engine is None:
            return
        self._safe_ms = unpack_u64(engine.get(SAFE_POINT_KEY) or pack_u64(0))
        self.sweep_pending = engine.get(OUTCOME_CURSOR_KEY) is not None
        for key, row in engine.scan(FENCE_PREFIX, prefix_end(FENCE_PREFIX)):
            self._fences[unpack_gid(key[len(FENCE_PREFIX) :])] = unpack_u64(row)
        for shard in self._shards.here.values():
            if shard.state != ShardState.IMPORTING:
                shard.locks = load_locks(engine, shard, self._shards.cluster_version)

    def arrived(self, view: Overlay, shard: Shard) -> None:
        """Load the locks of a shard that has just been imported, from its imported rows."""
        shard.locks = load_locks(view, shard, self._shards.cluster_version)
        self._explicit_as_of = -1
        self.seal_votes(view, [shard])

    def seal_votes(self, view: Overlay, shards: Iterable[Shard]) -> None:
        """Seal all votes in these shards, because a backup may count them.

        A frozen shard can't be changed, so its votes are sealed when it is served again, here or elsewhere.
        """
        for shard in shards:
            for txid in list(shard.locks.prepared):
                self._seal(view, shard, txid)

    @property
    def _horizon_ms(self) -> int:
        return self._shards.cluster_time_ms - OUTCOME_LIFETIME_MS

    # ---- queries

    @property
    def unlocks(self) -> int:
        """A counter that advances whenever a key may have been unlocked, or a shard may no longer be served."""
        return self._releases + self._shards.changes

    def is_expired(self, shard: Shard, txid: bytes) -> bool:
        """Whether a txid is so old that its outcome in the shard may have been dropped.

        Such a transaction is refused if there is no outcome.
        """
        return txid_ms(txid) < max(self._horizon_ms, shard.min_timestamp_ms)

    def outcome(self, view: Overlay | RowSource, shard: Shard, txid: bytes) -> Outcome | None:
        row = view.get(outcome_key(shard, txid))
        return None if row is None else unpack_outcome(row)

    def in_doubt(self) -> list[InDoubt]:
        """Return the prepared transactions, once for each shard that is served here."""
        return [
            InDoubt(txid, prepared.coordinator, number, prepared.since_ms)
            for number, shard in sorted(self._shards.serving.items())
            for txid, prepared in shard.locks.prepared.items()
        ]

    def deciders(self) -> list[int]:
        """Return the coordinator groups whose logs decide a transaction that is prepared here, in any shard's state."""
        prepared = (each for shard in self._shards.here.values() for each in shard.locks.prepared.values())
        return sorted({each.coordinator for each in prepared if not each.shards})

    def writers(self) -> list[tuple[int, bytes]]:
        """Return (shard, txid) of the prepared transactions that write in the shards that are served here."""
        return [
            (number, txid)
            for number, shard in self._shards.serving.items()
            if shard.locks.writers
            for txid, prepared in shard.locks.prepared.items()
            if prepared.writes
        ]

    def held_locks(self, at_most: int) -> list[HeldLock]:
        """Return the locks in the shards that are served here. `at_most` limits the list, and the keys of each item."""
        found: list[HeldLock] = []
        for number, shard in sorted(self._shards.serving.items()):
            for txid, prepared in shard.locks.prepared.items():
                keys = sorted({*prepared.reads, *(key for key, _ in prepared.writes)})
                keys += [scanned.prefix for scanned in prepared.ranges]
                since_ms, voted_ms = max(prepared.since_ms, txid_ms(txid)), shard.locks.voted_ms.get(txid)
                found.append(HeldLock(txid, number, "prepared", keys[:at_most], since_ms, voted_ms))
            for txid, held in shard.locks.held.items():
                keys = sorted(held)
                since_ms = txid_ms(shard.locks.explicit[keys[0]].age)
                found.append(HeldLock(txid, number, "explicit", keys[:at_most], since_ms))
        return found[:at_most]

    def is_prepared(self, number: int, txid: bytes) -> bool:
        """Whether the transaction is prepared in the shard. False if the shard isn't served here."""
        shard = self._shards.serving.get(number)
        return shard is not None and txid in shard.locks.prepared

    def holds_locks(self, number: int, txid: bytes) -> bool:
        """Whether the transaction has any lock in the shard. False if the shard isn't served here."""
        shard = self._shards.serving.get(number)
        return shard is not None and (txid in shard.locks.prepared or txid in shard.locks.held)

    def locked_keys(self, number: int, txid: bytes) -> Collection[bytes]:
        """Return the keys of a transaction's explicit locks in the shard, even if it is frozen, in no defined order."""
        shard = self._shards.here.get(number)
        return () if shard is None else shard.locks.held.get(txid, ())

    def voters(self, number: int, txid: bytes) -> list[int]:
        """Return all shards of a transaction if this shard, even if frozen, has voted yes to `TxnVote`; else []."""
        shard = self._shards.here.get(number)
        prepared = None if shard is None else shard.locks.prepared.get(txid)
        return [] if prepared is None else prepared.shards

    def prepared_writer(self, number: int, key: bytes) -> bytes | None:
        """Return the prepared transaction that writes the key; None if there is none, or the shard isn't served."""
        shard = self._shards.serving.get(number)
        return None if shard is None else shard.locks.writers.get(key)

    def prepared_write(self, number: int, key: bytes, txid: bytes) -> Found | None:
        """Return the value that a prepared transaction writes, with its version if that is the shard's next write.

        Return None unless the transaction has a vote in a shard that is served here, and the value doesn't expire.
        """
        shard = self._shards.serving.get(number)
        if shard is not None and shard.locks.writers.get(key) == txid and shard.locks.prepared[txid].shards:
            for written, wire in shard.locks.prepared[txid].writes[:SEARCHED_WRITES_MAX]:
                item = item_from_wire(wire) if written == key else None
                if item is not None and not item.ttl_ms and not item.expires_ms and not item.digest:
                    return Found(item.value, shard.revision + 1)
        return None

    def writer_blocked_by(self, number: int, key: bytes) -> bytes | None:
        """Return the txid whose lock blocks writes to the key; None if there is none, or the shard isn't served."""
        shard = self._shards.serving.get(number)
        return None if shard is None else shard.locks.of_write(key, self._shards.cluster_time_ms)

    def commit_blocked_by(self, commit: TxnCommit) -> tuple[int, bytes] | None:
        """Return (shard, txid) of a prepared transaction with which this `TxnCommit` would conflict, or None."""
        txid = commit.txid
        for part in commit.parts:
            shard = self._shards.serving.get(part.shard)
            if shard is None or not shard.locks.prepared:
                continue
            locks = shard.locks
            holders = [locks.of_read(key, txid) for key, _ in part.reads]
            holders += [locks.of_prepared(key, txid) or locks.of_range(key, txid) for key, _ in part.writes]
            for keys in ranges_of(part):
                written = prepared_writes(shard, keys.prefix, keys.low, keys.high)
                holders += [locks.of_read(key, txid) for key in written]
            for holder in holders:
                if holder is not None:
                    return shard.number, holder
        return None

    def is_in_locked_range(self, number: int, key: bytes) -> bool:
        shard = self._shards.serving.get(number)
        return shard is not None and shard.locks.of_range(key, b"") is not None

    @property
    def explicit_locks(self) -> int:
        """The number of explicit locks. While there are any, cluster time must advance, or they would never expire."""
        if self._explicit_as_of != self._shards.changes:
            self._explicit_as_of = self._shards.changes
            self._explicit = sum(len(shard.locks.explicit) for shard in self._shards.serving.values())
        return self._explicit

    def refuse_locks(self, number: int, keys: Sequence[bytes]) -> Result | None:
        """Return the refusal if the group has no room for explicit locks on `keys`; else None.

        The keys belong to shard `number`, which must be served here.
        """
        if self._shards.cluster_version == 0 or self.explicit_locks + len(keys) <= LOCKS_MAX:
            return None
        known = self._shards.serving[number].locks.explicit
        if self.explicit_locks + sum(1 for key in keys if key not in known) <= LOCKS_MAX:
            return None
        return [BUSY, f"the group's limit of {LOCKS_MAX} transaction locks is reached"]

    # ---- commands

    def _commit(self, view: Overlay, commit: TxnCommit) -> Result:
        """Return [0, [[shard, revision] …]], or abort on a conflict. Either way, all shards record the outcome."""
        txid, parts = commit.txid, commit.parts
        shards = self._served([part.shard for part in parts])
        if isinstance(shards, list):
            return shards
        known = self._known(view, txid, shards)
        if known is not None:
            return known
        if any(txid in shard.locks.prepared for shard in shards.values()):
            return bad_request("this transaction was prepared by a coordinator; only that coordinator can finish it")
        conflicts = self._conflicts(view, txid, parts)
        if conflicts:
            for shard in shards.values():
                self._finish(view, shard, txid, None)
            return [CONFLICT, conflicts]
        revisions: list[list[int]] = []
        for part in parts:
            revisions.append([part.shard, self._finish(view, shards[part.shard], txid, part.writes, len(parts))])
        return [OK, revisions]

    def _prepare(self, view: Overlay, request: TxnPrepare) -> Result:
        """Return [0, YES], or [0, COMMITTED] if it is committed already. Any other result is a no, without locks."""
        txid, coordinator, term, parts = request.txid, request.coordinator, request.term, request.parts
        shards = self._served([part.shard for part in parts])
        if isinstance(shards, list):
            return shards
        known = self._known(view, txid, shards)
        if known is not None:
            return [OK, COMMITTED] if known[CODE] == OK else known
        if any(self._is_fenced(shard, coordinator, term) for shard in shards.values()):
            return [ABORTED, _REPLACED]
        fresh = []
        for part in parts:
            before = shards[part.shard].locks.prepared.get(txid)
            if before is None:
                fresh.append(part)
            elif before.shards or not _is_same(before, part):
                return bad_request(_OTHER_CONTENT)
        conflicts = self._conflicts(view, txid, fresh)
        if conflicts:
            return [CONFLICT, conflicts]
        for part in fresh:
            self._save_prepared(view, shards[part.shard], txid, self._yes(part, coordinator, term, []))
        return [OK, YES]

    def _vote(self, view: Overlay, request: TxnVote) -> Result:
        """Return [0, YES] for a yes that the sender can still withdraw in some shard, else [0, VOTED].

        Conflict and Aborted mean that there is a tombstone, so a duplicate of this command can't vote yes later.
        """
        txid, coordinator, term = request.txid, request.coordinator, request.term
        voters, parts = request.voters, request.parts
        shards = self._served([part.shard for part in parts])
        if isinstance(shards, list):
            return shards
        known = self._known(view, txid, shards)
        if known is not None:
            return [OK, COMMITTED] if known[CODE] == OK else known
        fresh = []
        for part in parts:
            shard = shards[part.shard]
            before = shard.locks.prepared.get(txid)
            note_work(len(voters))
            if before is None:
                if self.is_expired(shard, txid):
                    return [EXPIRED, "the transaction is too old"]
                if self._is_fenced(shard, coordinator, term):
                    return self._vote_no(view, txid, shards, [ABORTED, _REPLACED])
                fresh.append(part)
            elif not before.shards:  # a leader prepared it at an earlier cluster version, and left no record
                return self._vote_no(view, txid, shards, [ABORTED, _REPLACED])
            elif before.shards != voters or not _is_same(before, part):
                return bad_request(_OTHER_CONTENT)
        conflicts = self._conflicts(view, txid, fresh)
        if conflicts:
            return self._vote_no(view, txid, shards, [CONFLICT, conflicts])
        for part in fresh:
            self._save_prepared(view, shards[part.shard], txid, self._yes(part, coordinator, term, voters))
        vote = VOTED
        for shard in shards.values():
            if _is_owned(shard.locks.prepared[txid], coordinator, term):
                vote = YES
            else:
                self._seal(view, shard, txid)
        return [OK, vote]

    def _yes(self, part: Part, coordinator: int, term: int, voters: list[int]) -> Prepared:
        read = [key for key, _ in part.reads]
        fields = (coordinator, term, self._shards.cluster_time_ms, read, part.writes, voters, ranges_of(part))
        return _new_tuple(Prepared, fields)  # the constructor of a NamedTuple isn't compiled

    def _vote_no(self, view: Overlay, txid: bytes, shards: dict[int, Shard], refusal: Result) -> Result:
        for shard in shards.values():
            self._finish(view, shard, txid, None)
        return refusal

    def _probe(self, view: Overlay, probe: TxnProbe) -> Result:
        """Return [0, [[shard, state, revision] …]], with state VOTED for a sealed yes, and otherwise as in `_decide`.

        A yes that the sender requested is withdrawn and leaves a tombstone, as in a shard that hasn't voted.
        """
        txid, coordinator, term = probe.txid, probe.coordinator, probe.term
        states: list[list[int]] = []
        for number in probe.shards:
            shard = self._shards.serving.get(number)
            prepared = None if shard is None else shard.locks.prepared.get(txid)
            if shard is not None and prepared and prepared.shards and not _is_owned(prepared, coordinator, term):
                self._seal(view, shard, txid)
                states.append([number, VOTED, 0])
            else:
                states.append(self._abort_in(view, txid, number))
        return [OK, states]

    def _abort(self, view: Overlay, abort: TxnAbort) -> Result:
        """The result is that of `_decide`."""
        return [OK, [self._abort_in(view, abort.txid, number) for number in abort.shards]]

    def _abort_in(self, view: Overlay, txid: bytes, number: int) -> list[int]:
        """Leave a tombstone unless the shard has an outcome, and return [shard, state, revision]."""
        shard = self._shards.serving.get(number)
        if shard is None:
            return [number, NOT_HERE, 0]
        known = self.outcome(view, shard, txid)
        if known is not None:
            return [number, YES if known.committed else NO, known.revision]
        if (
            self._shards.cluster_version >= VOTES_VERSION
            and not self.holds_locks(number, txid)
            and self.is_expired(shard, txid)
        ):
            return [number, FORGOTTEN, 0]  # it may have committed here, so a tombstone could be false
        self._finish(view, shard, txid, None)
        return [number, NO, 0]

    def _decide(self, view: Overlay, decision: TxnDecide) -> Result:
        """Return [0, [[shard, state, revision] …]].

        The state is YES if the transaction is committed in the shard, and NO if it is aborted there. A recorded outcome
        never changes. NOT_HERE means that the decision must be sent to the group that serves the shard. An abort has no
        effect on a yes to `TxnVote`, because the votes may have committed the transaction; the state is then VOTED. It
        may also be FORGOTTEN.
        """
        return [OK, [self._decide_in(view, decision.txid, decision.commit, number) for number in decision.shards]]

    def _decide_in(self, view: Overlay, txid: bytes, commit: bool, number: int) -> list[int]:
        shard = self._shards.serving.get(number)
        if shard is None:
            return [number, NOT_HERE, 0]
        prepared = shard.locks.prepared.get(txid)
        if not commit:
            return [number, VOTED, 0] if prepared and prepared.shards else self._abort_in(view, txid, number)
        if prepared is not None:
            return [number, YES, self._finish(view, shard, txid, prepared.writes, len(prepared.shards))]
        known = self.outcome(view, shard, txid)
        if known is None:  # it was committed so long ago that the outcome has been dropped
            return [number, YES, 0]
        return [number, YES if known.committed else NO, known.revision]

    def _resolve(self, view: Overlay, request: TxnResolve) -> Result:
        """Return [0, [[txid, shards] …]] of the transactions prepared before `term`, including frozen shards.

        Transactions that commit by votes are in a third item, if there are any, each with all its shards.
        """
        coordinator, term = request.coordinator, request.term
        if self._fences.get(coordinator, 0) < term:
            self._fences[coordinator] = term
            view.put(FENCE_PREFIX + pack_gid(coordinator), pack_u64(term))
        found: dict[bytes, list[int]] = {}
        voted: dict[bytes, list[int]] = {}
        for number, shard in sorted(self._shards.here.items()):
            if shard.state == ShardState.SERVING and shard.locks.fences.get(coordinator, 0) < term:
                shard.locks.fences[coordinator] = term
                view.put(fence_key(shard, coordinator), pack_fence(term))
            for txid, prepared in shard.locks.prepared.items():
                if prepared.coordinator != coordinator or prepared.term >= term:
                    continue
                if prepared.shards:
                    voted[txid] = prepared.shards
                else:
                    found.setdefault(txid, []).append(number)
        return [OK, _as_array(found), _as_array(voted)] if voted else [OK, _as_array(found)]

    def _lock(self, view: Overlay, request: TxnLock) -> Result:
        """Return [0, the keys' versions].

        When another transaction holds one of the keys, the older of the two gets it (wound-wait): a younger holder is
        aborted here, and an older one keeps its lock, so that the result is Locked. A prepared holder always keeps it.
        """
        txid, age, number, keys = request.txid, request.age, request.shard, request.keys
        shard = self._shards.serving.get(number)
        if shard is None:
            return self._placement.refusal(number)
        known = self._known(view, txid, {number: shard})
        if known is not None:
            return bad_request("the transaction is already committed") if known[CODE] == OK else known
        locks = shard.locks
        refusal = self.refuse_locks(number, keys)
        if refusal is not None:
            return refusal
        victims: set[bytes] = set()
        for key in keys:
            holder = locks.of_prepared(key, txid) or locks.of_range(key, txid)
            if holder is None and locks.of_explicit(key, self._shards.cluster_time_ms, txid) is not None:
                lock = locks.explicit[key]
                if lock.txid in locks.prepared or lock.age <= age:
                    holder = lock.txid
                else:
                    victims.add(lock.txid)
            if holder is not None:
                self._shards.samples.applied([], [key])
                return [LOCKED, holder]
        for victim in sorted(victims):
            self._finish(view, shard, victim, None)
        lock = Explicit(txid, age, self._shards.cluster_time_ms + LOCK_MS)
        for key in keys:
            if key in locks.explicit and locks.explicit[key].txid != txid:
                self._unlock(view, shard, key)
            self._explicit += key not in locks.explicit
            locks.acquire(key, lock)
            view.put(explicit_key(shard, key), pack_explicit(lock))
        return [OK, [self._keyspace.version(view, shard, key) for key in keys]]

    def _heartbeat(self, view: Overlay, heartbeat: TxnHeartbeat) -> Result:
        """Return [0, the locks' new deadline in cluster time], or Aborted if they were lost in one of the shards."""
        txid, shards = heartbeat.txid, self._served(heartbeat.shards)
        if isinstance(shards, list):
            return shards
        if any(txid not in shard.locks.held for shard in shards.values()):
            return [ABORTED, _CANCELLED]
        deadline_ms = self._shards.cluster_time_ms + LOCK_MS
        for shard in shards.values():
            for key in shard.locks.extend(txid, deadline_ms):
                view.put(explicit_key(shard, key), pack_explicit(shard.locks.explicit[key]))
        return [OK, deadline_ms]

    # ---- time

    def on_cluster_time(self, view: Overlay) -> None:
        """Release the explicit locks that have expired, and garbage-collect some old outcomes."""
        for _, shard in sorted(self._shards.serving.items()):
            for key in shard.locks.expired_keys(self._shards.cluster_time_ms):
                self._unlock(view, shard, key)
        self._sweep(view)

    def _advance_safe_point(self, view: Overlay, command: TxnSweep) -> Result:
        """Return [0, [[shard, floor or NOT_HERE, 0] …]].

        A shard's floor is a cluster time: the shard holds no vote for an earlier txid, and never will. The
        coordinators' next safe point is the lowest floor of all shards.
        """
        if command.safe_ms > self._safe_ms:
            self._safe_ms = command.safe_ms
            view.put(SAFE_POINT_KEY, pack_u64(self._safe_ms))
        self._sweep(view)
        return [OK, [[number, self._floor_ms(number), 0] for number in command.shards]]

    def _floor_ms(self, number: int) -> int:
        shard = self._shards.serving.get(number)
        if shard is None:
            return NOT_HERE
        return min([max(0, self._horizon_ms), *(txid_ms(txid) for txid in shard.locks.prepared)])

    def _sweep(self, view: Overlay) -> None:
        prefixes = [shard.prefix + KIND_OUTCOME for _, shard in sorted(self._shards.serving.items())]
        self.sweep_pending = sweep(view, prefixes, self._horizon_ms, self._shards.cluster_version, self._is_garbage)

    def _is_garbage(self, txid: bytes, row: bytes) -> bool:
        outcome = unpack_outcome(row)
        if outcome.by_votes and txid_ms(txid) >= self._safe_ms:
            return False  # recovery would mistake a missing outcome for a shard that never voted
        return max(outcome.recorded_ms, txid_ms(txid)) < self._horizon_ms

    # ---- helpers

    def _served(self, numbers: list[int]) -> dict[int, Shard] | Result:
        """Return these shards by number, or the refusal if one of them isn't served here."""
        shards: dict[int, Shard] = {}
        for number in numbers:
            shard = self._shards.serving.get(number)
            if shard is None:
                return self._placement.refusal(number)
            shards[number] = shard
        return shards

    def _known(self, view: Overlay, txid: bytes, shards: dict[int, Shard]) -> Result | None:
        """Return the result for a transaction that has ended, or is so old that its outcome may have been dropped.

        Return None if the transaction hasn't ended. It is committed if any of `shards` has recorded that.
        """
        committed = []
        is_aborted = is_expired = False
        for number, shard in shards.items():
            known = self.outcome(view, shard, txid)
            if known is None:
                is_expired = is_expired or self.is_expired(shard, txid)
            elif known.committed:
                committed.append([number, known.revision])
            else:
                is_aborted = True
        if committed:
            return [OK, committed]
        if is_aborted:
            return [ABORTED, _CANCELLED]
        if is_expired and not any(txid in shard.locks.prepared for shard in shards.values()):
            return [EXPIRED, "the transaction is too old"]
        return None

    def _is_fenced(self, shard: Shard, coordinator: int, term: int) -> bool:
        return max(self._fences.get(coordinator, 0), shard.locks.fences.get(coordinator, 0)) > term

    def _save_prepared(self, view: Overlay, shard: Shard, txid: bytes, prepared: Prepared) -> None:
        note_work(3 * len(prepared.shards))
        key, row = prepared_key(shard, txid), pack_prepared(prepared)
        if txid in shard.locks.prepared:
            view.put(key, row)
        else:
            view.insert(key, row)
            shard.locks.voted_ms[txid] = self._shards.time_ms
            if shard.retained:
                self._shards.journals.note_vote(view, shard, txid, prepared.writes)
        shard.locks.prepare(txid, prepared)

    def _seal(self, view: Overlay, shard: Shard, txid: bytes) -> None:
        prepared = shard.locks.prepared[txid]
        if prepared.shards and prepared.term != SEALED:
            self._save_prepared(view, shard, txid, prepared._replace(term=SEALED))

    def _conflicts(self, view: Overlay, txid: bytes, parts: list[Part]) -> list[bytes]:
        """Return the keys that other transactions have locked, or that have changed since `parts` were read."""
        conflicts: list[bytes] = []
        for part in parts:
            shard = self._shards.serving[part.shard]
            locks, now = shard.locks, self._shards.cluster_time_ms
            for key, version in part.reads:
                held = locks.of_read(key, txid) or locks.of_explicit(key, now, txid)
                found = self._keyspace.version(view, shard, key)
                if found & EXPIRED_MARK:  # a prepared transaction may have read the value before it expired
                    held = held or locks.of_prepared(key, txid)
                if held is not None or not is_as_read(version, found):
                    conflicts.append(key)
            conflicts += [key for key, _ in part.writes if locks.of_write(key, now, txid) is not None]
            shard.writes += len(part.writes)
        if conflicts:
            conflicts = sorted(set(conflicts))[:CONFLICT_KEYS_MAX]
        else:
            conflicts = self.ranges.conflicts(view, txid, parts) or self._digest_conflicts(view, parts)
        if self._shards.samples.active:
            self._shards.samples.applied([key for part in parts for key, _ in part.writes], conflicts)
        return conflicts

    def _digest_conflicts(self, view: Overlay, parts: list[Part]) -> list[bytes]:
        """Return the first key whose operations don't give the replies that the transaction expects, if any."""
        budget: Budget | None = None
        for part in parts:
            for key, wire in part.writes:
                item = item_from_wire(wire) if has_operations(wire) else None
                if item is not None:
                    budget = budget or Budget()
                    if not self._collections.is_as_expected(view, self._shards.serving[part.shard], key, item, budget):
                        return [key]
        return []

    def _finish(
        self, view: Overlay, shard: Shard, txid: bytes, writes: list[Write] | None, shard_count: int = 0
    ) -> int:
        """Commit `writes` in the shard, or abort the transaction there if `writes` is None.

        The transaction's locks in the shard are released, and its outcome is recorded. Return the revision of the
        writes, 0 for an abort. `shard_count` is the number of the transaction's shards, if that is known.
        """
        locks, journals, revision = shard.locks, self._shards.journals, 0
        self._releases += 1
        if writes is not None and shard.retained:
            journals.begin_commit(view, shard, txid, writes, shard_count)
            revision = self._collections.commit(view, shard, writes)
            journals.end_commit(shard)
        elif writes is not None:
            revision = self._collections.commit(view, shard, writes)
        prepared = locks.unprepare(txid)
        if prepared is not None:
            view.delete(prepared_key(shard, txid))
            if shard.retained:
                journals.forget_vote(view, shard, txid, prepared.writes)
        if txid in locks.held:
            for key in sorted(locks.held[txid]):
                self._unlock(view, shard, key)
        by_votes = writes is not None and prepared is not None and len(prepared.shards) > 0
        outcome = pack_outcome(writes is not None, revision, self._shards.cluster_time_ms, by_votes)
        view.put(outcome_key(shard, txid), outcome)
        return revision

    def _unlock(self, view: Overlay, shard: Shard, key: bytes) -> None:
        self._releases += 1
        self._explicit -= 1
        shard.locks.release(key)
        view.delete(explicit_key(shard, key))


def _is_same(prepared: Prepared, part: Part) -> bool:
    read = [key for key, _ in part.reads]
    return prepared.writes == part.writes and prepared.reads == read and prepared.ranges == ranges_of(part)


def _is_owned(prepared: Prepared, coordinator: int, term: int) -> bool:
    """Whether the leader of this term requested the vote, and can still withdraw it."""
    return prepared.coordinator == coordinator and prepared.term == term


def _as_array(shards_by_txid: dict[bytes, list[int]]) -> list[list[object]]:
    return [[txid, numbers] for txid, numbers in sorted(shards_by_txid.items())]
