"""Leader election: timeouts, pre-votes, votes, stickiness, check-quorum (Raft §5.2, §5.4.1; thesis §4.2.3, §9.6).

A replica votes once per term, and only for a candidate whose log is at least as up to date as its own. A vote is sent,
and a candidate counts its own vote, only once it is on disk. A pre-vote changes no replica's term or vote.

A replica whose log is *doubtful* may have lost acknowledged entries at its end. It still votes and campaigns, but its
vote counts only in a unanimous election (docs/decisions/0028-integrity.md).
"""

from __future__ import annotations

from raftkv.raft.actions import Send
from raftkv.raft.messages import Message, RequestVote, VoteReply
from raftkv.raft.progress import Progress
from raftkv.raft.quorum import VoteResult, quorum_value, vote_result
from raftkv.raft.state import CANDIDATE, FOLLOWER, LEADER, NEVER_MS, PRECANDIDATE, Node


class Election:
    """The election timer, the votes of the current campaign, and the leader's step-down checks."""

    __slots__ = (
        "contact_ms",
        "counted",
        "deadline_ms",
        "deferred_contact_ms",
        "doubtful",
        "is_late",
        "node",
        "own_counts",
        "own_vote_seq",
        "silent",
        "sticky_until_ms",
        "timeout_ms",
        "votes",
    )

    def __init__(self, node: Node) -> None:
        self.node = node
        self.votes: dict[int, bool] = {}
        self.doubtful: set[int] = set()
        """The voters in `votes` whose logs are doubtful."""
        self.own_vote_seq = 0
        """The `seq` of the Persist with the candidate's vote for itself, which counts only once it is durable; 0 if
        none is pending."""
        self.counted: list[Progress] = []
        """On the leader: the progress of the other voters that count for a quorum: those that haven't lost entries."""
        self.own_counts = False
        self.silent: list[int] = []
        """On the leader: a -1 for each other voter that isn't in `counted`. `quorum_of` uses it as that voter's value,
        so the voter never contributes to a majority."""
        self.contact_ms = -NEVER_MS
        """When this follower last heard from its leader."""
        self.is_late = False
        """Whether the current tick is late; see `Raft.tick`."""
        self.deferred_contact_ms = -NEVER_MS
        # The leader's lease may depend on a round that this replica acknowledged before it restarted.
        may_have_acknowledged = node.config.lease_reads or node.term > 0
        self.sticky_until_ms = node.now_ms + node.config.election_timeout_ms_min if may_have_acknowledged else 0
        self.timeout_ms = 0
        self.deadline_ms = 0
        self.restart_timer()

    # ---- time

    def restart_timer(self) -> None:
        """Start a new randomized election timeout, which makes split votes rare (Raft §5.2)."""
        config = self.node.config
        spread = config.election_timeout_ms_max - config.election_timeout_ms_min
        self.timeout_ms = config.election_timeout_ms_min + int(self.node.rng.random() * (spread + 1))
        if self.node.is_damaged:
            self.timeout_ms += config.election_timeout_ms_max  # intact replicas campaign first
        self.deadline_ms = self.node.now_ms + self.timeout_ms

    def heard_leader(self) -> None:
        self.contact_ms = self.node.now_ms
        self.deadline_ms = self.node.now_ms + self.timeout_ms

    def tick(self) -> None:
        """Campaign after an election timeout without leader contact."""
        if self.node.now_ms < self.deadline_ms:
            return
        if self._defers_timeout(self.contact_ms):
            self.deadline_ms = self.node.now_ms + self.node.config.heartbeat_ms
        elif self.may_campaign():
            self.campaign(pre=self.node.config.pre_vote, transfer=False)
        else:
            self.restart_timer()

    def _defers_timeout(self, heard_ms: int) -> bool:
        """Whether to defer a timeout and read pending messages first: after a late tick, once per `heard_ms`."""
        if not self.is_late or heard_ms == self.deferred_contact_ms:
            return False
        self.deferred_contact_ms = heard_ms
        return True

    def may_campaign(self) -> bool:
        """Whether this replica is a voter, isn't installing a snapshot, and has no stalled disk."""
        node = self.node
        return node.is_voter and not node.installing and not node.disk_hangs

    def check_quorum(self) -> None:
        """On the leader: step down after an election timeout without contact from a quorum (thesis §6.2)."""
        node = self.node
        if not node.config.check_quorum:
            return
        heard_ms = self.quorum_of([p.last_heard_ms for p in self.counted], node.now_ms)
        if node.now_ms - heard_ms >= node.config.election_timeout_ms_max and not self._defers_timeout(heard_ms):
            node.become_follower(node.term, None)

    def check_disk(self) -> None:
        """On the leader: step down if its disk is stalled and the other voters can elect a successor."""
        node = self.node
        if not node.disk_hangs:
            return
        heard_ms = self.quorum_of([p.last_heard_ms for p in self.counted], -NEVER_MS)
        if node.now_ms - heard_ms < node.config.election_timeout_ms_max:
            node.become_follower(node.term, None)

    def recount(self) -> None:
        """On the leader: recompute which voters count, after a membership change or a follower's loss of entries."""
        node = self.node
        progress = node.progress
        voters = node.membership.voters
        self.counted = [p for v in voters if (p := progress.get(v)) is not None and not p.regressed]
        self.own_counts = node.is_voter
        self.silent = [-1] * (len(voters) - len(self.counted) - self.own_counts)

    def quorum_of(self, values: list[int], own: int) -> int:
        """Return the greatest value that a majority of the voters has reached, such as the last durable index.

        `values` has one item per voter in `counted`, in any order. `own` is this replica's value.
        """
        if self.own_counts:
            values.append(own)
        if self.silent:
            values += self.silent
        return quorum_value(values)

    # ---- campaigning

    def campaign(self, *, pre: bool, transfer: bool) -> None:
        """Request votes for the next term from the other voters.

        With `pre` this is a pre-vote, which only asks whether they would grant them. With `transfer` the campaign
        follows a TimeoutNow, and voters ignore leader stickiness.
        """
        node = self.node
        self.votes = {}
        self.doubtful = {node.replica} if node.is_doubtful else set()
        if pre:
            self.own_vote_seq = 0
            self.votes[node.replica] = True
            term = node.term + 1
            node.reads.fail_unconfirmed()
            node.set_role(PRECANDIDATE, None)
        else:
            term = node.term + 1
            node.set_hard_state(term, node.replica)
            self.own_vote_seq = node.next_seq
            node.reads.fail_unconfirmed()
            node.set_role(CANDIDATE, None)
        self.restart_timer()
        request = RequestVote(term, node.replica, node.log.last_index, node.log.last_term, pre, transfer)
        for voter in node.membership.voters:
            if voter != node.replica:
                node.send(voter, request)
        self._count()

    def persisted(self) -> None:
        """Count the candidate's own vote once it is durable."""
        node = self.node
        if node.role == CANDIDATE and 0 < self.own_vote_seq <= node.persisted_seq:
            self.own_vote_seq = 0
            self.votes[node.replica] = True
            self._count()

    def on_reply(self, message: VoteReply) -> None:
        """Count a vote for the current campaign. Ignore replies to earlier campaigns and to its pre-vote."""
        node = self.node
        if node.role == PRECANDIDATE and message.pre:
            if message.granted and message.term != node.term + 1:
                return
        elif node.role != CANDIDATE or message.pre:
            return
        self.votes.setdefault(message.source, message.granted)
        if message.doubtful:
            self.doubtful.add(message.source)
        self._count()

    def _count(self) -> None:
        node = self.node
        result = vote_result(node.membership.voters, self.votes, self.doubtful)
        if result is VoteResult.WON:
            if node.role == PRECANDIDATE:
                self.campaign(pre=False, transfer=False)
            else:
                self.become_leader()
        elif result is VoteResult.LOST:
            node.become_follower(node.term, None)

    def become_leader(self) -> None:
        """Become the leader and append a no-op (Raft §8). Entries of earlier terms are committed with it."""
        node = self.node
        assert node.role == CANDIDATE and node.is_voter
        node.end_doubt()  # the election has shown that no committed entry is missing
        node.progress = {}
        node.set_role(LEADER, node.replica)
        for member in node.membership.members:
            if member != node.replica:
                node.progress[member] = Progress(member, node.log.last_index + 1, node.now_ms)
        self.recount()
        node.reads.leadership_begins()
        node.transfer.leadership_begins()
        node.snapshots.leadership_begins()
        node.replication.leadership_begins()

    # ---- voting

    def is_sticky(self) -> bool:
        """Whether this replica ignores candidates, because it is the leader or recently heard from one (Raft §6).

        Recently means within the minimum election timeout. Stickiness keeps a replica that returns from a partition
        from disrupting the leader.
        """
        node = self.node
        if not (node.config.check_quorum or node.config.pre_vote):
            return False
        if node.role == LEADER or node.now_ms < self.sticky_until_ms:
            return True
        return node.leader is not None and node.now_ms - self.contact_ms < node.config.election_timeout_ms_min

    def on_request(self, message: RequestVote) -> None:
        """Grant or reject a vote in this replica's term, or a pre-vote in any term.

        A pre-vote gets no reply while `is_sticky` holds.
        """
        node = self.node
        up_to_date = node.log.is_up_to_date(message.last_index, message.last_term)
        if message.pre:
            if self.is_sticky():
                return
            free = message.term > node.term or (
                message.term == node.term and node.leader is None and node.vote in (None, message.source)
            )
            if free and up_to_date:
                # The reply echoes the request's term. This replica doesn't adopt it, so there is nothing to persist.
                node.send(message.source, VoteReply(message.term, node.replica, True, True, node.is_doubtful))
            else:
                node.send(message.source, VoteReply(node.term, node.replica, False, True))
            return
        granted = up_to_date and node.vote in (None, message.source)
        if granted:
            if node.vote is None:
                node.set_hard_state(node.term, message.source)
            self.restart_timer()
        node.send(message.source, VoteReply(node.term, node.replica, granted, False, node.is_doubtful))

    def reject_stale(self, message: RequestVote) -> None:
        """Reject a vote request of an older term, so that the candidate learns the current one (thesis §4.2.3)."""
        reply = VoteReply(self.node.term, self.node.replica, False, message.pre)
        self.node.out.append(Send(message.source, reply, self.node.after()))

    def adopts_term_of(self, message: Message) -> bool:
        """Whether this replica adopts the higher term of a message (Figure 2, rules for all servers).

        The exceptions are pre-votes, whose term hasn't started, and candidates that it ignores (see `is_sticky`).
        """
        if isinstance(message, RequestVote):
            return not message.pre and (message.transfer or not self.is_sticky())
        if isinstance(message, VoteReply):
            return not (message.pre and message.granted)
        return True

    def timeout_now(self) -> None:
        """Campaign immediately, without a pre-vote, at the leader's request (thesis §3.10).

        The other voters ignore leader stickiness for this campaign.
        """
        if self.may_campaign() and self.node.role in (FOLLOWER, PRECANDIDATE, CANDIDATE):
            self.campaign(pre=False, transfer=True)
