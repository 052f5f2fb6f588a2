"""The commands for a cluster of nodes, and the other commands on such a cluster, against in-memory controllers."""

from __future__ import annotations

import asyncio
import io
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, cast

import msgpack
import pytest
from rich.console import Console

from raftkv.cli.ctl.nodes import waiting
from raftkv.cli.ctl.nodes.report import NodeReport
from raftkv.cli.ctl.status.command import cluster_health
from raftkv.cli.ctl.status.notices import disks_of
from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError
from raftkv.cli.interpreter.oneshot import execute, interrupted
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.session import Settings
from raftkv.cli.interpreter.words import split_words
from raftkv.cli.tools.top.poll import Watch
from raftkv.cli.tools.top.view import View, body
from raftkv.client.admin import nodes as sdk
from raftkv.client.admin.losses import foresee
from raftkv.client.admin.status import SEE_NODES
from raftkv.client.admin.upgrade import releases
from raftkv.protocol.errors import BadRequest, NotLeader, Unavailable
from raftkv.protocol.member_messages import MANAGED
from raftkv.protocol.node_records import CONTROLLERS as CONTROLLER_GROUP
from raftkv.protocol.node_records import Decision, GroupId, GroupState, Node, Policy
from raftkv.protocol.replies.nodes import GroupSummary, NodeSummary, Overview, ReplicaSummary
from raftkv.protocol.requests.nodes import GetOverview, NodesRequest
from tests.cli.ctl.fake_members import World
from tests.cli.ctl.rig import run, shell_on
from tests.cli.ctl.statuses import COMMON, CONTROLLERS, healthy
from tests.cli.fakes import Shell
from tests.cli.golden import agrees
from tests.virtual import run_virtual
from tests.wire import NodesOp

REDIRECTOR = "n4:7000"
GROUP = GroupId("shardkv", 1)


def node(number: int, state: str = "up", role: str = "follower") -> NodeSummary:
    address, is_up = f"db{number}.example.com:7000", state != "silent"
    groups = (CONTROLLER_GROUP, GroupId("coordinator", 1), GROUP)
    replicas = tuple(ReplicaSummary(group, number - 1, address, role, 0, "") for group in groups)
    identity = Node(bytes([number]) * 8, address, f"zone-{number}")
    return NodeSummary(
        identity, state, 0 if is_up else 72_000, "0.4.0" * is_up, 80 * 10**9 * number**5, replicas, (), ""
    )


WELL = Overview(
    9,
    100_000,
    1,
    Policy(3, 1),
    (node(1, role="leader"), node(2), node(3)),
    (GroupSummary(CONTROLLER_GROUP, GroupState.ACTIVE, 3), GroupSummary(GROUP, GroupState.ACTIVE, 3)),
    is_paused=False,
    is_scaled=True,
    waits=(),
    decisions=(Decision(9, 40_000, "join group 1, because the scale is 1"),),
)
UNWELL = WELL._replace(
    nodes=(node(1, role="leader"), node(2)._replace(kept=("shardkv-1-13.damaged",)), node(3, "silent", "down")),
    groups=tuple(each._replace(healthy=2) for each in WELL.groups),
    waits=tuple(
        f"{name}/2 on db3.example.com:7000 is replaced if it stays silent for another 228 s" for name in "1234"
    ),
)


@dataclass
class NodeCluster(World):
    """Each OVERVIEW takes the next of the `overviews`, and the last one repeats. Other requests wait if it `hangs`."""

    overviews: list[Overview | Exception] = field(default_factory=lambda: [WELL])
    hangs: bool = False

    async def status_of(self, address: str) -> Mapping[str, Any]:
        if address == REDIRECTOR:
            raise NotLeader(CONTROLLERS[0])
        status = await super().status_of(address)
        return {**status, "node_directory": f"{status['role']}-1-13"}

    async def _controller_addresses(self) -> tuple[str, ...]:
        return CONTROLLERS

    async def moved_away(self) -> dict[int, tuple[str, ...]]:
        return {}

    async def transfer(self, address: str, target: int | None = None) -> None:
        self.change(leads=target)

    async def ask_leader(self, request: NodesRequest) -> Any:
        if not isinstance(request, GetOverview):
            self.calls.append((NodesOp(request.op()).name, *request.to_fields()))
            await asyncio.sleep(3600 * self.hangs)
            return [node(3).node.id]
        overview = self.overviews.pop(0) if len(self.overviews) > 1 else self.overviews[0]
        if isinstance(overview, Exception):
            raise overview
        return msgpack.unpackb(msgpack.packb(overview))


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> NodeCluster:
    monkeypatch.setattr(sdk, "_ask_leader", NodeCluster.ask_leader)
    monkeypatch.setattr(waiting, "POLL_S", 0)
    return NodeCluster()


def through_redirector(fake: NodeCluster) -> Shell:
    shell = shell_on(fake)
    shell.session.settings = Settings("raftkv-ctl", (REDIRECTOR,))
    return shell


def scaled(groups: int, *, is_done: bool = True) -> Overview:
    return WELL._replace(policy=Policy(3, groups), is_scaled=is_done, waits=() if is_done else ("group 2 is forming",))


# ---- Init, Nodes, Scale, Decommission and Repair


def test_nodes_in_a_pipe_and_on_a_narrow_terminal(fake: NodeCluster) -> None:
    fake.overviews = [UNWELL]
    shell = shell_on(fake)
    forms = parse(shell.table, split_words(b"nodes"), environment={}).call().command.forms
    narrow = b"\n".join(forms.lines(NodeReport(UNWELL), "table", columns=80)).decode()
    assert max(map(len, narrow.splitlines())) <= 80
    agrees("nodes.txt", f"{run(shell, 'nodes')[1]}\n---- 80 columns\n\n{narrow}\n")


def test_terminal_shows_ids_and_releases_only_where_they_tell_nodes_apart() -> None:
    successor = node(3)._replace(node=node(3).node._replace(id=b"successo"), release="0.5.0")
    header = NodeReport(WELL._replace(nodes=(*WELL.nodes, successor))).lines(is_terminal=True)[0]
    assert {"ID", "RELEASE"} <= set(header.split())


def test_nodes_and_status_name_the_causes_of_partial_failures(fake: NodeCluster) -> None:
    failing = node(2).replicas[2]._replace(problem="it keeps restarting (killed)", is_failing=True)
    sick = node(2)._replace(replicas=(failing,), warnings=("its disk has only 42 MiB free",))
    fake.overviews = [WELL._replace(nodes=(node(1), sick, node(3)))]
    shown = run(shell_on(fake), "nodes")[1]
    assert "1/1: it keeps restarting (killed)" in shown and "42 MiB" in shown and "but 1 node in trouble" in shown
    health = asyncio.run(cluster_health(cast("Any", fake), CONTROLLERS, 1.0))
    assert "group 1: the replica at db2.example.com:7000: it keeps restarting (killed)" in health.problems
    assert "node db2.example.com:7000: its disk has only 42 MiB free" in health.warnings


def test_status_warns_once_for_each_host_of_hand_started_daemons_with_a_low_disk() -> None:
    free = {"a:1": 42 << 20, "a:2": 43 << 20, "b:1": 2 << 30}
    [warning] = disks_of({address: {"free_bytes": size} for address, size in free.items()} | {"c:1": None})
    assert warning.startswith("a:1: its disk has only 42 MiB free")


def test_nodes_as_json(fake: NodeCluster) -> None:
    fake.overviews = [UNWELL]
    shown = json.loads(run(shell_on(fake), "nodes -o json")[1])
    assert (shown["scale"], shown["repair"], shown["repair_after_s"]) == (1, "on", 300)
    assert [(each["state"], each["leaders"]) for each in shown["nodes"]] == [("up", 3), ("up", 0), ("silent", 0)]
    assert shown["nodes"][2]["free_bytes"] is None
    assert shown["waiting"] == list(UNWELL.waits)


@pytest.mark.parametrize(
    ("line", "sent"),
    [
        ("scale 4 --no-wait", ("SCALE", 4)),
        ("decommission b:7000 --no-wait", ("DECOMMISSION", ("b:7000", False, ()))),
        ("decommission b:7000 --cancel", ("DECOMMISSION", ("b:7000", True, ()))),
        ("repair OFF", ("REPAIR", (False, None))),
        ("repair on --after 10m", ("REPAIR", (True, 600_000))),
        ("repair --after 90", ("REPAIR", (None, 90_000))),
    ],
)
def test_requests_are_sent_to_the_controllers(fake: NodeCluster, line: str, sent: tuple[str, Any]) -> None:
    assert run(shell_on(fake), line) == (ExitCode.DONE, "OK\n")
    assert fake.calls == [sent]


@pytest.mark.parametrize(
    "line",
    ["scale", "scale x", "scale 0", "decommission", "repair", "repair no", "repair --after x", "init --groups 0"],
)
def test_bad_arguments_send_nothing(fake: NodeCluster, line: str) -> None:
    with pytest.raises(UsageError):
        run(shell_on(fake), line)
    assert fake.calls == []


def test_scale_waits_through_an_election(fake: NodeCluster) -> None:
    fake.overviews = [scaled(2, is_done=False), Unavailable("no leader"), scaled(2), WELL]
    assert run(shell_on(fake), "scale 2") == (ExitCode.DONE, "OK\n")
    assert fake.overviews == [WELL]


def test_scale_fails_if_another_client_changes_it(fake: NodeCluster) -> None:
    fake.overviews = [scaled(2, is_done=False), scaled(3)]
    with pytest.raises(LocalFailure, match="another client has changed the scale to 3"):
        run(shell_on(fake), "scale 2")


def test_decommission_waits_until_the_node_is_gone(fake: NodeCluster, capsys: pytest.CaptureFixture[str]) -> None:
    leaving = WELL._replace(nodes=(node(3, "leaving"),))
    fake.overviews = [leaving, WELL._replace(nodes=WELL.nodes[:2]), leaving, WELL]
    assert run(shell_on(fake), "decommission b:7000") == (ExitCode.DONE, "OK\n")
    assert "b:7000 has no replicas any more, and can be shut down" in capsys.readouterr().err
    with pytest.raises(LocalFailure, match="another client has cancelled it"):
        run(shell_on(fake), "decommission b:7000")


def test_stalled_wait_says_what_it_is_waiting_for(fake: NodeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "POLL_S", 10)
    fake.overviews, shell = [scaled(2, is_done=False)], shell_on(fake)
    call = parse(shell.table, split_words(b"scale 2"), environment={}).call()
    with pytest.raises(LocalFailure, match="no progress for 120 s: group 2 is forming; the work continues") as failure:
        run_virtual(execute(shell.session, shell.printer, call))
    assert failure.value.exit_code == ExitCode.UNAVAILABLE
    assert shell.session.take_interrupt_advice() is None


@pytest.mark.parametrize(("hangs", "advice"), [(True, waiting.UNKNOWN), (False, waiting.CONTINUES)])
def test_interrupt_never_claims_that_nothing_was_changed(
    fake: NodeCluster, monkeypatch: pytest.MonkeyPatch, hangs: bool, advice: str
) -> None:
    monkeypatch.setattr(waiting, "POLL_S", 1)
    fake.overviews, fake.hangs, shell = [scaled(2, is_done=False)], hangs, shell_on(fake)
    call = parse(shell.table, split_words(b"scale 2"), environment={}).call()
    with pytest.raises(TimeoutError):
        run_virtual(asyncio.wait_for(execute(shell.session, shell.printer, call), 5))
    assert interrupted(shell.session, call) == f"Scale 2: interrupted; {advice}"


def test_second_init_is_refused_unless_the_first_was_interrupted(
    fake: NodeCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def initialize(*_: Any, **options: int) -> None:
        raise sdk.AlreadyInitialized("a:7000 already belongs to a cluster")

    monkeypatch.setattr(sdk, "initialize", initialize)
    with pytest.raises(LocalFailure, match="already belongs to a cluster; nothing was changed"):
        run(shell_on(fake), "init")
    fake.shard_map = fake.shard_map.initial(10)
    assert run(shell_on(fake), "init --shards 10") == (ExitCode.DONE, "OK\n")
    assert "`raftkv-ctl retain " in capsys.readouterr().err
    with pytest.raises(LocalFailure, match="nothing was changed"):
        run(shell_on(fake), "init --shards 64")


# ---- the other commands


@pytest.mark.parametrize("given", [(REDIRECTOR,), (REDIRECTOR, "dead:7000"), (REDIRECTOR, CONTROLLERS[1])])
def test_redirecting_node_is_not_a_controller(fake: NodeCluster, given: tuple[str, ...]) -> None:
    health = asyncio.run(cluster_health(cast(Any, fake), given, 5))
    assert (health.problems, health.notices) == ([], [])
    assert sorted(each.address for each in health.replicas if each.role == "controller") == list(CONTROLLERS)
    daemons = asyncio.run(releases(cast(Any, fake), given)).daemons
    assert [(each.address, each.release) for each in daemons[:3]] == [(at, COMMON["version"]) for at in CONTROLLERS]


@pytest.mark.parametrize("line", ["replace 1/0", "add 1/3=h:1", "remove controller/0"])
def test_membership_change_is_refused_at_once_even_without_a_leader(
    fake: NodeCluster, line: str, capsys: pytest.CaptureFixture[str]
) -> None:
    fake.change(leads=-1)
    with pytest.raises(LocalFailure, match=MANAGED):
        run(through_redirector(fake), line)
    assert {name for name, _ in fake.calls} <= {"query"}
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("repairs", [True, False])
def test_lead_warns_while_repair_is_on(fake: NodeCluster, repairs: bool, capsys: pytest.CaptureFixture[str]) -> None:
    fake.overviews = [WELL._replace(policy=Policy(3, 1, repairs))]
    assert run(through_redirector(fake), "lead 1/1") == (ExitCode.DONE, "OK\n")
    assert ("`raftkv-ctl Repair off` keeps it" in capsys.readouterr().err) == repairs


@pytest.mark.parametrize("line", ["leave 2 --no-wait", "join 2:h:1 --no-wait"])
@pytest.mark.parametrize("after", [scaled(2), WELL, Unavailable("no leader")])
def test_join_and_leave_note_a_changed_scale(
    fake: NodeCluster, line: str, after: Overview | Exception, capsys: pytest.CaptureFixture[str]
) -> None:
    fake.overviews = [WELL, after]
    assert run(through_redirector(fake), line) == (ExitCode.DONE, "OK\n")
    assert ("the scale is now" in capsys.readouterr().err) == (after == scaled(2))


def test_join_refuses_the_address_of_a_node(fake: NodeCluster) -> None:
    with pytest.raises(LocalFailure, match="it is a node; add groups on nodes with `raftkv-ctl Scale`"):
        run(shell_on(fake), f"join 2:{REDIRECTOR}")


def test_status_points_to_nodes_instead_of_replace(fake: NodeCluster) -> None:
    del fake.statuses["g1:3"]
    fake.waits(2, "new:7003")
    code, shown = run(shell_on(fake), "status")
    assert code is ExitCode.UNHEALTHY
    assert SEE_NODES in shown
    assert "waits for the controllers to make it 1/2" in shown
    assert "Replace" not in shown


def test_leave_lost_says_how_to_stop_a_replica_on_a_node(fake: NodeCluster) -> None:
    with pytest.raises(BadRequest, match=r"create the file shardkv-1-13\.down in its node's --data-dir"):
        asyncio.run(foresee(cast(Any, fake), [1]))


# ---- top


def top_text(client: Any, view: View) -> str:
    console = Console(file=io.StringIO(), width=80)
    console.print(body(None, run_virtual(Watch(client, CONTROLLERS, 5).poll()), view))
    return "".join(f"{line.rstrip()}\n" for line in cast(io.StringIO, console.file).getvalue().splitlines())


def test_top_shows_the_nodes_and_the_first_waits(fake: NodeCluster) -> None:
    fake.overviews = [UNWELL]
    agrees("top-nodes.txt", top_text(fake, View()))
    assert top_text(fake, View(all_problems=True)).count("WAITING") == len(UNWELL.waits)


def test_top_goes_on_without_the_overview(fake: NodeCluster) -> None:
    fake.overviews = [Unavailable("no leader")]
    assert top_text(fake, View()).startswith("nodes: unknown: no leader\n\nGROUP")


def test_top_requests_no_overview_from_hand_started_controllers(fake: NodeCluster) -> None:
    client = healthy()
    client.statuses = {at: {**status, "role": "shardkv"} for at, status in client.statuses.items()}
    assert top_text(client, View()).startswith("GROUP")
