"""The replica rows of `Status`, and the problems of one Raft group: replicas, membership, leader and replication."""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from typing import TYPE_CHECKING

from msgspec.structs import replace

from raftkv.cli.ctl.status.health import ReplicaHealth
from raftkv.client.admin.members import Members, View, members_of
from raftkv.client.admin.status import UNFORMED, Answers
from raftkv.protocol.node_records import GroupId

if TYPE_CHECKING:
    from raftkv.protocol.errors import RaftKVError
    from raftkv.protocol.replies.status import StatusReply

NO_MAJORITY = "no majority; restart {}, or see `raftkv manual recovery`"
SILENT_S_MAX = 2.0
"""`Status` reports a replica that its leader hasn't heard from for this long. The normal interval is about 0.1 s."""
BEHIND_S_MAX = 10.0
"""`Status` reports a replica that has lacked committed entries for this long, according to its leader."""


def replicas_of(
    role: str,
    gid: int | None,
    addresses: Sequence[str],
    answers: Answers,
    problems: list[str],
    notices: list[str],
    *,
    has_left: bool = False,
    coordinator_gid: int = 1,
    refusals: Mapping[str, RaftKVError] | None = None,
    outdated: Set[str] = frozenset(),
) -> list[ReplicaHealth]:
    """Return the health of each replica of one Raft group, and add the group's problems to `problems`.

    A membership change in progress is added to `notices`. `gid` is None unless the group serves shards. The address
    of a former member is omitted unless a daemon responds there.

    `refusals` has the errors of the daemons that refuse this client. One is raised unless the group's leader accepts
    the client, which shows that the replica is at fault. The daemons at the `outdated` addresses are too old to poll,
    but they may be serving.
    """
    view = view_of(gid, addresses, answers)
    report = _GroupReport(role, gid, has_left, GroupId(role, gid or coordinator_gid), view, problems, notices)
    for address in addresses:
        answer = answers.get(address)
        if address in outdated:
            report.replicas.append(ReplicaHealth(role, gid, None, address, "outdated", has_left=has_left))
        elif answer is None:
            report.add_unresponsive(address, (refusals or {}).get(address))
        else:
            report.check_replica(address, answer, is_group_incomplete=len(view.answers) < len(addresses))
            report.add_responsive(address, answer)
    report.check_membership()
    if outdated.isdisjoint(addresses):
        report.check_leader()
    return [replace(each, coordinator_gid=coordinator_gid) for each in report.replicas]


def view_of(gid: int | None, addresses: Sequence[str], answers: Answers) -> View:
    """Return the answers from `addresses`, except those of replicas of another group than `gid`."""
    return View({at: answer for at in addresses if (answer := answers.get(at)) and gid in (None, answer["gid"])})


class _GroupReport:
    """Collects the replica rows of one group, and appends its findings to `problems` and `notices`."""

    def __init__(
        self,
        role: str,
        gid: int | None,
        has_left: bool,
        group: GroupId,
        view: View,
        problems: list[str],
        notices: list[str],
    ) -> None:
        self._role = role
        self._gid = gid
        self._has_left = has_left
        self._label = group.label
        self._name = group.title + (", which has left" if has_left else "")
        self._view = view
        self._leader = view.leader
        self._members = view.members
        self._waiting = view.waiting
        self._problems = problems
        self._notices = notices
        self.replicas: list[ReplicaHealth] = []

    def add_unresponsive(self, address: str, refusal: RaftKVError | None) -> None:
        """Add the row and the problem of a replica that is down or refuses this client."""
        members, change = self._members, _change_of(address, self._members)
        replica_id = (
            None if members is None else {each.address: each.replica_id for each in members.members}.get(address)
        )
        if replica_id is None and members is not None and members.index >= 0:
            return  # a former member
        if refusal is not None:
            if self._leader is None:
                raise refusal
            self._problem(f"a replica has an old user table or another cluster key: {refusal}")
        elif change == "joins" and not self._view.is_managed:
            advice = f"start it again, or end the change with `raftkv-ctl Remove {self._label}/{replica_id}`"
            self._problem(f"the replica at {address} is down; {advice}")
        elif change != "leaves":
            self._problem(f"the replica at {address} is down")
        state = "down" if refusal is None else "refuses"
        self.replicas.append(
            ReplicaHealth(self._role, self._gid, replica_id, address, state, has_left=self._has_left, change=change)
        )

    def add_responsive(self, address: str, answer: StatusReply) -> None:
        applied_index = answer.get("applied_index")
        lag = None
        if self._leader is not None and applied_index is not None:
            lag = max(0, self._leader["commit_index"] - applied_index)
        self.replicas.append(
            ReplicaHealth(
                self._role,
                self._gid,
                answer["replica"],
                address,
                answer["state"],
                answer["term"],
                answer.get("commit_index"),
                applied_index,
                lag,
                self._has_left,
                _change_of(address, self._members),
                answer["code"] or None,
                answer["zone"] or None,
            )
        )

    def check_replica(self, address: str, answer: StatusReply, *, is_group_incomplete: bool) -> None:
        """Add the problems in a replica's own status. `is_group_incomplete` means that some replicas didn't respond."""
        if self._gid is not None and answer["gid"] != self._gid:
            self._problem(f"{address} is a replica of group {answer['gid']}")
        for warning in (*answer["doubles"], answer["foreign"]):
            if warning is not None and f"{self._name}: {warning}" not in self._problems:
                self._problem(warning)
        if answer["state"] == UNFORMED and address not in self._waiting:
            waits_for = ", ".join(str(peer) for peer in answer.get("waits_for", ())) or "the others"
            reason = answer.get("admission") or f"it waits for {waits_for}"
            is_alone = is_group_incomplete and all(each["state"] == UNFORMED for each in self._view.answers.values())
            if answer.get("admission") and is_alone:  # that advice came from members that no longer respond
                reason = "its directory is empty, and no replica with the group's data answers that could admit it"
            elif answer.get("admission") and self._view.is_managed:
                reason = "its directory is empty, and it waits to be admitted"
            self._problem(f"the replica at {address} is no member; {reason}")
        for check, problem in answer["not_ready"]:
            if check in ("disk", "version"):  # the other checks show as a missing leader or a lagging follower
                self._problem(f"the replica at {address}: {problem}")

    def check_membership(self) -> None:
        """Report a membership change in progress, daemons that wait to be admitted, and misconfigured daemons."""
        view, members, label = self._view, self._members, self._label
        if members is None:
            return
        if members.plan is not None:
            self._notice(_plan_text(label, members))
        for address, replica_id in self._waiting.items():
            is_needed = any(view.answer_of(member) is None for member in members.at(replica_id))
            (self._problem if is_needed else self._notice)(_admission_text(label, replica_id, address, view))
            if address not in view.answers:
                self.replicas.append(
                    ReplicaHealth(self._role, self._gid, replica_id, address, UNFORMED, has_left=self._has_left)
                )
        for address in view.mistaken:
            self._notice(mistake_text(address))
        for member in members.members:
            other = view.answers.get(member.address)
            if other is not None and other["replica"] != member.replica_id and view.answer_of(member) is None:
                self._problem(
                    f"{label}/{member.replica_id} is down: the daemon at {member.address} was started with "
                    f"--id {other['replica']}"
                )

    def check_leader(self) -> None:
        """Report a missing leader, or else the followers that lag behind it."""
        if self._leader is None:
            self._problem("no leader")
            if _lacks_majority(self._view):
                daemons = "the nodes that are down" if self._view.is_managed else "the replicas"
                self._notice(NO_MAJORITY.format(daemons))
        else:
            for problem in _replication_problems(self._leader, self._view):
                self._problem(problem)

    def _problem(self, text: str) -> None:
        self._problems.append(f"{self._name}: {text}")

    def _notice(self, text: str) -> None:
        self._notices.append(f"{self._name}: {text}")


def _lacks_majority(view: View) -> bool:
    """Return whether too few voters respond with their data to elect a leader. A group that bootstraps has no data."""
    members = view.members
    if members is None:
        return True
    if all(answer["state"] == UNFORMED for answer in view.answers.values()):
        return any(answer.get("admission") for answer in view.answers.values())
    answers = [view.answer_of(member) for member in members.members if member.votes]
    return sum(answer is not None and answer["state"] != UNFORMED for answer in answers) < members.quorum


def _change_of(address: str, members: Members | None) -> str | None:
    """Return whether the member at this address `joins` or `leaves` its group; None if it does neither."""
    if members is None or members.plan is None:
        return None
    changes = {members.plan.leaves: "leaves", members.plan.joins: "joins"}
    at_address = [changes.get(member.number) for member in members.members if member.address == address]
    return "joins" if "joins" in at_address else next(iter(at_address), None)


def _replication_problems(leader: StatusReply, view: View) -> list[str]:
    """Return a problem for each follower that its leader doesn't hear from, or that stays behind.

    Replicas that don't respond to this client already count as down. They are skipped, as are those that join or leave.
    """
    found = []
    members = members_of(leader)
    for peer in leader["peers"].values():
        address = str(peer["addr"])
        member = next((member for member in members.members if member.address == address), None)
        answer = None if member is None else view.answer_of(member)
        if answer is None or _change_of(address, members) is not None:
            continue
        lag = leader["commit_index"] - answer.get("applied_index", 0)
        silent_s, behind_s = peer["last_heard_ms_ago"] / 1000, peer["behind_ms"] / 1000
        if silent_s > SILENT_S_MAX:
            found.append(f"the leader hasn't heard the replica at {address} for {silent_s:.0f} s; its log may say why")
        elif behind_s > BEHIND_S_MAX:
            found.append(f"the replica at {address} has lacked what is committed for {behind_s:.0f} s")
        elif lag > 0 and (peer["state"] == "snapshot" or "caught_up" in dict(answer["not_ready"])):
            found.append(f"the replica at {address} is catching up, {lag} entries behind; stop no other replica yet")
    return found


def _plan_text(label: str, members: Members) -> str:
    """Describe the membership change in progress in the group that commands call `label`."""
    plan = members.plan
    assert plan is not None
    joins, leaves = members.numbered(plan.joins), members.numbered(plan.leaves)
    waits = f": {plan.waits_for}" if plan.waits_for else ""
    if joins is None:
        return f"a change of members is under way{waits}"
    if plan.leaves < 0:
        return f"{label}/{joins.replica_id} at {joins.address} is being added{waits}"
    old = f", which was at {leaves.address}," if leaves is not None and leaves.address != joins.address else ""
    return f"{label}/{joins.replica_id}{old} is being replaced by the daemon at {joins.address}{waits}"


def _admission_text(label: str, replica_id: int, address: str, view: View) -> str:
    """Describe a daemon with an empty directory that waits to be admitted, with the command that admits it."""
    members = view.members
    assert members is not None
    waits = f"the daemon at {address} has an empty directory, and waits"
    if len(view.living) < members.quorum:
        return f"{waits}: nobody can admit it without a majority of the group's replicas; bring its own directory back"
    if view.is_managed:
        return f"{waits} for the controllers to make it {label}/{replica_id}"
    present = members.at(replica_id)
    if not present:
        return f"{waits}: `raftkv-ctl Add {label}/{replica_id}={address}` adds it"
    where = "" if any(member.address == address for member in present) else f" {address}"
    return f"{waits}: `raftkv-ctl Replace {label}/{replica_id}{where}` makes it {label}/{replica_id}"


def mistake_text(address: str) -> str:
    """Describe a daemon with an empty directory that was started with the address of a running member."""
    return (
        f"another daemon waits with an empty directory, and says that it is at {address}, where a member answers: "
        "start it with its own address in --peers"
    )
