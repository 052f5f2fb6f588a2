"""The output of `raftkv-ctl Nodes`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from raftkv.cli.exit_codes import one_line
from raftkv.cli.output.forms import Paragraph, table
from raftkv.cli.output.results import Survey, count, size_text
from raftkv.client.settings import age_text
from raftkv.protocol.node_messages import NodeSummary, Overview, ReplicaSummary
from raftkv.protocol.node_records import GroupState

DECISIONS_SHOWN = 5


@dataclass(frozen=True, slots=True)
class NodeReport(Survey):
    overview: Overview

    def lines(self) -> list[str]:
        overview = self.overview
        header = ["NODE", "ID", "ZONE", "STATE", "RELEASE", "FREE", "REPLICAS", "LEADERS", "MEMBERS"]
        sentences = [
            *(
                f"{age_text(overview.time_ms - each.time_ms)} ago: {each.reason}"
                for each in overview.decisions[-DECISIONS_SHOWN:]
            ),
            *(f"NOTE: {each.node}: {note}" for each in overview.nodes for note in _notes(each)),
            *(f"WAITING: {wait}" for wait in overview.waits),
            summary(overview),
        ]
        return [*table(header, [_row(each) for each in overview.nodes]), "", *map(Paragraph, map(one_line, sentences))]

    def json(self) -> Mapping[str, Any]:
        overview, policy = self.overview, self.overview.policy
        return {
            "nodes": [_object(each) for each in overview.nodes],
            "groups": [
                {"role": each.id.role, "gid": each.id.gid, "state": each.state.name.lower(), "healthy": each.healthy}
                for each in overview.groups
            ],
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
    up = sum(each.state == "up" for each in overview.nodes)
    degraded = sum(each.healthy < policy.replicas for each in overview.groups if each.state is not GroupState.FORMING)
    redundancy = f"{count(degraded, 'group')} degraded" if degraded else "all replicas healthy"
    delay = f" after {age_text(policy.repair_after_ms)}" if repair_state(overview) == "on" else ""
    return (
        f"{up} of {count(len(overview.nodes), 'node')} up; scale {policy.groups}, {count(policy.replicas, 'replica')} "
        f"per group; {redundancy}; repair {repair_state(overview)}{delay}"
    )


def members(node: NodeSummary) -> list[ReplicaSummary]:
    """Return the node's replicas that aren't retired."""
    return [replica for replica in node.replicas if replica.state != "retired"]


def leaders(node: NodeSummary) -> int:
    return sum(replica.state == "leader" for replica in node.replicas)


def _row(node: NodeSummary) -> list[str]:
    marks = {"leader": "*", "follower": ""}
    names = [f"{each.group.label}/{each.replica}{marks.get(each.state, f'({each.state})')}" for each in members(node)]
    return [
        node.node.address,
        node.node.id.hex(),
        node.node.zone or "-",
        f"silent {age_text(node.silent_ms)}" if node.state == "silent" else node.state,
        one_line(node.release) or "-",
        size_text(node.free_bytes) if node.release else "-",
        str(len(names)),
        str(leaders(node)),
        " ".join(names) or "-",
    ]


def _notes(node: NodeSummary) -> list[str]:
    notes = [node.problem] if node.problem else []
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
    }
