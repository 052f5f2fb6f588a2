"""Validates the addresses of a Join before it is sent: a wrong address can't be withdrawn once shards depend on it.

All addresses are queried concurrently, with a short timeout. An address that doesn't respond is not an error, because
its daemon may not have started yet.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from raftkv.cli.exit_codes import LocalFailure

if TYPE_CHECKING:
    from raftkv.client.controllers import Controllers

LOOK_TIMEOUT_S = 0.8


async def look_before_join(
    client: Controllers, controllers: Sequence[str], groups: Mapping[int, Sequence[str]], timeout_s: float
) -> tuple[list[str], list[str]]:
    """Ask who is at the addresses of a Join, before anything is changed.

    Returns the addresses that don't answer, and those that the Join lacks: other replicas of the group name them as
    members. Raises LocalFailure if a daemon can't be a replica of the group that it is to join, and
    NotAuthenticated or Denied if it refuses this client.
    """
    from raftkv.client.members import refused_at
    from raftkv.protocol.errors import Denied, HandshakeRefused, NotAuthenticated, RaftKVError

    refused: dict[str, RaftKVError] = {}

    async def ask(address: str) -> Mapping[str, Any] | HandshakeRefused | None:
        try:
            async with asyncio.timeout(min(timeout_s, LOOK_TIMEOUT_S)):
                return await client.status_of(address)
        except (NotAuthenticated, Denied) as error:
            refused[address] = refused_at(address, error)
            return None
        except HandshakeRefused as error:
            return error
        except (RaftKVError, OSError, TimeoutError):
            return None

    asked = [(gid, address) for gid, addresses in groups.items() for address in addresses]
    every = list(dict.fromkeys([*controllers, *(address for _, address in asked)]))
    answers = dict(zip(every, await asyncio.gather(*map(ask, every)), strict=True))
    for address in every:  # one controller may have an old user table
        if address in refused and (address not in controllers or not any(map(answers.get, controllers))):
            raise refused[address]
    ids = [answer["cluster_id"] for address in controllers if isinstance(answer := answers[address], Mapping)]
    cluster_id = next((known for known in ids if known), "")
    mine = [answer for address in controllers if isinstance(answer := answers[address], Mapping)]
    highest = max(mine, key=lambda answer: int(answer.get("level", 0)), default={})
    for gid, address in asked:
        answer = answers[address]
        wrong = f"{answer}" if isinstance(answer, HandshakeRefused) else None
        if isinstance(answer, Mapping):
            wrong = _wrong(gid, answer, cluster_id) or _too_old(answer, highest)
        if wrong is not None:
            raise LocalFailure(f"Join: {address} can't be a replica of group {gid}: {wrong}; nothing was changed")
    silent = [address for _, address in asked if answers[address] is None]
    unnamed: dict[str, None] = {}
    for gid, address in asked:
        if isinstance(answer := answers[address], Mapping):
            unnamed |= dict.fromkeys(known for known in answer["members"].values() if known not in groups[gid])
    return silent, list(unnamed)


def _too_old(answer: Mapping[str, Any], controller: Mapping[str, Any]) -> str | None:
    """Return why a replica is too old for the cluster's level, by its `answer`; None if it isn't.

    The level says what all daemons have to know. It is in `controller`, the answer of a controller.
    """
    level = int(controller.get("level", 0))
    if len(answer.get("levels", [""])) > level:  # release 0.1.0 says nothing of them, and knows level 0
        return None
    needed = controller["levels"][level]
    return f"it runs release {answer['version']}, but cluster version {level} requires release {needed} or later"


def _wrong(gid: int, answer: Mapping[str, Any], cluster_id: str) -> str | None:
    """Return why the daemon that gave this `answer` can't be a replica of the group in this cluster; None if it can."""
    if answer["role"] != "shardkv":
        return f"it is {answer['role']} {answer['replica']}"
    if answer["gid"] != gid:
        return f"it is a replica of group {answer['gid']}"
    if cluster_id and answer["cluster_id"] and answer["cluster_id"] != cluster_id:
        return f"it belongs to another cluster, {answer['cluster_id']}, not to {cluster_id}"
    return None
