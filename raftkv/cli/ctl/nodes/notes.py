"""The notes that `Lead`, `Join` and `Leave` print on a cluster of nodes. They never fail a command."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from raftkv.cli.interpreter.options import OptionValues
from raftkv.cli.output.printers import note
from raftkv.client.admin import nodes
from raftkv.client.admin.status import Poller, is_managed
from raftkv.protocol.errors import RaftKVError

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.protocol.node_records import Policy

STATUS_TIMEOUT_S = 0.8
POLICY_TIMEOUT_S = 3.0


async def policy_of(session: Session, options: OptionValues) -> Policy | None:
    """Return None if the cluster has no nodes, or its controllers don't respond soon."""
    client = session.controllers(options)
    poller = Poller(client.status_of, STATUS_TIMEOUT_S)
    try:
        async with asyncio.timeout(POLICY_TIMEOUT_S):
            if is_managed(await poller.poll_group(client, session.settings.controllers)):
                return (await nodes.overview(client)).policy
    except (RaftKVError, TimeoutError):
        pass
    return None


async def warn_of_balancing(session: Session, options: OptionValues) -> None:
    policy = await policy_of(session, options)
    if policy is not None and policy.repairs:
        note(
            f"{session.settings.program}: warning: leader balancing may move the leadership again; "
            "`raftkv-ctl Repair off` keeps it"
        )


async def note_scale(session: Session, options: OptionValues, before: Policy | None) -> None:
    """Report the new scale, if a Join or Leave has changed it."""
    if before is None:
        return
    after = await policy_of(session, options)
    if after is not None and after.groups != before.groups:
        note(f"{session.settings.program}: the scale is now {after.groups}; `raftkv-ctl Scale` changes it")
