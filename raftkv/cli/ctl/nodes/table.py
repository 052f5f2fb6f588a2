"""The command table entries for a cluster of nodes. Their handlers and output formats are imported on demand."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.cli.interpreter.command_table import Argument, Call, Command, Flag, Handler, Option, parse_count
from raftkv.cli.output.forms import Forms
from raftkv.protocol.durations import LIFETIME_S_MAX, parse_duration

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.cli.output.results import Result

_TOPIC = "Nodes"
_NO_WAIT = Flag(("--no-wait",), "return once the request is committed", variable=False)
_WAITS = "Returns when done, or fails after two minutes without progress (or --timeout, if longer); the work continues."


def _handler(name: str) -> Handler:
    async def run(session: Session, call: Call) -> Result:
        from raftkv.cli.ctl.nodes import commands as nodes

        handler: Handler = getattr(nodes, name)
        return await handler(session, call)

    return run


def _parse_delay(text: str) -> int:
    return round(1000 * parse_duration(text, LIFETIME_S_MAX))


NODE_COMMANDS = (
    Command(
        "Init",
        "create a cluster on the nodes, once",
        _handler("init"),
        (),
        (
            Option(("--groups",), "number of shard groups", parse_count, "N", "one per three nodes", variable=False),
            Option(("--replicas",), "replicas per group: 1, 3, 5 or 7", parse_count, "N", "3", variable=False),
            Option(("--shards",), "number of shards", parse_count, "N", "32", variable=False),
            Flag(("--if-needed",), "succeed, and change nothing, if the cluster exists", variable=False),
        ),
        "All nodes in --join must be running with the same --join. If they have a cluster key, use --cluster-key.\n"
        "The number of shards is permanent. A rerun resumes an interrupted Init, and is refused after a complete one.\n"
        "Never run it at boot: with unmounted disks, it could create a second cluster.",
        ("Init", "Init --groups 4 --shards 64"),
        writes=True,
        topic=_TOPIC,
    ),
    Command(
        "Nodes",
        "list the nodes, and what repair is waiting for",
        _handler("nodes"),
        details="Shows each node's replicas, with * for leaders, the latest decisions, and the work in progress.\n"
        "On a terminal, IDs appear only if two nodes have one address, and releases only if they differ.",
        examples=("Nodes", "Nodes -o json"),
        forms=Forms(
            plain=lambda report: report.lines(),
            json=lambda report: report.json(),
            terminal=lambda report: report.lines(is_terminal=True),
        ),
        topic=_TOPIC,
    ),
    Command(
        "Scale",
        "set the number of shard groups or replicas",
        _handler("scale"),
        (Argument("GROUPS", required=False),),
        (
            Option(
                ("--replicas",),
                "replicas per group: 3, 5 or 7; prompts on a terminal, otherwise requires --yes",
                parse_count,
                "N",
                variable=False,
                danger="the number of replicas can never be lowered again",
                preview=_handler("preview_replicas"),
            ),
            Flag(("--yes",), "skip the confirmation prompt of --replicas", variable=False),
            _NO_WAIT,
        ),
        "GROUPS adds or removes groups, and migrates shards online. --replicas gives every group more replicas, also\n"
        f"the controllers and the coordinators. Refused if the replicas or the data don't fit.\n{_WAITS}",
        ("Scale 4", "Scale --replicas 5"),
        writes=True,
        topic=_TOPIC,
    ),
    Command(
        "Drain",
        "wait until a node may be stopped",
        _handler("drain"),
        (Argument("NODE", completes="nodes"),),
        details="Waits until the node's groups keep a majority without it, and moves its leaders away. It then has a\n"
        "permit for 60 s, or until it restarts; only one node of any group has one at a time. Exits with 3 if the\n"
        "node must still run after --timeout.",
        examples=("Drain 10.0.0.2:7000 --timeout 600",),
        writes=True,
        topic=_TOPIC,
    ),
    Command(
        "Decommission",
        "move all replicas off nodes, and remove them",
        _handler("decommission"),
        (Argument("NODE", many=True, completes="nodes"),),
        (Flag(("--cancel",), "keep the node; moves in progress finish", variable=False), _NO_WAIT),
        "NODE is its HOST:PORT, or its ID if two nodes have that address. Keep it running until the command returns.\n"
        f"A dead node's replicas are replaced without the repair delay. Refused if they can't be placed.\n{_WAITS}",
        ("Decommission 10.0.0.2:7000", "Decommission 10.0.0.2:7000 --cancel"),
        writes=True,
        topic=_TOPIC,
    ),
    Command(
        "Repair",
        "turn automatic repair and balancing off or on",
        _handler("repair"),
        (Argument("off|on", required=False, choices=("off", "on")),),
        (
            Option(
                ("--after",), "replace a replica that is silent this long", _parse_delay, "TIME", "5m", variable=False
            ),
        ),
        "Turn repair off for maintenance that takes longer than the delay. Moves in progress finish, and Scale and\n"
        "Decommission still work. A damaged replica is rebuilt without the delay.",
        ("Repair off", "Repair on --after 10m"),
        writes=True,
        topic=_TOPIC,
    ),
)
