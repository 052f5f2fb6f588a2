"""`raftkv-ctl Nodes`: lists the nodes. `raftkv top` shares its cells."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from raftkv.cli.exit_codes import one_line
from raftkv.cli.interpreter.command_table import Call, Command
from raftkv.cli.output.forms import Forms, Paragraph, table
from raftkv.cli.output.results import Survey, count, size_text
from raftkv.client.admin import nodes
from raftkv.client.settings import age_text
from raftkv.protocol.node_records import GroupState
from raftkv.protocol.replies.nodes import NodeSummary, Overview, ReplicaSummary

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session

DECISIONS_SHOWN = 5
COLUMNS = ("NODE", "ID", "ZONE", "STATE", "RELEASE", "FREE", "REPLICAS", "LEADERS", "MEMBERS")


class NodeReport(Survey, frozen=True):
    overview: Overview

    def lines(self, is_terminal: bool = False) -> list[str]:
        overview = self.overview
        header = needed_columns(overview) if is_terminal else COLUMNS
        rows = [[cells[name] for name in header] for cells in map(cells_of, overview.nodes)]
        decisions = [
            f"{age_text(max(0, overview.time_ms - each.time_ms))} ago: {each.reason}"
            for each in overview.decisions[-DECISIONS_SHOWN:]
        ]
        sentences = [
            *(["Latest decisions:", *(f"  {each}" for each in decisions), ""] if decisions else []),
            *(f"NOTE: {each.node}: {note}" for each in overview.nodes for note in _notes(each)),
            *(f"NOTE: {refusal}" for refusal in refusals(overview)),
            *(f"WAITING: {wait}" for wait in overview.waits),
            summary(overview),
        ]
        return [*table(header, rows), "", *map(Paragraph, map(one_line, sentences))]

    def json(self) -> Mapping[str, Any]:
        overview, policy = self.overview, self.overview.policy
        return {
            "nodes": [_object(each) for each in overview.nodes],
            "groups": [
                {"role": each.id.role, "gid": each.id.gid, "state": each.state.name.lower(), "healthy": each.healthy}
                for each in overview.groups
            ],
            "refusals": refusals(overview),
            "scale": policy.groups,
            "replicas": policy.replicas,
            "repair": repair_state(overview),
            "repair_after_s": policy.repair_after_ms / 1000,
            "waiting": list(overview.waits),
            "decisions": [
                {"revision": each.revision, "age_s": (overview.time_ms - each.time_ms) / 1000, "reason": each.reason}
                for each in overview.decisions
            ],
        }


def repair_state(overview: Overview) -> str:
    return "off" if not overview.policy.repairs else "paused" if overview.is_paused else "on"


def summary(overview: Overview) -> str:
    """Return one line on the nodes, the scale, redundancy and repair."""
    policy = overview.policy
    up = sum(bool(each.release) for each in overview.nodes)  # a leaving node may be up, too
    degraded = sum(each.healthy < policy.replicas for each in overview.groups if each.state is not GroupState.FORMING)
    redundancy = f"{count(degraded, 'group')} degraded" if degraded else "all replicas healthy"
    if troubled := sum(bool(troubles(each)) for each in overview.nodes):
        redundancy += f", but {count(troubled, 'node')} in trouble"
    delay = f" after {_delay_text(policy.repair_after_ms)}" if repair_state(overview) == "on" else ""
    return (
        f"{up} of {count(len(overview.nodes), 'node')} up; scale {policy.groups}, {count(policy.replicas, 'replica')} "
        f"per group; {redundancy}; repair {repair_state(overview)}{delay}"
    )


def _delay_text(delay_ms: int) -> str:
    """Format a duration as it is typed: `5m`, not `5m00s`."""
    return re.sub(r"(?<=[a-z])00[a-z]$", "", age_text(delay_ms))


def _capacity_text(size_bytes: int) -> str:
    for unit, unit_bytes in (("TB", 10**12), ("GB", 10**9)):
        if size_bytes >= unit_bytes:
            return f"{size_bytes / unit_bytes:.1f} {unit}"
    return size_text(size_bytes)


def needed_columns(overview: Overview) -> tuple[str, ...]:
    """Return the columns that tell these nodes apart, so that the table fits a terminal."""
    nodes = overview.nodes
    is_needed = {
        "ID": len({each.node.address for each in nodes}) < len(nodes),
        "ZONE": any(each.node.zone for each in nodes),
        "RELEASE": len({each.release for each in nodes if each.release}) > 1,
    }
    return tuple(name for name in COLUMNS if is_needed.get(name, True))


def members(node: NodeSummary) -> list[ReplicaSummary]:
    """Return the node's replicas that aren't retired."""
    return [replica for replica in node.replicas if replica.state != "retired"]


def leaders(node: NodeSummary) -> int:
    return sum(replica.state == "leader" for replica in node.replicas)


def cells_of(node: NodeSummary) -> dict[str, str]:
    marks = {"leader": "*", "follower": ""}
    names = [f"{each.group.label}/{each.replica}{marks.get(each.state, f'({each.state})')}" for each in members(node)]
    cells = [
        node.node.address,
        node.node.id.hex(),
        node.node.zone or "-",
        f"silent {age_text(node.silent_ms)}" if node.state == "silent" else node.state,
        one_line(node.release) or "-",
        _capacity_text(node.free_bytes) if node.release else "-",
        str(len(names)),
        str(leaders(node)),
        " ".join(names) or "-",
    ]
    return dict(zip(COLUMNS, cells, strict=True))


def refusals(overview: Overview) -> list[str]:
    return [f"{each.id} refuses some writes: {each.refusal}" for each in overview.groups if each.refusal]


def troubles(node: NodeSummary) -> list[str]:
    """Return what is wrong with the node itself."""
    return [text for text in (node.problem, *node.warnings) if text]


def _notes(node: NodeSummary) -> list[str]:
    notes = troubles(node)
    notes += [f"{each.group.label}/{each.replica}: {each.problem}" for each in members(node) if each.problem]
    if node.kept:
        notes.append(f"keeps {', '.join(node.kept)} in its data directory; delete what you don't need for a salvage")
    return notes


def _object(node: NodeSummary) -> Mapping[str, Any]:
    return {
        "address": node.node.address,
        "id": node.node.id.hex(),
        "zone": node.node.zone or None,
        "state": node.state,
        "silent_s": node.silent_ms / 1000,
        "release": node.release or None,
        "free_bytes": node.free_bytes if node.release else None,
        "leaders": leaders(node),
        "replicas": [
            {
                "role": each.group.role,
                "gid": each.group.gid,
                "id": each.replica,
                "address": each.address,
                "state": each.state,
                "size_bytes": each.size_bytes,
                "problem": each.problem or None,
            }
            for each in members(node)
        ],
        "kept": list(node.kept),
        "problem": node.problem or None,
        "warnings": list(node.warnings),
    }


async def _nodes(session: Session, call: Call) -> NodeReport:
    return NodeReport(await nodes.overview(session.controllers(call.options)))


NODES = Command(
    "Nodes",
    "list the nodes, and what repair is waiting for",
    _nodes,
    details="Shows each node's replicas, with * for leaders, the latest decisions, and the work in progress.\n"
    "On a terminal, IDs appear only if two nodes have one address, and releases only if they differ.",
    examples=("Nodes", "Nodes -o json"),
    forms=Forms(
        plain=lambda report: report.lines(),
        json=lambda report: report.json(),
        terminal=lambda report: report.lines(is_terminal=True),
    ),
    topic="Nodes",
)
