"""`raftkv-ctl Replace`, `Add`, `Remove` and `Lead`. `members.py` makes their changes, also for `raftkv local`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.cli.ctl.members import change, parse_replica_name, transfer_leadership
from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.command_table import Argument, Call, Command, Flag
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.output.results import Result
from raftkv.protocol.addresses import split_address
from raftkv.protocol.member_messages import MemberOp

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


NO_WAIT = Flag(("--no-wait",), "return once the membership change has started", variable=False)


async def replace(session: Session, call: Call) -> Result:
    """Replace a replica with a daemon that waits with an empty directory."""
    target = parse_replica_name("Replace", call.words[0])
    address = _parse_address("Replace", call.words[1]) if len(call.words) > 1 else None
    return await change(
        session, str(call), MemberOp.REPLACE, target, address, call.options, waits=not call.get(NO_WAIT)
    )


async def add(session: Session, call: Call) -> Result:
    """Add a daemon that waits with an empty directory to its group."""
    word, equals, address = call.words[0].partition(b"=")
    if not equals:
        raise UsageError(f"Add: {show_word(call.words[0])} is not GROUP/ID=HOST:PORT, such as 1/3=10.0.0.4:7100")
    target = parse_replica_name("Add", word)
    return await change(
        session,
        f"Add {target}",
        MemberOp.ADD,
        target,
        _parse_address("Add", address),
        call.options,
        waits=not call.get(NO_WAIT),
    )


async def remove(session: Session, call: Call) -> Result:
    """Remove a replica from its group."""
    target = parse_replica_name("Remove", call.words[0])
    return await change(session, str(call), MemberOp.REMOVE, target, None, call.options, waits=not call.get(NO_WAIT))


async def lead(session: Session, call: Call) -> Result:
    """Transfer a group's leadership to a replica."""
    target = parse_replica_name("Lead", call.words[0])
    return await transfer_leadership(session, str(call), target, call.options)


def _parse_address(command: str, word: bytes) -> str:
    """Return the HOST:PORT in `word`. Raises UsageError, which begins with the `command`."""
    address = word.decode("utf-8", "replace")
    try:
        split_address(address)
    except ValueError as error:
        raise UsageError(f"{command}: {error}") from None
    return address


_REPLICA = Argument("GROUP/ID", completes="places")
_MEMBERS = (
    "GROUP is a group ID, controller or coordinator; ID is the replica ID. The membership change is refused if it\n"
    "could leave the group without a quorum. Once started, it continues automatically, even if the leader changes.\n"
    "Run the same command to resume waiting. --timeout limits the time without progress.\n"
    "Refused for a group that nodes run: use Decommission or Scale."
)


REPLACE = Command(
    "Replace",
    "replace a replica with a new, empty daemon",
    replace,
    (_REPLICA, Argument("HOST:PORT", required=False)),
    (NO_WAIT,),
    "Use it after a disk failure, or to move a replica to another machine. First start the new daemon with the\n"
    "replica's ID and an empty data directory. HOST:PORT defaults to the daemon that is waiting with this ID.\n"
    "If the old replica is still running, it keeps serving during the replacement.\n" + _MEMBERS,
    ("Replace 1/2", "Replace 1/2 10.0.0.9:7100", "Replace controller/0"),
    danger="never restart a replaced replica with its old data directory",
    writes=True,
    topic="Replicas",
)

ADD = Command(
    "Add",
    "add a new, empty daemon to a group as a replica",
    add,
    (Argument("GROUP/ID=HOST:PORT", completes="waiting"),),
    (NO_WAIT,),
    "Start the daemon first, with an empty data directory.\n" + _MEMBERS,
    ("Add 1/3=10.0.0.4:7100",),
    writes=True,
    topic="Replicas",
)

REMOVE = Command(
    "Remove",
    "remove a replica, or cancel its replacement",
    remove,
    (_REPLICA,),
    (NO_WAIT,),
    "Idempotent: removing a replica that isn't a member succeeds and changes nothing.\n" + _MEMBERS,
    ("Remove 1/3", "Remove coordinator/2"),
    danger="a group with fewer replicas tolerates fewer failures",
    writes=True,
    topic="Replicas",
)

LEAD = Command(
    "Lead",
    "transfer a group's leadership to a replica",
    lead,
    (_REPLICA,),
    details="On a cluster of nodes, leader balancing may move the leadership again, unless repair is off.",
    examples=("Lead 1/2",),
    writes=True,
    topic="Replicas",
)
