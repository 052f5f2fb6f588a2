"""Membership changes in a local cluster: admits a daemon with an empty data directory, or removes a replica.

It is the equivalent of `raftkv-ctl Replace`, `Add` and `Remove`, and never starts or stops a process.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from raftkv.cli.ctl.members import ReplicaName, change, find_group
from raftkv.cli.interpreter.options import NO_OPTIONS
from raftkv.cli.interpreter.session import SdkConnector, Session, Settings
from raftkv.cli.tools.local.security import Access
from raftkv.cli.tools.local.state import LocalProcess, LocalState
from raftkv.client.admin.members import look
from raftkv.protocol.member_messages import MemberOp

if TYPE_CHECKING:
    from raftkv.client.admin.controllers import Controllers


def replica_name_of(process: LocalProcess) -> ReplicaName:
    return ReplicaName(process.role if process.gid is None else str(process.gid), process.id)


async def can_admit(client: Controllers, state: LocalState, process: LocalProcess) -> bool:
    """Return whether a majority of the group to which `process` belongs has its data, and can take it in."""
    group = [peer.addr for peer in state.processes if replica_name_of(peer).group == replica_name_of(process).group]
    view = await look(client, group)
    return view.members is not None and view.members.index >= 0 and len(view.living) >= view.members.quorum


async def admit(state: LocalState, access: Access, process: LocalProcess, timeout_s: float) -> None:
    """Have its group take in the daemon `process`: in place of the replica that was there, or as one more.

    Return when it has the data. Raises LocalFailure and RaftKVError.
    """
    replica_name = replica_name_of(process)
    async with _session(state, access, timeout_s) as session:
        client = session.controllers(NO_OPTIONS)
        group = await find_group(client, state.controllers, str(replica_name), replica_name)
        members = (await look(client, group.addresses)).members
        op = MemberOp.REPLACE if members is not None and members.at(replica_name.id) else MemberOp.ADD
        await change(session, f"{op.name.title()} {replica_name}", op, replica_name, process.addr, NO_OPTIONS)


async def dismiss(state: LocalState, access: Access, process: LocalProcess, timeout_s: float) -> None:
    """Let the replica `process` leave its group. Raises LocalFailure and RaftKVError."""
    replica_name = replica_name_of(process)
    async with _session(state, access, timeout_s) as session:
        await change(session, f"Remove {replica_name}", MemberOp.REMOVE, replica_name, None, NO_OPTIONS)


async def has_controller(state: LocalState, access: Access, timeout_s: float) -> bool:
    """Return whether any controller responds."""
    async with _session(state, access, timeout_s) as session:
        return bool((await look(session.controllers(NO_OPTIONS), state.controllers)).answers)


@asynccontextmanager
async def _session(state: LocalState, access: Access, timeout_s: float) -> AsyncIterator[Session]:
    session = Session(Settings("raftkv local", state.controllers, timeout_s), SdkConnector(**access))
    try:
        yield session
    finally:
        await session.close()
