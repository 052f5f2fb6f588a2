"""Finds out who answers at the addresses in `--join`, to refuse a wrong directory and to explain a lack of contact."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple

from raftkv.machines.placement import canonical
from raftkv.node.directory import NodeFile
from raftkv.node.options import NodeOptions
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.credentials import ClusterKey
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.messages import Hello
from raftkv.protocol.node_records import CONTROLLER
from raftkv.protocol.transport.channel import Channel
from raftkv.protocol.transport.lookup import look_up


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

    others = {canonical(address): address for address in addresses}
    others.pop(canonical(options.address), None)
    return await asyncio.gather(*map(one, others.values()))


def mismatch(seeds: list[Seed], join: Iterable[str], file: NodeFile, data_dir: str) -> str | None:
    """Return why the node must not start: a new node has a choice of clusters, or `join` is that of another one.

    A single address proves nothing, because another cluster may have taken over that of a dead node.
    """
    clusters = {seed.cluster_id: seed.address for seed in seeds if seed.cluster_id}
    if not file.cluster_id and len(clusters) > 1:
        return f"{' and '.join(sorted(clusters.values()))} belong to different clusters; check --join"
    listed = set(map(canonical, join))
    foreign = [seed for seed in seeds if seed.cluster_id and canonical(seed.address) in listed]
    if file.cluster_id and file.cluster_id not in clusters and 2 * len(foreign) > len(listed):
        return (
            f"data directory {data_dir} belongs to cluster {file.cluster_id.hex()}, but {foreign[0].address} belongs "
            f"to cluster {foreign[0].cluster_id.hex()}; check --data-dir and --join"
        )
    return None


async def misbound(options: NodeOptions) -> str | None:
    """Return why other machines probably can't connect to the addresses that the node listens on."""
    host, _ = parse_address(options.shared.listen)
    advertised, own = await _resolve(options.address), await _resolve(options.shared.listen)
    if own and all(each.is_loopback for each in own):
        joined = await asyncio.gather(*map(_resolve, options.join))
        if not all(each.is_loopback for found in joined for each in found):
            return f"it listens only on loopback, {own[0]}; use --listen 0.0.0.0:PORT and --advertise"
    if host == "0.0.0.0" and advertised and all(each.version == 6 for each in advertised):
        return f"it listens only on IPv4, but {options.address} is IPv6; use --listen [::]:PORT"
    return None


async def _resolve(address: str) -> list[IPv4Address | IPv6Address]:
    try:
        return [ip_address(each) for each in await look_up(parse_address(address)[0])]
    except (OSError, ValueError):
        return []


def problems(seeds: list[Seed], cluster_id: bytes) -> list[str]:
    return [
        seed.problem or f"{seed.address} belongs to another cluster, {seed.cluster_id.hex()}"
        for seed in seeds
        if seed.problem or (cluster_id and seed.cluster_id not in (b"", cluster_id))
    ]
