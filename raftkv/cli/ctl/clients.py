"""`raftkv-ctl Clients`: lists the native and Redis connections of all daemons."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from raftkv.cli.exit_codes import one_line
from raftkv.cli.interpreter.command_table import Call, Command, Option, parse_count
from raftkv.cli.output.forms import Forms
from raftkv.cli.output.reports import report
from raftkv.cli.output.results import Result, Survey, count
from raftkv.client.admin.inspection import inspect_all
from raftkv.client.admin.status import STATUS_TIMEOUT_S
from raftkv.client.settings import age_text
from raftkv.protocol.requests.inspection import InspectClients

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.protocol.replies.inspection import ClientsReply

HOSTS_SHOWN = 3


LIMIT = Option(("--limit",), "list only the N connections with the most requests", parse_count, "N", variable=False)


class Client(NamedTuple):
    """A connection to the `replica`, which is GROUP/ID. `ConnectedClient` describes the other fields."""

    address: str
    replica: str
    user: str
    protocol: str
    release: str
    name: str
    age_s: float
    idle_s: float
    requests: int


class Clients(Survey, frozen=True):
    """The listed `clients`, those with the most requests first, and the number of all `connections`."""

    clients: Sequence[Client]
    connections: int


async def _clients(session: Session, call: Call) -> Result:
    timeout_s = min(session.timeout_s(call.options), STATUS_TIMEOUT_S)
    answers, gaps = await inspect_all(session.controllers(call.options), InspectClients(), timeout_s=timeout_s)
    clients: list[Client] = []
    connections = 0
    for answer in answers:
        reply: ClientsReply = answer.reply
        connections += reply["count"]
        clients += [
            Client(
                each["address"],
                f"{answer.group.label}/{reply['replica']}",
                each["user"],
                each["protocol"],
                each["release"],
                each["name"],
                each["age_ms"] / 1000,
                each["idle_ms"] / 1000,
                each["requests"],
            )
            for each in reply["clients"]
        ]
    clients.sort(key=lambda client: (-client.requests, client.address))
    return Clients(clients[: call.get(LIMIT)], connections, unanswered=gaps)


def _release_cell(client: Client) -> str:
    if client.protocol == "native":
        return client.release
    return client.release if "redis" in client.release.lower() else f"{client.protocol} {client.release}".rstrip()


def _lines(result: Clients) -> list[str]:
    rows = [
        [
            one_line(each.address),
            each.replica,
            one_line(each.user) or "-",
            age_text(int(1000 * each.age_s)),
            age_text(int(1000 * each.idle_s)),
            str(each.requests),
            one_line(_release_cell(each)),
        ]
        for each in result.clients
    ]
    summary = count(result.connections, "connection")
    if len(rows) < result.connections:
        summary += f"; the {len(rows)} with the most requests are listed"
    elif rows:
        hosts = Counter(one_line(each.address.rpartition(":")[0]) for each in result.clients)
        summary += ": " + ", ".join(f"{number} from {host}" for host, number in hosts.most_common(HOSTS_SHOWN))
        summary += ", …" if len(hosts) > HOSTS_SHOWN else ""
    return report(["ADDRESS", "REPLICA", "USER", "AGE", "IDLE", "REQUESTS", "RELEASE"], rows, [summary, *result.gaps()])


def _object(result: Clients) -> Mapping[str, Any]:
    return {
        "clients": [
            {
                "address": each.address,
                "replica": each.replica,
                "user": each.user,
                "protocol": each.protocol,
                "release": each.release,
                "name": each.name,
                "age_s": each.age_s,
                "idle_s": each.idle_s,
                "requests": each.requests,
            }
            for each in result.clients
        ],
        "connections": result.connections,
        "unanswered": list(result.unanswered),
    }


CLIENTS = Command(
    "Clients",
    "list the connections of clients",
    _clients,
    (),
    (LIMIT,),
    "Lists native and Redis connections, those with the most requests first, and at most 1,000 for each daemon.\n"
    "A native client has one connection to each daemon that it uses. Connections between daemons are left out.\n"
    "Exit code 5 if the answer is partial, because a daemon did not respond.",
    ("Clients", "Clients --limit 10", "Clients -o json"),
    forms=Forms(plain=_lines, json=_object),
    topic="Monitoring",
)
