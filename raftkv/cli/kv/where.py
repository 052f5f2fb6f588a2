"""`Where` prints the shard, group and leader of keys."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from raftkv.cli.exit_codes import one_line
from raftkv.cli.interpreter.command_table import Argument, Call, Command, InTransaction
from raftkv.cli.interpreter.words import escape_bytes
from raftkv.cli.output.forms import Forms, Paragraph, as_typed, json_bytes
from raftkv.cli.output.results import Lines, Result
from raftkv.client.admin.status import Poller, leader_address
from raftkv.client.values import as_keys
from raftkv.machines.slots import shard_of

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.admin.controllers import Controllers

LEADER_TIMEOUT_S = 3.0


class Leader(NamedTuple):
    address: str
    replica: int


class Location(NamedTuple):
    """`gid` is 0 if the shard has no owner. `leader` is None unless the group's leader has responded."""

    key: bytes
    shard: int
    gid: int
    leader: Leader | None


async def where(session: Session, call: Call) -> Result:
    """Return the shard, group and leader of each key."""
    client, timeout_s = session.controllers(call.options), min(session.timeout_s(call.options), LEADER_TIMEOUT_S)
    as_keys(call.words)  # refuses a key that is too large
    shard_map = await client.query()
    shards = [shard_of(key, shard_map.shards) for key in call.words]
    gids = sorted({shard_map.owner(shard) for shard in shards} & shard_map.groups.keys())
    found = await asyncio.gather(*(_leader_among(client, shard_map.groups[gid], timeout_s) for gid in gids))
    leaders = dict(zip(gids, found, strict=True))

    async def locations() -> AsyncIterator[Location]:
        for key, shard in zip(call.words, shards, strict=True):
            gid = shard_map.owner(shard)
            yield Location(key, shard, gid, leaders.get(gid))

    return Lines(locations())


async def _leader_among(client: Controllers, addresses: Sequence[str], timeout_s: float) -> Leader | None:
    answers = await Poller(client.health_of, timeout_s).poll(addresses)
    address = leader_address(answers)
    answer = None if address is None else answers[address]
    return None if address is None or answer is None else Leader(address, answer["replica"])


def _location_line(found: Location) -> list[bytes]:
    leader = "-" if found.leader is None else found.leader.address
    return [escape_bytes(found.key) + f"\t{found.shard}\t{found.gid}\t{leader}".encode()]


def _location_object(found: Location) -> Mapping[str, Any]:
    key, shard, gid, leader = found
    address, replica = leader or (None, None)
    return {"key": json_bytes(key), "shard": shard, "gid": gid, "leader": address, "leader_id": replica}


def _location_sentence(found: Location) -> list[str]:
    key, shard, gid, leader = found
    led = "no leader responds" if leader is None else f"leader {gid}/{leader.replica} at {one_line(leader.address)}"
    return [Paragraph(f"{as_typed(key)}: shard {shard}, " + (f"group {gid}, {led}" if gid else "no group"))]


WHERE = Command(
    "Where",
    "print the shard, group and leader of KEYs",
    where,
    (Argument("KEY", many=True, completes="keys"),),
    details=(
        "The key needn't exist. In a pipe, prints KEY, shard, group ID and the leader's address, separated by tabs.\n"
        "The address is - (null in JSON) if no leader responds. During a migration, the group is the new owner."
    ),
    examples=("Where greeting", "Where alice bob -o json"),
    forms=Forms(plain=_location_line, json=_location_object, table=_location_sentence),
    in_transaction=InTransaction.BESIDE,
    topic="Keys",
)
