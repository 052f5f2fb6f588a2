"""The output formats of `raftkv-ctl Status`.

Scripts depend on the headings and words of the piped output. A terminal gets plainer ones, and lines that fit it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from raftkv.cli.ctl.status.health import ClusterHealth, MoveHealth, ReplicaHealth
from raftkv.cli.ctl.status.migration_progress import in_flight, progress_of, shard_lines, summary_lines
from raftkv.cli.ctl.terminal_wording import terminal_lines
from raftkv.cli.exit_codes import one_line
from raftkv.cli.output.forms import Forms, ranges, table
from raftkv.machines.placement import zone_names
from raftkv.protocol.replies.status import ContinuousBackupStatus
from raftkv.protocol.timestamps import format_exact

_TERMINAL_STATES = {"unformed": "non-member", "precandidate": "candidate", "learner": "non-voter", "refuses": "denied"}
_TERMINAL_PHASES = {
    "search": "locating",
    "copy": "copying",
    "changes": "catching up",
    "handover": "switching",
    "release": "cleaning up",
}


def _health_lines(health: ClusterHealth, is_terminal: bool = False) -> list[str]:
    """Return the cluster's health as lines, for the plain and table formats.

    Fields have two or more spaces between them.
    """
    rows = [_replica_row(replica, _TERMINAL_STATES if is_terminal else {}) for replica in health.replicas]
    header = ["GROUP", "ID", "ADDRESS", "STATE", "TERM", "COMMIT", "APPLIED", "LAG"]
    if any(replica.change for replica in health.replicas):
        header.append("CHANGE")
        rows = [[*row, replica.change or "-"] for row, replica in zip(rows, health.replicas, strict=True)]
    if not is_terminal and any(replica.zone for replica in health.replicas):
        header.append("ZONE")
        rows = [[*row, one_line(replica.zone or "-")] for row, replica in zip(rows, health.replicas, strict=True)]
    lines: list[str] = [*table(header, rows), *(_zone_lines(health) if is_terminal else ())]
    number = "unknown" if health.config_number is None else f"#{health.config_number}"
    lines += ["", f"Configuration {number}"]
    by_group: dict[tuple[int, str], list[int]] = {}
    for shard in health.shards:
        by_group.setdefault((shard.gid, shard.state), []).append(shard.shard)
    if by_group:
        shard_rows = [
            [str(gid) if gid else "-", state, ranges(shards)] for (gid, state), shards in sorted(by_group.items())
        ]
        lines += table(["GROUP", "STATE", "SHARDS"], shard_rows)
    if health.moves:
        move_rows = [_move_row(move, _TERMINAL_PHASES if is_terminal else {}) for move in health.moves]
        lines += ["", *table(["SHARD", "FROM", "TO", "PHASE", "BYTES", "SECONDS", "WAITS FOR"], move_rows)]
    lines.append("")
    lines += summary_lines(health.moves) + shard_lines(health.moves, progress_of(in_flight(health.moves)).left_s)
    lines += [one_line(notice) for notice in health.notices if notice not in health.warnings]
    lines += [f"WARNING: {one_line(warning)}" for warning in health.warnings]
    if health.problems:
        lines += [f"UNHEALTHY: {problem}" for problem in health.problems]
    else:
        lines.append("healthy")
    return lines


def _zone_lines(health: ClusterHealth) -> list[str]:
    """List the replicas of each zone, for a terminal, where another column wouldn't fit."""
    spellings = zone_names(each.zone for each in health.replicas)
    zones: dict[str, list[str]] = {}
    for each in health.replicas:
        if each.zone:
            zones.setdefault(spellings[each.zone], []).append(f"{each.group}/{each.replica}")
    zone_lines = [one_line(f"Zone {zone}: {', '.join(names)}") for zone, names in sorted(zones.items())]
    return ["", *zone_lines] if zones else []


_COLOURS = {
    "down": 31,
    "denied": 31,
    "outdated": 31,
    "UNHEALTHY:": 31,
    "WARNING:": 33,
    "non-member": 33,
    "waiting": 33,
    "arriving": 33,
    "healthy": 32,
    "leader": 1,
}
"""The colours of Status, as SGR codes: each of these words colours the line that contains it.

If a line has several of them, the first counts.
"""


def _coloured(line: str) -> str:
    """Colour a line of Status by the state in it."""
    found = next((word for word in line.split() if word in _COLOURS), None)
    return line if found is None else f"\x1b[{_COLOURS[found]}m{line}\x1b[0m"


def _replica_row(replica: ReplicaHealth, states: Mapping[str, str]) -> list[str]:
    name = replica.group
    if replica.has_left:
        name += " (left)"
    numbers = [replica.replica, replica.term, replica.commit_index, replica.applied_index, replica.lag]
    replica_id, *progress = ["-" if number is None else str(number) for number in numbers]
    return [name, replica_id, replica.address, states.get(replica.state, replica.state), *progress]


def _move_row(move: MoveHealth, phases: Mapping[str, str]) -> list[str]:
    numbers = [str(move.shard), "-" if move.source < 0 else str(move.source), str(move.target)]
    age = "-" if move.age_s is None else f"{move.age_s:.0f}"
    phase = phases.get(move.phase, move.phase)
    return [*numbers, phase, str(move.size_bytes), age, one_line(move.waits_for or move.slowed_by or "-")]


def _health_object(result: ClusterHealth) -> Mapping[str, Any]:
    return {
        "healthy": not result.problems,
        "problems": list(result.problems),
        "notices": list(result.notices),
        "warnings": list(result.warnings),
        "config": result.config_number,
        "auth": result.auth,
        "replicas": [
            {
                "role": replica.role,
                "gid": replica.gid,
                "id": replica.replica,
                "addr": replica.address,
                "state": replica.state,
                "term": replica.term,
                "commit_index": replica.commit_index,
                "applied_index": replica.applied_index,
                "lag": replica.lag,
                "left": replica.has_left,
                "change": replica.change,
                "code": replica.code,
                "zone": replica.zone,
                "group": replica.group,
            }
            for replica in result.replicas
        ],
        "shards": [{"shard": shard.shard, "gid": shard.gid, "state": shard.state} for shard in result.shards],
        "migrations": [
            {
                "shard": move.shard,
                "from": move.source,
                "to": move.target,
                "config": move.config_number,
                "phase": move.phase,
                **_progress_object([move]),
                "age_s": move.age_s,
                "waits_for": move.waits_for,
                "slowed_by": move.slowed_by,
            }
            for move in result.moves
        ],
        "migration_progress": _progress_object(coming) if (coming := in_flight(result.moves)) else None,
        "continuous_backup": _backup_object(result.continuous_backup) if result.continuous_backup else None,
    }


def _backup_object(backup: ContinuousBackupStatus) -> Mapping[str, Any]:
    oldest, latest = (
        format_exact(1000 * unix_ms) if unix_ms else None
        for unix_ms in (backup["oldest_unix_ms"], backup["latest_unix_ms"])
    )
    return {"oldest": oldest, "latest": latest, "lag_s": backup["lag_ms"] / 1000, "live": backup["is_live"]}


def _progress_object(moves: Sequence[MoveHealth]) -> Mapping[str, Any]:
    progress = progress_of(moves)
    return {
        "bytes": progress.done_bytes,
        "total_bytes": progress.total_bytes,
        "bytes_per_s": progress.bytes_per_s,
        "left_s": None if progress.left_s is None else round(progress.left_s, 1),
    }


HEALTH = Forms(
    plain=_health_lines,
    json=_health_object,
    coloured=_coloured,
    terminal=lambda health: terminal_lines(_health_lines(health, is_terminal=True)),
)
