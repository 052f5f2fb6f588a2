"""Leave --lost shows the expected data loss first, and declares exactly that lost."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.cli.ctl.losses import lines_of
from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.interpreter.confirmation import preview_of, question_about
from raftkv.cli.interpreter.oneshot import execute
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.words import split_words
from raftkv.client.admin.losses import Forecast
from raftkv.machines.shard_map import ShardMap
from tests.cli.fakes import FakeControllers, Shell

REFILL = (
    "to refill the empty shards afterwards, run `raftkv-ctl Restore BACKUP --shards {}`; `raftkv salvage` makes a "
    "backup from a remaining data directory; see `raftkv manual recovery`"
)
LOST = Forecast("shardkv", (2,), 3, shards=(2, 3))
DOUBTFUL = Forecast("coordinator", (1,), 3, in_doubt=2)


def shell_with(*forecasts: Forecast) -> Shell:
    shell = Shell("raftkv-ctl")
    latest = ShardMap(3, (1, 1, 2, 2), {1: ("h:1",), 2: ("h:2",)})
    leader = {"role": "shardkv", "gid": 1, "state": "leader", "term": 1, "locks": [], "prepared": 0}
    shell.fakes.controllers_client = FakeControllers(latest, {"h:1": leader}, forecasts=list(forecasts))
    return shell


def call_of(shell: Shell, line: str) -> Call:
    return parse(shell.table, split_words(line.encode()), environment={}).call()


def run(shell: Shell, call: Call | None) -> ExitCode:
    assert call is not None
    return asyncio.run(execute(shell.session, shell.printer, call))


def test_loss_is_shown_before_the_confirmation_prompt(capsys: pytest.CaptureFixture[str]) -> None:
    shell = shell_with(LOST)
    call = call_of(shell, "leave 2 --lost --no-wait")
    assert run(shell, preview_of(call)) is ExitCode.DONE
    assert shell.out.getvalue() == b""
    shown = "raftkv-ctl: shards 2-3 restart empty: their data is lost with group 2\n"
    shown += f"raftkv-ctl: {REFILL.format('2-3')}\n"
    assert capsys.readouterr().err == shown
    question = "Leave 2 --lost on cluster prod: data held only by these groups is permanently lost. Continue? (y/N) "
    assert question_about(call, "prod") == question
    assert run(shell, call) is ExitCode.DONE
    assert shell.out.getvalue() == b"OK\n" and capsys.readouterr().err == "", "it was shown already"
    assert shell.fakes.controllers_client.calls[-1] == ("give up", LOST)


def test_loss_is_shown_even_with_yes(capsys: pytest.CaptureFixture[str]) -> None:
    shell = shell_with(LOST)
    call = call_of(shell, "leave 2 --lost --yes --no-wait")
    assert preview_of(call) is None and question_about(call, "prod") is None
    assert run(shell, call) is ExitCode.DONE
    assert "shards 2-3 restart empty" in capsys.readouterr().err


def test_leave_fails_if_the_loss_has_changed_since_it_was_shown() -> None:
    shell = shell_with(LOST, LOST._replace(shards=(1, 2, 3)))
    call = call_of(shell, "leave 2 --lost")
    run(shell, preview_of(call))
    with pytest.raises(LocalFailure, match="expected loss has changed since it was shown; nothing was declared lost"):
        run(shell, call)
    assert "give up" not in dict(shell.fakes.controllers_client.calls)


@pytest.mark.parametrize(
    ("word", "registered", "gid"),
    [("coordinator", {}, 1), ("Coordinator", {4: ["c:1"]}, 4), ("coordinator-3", {1: ["c:1"], 3: ["c:3"]}, 3)],
)
def test_coordinator_names_resolve_to_gids(word: str, registered: dict[int, list[str]], gid: int) -> None:
    shell = shell_with(DOUBTFUL)
    client = shell.fakes.controllers_client
    client.coordinator_groups = dict(registered)
    assert run(shell, call_of(shell, f"leave {word} --lost --yes")) is ExitCode.DONE
    maps = [("query", num) for num in (None, 2, 1, 0)]
    assert client.calls == [("foresee", ("coordinator", [gid])), *maps, ("give up", DOUBTFUL)], "nothing to wait for"


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("leave 2 --lost --force", "use --lost for lost groups while other groups remain, or --force for the last"),
        ("leave coordinator-1,2 --lost", "'2' is neither coordinator nor coordinator-3"),
        ("leave 2 --salvaged dir", "--salvaged needs --lost"),
        ("leave 2 --lost --salvaged ''", "is a shell variable unset"),
        ("leave coordinator-1 --lost --salvaged dir", "coordinators hold no votes"),
        ("leave coordinator --lost", "specify the lost group: coordinator-1, coordinator-3"),
        ("leave coordinator", "GID: 'coordinator' is not a whole number"),
    ],
)
def test_invalid_arguments_are_refused(line: str, complaint: str) -> None:
    shell = shell_with(LOST)
    shell.fakes.controllers_client.coordinator_groups = {1: ["c:1"], 3: ["c:3"]}
    with pytest.raises(UsageError, match=complaint):
        run(shell, call_of(shell, line))


def test_each_kind_of_loss_is_described() -> None:
    forecast = Forecast("shardkv", (2, 4), 3, (0, 1), ((5, 1), (6, 1), (7, 3)), (9,))
    assert lines_of(forecast) == [
        "shards 0-1 restart empty: their data is lost with groups 2, 4",
        "shards 5-6 revert to the copy that group 1 had at the handoff: later writes are lost",
        "shards 7 revert to the copy that group 3 had at the handoff: later writes are lost",
        "former groups not responding: 9; their copies of these shards are also lost",
        REFILL.format("0-1"),
    ]
    assert "raftkv salvage" not in lines_of(forecast, is_salvaged=True)[-1]
    assert len(lines_of(forecast._replace(shards=(), silent=()))) == 2, "a backup may be older than the kept copies"
    assert lines_of(Forecast("shardkv", (2,), 3)) == ["no data is lost with group 2: other groups hold all shards"]
    assert lines_of(DOUBTFUL)[0] == "at most 2 transactions in doubt, which `raftkv-ctl Txns` shows as prepared"
    assert len(lines_of(DOUBTFUL._replace(in_doubt=0))) == 1
    assert "could not be counted in group 2" in lines_of(DOUBTFUL._replace(in_doubt=0, silent=(2,)))[0]
