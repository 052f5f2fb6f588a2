"""Coroutines with which a role proposes its own commands to its group and awaits the results."""

from __future__ import annotations

import asyncio
from typing import Any

from raftkv.daemons.replica.replica import Replica
from raftkv.machines.commands.base import Command
from raftkv.machines.results import CODE, OK, Result
from raftkv.protocol.errors import from_result
from raftkv.protocol.transport.channel import settle
from raftkv.raft.cluster_version import ClusterVersion


async def propose(replica: Replica, command: Command) -> Result:
    """Propose a command, wait until it is applied, and return its result [0, …].

    Raise the error if it isn't logged, or if the state machine refuses it.
    """
    applied: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
    replica.submit(command.encode(), settle, applied)
    result = await applied
    if result[CODE] != OK:
        raise from_result(result)
    return result


async def caught_up(replica: Replica, *, follower_ok: bool = False) -> None:
    """Wait until this replica has applied everything committed before the call. Raise a RaftKVError if it can't."""
    applied: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    replica.read(settle, applied, follower_ok=follower_ok, background=True)
    await applied


async def raise_cluster_version(
    replica: Replica, cluster_version: ClusterVersion, *, checks_members: bool = True
) -> None:
    """Raise the cluster version, and wait until that is applied. A refusal is raised."""
    applied: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
    replica.propose_cluster_version(cluster_version, settle, applied, checks_members=checks_members)
    await applied


def submit(replica: Replica, command: Command) -> asyncio.Future[Any]:
    """Propose a command without waiting. The future's value is its result, or the RaftKVError that refused it.

    Commands proposed in the same event-loop iteration share an entry.
    """
    applied: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    replica.submit(command.encode(), _resolve, applied)
    return applied


def _resolve(future: asyncio.Future[Any], result: Any) -> None:
    if not future.done():
        future.set_result(result)
