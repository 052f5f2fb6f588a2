"""The coordinator leader's entry point for cross-group transactions: validates requests, and starts their work.

The votes alone decide a commit (`voting.py`). A request for an outcome logs a fence (`fences.py`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from hashlib import blake2b

from raftkv.daemons.coordinator.commit_gate import CommitGate
from raftkv.daemons.coordinator.fences import Fences
from raftkv.daemons.coordinator.leader import Leader
from raftkv.daemons.coordinator.logged_commits import LoggedCommits
from raftkv.daemons.coordinator.lost_coordinators import LostCoordinators
from raftkv.daemons.coordinator.open_transactions import OPEN_BYTES_MAX, OpenTransaction
from raftkv.daemons.coordinator.safe_point import SafePoint
from raftkv.daemons.coordinator.takeover import Takeover
from raftkv.daemons.coordinator.voting import Ballot
from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.machines.results import raise_if_refused
from raftkv.machines.rules import NOT_A_TXID, check_item_counts, refuse_parts
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.txids import is_txid
from raftkv.protocol.errors import BadRequest, BadShard, Busy
from raftkv.protocol.limits import ID_BYTES
from raftkv.protocol.part_lists import encode_parts
from raftkv.protocol.parts import Part

WAITING_MAX = 1_024
"""How many transactions may wait for groups that are down. Recovery may exceed this, because it releases locks."""


class TwoPhaseCommit:
    """The transactions of one leader. Creating it starts the takeover from earlier leaders."""

    def __init__(self, leader: Leader) -> None:
        self.term = leader.term
        self.outages = leader.groups.outages
        self.safe_point = SafePoint(leader.groups)
        self._leader = leader
        self._groups = leader.groups
        self._logged = leader.logged
        self._voted = leader.voted
        self._lost = LostCoordinators(leader)
        self._fences = Fences(leader, self._lost)
        self._commits = LoggedCommits(leader, self._lost)
        self._takeover = Takeover(leader, self._commits, self._fences, self.recover)
        self.gate = CommitGate(lambda: len(self._voted.by_txid))
        self._voted.on_close = self.gate.note_end
        self._groups.start(self._lead(), "take-over")

    async def _lead(self) -> None:
        await self._takeover.run()
        await self._fences.log_ends()

    def stop(self) -> None:
        """Answer waiting requests with OutcomeUnknown. The tasks of the term must have been cancelled before."""
        self._groups.close()
        self.gate.stop()
        self._logged.abandon()
        self._voted.abandon()

    def map_changed(self) -> None:
        """Extend the takeover to the groups of a newly received shard map."""
        self._takeover.resolve_groups()

    @property
    def in_progress(self) -> int:
        """How many open transactions this leader drives."""
        return len(self._logged.by_txid) + len(self._voted.by_txid)

    @property
    def unlogged(self) -> Mapping[bytes, OpenTransaction]:
        """The open transactions that their votes decide. The state machine has no record of them."""
        return self._voted.by_txid

    def find(self, txid: bytes) -> OpenTransaction | None:
        return self._voted.by_txid.get(txid) or self._logged.by_txid.get(txid)

    # ---- requests from clients and groups

    def commit(self, client: ClientConnection, request_id: int, txid: bytes, parts: list[Part]) -> None:
        """Commit a transaction, and reply with its outcome. A client may retry with the same parts."""
        shard_map = self.check_ready()
        _check_txid(txid)
        raise_if_refused(refuse_parts(parts, shard_map.shards, self._leader.machine.cluster_version))
        check_item_counts(parts)
        shards = [part.shard for part in parts]
        _check_shards(shards, shard_map)
        packed = encode_parts(parts)
        digest = blake2b(packed, digest_size=ID_BYTES).digest()
        txn = self.find(txid)
        if txn is None:
            txn = OpenTransaction(txid, digest, shards, parts, len(packed))
            self._check_can_wait(shards, len(packed))
            if self._is_decided_by_votes(txid):
                self.gate.admit(partial(self._ballot(txn).ask_for_votes, self._leader.votes_timeout_s(len(shards))))
            else:
                self._groups.start(self._fences.resolve(self._logged.admit(txn)), "fence")
        txn.wait((client, request_id, True), digest)
        txn.client = client.origin

    def resolve(self, client: ClientConnection, request_id: int, txid: bytes, shards: Sequence[int]) -> None:
        """Reply whether a transaction over these shards is committed. If the answer is no, it never will be."""
        shard_map = self.check_ready()
        _check_txid(txid)
        _check_shards(shards, shard_map)
        txn = self.find(txid)
        if txn is None:
            self._check_can_wait(shards, 0)
            txn = self._logged.admit(OpenTransaction(txid, b"", shards, [], 0))
            self._groups.start(self._fences.resolve(txn), "fence")
        txn.wait((client, request_id, False))

    def doubt(self, client: ClientConnection, request_id: int, txids: Sequence[bytes]) -> None:
        """Reply with the state of each transaction, to a group that has prepared them and received no decision."""
        self.check_ready()
        for txid in txids:
            _check_txid(txid)
        self._commits.doubt(client, request_id, txids)

    def recover(self, voters: Mapping[bytes, list[int]]) -> None:
        """Start the recovery of transactions for which a group holds votes. `voters` has all their shards, by txid."""
        shard_map = self.check_ready()
        for txid, shards in voters.items():
            _check_txid(txid)
            _check_shards(shards, shard_map)
            if txid not in self._voted.by_txid:
                self._ballot(OpenTransaction.inherited(txid, b"", shards)).probe()

    def check_ready(self) -> ShardMap:
        shard_map = self._leader.locations.latest
        if not self._takeover.has_resumed or shard_map is None:
            raise Busy("a new coordinator leader is taking over")
        return shard_map

    def _check_can_wait(self, shards: Sequence[int], size_bytes: int) -> None:
        """Raise Busy if a new transaction would have to wait for a group that is down, but there is no room."""
        down = self.outages.down_among(shards)
        if not down:
            return
        size_bytes += self._voted.size_bytes + self._logged.size_bytes
        if len(self.outages.parked) >= WAITING_MAX or size_bytes > OPEN_BYTES_MAX // 2:
            raise Busy(f"group {down[0]} is unavailable, and too many transactions are waiting for it")

    def _is_decided_by_votes(self, txid: bytes) -> bool:
        """Whether to request votes for a commit that this leader doesn't drive yet.

        Otherwise the transaction may have an outcome already, which a fence finds: it has a record, is too old, or may
        have gone to lost coordinators.
        """
        leader, machine = self._leader, self._leader.machine
        if machine.is_expired(txid):
            return False
        leader.replica.check_readable()
        return machine.record(leader.store.engine, txid) is None and not self._lost.may_be_retry(txid)

    def _ballot(self, txn: OpenTransaction) -> Ballot:
        return Ballot(self._voted.admit(txn), self._voted, self._groups, self._leader.gid, self._groups.term)


def _check_txid(txid: bytes) -> None:
    if not is_txid(txid):
        raise BadRequest(NOT_A_TXID)


def _check_shards(shards: Sequence[int], shard_map: ShardMap) -> None:
    for shard in shards:
        if shard >= shard_map.shards:
            raise BadShard(shard, shard_map.shards)
