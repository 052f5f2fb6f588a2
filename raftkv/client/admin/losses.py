"""Forecasts the data loss from declaring groups lost when all their disks are gone. It changes nothing.

The shard map is not enough: a lost group may have held shards now assigned to other groups, and other groups may still
hold shards assigned to it. This module therefore asks every other group which shards it holds.

A shard is lost only if no group holds it. A shard may migrate during the survey, so that each of two groups replies
while the other holds it. The survey is therefore repeated until two rounds agree. That suffices because all groups have
applied the latest configuration: a shard can then move only to its owner, or in a migration already started.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

from raftkv.client.admin.past_owners import all_configs
from raftkv.client.admin.status import UNFORMED, Poller, StatusSource, current_leader, read_status
from raftkv.client.tasks import gather_ordered
from raftkv.machines.shard_map import NO_GROUP, ShardMap
from raftkv.machines.shard_states import ShardState
from raftkv.protocol.errors import (
    BadRequest,
    Denied,
    LastGroup,
    NotAuthenticated,
    RaftKVError,
    ShuttingDown,
    StatusWithheld,
    Unavailable,
    WrongCluster,
)

if TYPE_CHECKING:
    from raftkv.protocol.replies.status import StatusReply

ASKED_AT_ONCE = 64
ROUNDS_MAX = 50
PAUSE_S = 0.1
"""How long to wait before the groups are asked again: ROUNDS_MAX times, until two rounds agree."""


class HeldShard(NamedTuple):
    """A shard that a group holds, in any state.

    If the shard is migrating, `gid` is the other group and `since` is the configuration that started the migration.
    Otherwise both are 0.
    """

    shard: int
    state: ShardState
    gid: int
    since: int


class HeldShards(NamedTuple):
    """The shards that a group holds, as of configuration `config_num`."""

    config_num: int
    shards: Sequence[HeldShard]


class Forecast(NamedTuple):
    """The data loss from declaring groups lost, as of configuration `config_num`. See `Controllers.give_up_lost`.

    - `role` is shardkv or coordinator, and `gids` are the lost groups.
    - `shards` lose their data and restart empty.
    - `kept` lists (shard, gid) for each shard that group `gid` was handing over to a lost group. Group `gid` resumes
      with its own copy; any later writes at the lost group are lost.
    - `silent` lists groups that have left the shard map and don't respond. Any data they still hold also counts as
      lost. For coordinators, it lists the groups without a reachable leader, whose transactions `in_doubt` omits.
    - `in_doubt` is the number of transactions waiting for a decision from the lost coordinators.
    """

    role: str
    gids: tuple[int, ...]
    config_num: int
    shards: tuple[int, ...] = ()
    kept: tuple[tuple[int, int], ...] = ()
    silent: tuple[int, ...] = ()
    in_doubt: int = 0


class Asked(StatusSource, Protocol):
    """The part of `Controllers` that is used here."""

    async def query(self, num: int | None = None) -> ShardMap: ...
    async def coordinators(self) -> Mapping[int, Sequence[str]]: ...
    async def moved_away(self) -> Mapping[int, Sequence[str]]: ...
    async def held_shards(self, gid: int, addresses: Sequence[str]) -> HeldShards: ...


class _Past(NamedTuple):
    """What is known of the past: the last addresses of each group, by gid, and all owners that each shard has had."""

    groups: dict[int, Sequence[str]]
    owners: list[set[int]]


async def foresee(client: Asked, gids: Sequence[int]) -> Forecast:
    """Find out what is lost if these groups, which serve shards, are given up.

    Raise BadRequest if one of their replicas answers, and LastGroup if no other group would be left. Raise Unavailable
    if another group that may have some of the shards has no leader.
    """
    latest = await client.query()
    past = await _look_back(client, latest)
    await _check_gone(client, "shardkv", {gid: past.groups[gid] for gid in gids if gid in past.groups})
    if latest.groups and latest.groups.keys() <= set(gids):
        raise LastGroup(gids[-1])
    owners = set().union(*past.owners) - {NO_GROUP}
    left = sorted(owners - latest.groups.keys() - set(gids))
    there = await living(client, "shardkv", {gid: past.groups[gid] for gid in left})
    asked = {gid: past.groups[gid] for gid in sorted({*latest.groups, *there} - set(gids))}
    before = None
    for _ in range(ROUNDS_MAX):
        held = await _ask_all(client, asked, gids)
        found = divide(past.owners, held, gids)
        if found == before and all(each.config_num >= latest.num for each in held.values()):
            shards, kept = found
            silent = tuple(gid for gid in left if gid not in there and any(gid in past.owners[n] for n in shards))
            return Forecast("shardkv", tuple(gids), latest.num, tuple(shards), tuple(kept), silent)
        before = found
        await asyncio.sleep(PAUSE_S)
    raise Unavailable("shards are still migrating between the other groups; `raftkv-ctl Status` lists them")


async def foresee_coordinators(client: Asked, gids: Sequence[int]) -> Forecast:
    """Find out what is lost if these groups of coordinators are given up. Raise BadRequest if a replica answers."""
    registered = await client.coordinators()
    await _check_gone(client, "coordinator", {gid: registered[gid] for gid in gids if gid in registered})
    latest = await client.query()
    poller = Poller(client.status_of, timeout_s=None)
    addresses = [address for group in latest.groups.values() for address in group]
    answers = await gather_ordered([poller.poll_one(address) for address in addresses], ASKED_AT_ONCE)
    leading = {gid: leader for gid in latest.groups if (leader := current_leader(gid, answers)) is not None}
    in_doubt = sum(count for answer in leading.values() for gid, count in answer.get("in_doubt", ()) if gid in gids)
    silent = tuple(sorted(latest.groups.keys() - leading.keys()))
    return Forecast("coordinator", tuple(gids), latest.num, silent=silent, in_doubt=in_doubt)


def divide(
    owners: Sequence[Collection[int]], held: Mapping[int, HeldShards], gids: Collection[int]
) -> tuple[list[int], list[tuple[int, int]]]:
    """Return `shards` and `kept` of a `Forecast`, by what the other groups have.

    `owners` are the groups that ever owned each shard, `held` has the answers by gid, and `gids` are the lost groups.
    """
    rows: list[list[tuple[int, HeldShard]]] = [[] for _ in owners]
    for gid, answer in held.items():
        for row in answer.shards:
            rows[row.shard].append((gid, row))
    lost: list[int] = []
    kept: list[tuple[int, int]] = []
    for shard, found in enumerate(rows):
        if any(row.state in (ShardState.SERVING, ShardState.DRAINED, ShardState.RESTORING) for _, row in found):
            continue
        if any(row.state is ShardState.IMPORTING and row.gid not in gids for _, row in found):
            continue
        # A copy that is frozen for a group that isn't importing it is a remainder, which is about to be deleted.
        frozen = [(row.since, gid) for gid, row in found if row.state is ShardState.EXPORTING and row.gid in gids]
        if frozen:
            kept.append((shard, max(frozen)[1]))
        elif not set(gids).isdisjoint(owners[shard]):
            lost.append(shard)
    return lost, kept


async def _look_back(client: Asked, latest: ShardMap) -> _Past:
    """Read all configurations. Owners from before all shards were given up don't count."""
    past = _Past(dict(await client.moved_away()), [set() for _ in latest.owners])
    counts = True
    async for config in all_configs(client, latest):
        for gid, addresses in config.groups.items():
            past.groups.setdefault(gid, addresses)
        counts = counts and not config.given_up_ms
        for shard, gid in enumerate(config.owners if counts else ()):
            past.owners[shard].add(gid)
    return past


async def _check_gone(client: Asked, role: str, groups: Mapping[int, Sequence[str]]) -> None:
    """Raise BadRequest if a replica of these groups answers that still has its data directory."""
    for gid, address in (await living(client, role, groups)).items():
        name = f"group {gid}" if role == "shardkv" else f"coordinator group {gid}"
        then = "if you accept losing its data"
        if role == "shardkv":
            then = "and save its data with `raftkv salvage` for `raftkv-ctl Restore --shards`"
            then += "; see `raftkv manual recovery`"
        status = await status_unless_dead(client, address)
        if status is not None and "node_directory" in status:
            then = f"(create the file {status['node_directory']}.down in its node's --data-dir) {then}"
        raise BadRequest(
            f"{name} responds at {address}, so its disks are not all lost; restart a majority of its replicas, or stop "
            f"this replica too {then}"
        )


async def living(client: Asked, role: str, groups: Mapping[int, Sequence[str]]) -> dict[int, str]:
    """Return where each of these groups answers, by gid. Daemons with new, empty directories don't count."""
    asked = [(gid, address) for gid, addresses in groups.items() for address in addresses]
    answers = await gather_ordered([status_unless_dead(client, address) for _, address in asked], ASKED_AT_ONCE)
    return {
        gid: address
        for (gid, address), answer in zip(asked, answers, strict=True)
        if answer is not None and (answer["role"], answer["gid"]) == (role, gid) and answer["state"] != UNFORMED
    }


async def status_unless_dead(client: Asked, address: str) -> StatusReply | None:
    """Return the status of the daemon at `address`, or None if no daemon of this cluster responds there.

    Raise BadRequest if it responds with an error, such as a TLS failure: it is alive, and may still have its data.
    Denied and NotAuthenticated are raised as they are.
    """
    try:
        return await read_status(client, address)
    except (Denied, NotAuthenticated):
        raise
    except RaftKVError as error:
        if isinstance(error, Unavailable | WrongCluster) and not isinstance(error, ShuttingDown | StatusWithheld):
            return None
        raise BadRequest(
            f"{address} responds with an error ({error}), so a replica may still have its data there; nothing was "
            "changed; fix that error, or stop the process if you accept losing its data"
        ) from error


async def _ask_all(client: Asked, groups: Mapping[int, Sequence[str]], gids: Sequence[int]) -> dict[int, HeldShards]:
    async def ask(gid: int) -> HeldShards:
        try:
            return await client.held_shards(gid, groups[gid])
        except Unavailable as error:
            both = ",".join(map(str, (*gids, gid)))
            raise Unavailable(
                f"group {gid} may hold shards that belong to group {gids[0]}, and has no leader; restart a majority of "
                f"its replicas, or run `raftkv-ctl Leave {both} --lost` if it is lost too"
            ) from error

    answers = await gather_ordered([ask(gid) for gid in groups], ASKED_AT_ONCE)
    return dict(zip(groups, answers, strict=True))
