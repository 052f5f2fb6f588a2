"""The state shared by the components of one replica, and their references to each other.

`RaftState` makes no decisions. Each component (election, replication, membership changes, snapshots and so on) has its
own module and private state, and keeps shared state here. This module enforces only the durability rule: every message
is tagged with the Persist that must complete first.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Final

from raftkv.raft.actions import Action, DoubtEnded, HardState, RoleChanged, Send
from raftkv.raft.config import RaftConfig
from raftkv.raft.log import Log
from raftkv.raft.membership import Membership
from raftkv.raft.messages import Message
from raftkv.raft.progress import Progress

if TYPE_CHECKING:
    from raftkv.raft.catch_up import CatchUp
    from raftkv.raft.changes import Changes
    from raftkv.raft.election import Election
    from raftkv.raft.plans import Plans
    from raftkv.raft.reads import Reads
    from raftkv.raft.replication import Replication
    from raftkv.raft.snapshots import Snapshots
    from raftkv.raft.transfer import Transfer

FOLLOWER: Final = "follower"
PRECANDIDATE: Final = "precandidate"
CANDIDATE: Final = "candidate"
LEADER: Final = "leader"
LEARNER: Final = "learner"

NEVER_MS: Final = 1 << 62
"""An infinite deadline."""


class RaftState:
    """The shared state of one replica. Times are in ms of the runtime's monotonic clock; `now_ms` is the latest."""

    __slots__ = (
        "applied_index",
        "catch_up",
        "changes",
        "commit_index",
        "config",
        "election",
        "emitted_index",
        "hard_state_dirty",
        "hard_state_seq",
        "installing",
        "is_damaged",
        "is_doubtful",
        "leader",
        "log",
        "membership",
        "next_seq",
        "now_ms",
        "out",
        "persisted_seq",
        "plans",
        "progress",
        "read_age_ms",
        "reads",
        "replica",
        "replication",
        "rng",
        "role",
        "round",
        "snapshots",
        "term",
        "transfer",
        "vote",
        "written_ms",
    )

    catch_up: CatchUp
    changes: Changes
    election: Election
    plans: Plans
    reads: Reads
    replication: Replication
    snapshots: Snapshots
    transfer: Transfer

    def __init__(
        self,
        config: RaftConfig,
        rng: random.Random,
        now_ms: int,
        hard_state: HardState,
        log: Log,
        membership: Membership,
        applied_index: int,
    ) -> None:
        assert log.start_index <= applied_index <= log.last_index, (applied_index, log.start_index)
        self.config = config
        self.replica = config.replica
        self.rng = rng
        self.now_ms = now_ms
        self.term = hard_state.term
        self.vote = hard_state.vote
        self.log = log
        self.membership = membership
        self.role = FOLLOWER
        self.leader: int | None = None
        self.commit_index = applied_index
        self.applied_index = applied_index
        self.emitted_index = applied_index
        """The last index that was emitted in a Commit."""
        self.progress: dict[int, Progress] = {}
        """On the leader: the Progress of every other member, by member ID."""
        self.round = 0
        """The number of the newest quorum round (see `messages.py`). It never decreases, so later terms don't reuse a
        number."""
        self.installing = False
        """Whether the runtime is installing a snapshot, which freezes the log and the commit index.

        No Persist is emitted meanwhile: the engine and the log are replaced together, so a new term or vote could be
        lost with the old log. Messages that depend on one wait for the first Persist after the installation.
        """
        self.is_doubtful = False
        """Whether the log may have lost entries that this replica acknowledged before its restart."""
        self.read_age_ms = 0
        self.is_damaged = False
        """Whether the runtime has found a damaged file. The replica then leads only if no other can."""
        self.out: list[Action] = []
        self.next_seq = 1
        self.persisted_seq = 0
        self.hard_state_dirty = False
        self.hard_state_seq = 0
        self.written_ms = now_ms
        """When the current disk write started: at its Persist, or when the previous write completed."""

    # ---- durability

    def after(self) -> int:
        """The `seq` of the Persist that writes the current term and vote, or 0 if they are durable.

        Messages must wait for it.
        """
        if self.hard_state_dirty:
            return self.next_seq
        return self.hard_state_seq if self.hard_state_seq > self.persisted_seq else 0

    def write_age_ms(self) -> int:
        """How long the disk has been writing the oldest pending Persist; 0 if there is none."""
        return self.now_ms - self.written_ms if self.persisted_seq < self.next_seq - 1 else 0

    @property
    def disk_hangs(self) -> bool:
        return max(self.write_age_ms(), self.read_age_ms) >= self.config.write_timeout_ms

    def send(self, to: int, message: Message) -> None:
        """Emit a message, which the runtime sends once the current term and vote are durable."""
        self.out.append(Send(to, message, self.after()))

    def set_hard_state(self, term: int, vote: int | None) -> None:
        assert term > self.term or (term == self.term and self.vote in (None, vote)), (self.term, self.vote)
        self.term = term
        self.vote = vote
        self.hard_state_dirty = True

    def end_doubt(self) -> None:
        if self.is_doubtful:
            self.is_doubtful = False
            self.out.append(DoubtEnded())

    # ---- roles

    @property
    def is_voter(self) -> bool:
        return self.replica in self.membership.voters

    def set_role(self, role: str, leader: int | None) -> None:
        """Enter a role in the current term, and emit RoleChanged. A non-voting follower is a learner."""
        if role == FOLLOWER and not self.is_voter:
            role = LEARNER
        self.role = role
        self.leader = leader
        self.out.append(RoleChanged(role, self.term, leader))

    def become_follower(self, term: int, leader: int | None) -> None:
        """Become a follower in `term`, or a learner if this replica isn't a voter.

        Cancel the work of the previous role or term: unconfirmed reads, outgoing snapshots, a leadership transfer.
        """
        assert term >= self.term, (term, self.term)
        old_role, old_term, old_leader = self.role, self.term, self.leader
        if term > self.term:
            self.set_hard_state(term, None)
        if old_role == LEADER:
            self.snapshots.release_all()
            self.transfer.clear()
            self.progress = {}
        if old_role == LEADER or (old_leader is not None and leader != old_leader) or term > old_term:
            self.reads.fail_unconfirmed()
        role = FOLLOWER if self.is_voter else LEARNER
        if (old_role, old_term, old_leader) != (role, term, leader):
            self.set_role(role, leader)
        if old_role != role:
            self.election.restart_timer()
