"""The notes that `Lead`, `Join` and `Leave` print on a cluster of nodes. They never fail a command."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from raftkv.cli.output.printers import note
from raftkv.client.admin import nodes
from raftkv.client.admin.status import Poller, is_managed
from raftkv.protocol.errors import RaftKVError

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.protocol.node_records import Policy

STATUS_TIMEOUT_S = 0.8
POLICY_TIMEOUT_S = 3.0


async def policy_of(session: Session, options: Mapping[str, Any]) -> Policy | None:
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


async def warn_of_balancing(session: Session, options: Mapping[str, Any]) -> None:
    policy = await policy_of(session, options)
    if policy is not None and policy.repairs:
        note(
            f"{session.settings.program}: warning: leader balancing may move the leadership again; "
            "`raftkv-ctl Repair off` keeps it"
        )


async def note_scale(session: Session, options: Mapping[str, Any], before: Policy | None, config_num: int) -> None:
    """Report the new scale, if the Join or Leave that made this configuration has changed it."""
    if before is None:
        return
    session.config_made = config_num  # for the message after Ctrl-C
    after = await policy_of(session, options)
    session.config_made = None
    if after is not None and after.groups != before.groups:
        note(f"{session.settings.program}: the scale is now {after.groups}; `raftkv-ctl Scale` changes it")
