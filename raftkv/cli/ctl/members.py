"""Membership changes and leadership transfer, for the commands in `replicas.py` and for `raftkv local`.

The group's leader executes a membership change, whose plan is stored in the Raft log. So a new leader continues it,
interrupting the wait never undoes anything, and running the command again attaches to the change in progress.
"""

from __future__ import annotations

import asyncio
import re
from typing import TYPE_CHECKING, NamedTuple

from raftkv.cli.ctl.nodes.notes import warn_of_balancing
from raftkv.cli.ctl.status.redundancy import Voter, voter, voters_of, warn_after_change
from raftkv.cli.ctl.status.replica_health import mistake_text
from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError, exit_code_of
from raftkv.cli.interpreter.options import OptionValues
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.output.printers import note
from raftkv.cli.output.progress import progress
from raftkv.cli.output.results import Done, Result, count
from raftkv.client.admin.members import Group, Members, View, groups_of, look
from raftkv.client.admin.status import SEE_NODES, STATUS_TIMEOUT_S, UNFORMED, Poller
from raftkv.machines.placement import failures_tolerated
from raftkv.protocol.errors import BadRequest, Busy, NotLeader, OutcomeUnknown, Unavailable
from raftkv.protocol.limits import REPLICA_MAX
from raftkv.protocol.member_messages import MANAGED, MemberOp

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.admin.controllers import Controllers
    from raftkv.protocol.replies.status import StatusReply

POLL_S = 0.2
TRANSFER_RETRY_S = 3.0
"""How long a leadership transfer may take before it is requested again."""
REJECTIONS_MAX = 3
"""After the new replica has rejected this many snapshots during a wait, further transfers don't count as progress."""


class ReplicaName(NamedTuple):
    """A replica as commands name it: 1/2, controller/0."""

    group: str
    id: int

    def __str__(self) -> str:
        return f"{self.group}/{self.id}"


def parse_replica_name(command: str, word: bytes) -> ReplicaName:
    """Parse an argument such as `1/2` or `coordinator/0`. Raises UsageError, which begins with the `command`."""
    text = word.decode("utf-8", "replace").lower()
    found = re.fullmatch(r"([1-9][0-9]{0,9}|controller|coordinator(?:-[1-9][0-9]{0,9})?)/([0-9]{1,9})", text, re.ASCII)
    if found is None:
        shown = show_word(word)
        raise UsageError(f"{command}: {shown} is not GROUP/ID, such as 1/2, controller/0 or coordinator/2")
    if int(found[2]) > REPLICA_MAX:
        raise UsageError(f"{command}: {show_word(word)}: a replica ID is at most {REPLICA_MAX}")
    return ReplicaName(found[1], int(found[2]))


# ---- the changes


async def transfer_leadership(session: Session, what: str, target: ReplicaName, options: OptionValues) -> Result:
    """Make `target` the leader of its group. Raises LocalFailure, whose message begins with `what`, the command."""
    client, timeout_s = session.controllers(options), session.timeout_s(options)
    loop = asyncio.get_running_loop()
    deadline_s, asked_s = loop.time() + timeout_s, float("-inf")
    group = await find_group(client, session.settings.controllers, what, target)
    refusal = ""
    with session.on_interrupt() as advice, progress(what, None) as show:
        while True:
            view = await look(client, group.addresses)
            leader = view.leader
            _check_intact(what, target, view)
            if leader is not None and leader["replica"] == target.id:
                if view.is_managed:
                    await warn_of_balancing(session, options)
                return Done({"replica": str(target), "addr": str(leader["address"])})
            if view.members is not None and not view.members.at(target.id):
                raise LocalFailure(f"{what}: {_no_such_replica(group, target, view.members)}")
            if loop.time() > deadline_s:
                if leader is None:
                    raise _without_leader(what, group, view)
                reason = refusal or f"{_name_of(group, leader)} is still the leader; check the log of {target}"
                raise LocalFailure(f"{what}: {reason}", ExitCode.UNAVAILABLE)
            if view.leader_address is not None and leader is not None and loop.time() - asked_s > TRANSFER_RETRY_S:
                if advice.text is None:
                    note(
                        f"{session.settings.program}: transferring leadership of {group} from "
                        f"{_name_of(group, leader)} to {target}"
                    )
                    advice.text = "leadership may have been transferred: `raftkv-ctl Status` shows the current leader"
                try:
                    await client.transfer(view.leader_address, target.id)
                    asked_s = loop.time()
                except (Busy, NotLeader, Unavailable) as error:  # another transfer may be in progress
                    refusal = str(error)
            show(0, refusal)
            await asyncio.sleep(POLL_S)


async def change(
    session: Session,
    what: str,
    op: MemberOp,
    target: ReplicaName,
    address: str | None,
    options: OptionValues,
    *,
    waits: bool = True,
) -> Result:
    """Replace, add or remove the replica `target`, and if `waits`, wait until the change is complete.

    Raises LocalFailure, whose message begins with `what`, the command.
    """
    client, timeout_s = session.controllers(options), session.timeout_s(options)
    group = await find_group(client, session.settings.controllers, what, target)
    view = await _with_leader(client, what, group, timeout_s)
    members = view.members
    assert members is not None
    seen = members.index
    if op is MemberOp.REPLACE and address is None:
        address = _replacement_address(what, target, view, members)
    if op is not MemberOp.REMOVE:
        _check_intact(what, target, view, address)
    note(f"{session.settings.program}: {_announcement(op, group, target, address, view, members)}")
    with session.on_interrupt(
        "if the membership change has started, it continues automatically: `raftkv-ctl Status` shows its progress, "
        "and the same command resumes waiting"
    ):
        try:
            started = await client.change_members(group.role, group.gid, op, target.id, address, seen=seen)
        except BadRequest as error:
            view = await look(client, group.addresses)
            raise _refused(what, group, members, view.members, error) from None
        except Busy as error:
            raise LocalFailure(f"{what}: {error.what}") from None
        except (Unavailable, OutcomeUnknown) as error:
            raise await _unanswered(client, what, group, error) from None
        voters = await _voters_after(client, op, group, target, address, view)
        await warn_after_change(client, session.settings.program, session.settings.controllers, {group: voters})
        if not started.is_over and waits:
            addresses = [*view.answers, *([] if address is None else [address])]
            await _wait(
                client, what, op, group._replace(addresses=tuple(addresses)), target, started.number, seen, timeout_s
            )
    return Done({"replica": str(target), "number": started.number})


async def _voters_after(
    client: Controllers, op: MemberOp, group: Group, target: ReplicaName, address: str | None, view: View
) -> list[Voter]:
    """Return the voters that the group will have once an accepted change is complete. `view` precedes the change."""
    assert view.members is not None
    present = view.members.at(target.id)
    others = [each for each in voters_of(group, view) if each.name != f"{group.name}/{target.id}"]
    if op is MemberOp.REMOVE:  # during a replacement, this removes only the new replica
        address = present[0].address if len(present) > 1 else None
    elif address is None and present:
        address = present[-1].address
    if address is None:
        return others
    answer = view.answers.get(address) or (await Poller(client.status_of, STATUS_TIMEOUT_S).poll([address]))[address]
    return [*others, voter(group, target.id, address, answer)]


async def _wait(
    client: Controllers,
    what: str,
    op: MemberOp,
    group: Group,
    target: ReplicaName,
    number: int,
    seen: int,
    timeout_s: float,
) -> None:
    """Wait until the member with ID `number` is a voter, or for a Remove has left, and the plan is complete.

    Only a committed membership after index `seen` shows that. If the change was already in progress, `seen` is the
    index of one of its entries. Raises LocalFailure after `timeout_s` without progress, or if another command cancels
    the change.
    """
    loop = asyncio.get_running_loop()
    deadline_s, before = loop.time() + timeout_s, None
    earlier_rejections: int | None = None
    with progress(what, None) as show:
        while True:
            view = await look(client, group.addresses)
            leader, members = view.leader, view.members
            reason = f"no leader of {group} responds"
            if leader is not None and members is not None:
                reason = members.plan.waits_for if members.plan is not None else ""
                member, is_over = members.numbered(number), members.plan is None
                if seen < members.index <= int(leader["commit_index"]):
                    if is_over and (member is None if op is MemberOp.REMOVE else member is not None and member.votes):
                        return
                    if member is None and op is not MemberOp.REMOVE:
                        raise LocalFailure(
                            f"{what}: another command cancelled the membership change; {_member_list(group, members)}"
                        )
            joining = members.numbered(number) if members is not None else None
            newest = view.answer_of(joining) if joining is not None else None
            if newest is not None:
                rejections = int(newest.get("snapshot_rejections", 0))
                earlier_rejections = rejections if earlier_rejections is None else earlier_rejections
                if rejections >= earlier_rejections + REJECTIONS_MAX:
                    reason = "the new replica keeps rejecting snapshots, so check its log and its disk"
            show(0, reason)
            state = (members and members.index, reason, newest and newest.get("last_index"))
            if state != before:
                deadline_s, before = loop.time() + timeout_s, state
            elif loop.time() > deadline_s:
                raise LocalFailure(
                    f"{what}: the membership change has started, but made no progress for {timeout_s:g} s: "
                    f"{reason or 'no reason reported'}; it continues as soon as it can; run the same command to wait "
                    f"for it, or `raftkv-ctl Remove {target}` to cancel it",
                    ExitCode.UNAVAILABLE,
                )
            await asyncio.sleep(POLL_S)


# ---- finding groups and replicas


async def find_group(client: Controllers, controllers: tuple[str, ...], what: str, target: ReplicaName) -> Group:
    """Return the group of `target`. Raises LocalFailure if there is none, and RaftKVError if no controller responds."""
    if target.group == "controller":
        return Group("controller", "controller", 0, controllers)
    groups = await groups_of(client, controllers)
    for group in groups:  # by gid, so "coordinator" is the first such group
        if target.group in (group.name, group.role, f"{group.role}-{group.gid}"):
            return group
    known = ", ".join(group.name for group in groups)
    raise LocalFailure(
        f"{what}: there is no group {target.group} (the groups are {known}); add a new group with `raftkv-ctl Join`"
    )


async def _with_leader(client: Controllers, what: str, group: Group, timeout_s: float) -> View:
    """Poll a group's replicas until one is the leader. Raises LocalFailure after `timeout_s`, or if nodes run it."""
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_s
    while True:
        view = await look(client, group.addresses)
        if view.is_managed:
            raise LocalFailure(f"{what}: {MANAGED}")
        if view.leader is not None:
            return view
        if loop.time() > deadline_s:
            raise _without_leader(what, group, view)
        await asyncio.sleep(POLL_S)


def _replacement_address(what: str, target: ReplicaName, view: View, members: Members) -> str | None:
    """Return the new daemon's address for a Replace that gives none; None if it is the old replica's address.

    Raises LocalFailure if several daemons are waiting.
    """
    present = members.at(target.id)
    if members.plan is not None and present and present[-1].number == members.plan.joins:
        return present[-1].address
    waiting = [address for address, replica_id in view.waiting.items() if replica_id == target.id]
    if not waiting or any(member.address in waiting for member in present):
        return None
    if len(waiting) > 1:
        raise LocalFailure(f"{what}: several daemons are waiting with this replica ID: specify {' or '.join(waiting)}")
    return waiting[0]


def _name_of(group: Group, answer: StatusReply) -> str:
    return f"{group.name}/{answer['replica']}"


def _no_such_replica(group: Group, target: ReplicaName, members: Members) -> str:
    return f"there is no {target}; {_member_list(group, members)}"


def _member_list(group: Group, members: Members) -> str:
    """List a group's members: `the members are 1/0 at h1:7100 and 1/1 at h2:7100`."""
    names = [f"{group.name}/{member.replica_id} at {member.address}" for member in sorted(members.members)]
    return f"the members are {' and '.join(filter(None, [', '.join(names[:-1]), names[-1]]))}"


# ---- checks and messages


def _fault_tolerance(voters: int) -> str:
    """Describe how many failures a group tolerates after a change that leaves it with `voters` replicas."""
    if voters == 1:
        return "afterwards the only replica's disk must not be lost"
    return f"afterwards {failures_tolerated(voters) or 'none'} of the {voters} replicas may be down"


def _announcement(
    op: MemberOp, group: Group, target: ReplicaName, address: str | None, view: View, members: Members
) -> str:
    """Describe what a command is about to do, and for Add and Remove the resulting fault tolerance."""
    present = members.at(target.id)
    if not present:
        if op is MemberOp.ADD:
            return f"{target} at {address} joins {group}: {_fault_tolerance(members.voters + 1)}"
        if op is MemberOp.REMOVE:  # succeeds, so that an interrupted Remove can be repeated
            return f"nothing to remove: {target} is already absent from {group}; {_member_list(group, members)}"
        return _no_such_replica(group, target, members)
    old, new = present[0], present[-1]
    if op is MemberOp.REMOVE:
        if len(present) > 1:
            return (
                f"cancelling the replacement of {target}: it stays at {old.address}, and the new replica at "
                f"{new.address} is removed"
            )
        after = members.voters - old.votes
        return f"{target} at {old.address} leaves {group}" + (f": {_fault_tolerance(after)}" if after else "")
    if address not in (None, new.address):
        if op is MemberOp.ADD:
            return f"{target} already exists, at {new.address}"
        return f"the daemon at {address} replaces {target}, which is at {old.address}"
    if new is not old:
        return f"{target} is already being replaced by the daemon at {new.address}"
    if view.answer_of(old) is not None:
        mistake = f"; {mistake_text(old.address)}" if old.address in view.mistaken else ""
        return f"{target} at {old.address} is already a member of {group}{mistake}"
    return f"the daemon at {old.address}, whose data directory is empty, replaces {target}"


def _check_intact(what: str, target: ReplicaName, view: View, address: str | None = None) -> None:
    """Raise LocalFailure if the replica reports damage, unless `address` is that of another daemon.

    Such a replica gives its leadership back immediately, and replacing it with itself succeeds without doing anything.
    """
    members = view.members
    if members is None or not (present := members.at(target.id)) or address not in (None, present[-1].address):
        return
    answer = view.answer_of(present[-1])
    if answer is None or not answer["damaged"]:
        return
    if members.voters == 1:
        advice = "it has the only copy, so keep its data directory, and see `raftkv manual recovery`"
    elif view.is_managed:
        advice = SEE_NODES
    elif len(set(view.living) - {present[-1]}) < members.quorum:
        advice = (
            "its group needs it for a majority, so start a daemon with an empty data directory at another address, "
            f"and run `raftkv-ctl Replace {target} HOST:PORT`"
        )
    else:
        advice = f"restart it with an empty data directory, and run `raftkv-ctl Replace {target}`"
    raise LocalFailure(f"{what}: {target} is running with a damaged file, {answer['damaged']}: {advice}")


def _without_leader(what: str, group: Group, view: View) -> LocalFailure:
    """Return the error for a group without a leader, with advice on how to recover it."""
    members = view.members
    if members is None:
        text = f"no replica of {group} responds at {', '.join(group.addresses)}"
        if group.role == "controller":
            return LocalFailure(
                f"{what}: {text}: restart them with their existing data directories; if they have moved, specify "
                "their addresses with --controllers",
                ExitCode.UNAVAILABLE,
            )
    elif all(answer["state"] == UNFORMED for answer in view.answers.values()):
        reasons = [str(answer["admission"]) for answer in view.answers.values() if answer.get("admission")]
        if not reasons or all(address in view.answers for address in group.addresses):
            reason = next(iter(reasons), "a new group bootstraps once all its replicas have started")
            return LocalFailure(f"{what}: no replica of {group} has data: {reason}", ExitCode.UNAVAILABLE)
        # Their admission advice came from members that no longer respond.
        text = f"in {group}, only daemons with empty data directories respond, and no member is available to admit them"
    else:
        names = " and ".join(f"{group.name}/{member.replica_id}" for member in view.living)
        if len(view.living) >= members.quorum:
            return LocalFailure(
                f"{what}: there is no leader of {group}, although a majority responds ({names}): check their logs",
                ExitCode.UNAVAILABLE,
            )
        who = f"only {names}" if names else "none"
        answer = "respond" if len(view.living) > 1 else "responds"
        text = f"of the {count(members.voters, 'voting replica')} of {group}, {who} {answer}"
        text += f", but the group needs a quorum of {members.quorum}"
    if view.is_managed:
        advice = "`raftkv-ctl Nodes` shows which nodes to restart; if disks are lost, see `raftkv manual recovery`"
        return LocalFailure(f"{what}: {text}: {advice}", ExitCode.UNAVAILABLE)
    text += ": restart the others with their existing data directories"
    if group.role == "shardkv":
        text += (
            ". If their disks are permanently lost and other groups remain, stop the group's remaining replicas and "
            f"run `raftkv-ctl Leave {group.name} --lost`, which abandons its data"
        )
    elif group.role == "coordinator":
        text += (
            ". If their disks are permanently lost, start all coordinators of the group with empty data directories "
            f"and run `raftkv-ctl Leave {group.name} --lost`"
        )
    return LocalFailure(f"{what}: {text}", ExitCode.UNAVAILABLE)


def _refused(what: str, group: Group, seen: Members, members: Members | None, error: BadRequest) -> LocalFailure:
    """Return the error for a change that the leader refuses. It lists the members if they have changed meanwhile.

    `seen` are the members before the change, and `members` those after the refusal.
    """
    if members is None or members.index == seen.index:
        return LocalFailure(f"{what}: {error}")
    return LocalFailure(f"{what}: {error}; {_member_list(group, members)}")


async def _unanswered(
    client: Controllers, what: str, group: Group, error: Unavailable | OutcomeUnknown
) -> LocalFailure:
    """Return the error for a change whose start the leader didn't confirm."""
    view = await look(client, group.addresses)
    if view.leader is None:
        failure = _without_leader(what, group, view)
        return LocalFailure(str(failure), exit_code_of(error))
    text = (
        f"{what}: {error}; `raftkv-ctl Status` shows whether the change has started; it is safe to run the command "
        "again"
    )
    return LocalFailure(text, exit_code_of(error))
