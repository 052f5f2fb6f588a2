"""Join, Leave and Move wait for their migrations; Plan only previews them; Status shows their progress."""

from __future__ import annotations

import asyncio
import os
import signal
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from prompt_toolkit.output import DummyOutput

from raftkv.cli.ctl.shards import migration_wait
from raftkv.cli.ctl.shards.migration_wait import wait_for_change
from raftkv.cli.ctl.status.command import cluster_health
from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError
from raftkv.cli.interpreter.oneshot import interrupted, run_one
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.script import Script
from raftkv.cli.interpreter.words import split_words
from raftkv.cli.shell import repl
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.cluster_versions import FLOOR
from raftkv.protocol.errors import GroupExists, NoSuchGroup, Timeout
from tests.cli.ctl.fake_migrations import AFTER, BEFORE, Moving, leader, moving
from tests.cli.ctl.rig import run
from tests.cli.fakes import FakeControllers, Shell
from tests.waiting import HANG_S


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(migration_wait, "POLL_S", 0.01)
    monkeypatch.setattr(migration_wait, "POLL_S_MAX", 0.02)


def wait(client: FakeControllers, timeout_s: float = HANG_S) -> None:
    asyncio.run(wait_for_change(client, "Join 2", 2, "configuration 2 is committed", timeout_s))


def test_wait_ends_when_all_migrated_shards_are_served() -> None:
    client = Moving(None, leader(2, [], [moving(2)]), leader(2, [2], [moving(3)]), leader(2, [2, 3]))
    wait(client)
    assert client.polls == 4


def test_unmoved_shards_are_not_waited_for() -> None:
    client = Moving(leader(2, [2, 3]))
    del client.statuses["g1:1"]
    wait(client)


def test_the_timeout_counts_from_the_last_progress() -> None:
    client = Moving(*[leader(2, [], [moving(2, size_bytes)]) for size_bytes in range(20)], leader(2, [2, 3]))
    wait(client, timeout_s=0.1)
    assert client.polls == 21


@pytest.mark.parametrize(
    ("reply", "reason"),
    [
        (None, "group 2 has no reachable leader"),
        (leader(2, []), "group 2 has not started fetching shard 2"),
        (leader(2, [], [moving(2)]), "shard 2 from group 1 to 2: copy"),
        (leader(2, [], [moving(2, waits_for="group 1 is away")]), "shard 2 from group 1 to 2: group 1 is away"),
    ],
)
def test_timeout_reports_why_the_migration_is_blocked(reply: dict[str, Any] | None, reason: str) -> None:
    with pytest.raises(LocalFailure) as caught:
        wait(Moving(reply), timeout_s=0.05)
    assert caught.value.exit_code is ExitCode.UNAVAILABLE
    assert "configuration 2 is committed, but 2 shards of 2 have not migrated" in str(caught.value)
    assert reason in str(caught.value)


def test_join_and_move_wait_unless_no_wait_is_given() -> None:
    shell = Shell("raftkv-ctl")
    client = shell.fakes.controllers_client = Moving(leader(2, []))
    client.shard_map = BEFORE  # Join makes number 2
    with pytest.raises(LocalFailure, match="have not migrated"):
        run(shell, "join 2:g2:1 --timeout 50ms")
    assert run(shell, "move 2 2 --no-wait") == (ExitCode.DONE, "OK\n")
    client.replies = [leader(2, [2, 3])]
    assert run(shell, "move 2 2")[0] is ExitCode.DONE


BEHIND = {**leader(2, [2, 3]), "level": FLOOR.number, "level_waits_for": "2/1 at g2:2 is silent"}


def joining(*replies: dict[str, Any]) -> tuple[Shell, Moving]:
    """A shell whose controllers are at the highest cluster version."""
    shell = Shell("raftkv-ctl")
    client = shell.fakes.controllers_client = Moving(*replies)
    client.shard_map = BEFORE
    client.statuses["c:1"] = leader(0, [])
    return shell, client


def test_join_waits_until_its_group_reaches_the_cluster_version(capsys: pytest.CaptureFixture[str]) -> None:
    serving = {**leader(2, [2, 3]), "level": FLOOR.number}  # a new leader knows no reason yet
    shell, client = joining(*[BEHIND] * 4, {**serving, "state": "candidate"}, serving, leader(2, [2, 3]))
    assert run(shell, "join 2:g2:1") == (ExitCode.DONE, "OK\n")
    assert client.polls == 7 and "cluster version" not in capsys.readouterr().err


@pytest.mark.parametrize("line", ["join 2:g2:1 --timeout 1s", "join 2:g2:1,g2:2"], ids=["too long", "silent"])
def test_a_join_says_why_its_group_stays_behind(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    shell, client = joining(BEHIND)
    assert run(shell, line) == (ExitCode.DONE, "OK\n")
    assert "cluster version yet and will catch up automatically: 2/1 at g2:2 is silent" in capsys.readouterr().err
    assert client.polls == 3 or "--timeout" in line


WAIT_ADVICE = "the migration continues: `raftkv-ctl Status` shows its progress, `raftkv-ctl Wait` waits for it\n"
INTERRUPTED = f"interrupted; configuration 2 was committed, and {WAIT_ADVICE}"


def waiting_shell() -> Shell:
    shell = Shell("raftkv-ctl")
    shell.fakes.controllers_client = Moving(leader(2, [], [moving(2)]))
    shell.fakes.controllers_client.shard_map = BEFORE  # Move makes number 2
    return shell


async def until_it_waits(shell: Shell) -> None:
    async with asyncio.timeout(HANG_S):
        while not shell.fakes.controllers_client.polls:
            await asyncio.sleep(0)


def test_ctrl_c_reports_the_committed_configuration(capsys: pytest.CaptureFixture[str]) -> None:
    shell = waiting_shell()

    async def interrupt(line: bytes) -> None:
        call = parse(shell.table, split_words(line), environment={}).call()
        task = asyncio.create_task(run_one(shell.session, shell.printer, call))
        await until_it_waits(shell)
        shell.session.interrupt(task)
        with pytest.raises(asyncio.CancelledError):
            await task
        assert interrupted(shell.session, call).endswith("nothing was changed")  # the next command starts afresh

    asyncio.run(interrupt(b"move 2 2"))
    assert capsys.readouterr().err == f"raftkv-ctl: Move 2: {INTERRUPTED}"


def test_ctrl_c_in_a_script_reports_the_committed_configuration(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shell = waiting_shell()
    path = tmp_path / "script"
    path.write_bytes(b"leave 1\nquery\n")

    async def interrupt() -> None:
        with path.open("rb") as file:
            script = Script(shell.session, shell.printer, shell.table, environment={})
            task = asyncio.create_task(script.run(file.fileno()))
            await until_it_waits(shell)
            shell.session.interrupt(task)
            with pytest.raises(asyncio.CancelledError):
                await task

    asyncio.run(interrupt())
    assert capsys.readouterr().err == f"raftkv-ctl: line 1: Leave 1: {INTERRUPTED}"


def test_ctrl_c_in_the_shell_reports_the_committed_configuration(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    shell = waiting_shell()

    async def interrupt() -> None:
        typed_in = repl.Shell(
            shell.session, shell.printer, shell.table, {"XDG_STATE_HOME": str(tmp_path)}, screen=DummyOutput()
        )
        task = asyncio.create_task(typed_in.run_line("move 2 2"))
        await until_it_waits(shell)
        os.kill(os.getpid(), signal.SIGINT)
        await task

    before = signal.getsignal(signal.SIGINT)
    try:
        asyncio.run(interrupt())
    finally:
        signal.signal(signal.SIGINT, before)
    assert capsys.readouterr().err == f"Move 2: {INTERRUPTED}"


def test_move_to_the_current_owner_reports_no_new_configuration() -> None:
    """The command still waits for the shard, which may not have arrived."""
    for replies in ([None], [leader(2, [3], [moving(2)])]):
        shell = Shell("raftkv-ctl")
        shell.fakes.controllers_client = Moving(*replies)
        shell.fakes.controllers_client.shard_map = replace(AFTER, num=3)  # what Move answers is 3, too
        with mock.patch.object(Moving, "move", return_value=3), pytest.raises(LocalFailure) as caught:
            run(shell, "move 2 2 --timeout 50ms")
        assert str(caught.value).startswith(
            "Move 2: shard 2 already belongs to group 2, but 1 shard of 1 has not migrated"
        )
        assert shell.session.take_interrupt_advice() is None


def test_finished_wait_clears_the_configuration_from_the_session() -> None:
    shell = waiting_shell()
    with pytest.raises(LocalFailure):
        run(shell, "move 2 2 --timeout 50ms")
    assert shell.session.take_interrupt_advice() is None
    shell = Shell("raftkv-ctl")
    shell.fakes.controllers_client = Moving(leader(2, [2, 3]))
    shell.fakes.controllers_client.shard_map = BEFORE
    assert run(shell, "move 2 2")[0] is ExitCode.DONE
    assert shell.session.take_interrupt_advice() is None


def test_controller_outage_during_the_wait_reports_the_committed_configuration() -> None:
    client = Moving(leader(2, [], [moving(2)]))

    async def lost(num: int | None = None) -> ShardMap:
        raise Timeout("query: no leader of the controllers answered within 10 s")

    client.query = lost  # type: ignore[method-assign]
    with pytest.raises(LocalFailure) as caught:
        wait(client)
    assert caught.value.exit_code is ExitCode.UNAVAILABLE
    assert str(caught.value) == (
        "Join 2: configuration 2 is committed, but waiting failed: "
        "query: no leader of the controllers answered within 10 s; " + WAIT_ADVICE[:-1]
    )


def test_a_repeated_move_waits_for_its_shard_whatever_the_latest_configuration_moved() -> None:
    client = Moving(leader(2, [3], [moving(2)]))
    with pytest.raises(LocalFailure, match="1 shard of 1 has not migrated"):
        asyncio.run(wait_for_change(client, "Move 2", 1, "configuration 1 is committed", 0.05, 2))
    asyncio.run(wait_for_change(client, "Move 3", 1, "configuration 1 is committed", 0.05, 3))


def test_wait_covers_all_migrations_in_progress() -> None:
    shell = Shell("raftkv-ctl")
    client = shell.fakes.controllers_client = Moving(None, leader(2, [3], [moving(2)]), leader(2, [2, 3]))
    assert run(shell, "wait") == (ExitCode.DONE, "OK\n")
    assert client.polls == 3
    assert client.calls == []


def test_wait_times_out_without_progress_and_says_why() -> None:
    shell = Shell("raftkv-ctl")
    shell.fakes.controllers_client = Moving(leader(2, [3], [moving(2, waits_for="group 1 is away")]))
    with pytest.raises(LocalFailure) as caught:
        run(shell, "wait --timeout 50ms")
    assert caught.value.exit_code is ExitCode.UNAVAILABLE
    assert str(caught.value) == (
        "Wait: 1 shard of 4 has not migrated; no progress for 0.05 s: "
        "shard 2 from group 1 to 2: group 1 is away; " + WAIT_ADVICE[:-1]
    )


def test_wait_has_nothing_to_do_without_groups() -> None:
    assert run(Shell("raftkv-ctl"), "wait") == (ExitCode.DONE, "OK\n")


def test_a_plan_shows_moves_and_changes_nothing() -> None:
    shell = Shell("raftkv-ctl")
    shell.fakes.controllers_client.shard_map = AFTER
    assert run(shell, "plan join 3:h:1") == (ExitCode.DONE, "3\t2\t3\n")
    assert [name for name, _ in shell.fakes.controllers_client.calls] == ["query"]
    shell = Shell("raftkv-ctl", output="json")
    shell.fakes.controllers_client.shard_map = AFTER
    code, out = run(shell, "Plan Leave 1")
    assert (code, out) == (
        ExitCode.DONE,
        '{"moves": [{"shard": 0, "from": 1, "to": 2}, {"shard": 1, "from": 1, "to": 2}]}\n',
    )


@pytest.mark.parametrize(
    ("line", "kind", "complaint"),
    [
        ("plan move 1 2", UsageError, "Plan: move is neither Join nor Leave"),
        ("plan join 3", UsageError, "Join: 3 is not GID:HOST:PORT"),
        ("plan join", UsageError, "Plan needs more arguments"),
        ("plan join 2:h:1", GroupExists, "group 2 has already joined"),
        ("plan leave 7", NoSuchGroup, "7"),
    ],
)
def test_invalid_plans_are_refused(line: str, kind: type[Exception], complaint: str) -> None:
    shell = Shell("raftkv-ctl")
    shell.fakes.controllers_client.shard_map = AFTER
    with pytest.raises(kind) as caught:
        run(shell, line)
    assert complaint in str(caught.value)


def test_status_shows_migrations_and_reports_blocked_ones() -> None:
    client = Moving(leader(2, [2], [moving(3, 4096)]))
    client.statuses["c:1"] = {**leader(0, []), "gid": 0, "address": "c:1", "members": {"0": "c:1"}}
    health = asyncio.run(cluster_health(client, ["c:1"], 5))
    assert health.problems == []
    assert [(shard.shard, shard.gid, shard.state) for shard in health.shards[2:]] == [
        (2, 2, "serving"),
        (3, 2, "arriving"),
    ]
    (move,) = health.moves
    assert (move.shard, move.source, move.target, move.size_bytes) == (3, 1, 2, 4096)
    client.replies = [leader(2, [2], [moving(3, waits_for="group 1 has no leader")])]
    health = asyncio.run(cluster_health(client, ["c:1"], 5))
    assert health.problems == ["shard 3, on its way from group 1 to group 2, waits: group 1 has no leader"]
