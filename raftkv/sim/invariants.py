"""Safety invariants of the cluster, checked after every event-loop iteration of every daemon.

The checks only inspect the daemons and never modify them. The Raft invariants (one leader per term, log matching, the
same command at an index on all replicas, committed entries durable on a quorum, …) come from raft/invariants.py. Whole
daemons also restart, so this module adds one: a durable term, vote or entry is never lost.
"""

from __future__ import annotations

from typing import NamedTuple

from raftkv.daemons.replica.replica import Replica
from raftkv.machines.rows import Incarnation
from raftkv.machines.shard_map import NO_GROUP
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.raft.core import Raft
from raftkv.raft.invariants import ClusterChecker, ReplicaChecker, violated
from raftkv.sim.probes import Probes
from raftkv.sim.process import DaemonProcess

HELD = (ShardState.SERVING, ShardState.EXPORTING, ShardState.DRAINED, ShardState.RESTORING)
"""States in which a group has all data of a shard."""


class Promise(NamedTuple):
    """The durable state of a replica. The replica must still have it when it has started again."""

    term: int
    vote: int | None
    last_index: int
    last_term: int | None


def _holds(raft: Raft, index: int, term: int) -> bool:
    return raft.start_index >= index or (raft.state.log.stable_index >= index and raft.term_at(index) == term)


class GroupInvariants:
    """Checks that one Raft group keeps Raft's rules over a whole run, also when its replicas start again."""

    def __init__(self, name: str, processes: dict[int, DaemonProcess], probes: Probes) -> None:
        self.name = name
        self.processes = processes
        self._probes = probes
        self._cluster = ClusterChecker()
        self._checkers: dict[int, tuple[Replica, ReplicaChecker]] = {}
        self._former: dict[int, Raft] = {}
        """By replica: the Raft core that last ran on a disk that a fault has replaced since. Its acknowledgements may
        still be on their way to the leader, so its entries count as durable."""
        self._hard_states: dict[int, tuple[int, int | None]] = {}
        self._promises: dict[int, Promise] = {}
        self._seen: dict[int, tuple[object, ...]] = {}
        self._leaderships: dict[int, tuple[tuple[Raft, int] | None, int]] = {}
        self._doubtful: set[Raft] = set()
        self.elections = 0
        self._voters_min = min(2, len(processes))

    def forget(self, replica: int) -> None:
        """Forget what a replica's disk held, because the replica gets another disk."""
        self._promises.pop(replica, None)
        self._hard_states.pop(replica, None)
        if replica in self._checkers:
            self._former[replica] = self._checkers[replica][0].raft

    def excuse_entries(self, replica: int, first_index: int) -> None:
        """Allow a replica to restart without its entries from `first_index` on. Its term and vote must remain."""
        if replica in self._checkers:
            raft = self._former[replica] = self._checkers[replica][0].raft
            promise = self._promises.get(replica)
            if promise is not None and promise.last_index >= first_index:
                self._promises[replica] = promise._replace(
                    last_index=first_index - 1, last_term=raft.term_at(first_index - 1)
                )

    def check(self, process: DaemonProcess) -> None:
        """Check a daemon after a turn of its event loop. Raises InvariantViolation."""
        daemon = process.daemon
        if daemon is None or (replica := daemon.replica) is None:
            return
        if replica._drive_scheduled or replica.snapshots.installing:
            return  # the core's latest actions aren't carried out yet
        raft = replica.raft
        node = raft.state
        number = node.replica
        if number in self._former:
            self._check_doubt(number, raft)
        seen = (replica, node.term, node.vote, node.role, node.log.last_index, node.log.stable_index,
                node.commit_index, node.applied_index, node.persisted_seq, node.log.start_index)  # fmt: skip
        if seen == self._seen.get(number):
            return
        self._seen[number] = seen
        known = self._checkers.get(number)
        if known is None or known[0] is not replica:
            self._check_restart(number, raft)
            if known is not None:
                self._probe_restart(known[0].raft, raft)
            checker = ReplicaChecker(raft)
            self._checkers[number] = (replica, checker)
            self._cluster.restarted(number, raft.applied_index)
            new = []
        else:
            checker = known[1]
            was_leader = checker.role == "leader"
            new = checker.check(raft)
            if raft.role == "leader" and not was_leader:
                self.elections += 1
            self._probe(replica, checker)
        if len(raft.committed_membership.voters) < self._voters_min:
            violated("EnoughMembers", f"{self.name} has shrunk to {raft.committed_membership.voters}")
        self._check_own_term(number, raft)
        self._cluster.check(raft, new, self._is_durable)
        self._note_promise(number, raft)

    def _check_doubt(self, replica: int, raft: Raft) -> None:
        """Check that a doubt ends only when the replica has regained its entries that are, or may get, committed."""
        if raft.state.is_doubtful:
            self._doubtful.add(raft)
        elif raft in self._doubtful:
            self._doubtful.remove(raft)
            former = self._former[replica]
            last = former.state.log.stable_index
            # While the term lasts, its leader may still count the acknowledgement of the last entry.
            needed = [(last, raft.term)]
            if entry := self._cluster.committed.get(min(last, self._cluster.commit_index)):
                needed.append((entry.index, entry.term))
            for index, term in needed:
                if _holds(former, index, term) and not _holds(raft, index, term):
                    violated("DoubtOutlastsLoss", f"replica {replica} of {self.name} still lacks entry {index}")

    def _check_own_term(self, replica: int, raft: Raft) -> None:
        """Check that a leader moves its commit index only to entries of its own term (Raft paper, §5.4.2)."""
        leadership = (raft, raft.term) if raft.role == "leader" else None
        before, commit_index = self._leaderships.get(replica, (None, 0))
        if leadership is not None and leadership == before and raft.commit_index > commit_index:
            term = raft.term_at(raft.commit_index)
            if term is not None and term != raft.term:
                violated(
                    "LeaderCommitsOwnTerm",
                    f"replica {replica} of {self.name}, leader of term {raft.term}, committed "
                    f"entry {raft.commit_index} of term {term}",
                )
        self._leaderships[replica] = (leadership, raft.commit_index)

    def _probe(self, replica: Replica, checker: ReplicaChecker) -> None:
        """Count the rare states that a replica is in, to show that the run has reached them."""
        hits = self._probes.hits
        raft = replica.raft
        if checker.truncated and "entries overwritten after a conflict" not in hits:
            self._probes.hit("entries overwritten after a conflict")
        if raft.start_index and "log compacted" not in hits:
            self._probes.hit("log compacted")
        if "segment rolled" not in hits and replica.store.wal.segments > 1:
            self._probes.hit("segment rolled")
        if "log read back for a follower" not in hits and replica.catch_up.reads:
            self._probes.hit("log read back for a follower")
        if raft.role != "leader" and replica.reads.rounds:
            self._probes.hit("follower reads through its leader")

    def _probe_restart(self, before: Raft, now: Raft) -> None:
        if before.role == "leader":
            self._probes.hit("leader restarted")
        if now.start_index > before.state.log.stable_index:
            self._probes.hit("log restarted at the applied index")
        if now.applied_index < min(before.applied_index, now.last_index):
            self._probes.hit("engine behind the log at start")
        if now.last_index > before.state.log.stable_index:
            self._probes.hit("unconfirmed write survived a crash")
        if now.last_index < before.last_index:
            self._probes.hit("unconfirmed write lost by a crash")

    def _is_durable(self, replica: int, index: int, term: int) -> bool:
        """Whether a replica's disk holds the entry, or a state in which it is applied. The replica may be down."""
        rafts = [self._checkers[replica][0].raft] if replica in self._checkers else []
        if replica in self._former:
            rafts.append(self._former[replica])
        return any(_holds(raft, index, term) for raft in rafts)

    def _note_promise(self, replica: int, raft: Raft) -> None:
        if raft.state.after() == 0:
            self._hard_states[replica] = (raft.term, raft.vote)
        hard_state = self._hard_states.get(replica)
        if hard_state is not None:
            index = raft.state.log.stable_index
            self._promises[replica] = Promise(*hard_state, index, raft.term_at(index))

    def _check_restart(self, replica: int, raft: Raft) -> None:
        """Check that a replica that has started again still has the durable term, vote and entries."""
        promise = self._promises.get(replica)
        if promise is None:
            return
        who = f"replica {replica} of {self.name}"
        if raft.term < promise.term:
            violated("DurableTermNeverFalls", f"{who} had term {promise.term}, came back with {raft.term}")
        if raft.term == promise.term and promise.vote is not None and raft.vote != promise.vote:
            violated(
                "DurableVoteNeverChanges",
                f"{who} had voted for {promise.vote} in term {promise.term}, came back with {raft.vote}",
            )
        if raft.last_index < promise.last_index:
            violated("DurableEntriesStay", f"{who} had {promise.last_index} entries, came back with {raft.last_index}")
        if promise.last_term is not None and raft.start_index < promise.last_index:
            term = raft.term_at(promise.last_index)
            if term != promise.last_term:
                violated(
                    "DurableEntriesStay",
                    f"{who}: entry {promise.last_index} was of term {promise.last_term}, came back as of {term}",
                )


class ShardInvariants:
    """Checks the shards of all groups together. For each group, the replica that has applied most is looked at.

    At most one group serves a shard at any instant. No group gives up a shard that no other has. A shard's revision
    never falls, whichever group has the shard.

    A shard that was lost with a group begins again elsewhere. What a group has of it that doesn't know that doesn't
    count.
    """

    def __init__(self) -> None:
        self._applied: dict[int, int] = {}
        self._serving: dict[int, frozenset[int]] = {}
        self._began: dict[int, tuple[int, dict[int, int]]] = {}
        """By gid, the latest configuration of the group, and which one let each shard begin again that was lost."""
        self._held: dict[int, frozenset[int]] = {}
        self._revisions: dict[int, tuple[int, Incarnation]] = {}

    def check(self, process: DaemonProcess) -> None:
        daemon = process.daemon
        if daemon is None or (replica := daemon.replica) is None:
            return
        applied = replica.applied_index
        gid = process.options.gid
        if applied <= self._applied.get(gid, -1):
            return
        self._applied[gid] = applied
        machine = replica.machine
        assert isinstance(machine, KvMachine)
        states = machine.shards.states()
        self._check_revisions(gid, machine)
        self._check_held(gid, machine, frozenset(shard for shard, state in states if state in HELD))
        self._began[gid] = machine.config_num, machine.shards.began
        serving = frozenset(shard for shard, state in states if state is ShardState.SERVING)
        if serving == self._serving.get(gid):
            return
        self._serving[gid] = serving
        for other, shards in self._serving.items():
            both = [shard for shard in sorted(serving & shards) if not self._is_lost(shard, gid, other)]
            if other != gid and both:
                violated("OneGroupServesAShard", f"groups {gid} and {other} both serve {both}")

    def forget(self, gid: int) -> None:
        """Forget a lost group, whose successor with the same gid begins a new log."""
        self._applied.pop(gid, None)
        self._serving.pop(gid, None)
        self._held.pop(gid, None)

    def _is_lost(self, shard: int, *gids: int) -> bool:
        """Whether one of two groups doesn't know yet that the shard was lost and has begun again since."""
        one, other = (self._began[gid] for gid in gids)
        return one[1].get(shard, 0) > other[0] or other[1].get(shard, 0) > one[0]

    def _check_revisions(self, gid: int, machine: KvMachine) -> None:
        """Check that no shard that a group serves has a lower revision (number of writes) than before.

        Only a shard that begins anew, and empty, may have a lower one. Its incarnation has attempt 0.
        """
        for number, shard in machine.shards.serving.items():
            revision, incarnation = self._revisions.get(number, (0, shard.incarnation))
            self._revisions[number] = (shard.revision, shard.incarnation)
            if shard.revision < revision and (shard.incarnation.attempt or shard.incarnation == incarnation):
                violated(
                    "RevisionNeverFalls", f"shard {number}, once at {revision}, is at {shard.revision} in group {gid}"
                )

    def _check_held(self, gid: int, machine: KvMachine, held: frozenset[int]) -> None:
        """Check that another group has each shard that this one no longer has.

        A shard may only be lost if a configuration left it to no group.
        """
        before = self._held.get(gid, held)
        self._held[gid] = held
        for shard in sorted(before - held):
            given_up = machine.shards.owner(shard).before == NO_GROUP
            if not given_up and not any(shard in others for others in self._held.values()):
                violated("NoShardIsLost", f"group {gid} lets go of shard {shard}, and nobody has it")
