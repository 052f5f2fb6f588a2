"""Retention rules. Each shard has its own copy of a rule, so setting or reading one takes requests to all groups."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple, TypeVar

import msgspec

from raftkv.client.batches import BulkWrite
from raftkv.client.core import ClientCore
from raftkv.client.ranges.groups import REQUESTS_AT_ONCE
from raftkv.client.rpc.cluster import bad_reply
from raftkv.client.rpc.deadlines import as_seconds
from raftkv.client.rpc.routing import split_by_group
from raftkv.client.tasks import gather_ordered
from raftkv.machines.commands.base import NO_SESSION
from raftkv.machines.commands.keys import Retain
from raftkv.protocol.error_details import Remedy
from raftkv.protocol.errors import BadRequest, Busy, NotRetained, TooLarge, show
from raftkv.protocol.limits import PAGES_SHARDS_MAX, RETAINED_PREFIX_BYTES_MAX, RETENTION_MS_MAX, RETENTION_MS_MIN
from raftkv.protocol.replies.journals import RuleState, ShardRules
from raftkv.protocol.requests.reads import NO_FLAGS, ReadRules

T = TypeVar("T")

IN_BACKUPS = "only a backup has older values: see `raftkv manual undo#if-there-was-no-rule`"

States = dict[int, RuleState]
"""One rule in each shard that has it."""


class Retention(NamedTuple):
    """A retention rule: the changes of `prefix` are kept for `keep_s`, and take `size_bytes`, before replication.

    `floor` is the earliest Unix time to which the prefix can be undone. It is None unless the rule is complete:
    `missing` lists the shards that lack it. If the shards disagree about `keep_s`, it is the lowest value.
    """

    prefix: bytes
    keep_s: float
    size_bytes: int
    floor: float | None
    missing: tuple[int, ...]
    is_uniform: bool


class Journal(NamedTuple):
    """The journal of the rule with this `prefix`, in all shards that a request needs."""

    prefix: bytes
    states: States

    @property
    def floor_us(self) -> int:
        return max(state.floor_us for state in self.states.values())


def decoded(kind: type[T], body: Any) -> T:
    try:
        return msgspec.convert(body, kind, builtin_types=(bytes,))
    except msgspec.ValidationError:
        raise bad_reply("a read of a journal") from None


async def retain(kv: ClientCore, prefix: bytes, keep_s: float | timedelta | None) -> bool:
    """See `RaftKV.retain`, and `machines/shardkv/changes/journals.py` for the two rounds."""
    keep_ms = 0 if keep_s is None else _as_keep_ms(keep_s)
    if len(prefix) > RETAINED_PREFIX_BYTES_MAX:
        raise TooLarge("a retained prefix", RETAINED_PREFIX_BYTES_MAX)
    cluster, shards = kv._cluster, range(await kv.shard_count())
    whole = cluster.call("retain", prefix or None, is_write=True)

    async def write(confirms: bool, shard: int) -> bool:
        call = cluster.call(whole.name, prefix or None, is_write=True)
        had_rule = await cluster.write(call, shard, Retain(*NO_SESSION, prefix, keep_ms, confirms), bool)
        if confirms and not had_rule:
            raise Busy(f"another client has removed the rule for {show(prefix)} meanwhile")
        return had_rule

    async def write_all(confirms: bool, some: Iterable[int]) -> list[bool]:
        return await gather_ordered((write(confirms, shard) for shard in some), REQUESTS_AT_ONCE)

    with BulkWrite(whole.name) as bulk, cluster.unsettled(whole):
        whole.unknown = bulk.has_begun = True
        had_rule = await write_all(False, shards)
        if keep_ms and not all(had_rule):  # the rule must not look complete before the old floors are raised
            await write_all(True, (shard for shard in shards if had_rule[shard]))
            await write_all(True, (shard for shard in shards if not had_rule[shard]))
    return any(had_rule)


def _as_keep_ms(keep_s: float | timedelta) -> int:
    keep_ms = as_seconds(keep_s, "keep_s") * 1000
    if not RETENTION_MS_MIN <= keep_ms <= RETENTION_MS_MAX:
        days = RETENTION_MS_MAX // 86_400_000
        raise BadRequest(f"the retention time must be between 1 second and {days} days, not {keep_ms / 1000:g} s")
    return round(keep_ms)


async def read_rules(kv: ClientCore, prefix: bytes, shards: Sequence[int]) -> dict[bytes, States]:
    """Return the rules that overlap the prefix in any of these shards, by their prefixes."""
    owners = (await kv._cluster.router.shard_map(kv._cluster.call("retention rules"))).owners
    found: dict[bytes, States] = {}

    async def ask(some: list[int]) -> None:
        while some:  # a group leaves out the shards that have migrated
            request = ReadRules(NO_FLAGS, some[0], prefix, some)
            replies = await kv._read(kv._cluster.call("retention rules"), request, partial(decoded, list[ShardRules]))
            answered = {reply.shard for reply in replies}
            if some[0] not in answered or not answered <= set(some):
                raise bad_reply("a read of retention rules")
            for reply in replies:
                for state in reply.rules:
                    found.setdefault(state.prefix, {})[reply.shard] = state
            some = [shard for shard in some if shard not in answered]

    requests = split_by_group(shards, owners.__getitem__, PAGES_SHARDS_MAX)
    await gather_ordered((ask(some) for _, some in requests), REQUESTS_AT_ONCE)
    return dict(sorted(found.items()))


def _missing(states: States, shards: Sequence[int]) -> tuple[int, ...]:
    return tuple(shard for shard in shards if shard not in states or not states[shard].floor_us)


async def retentions(kv: ClientCore, prefix: bytes) -> list[Retention]:
    shards, found = range(await kv.shard_count()), []
    for rule, states in (await read_rules(kv, prefix, shards)).items():
        missing, times_ms = _missing(states, shards), {state.keep_ms for state in states.values()}
        floor = None if missing else -(-Journal(rule, states).floor_us // 1000) / 1000
        size_bytes = sum(state.size_bytes for state in states.values())
        found.append(Retention(rule, min(times_ms) / 1000, size_bytes, floor, missing, len(times_ms) == 1))
    return found


async def longest_times_s(kv: ClientCore, prefix: bytes) -> dict[bytes, float]:
    """Return each overlapping rule's longest time in any shard. Setting a shorter one deletes old values."""
    rules = await read_rules(kv, prefix, range(await kv.shard_count()))
    return {rule: max(state.keep_ms for state in states.values()) / 1000 for rule, states in rules.items()}


def select(rules: dict[bytes, States], prefix: bytes, shards: Sequence[int]) -> Journal:
    """Return the journal that reaches back furthest for all keys with the prefix. Raise NotRetained.

    All shards must use the same one, because only a rule's own confirmation relates their floors.
    """
    covering = [Journal(rule, states) for rule, states in rules.items() if prefix.startswith(rule)]
    complete = [journal for journal in covering if not _missing(journal.states, shards)]
    if complete:
        return min(complete, key=lambda journal: journal.floor_us)
    if covering:
        rule, states = covering[-1]
        raise NotRetained(
            f"shard {_missing(states, shards)[0]} lacks the retention rule for {show(rule)}; run `raftkv-ctl retain` "
            "for that prefix again"
        )
    below = f" as a whole, only those of {', '.join(map(show, rules))}" if rules else ""
    what = f"changes of {show(prefix)}" if prefix else "changes of all keys" if rules else "changes"
    effect = f"keeps future changes, and {IN_BACKUPS}"
    raise NotRetained.suggesting(Remedy(f"{what} are not retained{below}", "raftkv-ctl retain PREFIX TIME", effect))
