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
from raftkv.raft.state import CANDIDATE, FOLLOWER, LEADER, NEVER_MS, PRECANDIDATE, RaftState


class Election:
    """The election timer, the votes of the current campaign, and the leader's step-down checks."""

    __slots__ = (
        "contact_ms",
        "counted",
        "deadline_ms",
        "deferred_contact_ms",
        "doubtful",
        "is_late",
        "own_counts",
        "own_vote_seq",
        "silent",
        "state",
        "sticky_until_ms",
        "timeout_ms",
        "votes",
    )

    def __init__(self, state: RaftState) -> None:
        self.state = state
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
        may_have_acknowledged = state.config.lease_reads or state.term > 0
        self.sticky_until_ms = state.now_ms + state.config.election_timeout_ms_min if may_have_acknowledged else 0
        self.timeout_ms = 0
        self.deadline_ms = 0
        self.restart_timer()

    # ---- time

    def restart_timer(self) -> None:
        """Start a new randomized election timeout, which makes split votes rare (Raft §5.2)."""
        config = self.state.config
        spread = config.election_timeout_ms_max - config.election_timeout_ms_min
        self.timeout_ms = config.election_timeout_ms_min + int(self.state.rng.random() * (spread + 1))
        if self.state.is_damaged:
            self.timeout_ms += config.election_timeout_ms_max  # intact replicas campaign first
        self.deadline_ms = self.state.now_ms + self.timeout_ms

    def heard_leader(self) -> None:
        self.contact_ms = self.state.now_ms
        self.deadline_ms = self.state.now_ms + self.timeout_ms

    def tick(self) -> None:
        """Campaign after an election timeout without leader contact."""
        if self.state.now_ms < self.deadline_ms:
            return
        if self._defers_timeout(self.contact_ms):
            self.deadline_ms = self.state.now_ms + self.state.config.heartbeat_ms
        elif self.may_campaign():
            self.campaign(pre=self.state.config.pre_vote, transfer=False)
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
        state = self.state
        return state.is_voter and not state.installing and not state.disk_hangs

    def check_quorum(self) -> None:
        """On the leader: step down after an election timeout without contact from a quorum (thesis §6.2)."""
        state = self.state
        if not state.config.check_quorum:
            return
        heard_ms = self.quorum_of([p.last_heard_ms for p in self.counted], state.now_ms)
        if state.now_ms - heard_ms >= state.config.election_timeout_ms_max and not self._defers_timeout(heard_ms):
            state.become_follower(state.term, None)

    def check_disk(self) -> None:
        """On the leader: step down if its disk is stalled and the other voters can elect a successor."""
        state = self.state
        if not state.disk_hangs:
            return
        heard_ms = self.quorum_of([p.last_heard_ms for p in self.counted], -NEVER_MS)
        if state.now_ms - heard_ms < state.config.election_timeout_ms_max:
            state.become_follower(state.term, None)

    def recount(self) -> None:
        """On the leader: recompute which voters count, after a membership change or a follower's loss of entries."""
        state = self.state
        progress = state.progress
        voters = state.membership.voters
        self.counted = [p for v in voters if (p := progress.get(v)) is not None and not p.regressed]
        self.own_counts = state.is_voter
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
        state = self.state
        self.votes = {}
        self.doubtful = {state.replica} if state.is_doubtful else set()
        if pre:
            self.own_vote_seq = 0
            self.votes[state.replica] = True
            term = state.term + 1
            state.reads.fail_unconfirmed()
            state.set_role(PRECANDIDATE, None)
        else:
            term = state.term + 1
            state.set_hard_state(term, state.replica)
            self.own_vote_seq = state.next_seq
            state.reads.fail_unconfirmed()
            state.set_role(CANDIDATE, None)
        self.restart_timer()
        request = RequestVote(term, state.replica, state.log.last_index, state.log.last_term, pre, transfer)
        for voter in state.membership.voters:
            if voter != state.replica:
                state.send(voter, request)
        self._count()

    def persisted(self) -> None:
        """Count the candidate's own vote once it is durable."""
        state = self.state
        if state.role == CANDIDATE and 0 < self.own_vote_seq <= state.persisted_seq:
            self.own_vote_seq = 0
            self.votes[state.replica] = True
            self._count()

    def on_reply(self, message: VoteReply) -> None:
        """Count a vote for the current campaign. Ignore replies to earlier campaigns and to its pre-vote."""
        state = self.state
        if state.role == PRECANDIDATE and message.pre:
            if message.granted and message.term != state.term + 1:
                return
        elif state.role != CANDIDATE or message.pre:
            return
        self.votes.setdefault(message.source, message.granted)
        if message.doubtful:
            self.doubtful.add(message.source)
        self._count()

    def _count(self) -> None:
        state = self.state
        result = vote_result(state.membership.voters, self.votes, self.doubtful)
        if result is VoteResult.WON:
            if state.role == PRECANDIDATE:
                self.campaign(pre=False, transfer=False)
            else:
                self.become_leader()
        elif result is VoteResult.LOST:
            state.become_follower(state.term, None)

    def become_leader(self) -> None:
        """Become the leader and append a no-op (Raft §8). Entries of earlier terms are committed with it."""
        state = self.state
        assert state.role == CANDIDATE and state.is_voter
        state.end_doubt()  # the election has shown that no committed entry is missing
        state.progress = {}
        state.set_role(LEADER, state.replica)
        for member in state.membership.members:
            if member != state.replica:
                state.progress[member] = Progress(member, state.log.last_index + 1, state.now_ms)
        self.recount()
        state.reads.leadership_begins()
        state.transfer.leadership_begins()
        state.snapshots.leadership_begins()
        state.replication.leadership_begins()

    # ---- voting

    def is_sticky(self) -> bool:
        """Whether this replica ignores candidates, because it is the leader or recently heard from one (Raft §6).

        Recently means within the minimum election timeout. Stickiness keeps a replica that returns from a partition
        from disrupting the leader.
        """
        state = self.state
        if not (state.config.check_quorum or state.config.pre_vote):
            return False
        if state.role == LEADER or state.now_ms < self.sticky_until_ms:
            return True
        return state.leader is not None and state.now_ms - self.contact_ms < state.config.election_timeout_ms_min

    def on_request(self, message: RequestVote) -> None:
        """Grant or reject a vote in this replica's term, or a pre-vote in any term.

        A pre-vote gets no reply while `is_sticky` holds.
        """
        state = self.state
        up_to_date = state.log.is_up_to_date(message.last_index, message.last_term)
        if message.pre:
            if self.is_sticky():
                return
            free = message.term > state.term or (
                message.term == state.term and state.leader is None and state.vote in (None, message.source)
            )
            if free and up_to_date:
                # The reply echoes the request's term. This replica doesn't adopt it, so there is nothing to persist.
                state.send(message.source, VoteReply(message.term, state.replica, True, True, state.is_doubtful))
            else:
                state.send(message.source, VoteReply(state.term, state.replica, False, True))
            return
        granted = up_to_date and state.vote in (None, message.source)
        if granted:
            if state.vote is None:
                state.set_hard_state(state.term, message.source)
            self.restart_timer()
        state.send(message.source, VoteReply(state.term, state.replica, granted, False, state.is_doubtful))

    def reject_stale(self, message: RequestVote) -> None:
        """Reject a vote request of an older term, so that the candidate learns the current one (thesis §4.2.3)."""
        reply = VoteReply(self.state.term, self.state.replica, False, message.pre)
        self.state.out.append(Send(message.source, reply, self.state.after()))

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
        if self.may_campaign() and self.state.role in (FOLLOWER, PRECANDIDATE, CANDIDATE):
            self.campaign(pre=False, transfer=True)
