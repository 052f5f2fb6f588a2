"""A connection's commands take effect in order. The scenario `pipelines` checks the same under faults."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from raftkv.machines.commands.keys import WriteRun
from raftkv.machines.commands.transactions import TxnCommit
from raftkv.protocol.cluster_versions import FLOOR, PRESENT
from raftkv.protocol.error_texts import RESERVED_FOR_DELETIONS
from raftkv.protocol.errors import Busy, Locked, OutcomeUnknown
from raftkv.protocol.limits import TXN_BYTES_MAX, VALUE_BYTES_MAX
from raftkv.redis.connection import QUEUE_MAX
from raftkv.redis.execution.queues import BATCH_WEIGHT_MAX
from raftkv.redis.execution.router import BULK_COMMANDS_MIN
from raftkv.redis.wire.replies import OK
from raftkv.sim.run import run_seed
from raftkv.sim.scenario import load
from tests.redis.rig import RedisRig, decoded, many, on_a_leader
from tests.redis.simulated import GatewayRig

CLUSTER_VERSIONS = pytest.mark.parametrize("cluster_version", [FLOOR.number, PRESENT.highest])
SKIPPED = "TRYAGAIN the command was not executed, because an earlier command of its pipeline failed"


def logged(rig: RedisRig) -> list[Any]:
    """Return a list to which the commands for the log are added from now on."""
    writes, commands = rig.rig.replica.writes, []
    add = writes.add

    def noted(raw: bytes, command: Any, deliver: Any, token: Any) -> None:
        commands.append(command)
        add(raw, command, deliver, token)

    writes.add = noted  # type: ignore[method-assign]
    return commands


@CLUSTER_VERSIONS
@pytest.mark.parametrize("write", ["SET {} 1", "MSET {} 1", "INCR {}", "APPEND {} 1", "SETNX {} 1"])
@pytest.mark.parametrize("count", [1, BULK_COMMANDS_MIN])
def test_no_write_overtakes_one_that_waits_for_a_lock(cluster_version: int, write: str, count: int) -> None:
    later = [f"later{number}" for number in range(count)]

    async def script(rig: RedisRig) -> None:
        await rig.lock(b"held")
        rig.send(*map(write.format, ["first", "held", *later]))
        await rig.settle()
        assert len(rig.remote.waiting) == 1
        assert await rig.call(["EXISTS", *later]) == [0]

    on_a_leader(script, cluster_version=cluster_version)


@pytest.mark.parametrize(("cluster_version", "kind"), [(FLOOR.number, TxnCommit), (PRESENT.highest, WriteRun)])
@pytest.mark.parametrize(
    ("commands", "replies", "values"),
    [
        (["SET a 1", "DEL a", "DEL b", "SET b 2", "DEL old"], [b"OK", 1, 0, b"OK", 1], [None, b"2", None]),
        (["INCR a", "INCR old", "SETNX a 5", "APPEND b y", "INCR a"], [1, 8, 0, 1, 2], [b"2", b"y", b"8"]),
        (["GETDEL old", "SETNX a 1", "EXPIRE b 9"], [b"7", 1, 0], [b"1", None, None]),
        (["APPEND old 1", "EXPIRE old 0", "INCR b"], [2, 1, 1], [None, b"1", None]),
    ],
)
def test_a_run_is_one_log_command(
    cluster_version: int, kind: type, commands: list[str], replies: Any, values: Any
) -> None:
    async def script(rig: RedisRig) -> None:
        await rig.call("SET old 7")
        log = logged(rig)
        assert await rig.call(*commands, "MGET a b old") == [*replies, values]
        assert list(map(type, log)) == [kind]

    on_a_leader(script, cluster_version=cluster_version)


def test_a_run_logs_edits_instead_of_whole_values() -> None:
    async def script(rig: RedisRig) -> None:
        await rig.call(["MSET", "a", "x" * 9_000, "b", "x" * 9_000])
        log = logged(rig)
        assert await rig.call("APPEND a y", "EXPIRE b 50", "STRLEN a", "TTL b") == [9_001, 1, 9_001, 50]
        assert [len(command.encode()) < 100 for command in log] == [True]

    on_a_leader(script)


def test_a_run_depends_on_the_keys_that_it_only_reads() -> None:
    async def script(rig: RedisRig) -> None:
        await rig.call("SET lock 1")
        rig.send("DEL lock")
        assert await rig.call("SETNX lock 2", "INCR n", "INCR m", "GET lock") == [1, 1, 1, b"2"]

    on_a_leader(script)


def test_runs_on_the_same_keys_share_a_commit_instead_of_conflicting() -> None:
    async def script(rig: RedisRig) -> None:
        log = logged(rig)
        transports = [rig.send("INCR total", f"INCR own{number}") for number in range(20)]
        await rig.settle()
        assert sorted(decoded(each.sent) for each in transports) == [[total, 1] for total in range(1, 21)]
        assert len(log) == 2

    on_a_leader(script)


@CLUSTER_VERSIONS
@pytest.mark.long
def test_runs_that_are_too_large_together_are_logged_apart(cluster_version: int) -> None:
    """An entry that no message can hold would stop the group."""

    async def script(rig: RedisRig) -> None:
        log = logged(rig)
        count = TXN_BYTES_MAX // VALUE_BYTES_MAX + 2
        transports = [rig.send("INCR total", f"SETRANGE k{n} {VALUE_BYTES_MAX - 1} x") for n in range(count)]
        await rig.settle()
        assert sorted(decoded(each.sent) for each in transports) == [[n + 1, VALUE_BYTES_MAX] for n in range(count)]
        assert max(len(command.encode()) for command in log) < TXN_BYTES_MAX

    on_a_leader(script, cluster_version=cluster_version)


@CLUSTER_VERSIONS
def test_a_rejected_run_is_dropped_once_its_client_has_gone(cluster_version: int) -> None:
    """The client may have resent the run on another connection, and written newer values since."""

    async def script(rig: RedisRig) -> None:
        await rig.lock(b"held")
        connection, _ = rig.connect()
        connection.data_received(many("SET a old", "SET held 1"))
        connection.connection_lost(None)
        rig.send("SET a new")
        await rig.settle()
        assert await rig.call("GET a") == [b"new"]

    on_a_leader(script, cluster_version=cluster_version)


def test_a_log_entry_has_no_more_writes_than_its_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("raftkv.daemons.replica.writes", "raftkv.redis.execution.router"):
        monkeypatch.setattr(f"{module}.BATCH_COMMANDS_MAX", 4)

    async def script(rig: RedisRig) -> None:
        replica = rig.rig.replica
        before = replica.raft.last_index
        transports = [rig.send(*(f"SET {name}{number} 1" for number in range(7))) for name in "ab"]
        await rig.settle()
        assert [decoded(each.sent) for each in transports] == [[b"OK"] * 7] * 2
        entries = replica.raft.state.log.slice(before + 1, replica.raft.last_index)
        runs = [replica.machine.codec.decode_entry(entry.data) for entry in entries]
        assert sorted(sum(len(run.steps) for run in each) for each in runs) == [3, 3, 4, 4]

    on_a_leader(script)


@pytest.mark.parametrize("error", [Locked(b"t" * 16), OutcomeUnknown("this write")])
def test_commands_behind_a_failure_are_refused(error: Exception) -> None:
    async def script(rig: RedisRig) -> None:
        await rig.lock(b"held")
        connection, transport = rig.connect()
        behind = ["SET a 1", "PING", "GET a", "PUBLISH news 1", "MULTI", "INCR a", "EXEC"]
        connection.data_received(many("SET held 1", *behind))
        await rig.settle()
        rig.remote.answer(error)
        _, *replies, aborted = decoded(transport.drain())
        assert replies == [SKIPPED, b"PONG", SKIPPED, SKIPPED, b"OK", SKIPPED] and aborted.startswith("EXECABORT")
        connection.data_received(many("INCR a"))
        await rig.settle()
        assert decoded(transport.sent) == [1]

    on_a_leader(script)


@pytest.mark.parametrize("result", [OK, Busy(RESERVED_FOR_DELETIONS)])
def test_commands_behind_a_success_or_a_low_disk_run(result: Any) -> None:
    async def script(rig: RedisRig) -> None:
        await rig.lock(b"held")
        transport = rig.send("SET held 1", "DEL a")
        await rig.settle()
        rig.remote.answer(result)
        await rig.settle()
        assert decoded(transport.sent)[1:] == [0]

    on_a_leader(script)


def test_a_failure_closes_the_connection_if_the_rest_of_the_pipeline_is_unread() -> None:
    async def script(rig: RedisRig) -> None:
        await rig.become_follower()
        transport = rig.send("SET a 1", *["PING"] * QUEUE_MAX)
        assert not transport.reading
        rig.remote.answer(Locked(b"t" * 16))
        assert transport.sent.startswith(b"-TRYAGAIN") and transport.closed

    on_a_leader(script)


def test_queued_scripts_do_not_overtake_a_failed_one() -> None:
    async def script(rig: RedisRig) -> None:
        large = ["EVAL", "return 1", "1", "k", "x" * 1_024 * BATCH_WEIGHT_MAX]
        transport = rig.send(large, ["EVAL", "return 2", "1", "k"])
        other = rig.send(["EVAL", "return 3", "1", "k"])
        await rig.remote.serve(Busy("the log is full"))
        await asyncio.sleep(0.01)
        await rig.remote.serve()
        await rig.settle()
        assert decoded(transport.sent)[1].endswith(f"({SKIPPED})") and decoded(other.sent) == [3]

    on_a_leader(script)


@pytest.mark.long
@CLUSTER_VERSIONS
def test_a_pipeline_spans_groups_without_coordinators(cluster_version: int) -> None:
    with GatewayRig(coordinators=0, cluster_version=cluster_version) as rig:
        keys = [key for pair in zip(rig.keys_of(2, 10), rig.keys_of(1, 10), strict=True) for key in pair]
        for command, reply in (("SET {} 1", b"OK"), ("INCR {}", 2), ("DEL {}", 1), ("RPUSH {} a", 1), ("LLEN {}", 1)):
            assert rig.call(*map(command.format, keys)) == [reply] * len(keys)


@pytest.mark.release
@pytest.mark.parametrize("cluster", [{"cluster_version": FLOOR.number}, {"coordinators": 0}], ids=str)
@pytest.mark.parametrize("seed", range(1, 4))
def test_the_scenario_passes_without_write_runs_or_coordinators(cluster: dict[str, int], seed: int) -> None:
    scenario = load("pipelines")
    faults = {name: weight for name, weight in scenario.nemesis.faults.items() if not name.endswith("_at_step")}
    nemesis = replace(scenario.nemesis, faults=faults)
    report = run_seed(seed, replace(scenario, cluster=replace(scenario.cluster, **cluster), nemesis=nemesis))
    assert report.passed, report.violations
    assert report.probes["pipeline answered"]
