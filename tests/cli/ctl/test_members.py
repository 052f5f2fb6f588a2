"""`Replace`, `Add`, `Remove` and `Lead` against an in-memory group, and membership changes in `Status`."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError
from raftkv.cli.interpreter.oneshot import interrupted
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.words import split_words
from raftkv.client.admin.members import MemberChange
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.errors import BadRequest, Timeout
from tests.cli.ctl.fake_members import NEXT, World, member
from tests.cli.ctl.rig import run, shell_on
from tests.cli.ctl.statuses import CONTROLLERS, answer, health


def announced(capsys: pytest.CaptureFixture[str]) -> str:
    """Return standard error without the warnings that all replicas share a host; see test_redundancy.py."""
    return "".join(line for line in capsys.readouterr().err.splitlines(keepends=True) if ": warning: " not in line)


def changes(world: World) -> list[Any]:
    return [call for call in world.calls if call[0] not in ("query", "close")]


def test_replace_finds_the_waiting_daemon_at_another_address(capsys: pytest.CaptureFixture[str]) -> None:
    world = World()
    world.waits(2, "new:1")
    assert run(shell_on(world), "Replace 1/2 -o json") == (
        ExitCode.DONE,
        '{"ok": true, "replica": "1/2", "number": 65536}\n',
    )
    assert changes(world) == [("replace", ("shardkv", 1, 2, "new:1", 5))]
    assert announced(capsys) == "raftkv-ctl: the daemon at new:1 replaces 1/2, which is at g1:3\n"
    assert world.steps == [], "it waited until the plan was complete"


def test_the_only_replica_moves_to_another_machine() -> None:
    """Afterwards no daemon responds at the group's old address."""
    world = World()
    world.shard_map = ShardMap(1, (1,) * 10, {1: ("g1:1",)})
    world.members = world.members[:1]
    del world.statuses["g1:2"], world.statuses["g1:3"]
    world.waits(0, "new:1")
    begin = world.change_members

    def leave() -> None:
        world.statuses["new:1"] = world.statuses.pop("g1:1")
        world.change(members=[member(0, NEXT, "new:1")], plan=None)

    async def begin_and_leave(*args: Any, **kwargs: Any) -> MemberChange:
        begun = await begin(*args, **kwargs)
        world.steps = [lambda: None, leave]
        return begun

    world.change_members = begin_and_leave  # type: ignore[method-assign]
    assert run(shell_on(world), "Replace 1/0 --timeout 1") == (ExitCode.DONE, "OK\n")


def test_replace_admits_an_empty_directory_at_the_old_address(capsys: pytest.CaptureFixture[str]) -> None:
    world = World()
    world.waits(2, "g1:3")
    assert run(shell_on(world), "replace 1/2") == (ExitCode.DONE, "OK\n")
    assert changes(world) == [("replace", ("shardkv", 1, 2, None, 5))]
    said = "raftkv-ctl: the daemon at g1:3, whose data directory is empty, replaces 1/2\n"
    assert announced(capsys) == said


def test_replace_requires_an_address_if_several_daemons_wait() -> None:
    world = World()
    world.waiting = [{"place": 2, "address": "new:1"}, {"place": 2, "address": "new:2"}]
    world.show()
    with pytest.raises(LocalFailure, match="specify new:1 or new:2"):
        run(shell_on(world), "replace 1/2")
    assert changes(world) == []
    assert run(shell_on(world), "replace 1/2 new:2")[0] is ExitCode.DONE


def test_add_and_remove_report_the_resulting_fault_tolerance(capsys: pytest.CaptureFixture[str]) -> None:
    world = World()
    assert run(shell_on(world), "add 1/3=new:1") == (ExitCode.DONE, "OK\n")
    assert run(shell_on(world), "remove 1/3") == (ExitCode.DONE, "OK\n")
    assert run(shell_on(world), "remove 1/2") == (ExitCode.DONE, "OK\n")
    assert run(shell_on(world), "remove 1/1") == (ExitCode.DONE, "OK\n")
    assert announced(capsys).splitlines() == [
        "raftkv-ctl: 1/3 at new:1 joins group 1: afterwards 1 of the 4 replicas may be down",
        "raftkv-ctl: 1/3 at new:1 leaves group 1: afterwards 1 of the 3 replicas may be down",
        "raftkv-ctl: 1/2 at g1:3 leaves group 1: afterwards none of the 2 replicas may be down",
        "raftkv-ctl: 1/1 at g1:2 leaves group 1: afterwards the only replica's disk must not be lost",
    ]


def test_removing_an_absent_replica_succeeds_and_says_that_nothing_changed(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(shell_on(World()), "remove 1/7") == (ExitCode.DONE, "OK\n")
    assert announced(capsys) == (
        "raftkv-ctl: nothing to remove: 1/7 is already absent from group 1; "
        "the members are 1/0 at g1:1, 1/1 at g1:2 and 1/2 at g1:3\n"
    )


def test_wait_fails_if_another_command_cancels_the_change() -> None:
    world = World()
    world.waits(2, "new:1")
    old = list(world.members)
    begin = world.change_members

    async def begin_and_end(*args: Any, **kwargs: Any) -> MemberChange:
        begun = await begin(*args, **kwargs)
        world.steps = [lambda: None, lambda: world.change(members=old, plan=None)]
        return begun

    world.change_members = begin_and_end  # type: ignore[method-assign]
    with pytest.raises(LocalFailure) as ended:
        run(shell_on(world), "replace 1/2")
    assert ended.value.exit_code is ExitCode.REFUSED
    assert str(ended.value) == (
        "Replace 1/2: another command cancelled the membership change; "
        "the members are 1/0 at g1:1, 1/1 at g1:2 and 1/2 at g1:3"
    )


def test_repeatedly_rejected_snapshots_do_not_count_as_progress() -> None:
    world = World()
    world.waits(2, "new:1")
    begin = world.change_members

    def reject(rejections: int = 10) -> None:
        world.plan["waits_for"] = f"transfer {rejections}"
        world.statuses["new:1"] |= {"state": "follower", "snapshot_rejections": rejections}
        world.steps = [lambda: reject(rejections + 1)]

    async def begin_rejecting(*args: Any, **kwargs: Any) -> MemberChange:
        begun = await begin(*args, **kwargs)
        reject()
        return begun

    world.change_members = begin_rejecting
    with pytest.raises(LocalFailure, match="keeps rejecting snapshots"):
        run(shell_on(world), "replace 1/2 --timeout 0.3")
    assert world.statuses["new:1"]["snapshot_rejections"] > 13, "earlier rejections don't count"


@pytest.mark.parametrize(("voters", "advice"), [(1, "only copy"), (2, "at another address"), (3, "restart it")])
def test_restart_of_a_damaged_replica_is_advised_only_if_a_majority_remains(voters: int, advice: str) -> None:
    world = World()
    world.change(members=world.members[:voters])
    world.statuses["g1:1"]["damaged"] = "identity"
    with pytest.raises(LocalFailure, match=advice):
        run(shell_on(world), "replace 1/0")
    assert changes(world) == []


def test_wait_times_out_without_progress() -> None:
    world = World()
    world.waits(2, "new:1")
    begin = world.change_members

    async def begin_only(*args: Any, **kwargs: Any) -> MemberChange:
        begun = await begin(*args, **kwargs)
        world.steps = []
        return begun

    world.change_members = begin_only  # type: ignore[method-assign]
    with pytest.raises(
        LocalFailure, match=r"no progress for 0\.3 s: the new replica copies the data; it continues"
    ) as late:
        run(shell_on(world), "replace 1/2 --timeout 0.3")
    assert late.value.exit_code is ExitCode.UNAVAILABLE
    assert run(shell_on(world), "replace 1/2 --no-wait") == (ExitCode.DONE, "OK\n")


def test_concurrent_change_is_refused_with_the_new_members() -> None:
    world = World()
    world.refusal = BadRequest("the group has changed since you looked")
    send = world.change_members

    async def late(*args: Any, **kwargs: Any) -> MemberChange:
        world.change(members=world.members[1:])
        return await send(*args, **kwargs)

    world.change_members = late  # type: ignore[method-assign]
    with pytest.raises(LocalFailure) as refused:
        run(shell_on(world), "remove 1/1")
    assert refused.value.exit_code is ExitCode.REFUSED
    assert str(refused.value) == (
        "Remove 1/1: the group has changed since you looked; the members are 1/1 at g1:2 and 1/2 at g1:3"
    )


def test_without_a_majority_nothing_can_be_changed() -> None:
    world = World()
    world.leads = 9
    world.show()
    del world.statuses["g1:2"], world.statuses["g1:3"]
    for line in ("replace 1/2 --timeout 0.1", "lead 1/2 --timeout 0.1"):
        with pytest.raises(LocalFailure) as failed:
            run(shell_on(world), line)
        assert failed.value.exit_code is ExitCode.UNAVAILABLE
        assert str(failed.value).partition(": ")[2] == (
            "of the 3 voting replicas of group 1, only 1/0 responds, but the group needs a quorum of 2: "
            "restart the others with their existing data directories. If their disks are permanently lost and other "
            "groups remain, stop the group's remaining replicas and run `raftkv-ctl Leave 1 --lost`, which abandons "
            "its data"
        )
    assert changes(world) == []
    del world.statuses["g1:1"]
    with pytest.raises(LocalFailure, match="no replica of group 1 responds at g1:1, g1:2, g1:3: restart"):
        run(shell_on(world), "replace 1/2 --timeout 0.1")


def test_unconfirmed_change_is_reported_as_safe_to_repeat() -> None:
    world = World()
    world.refusal = Timeout("no leader of group 1 answered within 10 s")
    with pytest.raises(LocalFailure, match="Status` shows whether the change has started; it is safe to run") as failed:
        run(shell_on(world), "remove 1/2")
    assert failed.value.exit_code is ExitCode.UNAVAILABLE


def test_lead_transfers_leadership_once(capsys: pytest.CaptureFixture[str]) -> None:
    world = World()

    async def transfer(address: str, target: int | None = None) -> None:
        world._call("transfer", (address, target))
        world.steps = [lambda: None, lambda: world.change(leads=target)]

    world.transfer = transfer  # type: ignore[method-assign]
    for _ in range(2):
        assert run(shell_on(world), "lead 1/2") == (ExitCode.DONE, "OK\n")
    assert changes(world) == [("transfer", ("g1:1", 2))], "the second time it led already"
    assert announced(capsys) == "raftkv-ctl: transferring leadership of group 1 from 1/0 to 1/2\n"
    with pytest.raises(LocalFailure, match="there is no 1/7; the members are 1/0 at"):
        run(shell_on(world), "lead 1/7")


def test_group_names_include_controllers_and_coordinators() -> None:
    world = World()
    world.coordinator_groups = {3: ("g1:1", "g1:2", "g1:3")}
    for word in ("coordinator/2", "coordinator-3/1"):
        assert run(shell_on(world), f"remove {word} --no-wait")[0] is ExitCode.DONE
    assert [call[1][:3] for call in changes(world)] == [("coordinator", 3, 2), ("coordinator", 3, 1)]
    with pytest.raises(LocalFailure, match=r"there is no group 2 \(the groups are controller, 1, coordinator-3\)"):
        run(shell_on(world), "remove 2/0")


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("replace 1", "Replace: 1 is not GROUP/ID, such as 1/2, controller/0 or coordinator/2"),
        ("remove 0/1", "Remove: 0/1 is not GROUP/ID"),
        ("lead shardkv/1", "Lead: shardkv/1 is not GROUP/ID"),
        ("replace 1/65536", "Replace: 1/65536: a replica ID is at most 65535"),
        ("replace 1/2 h", "Replace: address 'h' is not HOST:PORT"),
        ("add 1/2", "Add: 1/2 is not GROUP/ID=HOST:PORT"),
        ("add 1/2=h", "Add: address 'h' is not HOST:PORT"),
    ],
)
def test_invalid_arguments_are_refused(line: str, complaint: str) -> None:
    world = World()
    with pytest.raises(UsageError) as caught:
        run(shell_on(world), line)
    assert str(caught.value).startswith(complaint)
    assert world.calls == []


def test_ctrl_c_reports_that_the_change_may_continue() -> None:
    world = World()

    async def held(*args: Any, **kwargs: Any) -> MemberChange:
        raise asyncio.CancelledError

    world.change_members = held  # type: ignore[method-assign]
    shell = shell_on(world)
    call = parse(shell.table, split_words(b"Remove 1/2"), environment={}).call()

    async def interrupt() -> None:
        await call.command.run(shell.session, call)

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(interrupt())
    assert "interrupted; if the membership change has started, it continues" in interrupted(shell.session, call)


# ---- Status


def test_status_names_the_command_for_a_daemon_that_waits() -> None:
    world = World()
    world.waits(2, "g1:3")
    assert health(world).problems == [
        "group 1: the daemon at g1:3 has an empty directory, and waits: `raftkv-ctl Replace 1/2` makes it 1/2"
    ]
    world = World()
    world.waits(2, "new:1")
    shown = health(world)
    text = "the daemon at new:1 has an empty directory, and waits: `raftkv-ctl Replace 1/2 new:1` makes it 1/2"
    assert (shown.problems, shown.notices) == ([], [f"group 1: {text}"]), "all members are up"
    assert [(row.replica, row.state) for row in shown.replicas if row.address == "new:1"] == [(2, "unformed")]
    del world.statuses["g1:3"]
    assert health(world).problems == ["group 1: the replica at g1:3 is down", f"group 1: {text}"]
    world = World()
    world.waits(3, "new:1")
    waits = "group 1: the daemon at new:1 has an empty directory, and waits: `raftkv-ctl Add 1/3=new:1` adds it"
    assert (health(world).problems, health(world).notices) == ([], [waits])


def test_daemon_with_the_id_of_a_running_member_is_reported() -> None:
    """The group must not count as healthy, and the running member must not be mistaken for the waiting daemon."""
    world = World()
    world.waits(1, "g1:3")
    world.waiting = [{"place": 1, "address": "g1:2"}]  # by the --peers that it was given
    world.show()
    shown = health(world)
    assert shown.problems == ["group 1: 1/2 is down: the daemon at g1:3 was started with --id 1"]
    mistake = (
        "another daemon waits with an empty directory, and says that it is at g1:2, where a member answers: start it "
        "with its own address in --peers"
    )
    assert f"group 1: {mistake}" in shown.notices
    assert not any("the daemon at g1:2 has an empty directory" in notice for notice in shown.notices)


def test_daemon_with_the_address_of_a_running_member_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    world = World()
    world.waiting = [{"place": 2, "address": "g1:3"}]
    world.show()
    assert health(world).problems == []
    run(shell_on(world), "replace 1/2 --timeout 0.1")
    told = announced(capsys)
    assert "1/2 at g1:3 is already a member of group 1; another daemon waits with an empty directory" in told


def test_group_with_only_empty_replicas_is_reported() -> None:
    world = World()
    for replica_id in range(3):
        world.waits(replica_id, f"g1:{replica_id + 1}")
    assert health(world).problems[:2] == [
        "group 1: the replica at g1:1 is no member; `raftkv-ctl replace` admits it",
        "group 1: the replica at g1:2 is no member; `raftkv-ctl replace` admits it",
    ]
    with pytest.raises(LocalFailure, match="no replica of group 1 has data: `raftkv-ctl replace` admits it"):
        run(shell_on(world), "replace 1/2 --timeout 0.1")


def test_admission_advice_is_dropped_if_no_member_responds() -> None:
    """They still report the advice of members that no longer respond."""
    world = World()
    for replica_id in range(2):
        world.waits(replica_id, f"g1:{replica_id + 1}")
    del world.statuses["g1:3"]
    assert health(world).problems[0] == (
        "group 1: the replica at g1:1 is no member; its directory is empty, and no replica with the group's data "
        "answers that could admit it"
    )
    with pytest.raises(LocalFailure, match=r"group 1, only daemons with empty data directories respond, .*: restart"):
        run(shell_on(world), "replace 1/2 --timeout 0.1")


def test_status_shows_the_replacement_of_a_dead_replica() -> None:
    """Two members have the same replica ID. The dead one is leaving, and is no problem; the new one must be up."""
    world = World()
    del world.statuses["g1:3"]
    joining = member(2, NEXT, "new:1", votes=False)
    plan = {"joins": NEXT, "leaves": 2, "waits_for": "the new replica copies the data"}
    world.change(members=[*world.members, joining], plan=plan)
    world.statuses["new:1"] = answer(1, 2, "follower", applied=0)
    world.show()
    rows = {"2": {"addr": "new:1", "match": 0, "last_heard_ms_ago": 5, "behind_ms": 60_000}}
    world.statuses["g1:1"] = {**world.statuses["g1:1"], "peers": rows}
    shown = health(world)
    assert shown.problems == []
    assert shown.notices == [
        "group 1: 1/2, which was at g1:3, is being replaced by the daemon at new:1: the new replica copies the data"
    ]
    found = [(row.replica, row.address, row.state, row.change) for row in shown.replicas if row.gid == 1]
    assert found[2:] == [(2, "g1:3", "down", "leaves"), (2, "new:1", "follower", "joins")]
    lines = run(shell_on(world), "status")[1].splitlines()
    assert lines[0].split()[-2:] == ["LAG", "CHANGE"]
    assert "1           2   g1:3     down      -     -       -        -    leaves" in lines
    del world.statuses["new:1"]
    assert health(world).problems == [
        "group 1: the replica at new:1 is down; start it again, or end the change with `raftkv-ctl Remove 1/2`"
    ]


def test_removed_replica_is_not_reported_as_down() -> None:
    """The map may name its address for a while."""
    world = World()
    del world.statuses["g1:3"]
    world.change(members=world.members[:2])
    shown = health(world)
    assert shown.problems == []
    assert [row.address for row in shown.replicas if row.gid == 1] == ["g1:1", "g1:2"]
    assert tuple(row.address for row in shown.replicas if row.gid is None) == CONTROLLERS
