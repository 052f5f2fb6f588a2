"""Lists the prepared transactions that `Leave --lost` may abort.

A lost group takes its votes with it. The other groups hold the same yes vote whether the lost group voted yes or no, so
the coordinators abort such a transaction unless they remember its outcome or a shard has committed it. Its client may
have been told that it committed. The list is a warning: it changes nothing, and says when it is incomplete.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftkv.cli.interpreter.words import show_word
from raftkv.cli.output.results import count
from raftkv.client.admin.losses import Forecast
from raftkv.client.admin.past_owners import look_back
from raftkv.client.admin.status import STATUS_TIMEOUT_S, current_leader, poll_status

if TYPE_CHECKING:
    from raftkv.client.admin.controllers import Controllers
    from raftkv.protocol.replies.status import LockStatus, StatusReply

TRANSACTIONS_SHOWN_MAX: Final = 20
KEYS_SHOWN_MAX: Final = 10
"""Per transaction."""


@dataclass(slots=True)
class Endangered:
    """The transactions that may be aborted, as the leaders of the remaining groups report them."""

    keys: dict[bytes, set[bytes]] = field(default_factory=dict)
    """The keys that each transaction reads or writes in those groups, by txid."""
    voters: dict[bytes, list[int]] = field(default_factory=dict)
    """All shards of those that their votes decide."""
    gaps: list[str] = field(default_factory=list)
    """The reasons why transactions may be missing."""


async def find_endangered(client: Controllers, forecast: Forecast) -> Endangered:
    """Ask the remaining groups, including those that have left but may still serve shards. Raises RaftKVError."""
    found = Endangered()
    if not (forecast.shards or forecast.kept or forecast.in_doubt):
        return found
    latest = await client.query()
    past = await look_back(client, latest, range(len(latest.owners)))
    lost = forecast.gids if forecast.role == "shardkv" else ()
    groups = {gid: group for gid, group in {**past.addresses, **latest.groups}.items() if gid not in lost}
    answers = await poll_status(client, [address for group in groups.values() for address in group], STATUS_TIMEOUT_S)
    for gid, addresses in sorted(groups.items()):
        leader = current_leader(gid, map(answers.get, addresses))
        if leader is not None:
            _add_group(found, leader, forecast)
        elif gid in latest.groups:
            found.gaps.append(f"no leader of group {gid} responds")
    found.gaps += [
        f"group {gid} can't list the transactions of the shards that it was handing over"
        for gid in sorted({gid for _, gid in forecast.kept})
    ]
    return found


def _add_group(found: Endangered, leader: StatusReply, forecast: Forecast) -> None:
    prepared = [lock for lock in leader["locks"] if lock["kind"] == "prepared"]
    if leader["prepared"] > len(prepared):
        found.gaps.append(f"group {leader['gid']} lists only some of its prepared transactions")
    for lock in prepared:
        if not _is_affected(lock, forecast):
            continue
        if not lock["txid"]:
            found.gaps.append(f"group {leader['gid']} shows txids and keys only to an admin")
            return
        found.keys.setdefault(lock["txid"], set()).update(lock["keys"])
        if voters := lock["voters"]:
            found.voters[lock["txid"]] = list(voters)


def _is_affected(lock: LockStatus, forecast: Forecast) -> bool:
    """Whether the loss may affect this transaction. One that was prepared without a vote has no `voters`."""
    if forecast.role == "coordinator" or not lock["voters"]:
        return True
    return not {*forecast.shards, *(shard for shard, _ in forecast.kept)}.isdisjoint(lock["voters"])


def warning_lines(found: Endangered, forecast: Forecast) -> list[str]:
    """Return the warning for the operator. A txid begins with its time, so the oldest transactions come first."""
    lines = []
    if found.keys:
        risk = ", even if acknowledged as committed" if forecast.role == "shardkv" else ""
        lines.append(f"{count(len(found.keys), 'prepared transaction')} may be aborted{risk}:")
    for txid in sorted(found.keys)[:TRANSACTIONS_SHOWN_MAX]:
        keys = sorted(found.keys[txid])
        more = " …" if len(keys) > KEYS_SHOWN_MAX else ""
        lines.append(f"transaction {txid.hex()} locks {' '.join(map(show_word, keys[:KEYS_SHOWN_MAX]))}{more}")
    if len(found.keys) > TRANSACTIONS_SHOWN_MAX:
        lines.append(f"and {len(found.keys) - TRANSACTIONS_SHOWN_MAX} more; see `raftkv-ctl Txns`")
    return [*lines, *(f"unlisted transactions may be aborted: {gap}" for gap in found.gaps)]
