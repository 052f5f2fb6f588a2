"""Asks all daemons whether a change would make them exit (`access/exposure.py`), so that the leader can refuse it.

This protects only availability: a daemon that doesn't respond in time still exits once it learns of the change.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import closing, suppress
from typing import Literal

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.server.access.node import node_key
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.messages import Hello
from raftkv.protocol.replies.nodes import by_hazard
from raftkv.protocol.request_codec import encode
from raftkv.protocol.requests.cluster import GetStatus
from raftkv.protocol.transport.channel import Channel
from raftkv.storage.store import Store

WAIT_S_MIN = 1.5
"""Less than a client waits for one attempt, so that it gets the refusal even while a machine is down."""

HazardKind = Literal["unsafe", "without_auth"]
"""A member of `ExposureStatus`."""


async def find_hazards(
    options: DaemonOptions, store: Store, daemons: Iterable[str], nodes: Mapping[str, str], kind: HazardKind
) -> str:
    """Name the daemons that have a hazard of this kind, and the `nodes` that have reported one; empty if none has."""
    wait_s = max(WAIT_S_MIN, 3 * options.election_timeout_ms / 1000)

    async def ask(address: str) -> tuple[str, str]:
        hello = Hello.of_client(store.identity.cluster_id, node_key(options, store))
        with suppress(RaftKVError, TimeoutError):
            async with asyncio.timeout(wait_s):
                with closing(await Channel.open(address, hello, ssl=options.client_ssl)) as channel:
                    status = await channel.request(*encode(GetStatus()), timeout_s=wait_s)
                    return address, status.get("exposure", {}).get(kind, "")
        return address, ""

    return "; ".join(by_hazard([*nodes.items(), *await asyncio.gather(*map(ask, daemons))]))
