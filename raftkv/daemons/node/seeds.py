"""Finds out who answers at the addresses in `--join`, to refuse a wrong directory and to explain a lack of contact."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import NamedTuple

from raftkv.daemons.node.directory import NodeFile
from raftkv.daemons.node.options import NodeOptions
from raftkv.protocol.credentials import ClusterKey
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.messages import Hello
from raftkv.protocol.node_records import CONTROLLER
from raftkv.protocol.transport.channel import Channel


class Seed(NamedTuple):
    """`cluster_id` is empty if the seed has none yet, or if there is a `problem`."""

    address: str
    cluster_id: bytes = b""
    problem: str | None = None


async def probe(options: NodeOptions, key: ClusterKey | None, addresses: Iterable[str]) -> list[Seed]:
    """Connect to all addresses except the node's own, concurrently."""

    async def one(address: str) -> Seed:
        try:
            channel = await Channel.open(address, Hello.of_client(b"", key), ssl=options.shared.client_ssl)
        except (RaftKVError, OSError) as error:
            return Seed(address, problem=str(error) if address in str(error) else f"{address}: {error}")
        channel.close()
        hello = channel.server_hello
        if hello.role != CONTROLLER:
            return Seed(address, problem=f"{address} is {hello}, not a node")
        return Seed(address, hello.cluster_id)

    return await asyncio.gather(*(one(address) for address in dict.fromkeys(addresses) if address != options.address))


def mismatch(seeds: list[Seed], file: NodeFile, data_dir: str) -> str | None:
    """Return why the node must not start: only other clusters answer, or a new node has a choice of clusters."""
    clusters = {seed.cluster_id: seed.address for seed in seeds if seed.cluster_id}
    if not file.cluster_id and len(clusters) > 1:
        return f"{' and '.join(sorted(clusters.values()))} belong to different clusters; check --join"
    if file.cluster_id and clusters and file.cluster_id not in clusters:
        other, address = next(iter(clusters.items()))
        return (
            f"data directory {data_dir} belongs to cluster {file.cluster_id.hex()}, but {address} belongs to cluster "
            f"{other.hex()}; check --data-dir and --join"
        )
    return None


def problems(seeds: list[Seed], cluster_id: bytes) -> list[str]:
    return [
        seed.problem or f"{seed.address} belongs to another cluster, {seed.cluster_id.hex()}"
        for seed in seeds
        if seed.problem or (cluster_id and seed.cluster_id not in (b"", cluster_id))
    ]
