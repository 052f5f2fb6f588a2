"""The `raftkv-kv` commands Ls and Where, which show what is in the store and which group has it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, NamedTuple

from raftkv.cli.exit_codes import one_line
from raftkv.cli.interpreter.command_table import Argument, Call, Command, InTransaction, Option, parse_bytes
from raftkv.cli.interpreter.words import escape_bytes
from raftkv.cli.kv.key_hints import hint_at_glob
from raftkv.cli.output.forms import Forms, Paragraph, as_typed, json_bytes, printable
from raftkv.cli.output.results import Lines, Result

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.admin.controllers import Controllers
    from raftkv.client.ranges.names import Name

LEADER_TIMEOUT_S = 3.0


async def ls(session: Session, call: Call) -> Result:
    """Return the names one level below PREFIX."""
    prefix = call.words[0] if call.words else b""

    async def names() -> AsyncIterator[Name]:
        is_empty = True
        async with aclosing(session.kv(call.options)._names(prefix, call.options.get("delimiter"))) as batches:
            async for batch in batches:
                is_empty = False
                for name in batch:
                    yield name
        if is_empty:
            hint_at_glob(session, prefix)

    return Lines(names())


def _parse_delimiter(text: str) -> bytes:
    from raftkv.client.ranges.names import delimiters_of
    from raftkv.protocol.errors import RaftKVError

    try:
        return delimiters_of(parse_bytes(text))[0]
    except RaftKVError as error:
        raise ValueError(str(error)) from None


class _PrefixLine(str):
    """A name with keys below it."""


_NAMES = Forms(
    plain=lambda each: [escape_bytes(each.name)],
    json=lambda each: {"name": json_bytes(each.name), "is_prefix": each.is_prefix},
    table=lambda each: [(_PrefixLine if each.is_prefix else str)(printable(each.name))],
    coloured=lambda line: f"\x1b[1;34m{line}\x1b[0m" if isinstance(line, _PrefixLine) else line,
)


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
    from raftkv.client.values import as_keys
    from raftkv.machines.slots import shard_of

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
    from raftkv.client.admin.status import Poller, leader_address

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


DELIMITER = Option(("--delimiter",), "the text that ends a name", _parse_delimiter, "D", "both / and :", variable=False)
LS = Command(
    "Ls",
    "list the names one level below PREFIX",
    ls,
    (Argument("PREFIX", required=False, completes="keys"),),
    (DELIMITER,),
    "Prints one full name per line, in byte order and escaped as by Scan. A name is a key of any type, cut after\n"
    "the first delimiter that follows PREFIX. A name costs at most one seek in each shard, however many keys are\n"
    "below it. The listing is not atomic. In a transaction, use `Scan --keys` instead.",
    ("Ls", "Ls user:", "Ls com.example. --delimiter ."),
    forms=_NAMES,
    topic="Ranges",
)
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
