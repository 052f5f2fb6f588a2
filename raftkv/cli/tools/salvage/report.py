"""The report of `raftkv salvage`, as text and as JSON."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

from raftkv.backup.manifest import utc_text
from raftkv.cli.output.forms import as_typed, json_bytes, printable, ranges, shards_text, table
from raftkv.cli.output.results import count
from raftkv.salvage.findings import Findings
from raftkv.salvage.holders import Condition, Holding
from raftkv.salvage.survivors import Survivor
from raftkv.salvage.transactions import Transaction, Verdict
from raftkv.salvage.uncertainty import ShardDamage

TRANSACTIONS_SHOWN = 20
RANGES_SHOWN = 20
KEYS_SHOWN = 4
_MEANINGS = {
    Verdict.PARTIAL: "committed, but absent from some of its shards",
    Verdict.IN_DOUBT: "left out, although its client may have been told that it committed",
}


def fields_of(findings: Findings) -> dict[str, Any]:
    return {
        "cluster_id": findings.manifest.cluster_id,
        "made": findings.manifest.made,
        "complete": findings.is_complete,
        "keys": sum(findings.keys),
        "users": len(findings.contents.users),
        "groups": [_group_object(survivor) for survivor in findings.survivors],
        "problems": [{"directory": _text(path), "problem": _text(text)} for path, text in findings.problems.items()],
        "shards": [
            {"shard": number, "condition": each.condition, "gid": each.gid or None, "keys": keys, "reason": each.reason}
            for number, (each, keys) in enumerate(zip(findings.holdings, findings.keys, strict=True))
        ],
        "missing": findings.shards(Condition.MISSING),
        "damaged": [
            {
                "shard": number,
                "ranges": [
                    {"from": json_bytes(start), "before": None if end is None else json_bytes(end)}
                    for start, end in damage.ranges
                ],
                "older_values": findings.allows_older,
                "in_flight": damage.in_flight,
                "metadata": damage.metadata,
            }
            for number, damage in _damages(findings).items()
        ],
        "transactions": [
            {
                "txid": each.txid.hex(),
                "outcome": each.verdict,
                "shards": each.shards,
                "absent_from": each.absent,
                "keys": [json_bytes(key) for key in each.keys],
            }
            for each in findings.transactions
        ],
        "unlisted_transactions": findings.unlisted,
    }


def _group_object(survivor: Survivor) -> dict[str, Any]:
    source = survivor.candidate.source
    return {
        "role": survivor.role,
        "gid": survivor.gid,
        "replica": survivor.candidate.identity.replica,
        "directory": _text(source.path),
        "voters": survivor.voters,
        "voters_read": survivor.voters_read,
        "majority": survivor.has_majority,
        "last_index": survivor.applied.index,
        "last_term": survivor.applied.term,
        "cluster_time_ms": survivor.cluster_time_ms,
        "modified": utc_text(source.modified_ms),
    }


def lines_of(findings: Findings) -> list[str]:
    survivors = table(
        ("SURVIVOR", "VOTERS", "LAST INDEX", "MODIFIED", "DIRECTORY"),
        map(_survivor_row, findings.survivors),
    )
    problems = [_text(f"{path} is {text}") for path, text in findings.problems.items()]
    sections: list[Sequence[str]] = [
        [f"Cluster {findings.manifest.cluster_id or 'unknown'}", *survivors, *problems],
        table(("SHARDS", "FROM", "KEYS", "CONDITION"), _shard_rows(findings)),
        list(_damage_lines(findings)),
        _transaction_lines(findings),
        list(_conclusion(findings)),
    ]
    return [line for section in sections if section for line in ("", *section)][1:]


def _survivor_row(survivor: Survivor) -> list[str]:
    group = {"shardkv": str(survivor.gid), "coordinator": f"coordinator-{survivor.gid}"}.get(
        survivor.role, survivor.role
    )
    source = survivor.candidate.source
    return [
        f"{group}/{survivor.candidate.identity.replica}",
        f"{survivor.voters_read} of {survivor.voters}",
        str(survivor.applied.index),
        utc_text(source.modified_ms),
        _text(source.path),
    ]


def _shard_rows(findings: Findings) -> Iterator[list[str]]:
    alike: dict[Holding, list[int]] = {}
    for number, holding in enumerate(findings.holdings):
        alike.setdefault(holding._replace(damage=None), []).append(number)
    for (condition, gid, reason, _), numbers in alike.items():
        keys = str(sum(findings.keys[number] for number in numbers)) if gid else "-"
        word = "may be stale" if condition is Condition.STALE else condition
        yield [ranges(numbers), f"group {gid}" if gid else "-", keys, f"{word}: {reason}" if reason else word]


def _damages(findings: Findings) -> dict[int, ShardDamage]:
    return {number: holding.damage for number, holding in enumerate(findings.holdings) if holding.damage}


def _damage_lines(findings: Findings) -> Iterator[str]:
    damages = _damages(findings)
    if rows := [[str(number), _range_text(*each)] for number, damage in damages.items() for each in damage.ranges]:
        yield from table(("SHARD", "UNREADABLE KEYS"), rows[:RANGES_SHOWN])
        if len(rows) > RANGES_SHOWN:
            yield f"… and {len(rows) - RANGES_SHOWN} more, which -o json lists"
        if findings.allows_older:
            yield "These keys may be missing, have older values, or be back after their deletion."
        else:
            yield "These keys are left out unless their last value is known. --allow-older keeps their older values."
    if numbers := [number for number, damage in damages.items() if damage.in_flight]:
        yield f"In {shards_text(numbers)}, unlisted keys may lack transactions or blocking pops that were in flight."
    if numbers := [number for number, damage in damages.items() if damage.metadata]:
        yield (
            f"The metadata of {shards_text(numbers)} is assumed: expiry times may be wrong, and a shard that was "
            "being migrated or restored may be incomplete or outdated."
        )


def _range_text(start: bytes, end: bytes | None) -> str:
    if end == start + b"\0":
        return as_typed(start)
    low = f"after {as_typed(start[:-1])}" if start.endswith(b"\0") else f"from {as_typed(start)}" if start else ""
    high = "" if end is None else f"up to {as_typed(end[:-1])}" if end.endswith(b"\0") else f"before {as_typed(end)}"
    return ", ".join(filter(None, (low, high))) or "(all)"


def _transaction_lines(findings: Findings) -> list[str]:
    counts = Counter(each.verdict for each in findings.transactions)
    doubtful = [each for each in findings.transactions if each.verdict in _MEANINGS]
    if not counts:
        return []
    lines = [f"Transactions: {', '.join(f'{counts[verdict]} {verdict}' for verdict in Verdict if counts[verdict])}"]
    if doubtful:
        rows = map(_transaction_row, doubtful[:TRANSACTIONS_SHOWN])
        lines += table(("TXID", "OUTCOME", "IN SHARDS", "ABSENT FROM", "KNOWN KEYS"), rows)
    if len(doubtful) > TRANSACTIONS_SHOWN:
        lines.append(f"… and {len(doubtful) - TRANSACTIONS_SHOWN} more, which -o json lists")
    if findings.unlisted:
        lines.append(f"Another {findings.unlisted} are partial or in doubt, and are not listed.")
    lines += [f"{verdict}: {meaning}" for verdict, meaning in _MEANINGS.items() if counts[verdict]]
    if counts[Verdict.IN_DOUBT] and findings.shards(Condition.OMITTED):
        lines.append("`restore --shards` asks the running cluster for the outcomes of those in doubt.")
    return lines


def _transaction_row(transaction: Transaction) -> list[str]:
    txid, verdict, shards, absent, keys = transaction
    words = [as_typed(key) for key in keys[:KEYS_SHOWN]] + ["…"] * (len(keys) > KEYS_SHOWN)
    return [txid.hex(), verdict, ranges(shards), ranges(absent) or "?", " ".join(words) or "-"]


def _conclusion(findings: Findings) -> Iterator[str]:
    users = f" and {count(len(findings.contents.users), 'user')}" if findings.contents.users else ""
    yield f"Found {count(sum(findings.keys), 'key')}{users}."
    if findings.is_complete:
        yield f"No acknowledged write is missing{' in these shards' if findings.shards(Condition.OMITTED) else ''}."
    if missing := findings.shards(Condition.MISSING):
        yield f"All keys of {shards_text(missing)} are missing."
    if stale := findings.shards(Condition.STALE, Condition.DAMAGED):
        yield f"In {shards_text(stale)}, the latest writes may be missing, and deleted keys may be back."
        yield "A transaction among those writes may be partial, even if it is not listed."
    if any(each.verdict is Verdict.IN_DOUBT for each in findings.transactions):
        yield "The transactions in doubt may have been acknowledged."


def _text(text: str) -> str:
    return printable(os.fsencode(text))
