"""The checks of `--everything` accept correct observations, and catch planted violations."""

import asyncio
import json
import random
from collections import defaultdict
from datetime import datetime
from unittest.mock import AsyncMock, Mock, PropertyMock

import pytest

from raftkv.client.watch.events import Change, Changes, Progress, Reset, Synced
from raftkv.daemons.shardkv.role import _REQUEUED
from raftkv.protocol.errors import Denied, OutcomeUnknown, show
from raftkv.sim.auth.revocations import ANONYMOUS
from raftkv.sim.check.history import Status
from raftkv.sim.queues.checker import Operation, QueueHistory
from raftkv.sim.queues.users import Records
from raftkv.sim.workloads.counter_workload import CounterHistory, Observation
from tests.chaos.everything.backups import Snapshot
from tests.chaos.everything.commands import READ_CODES, command_problem, verify_problems
from tests.chaos.everything.disks import (
    EXITED,
    GONE,
    RECOVERED,
    REPORTED,
    RESTORED_LINE,
    Disks,
    Incident,
    false_reports,
)
from tests.chaos.everything.features import REQUIRED, missing
from tests.chaos.everything.gateway import Connection
from tests.chaos.everything.locks import RESOURCES, LockHistory
from tests.chaos.everything.queues import Queues, RealUser, queue_problem, requeues_in
from tests.chaos.everything.stage import Stage
from tests.chaos.everything.users import ScannedRevocations, refusals_of_worker
from tests.chaos.everything.watches import TWINS, View
from tests.chaos.workload import Recorder


@pytest.fixture
def problems():
    return []


@pytest.fixture
def stage(problems):
    return Stage(Mock(daemons=[]), Recorder(), random.Random(0), problems.append)


def invariants(problems):
    return " ".join(problem.partition(":")[0] for problem in problems if problem)


def batch(*changes):
    puts = [Change("put", key, b"%d" % value, revision, 0) for key, value, revision in changes]
    return Changes(None, {}, puts, {}, 1, [])


RESET, SYNCED, PROGRESS = Reset(None, ""), Synced(None, {}), Progress(None, {}, 9.0)


@pytest.mark.parametrize(
    ("events", "violated"),
    [
        ([batch((b"k", 4, 11)), PROGRESS, batch((TWINS[0], 1, 12), (TWINS[1], 1, 12))], ""),
        ([RESET, batch((b"k", 9, 20)), SYNCED, PROGRESS], ""),
        ([batch((b"k", 5, 11))], "WatchIsComplete"),
        ([batch((b"k", 3, 10))], "WatchIsComplete"),
        ([batch((b"new", 2, 11))], "WatchIsComplete"),
        ([batch((b"k", 4, 12), (b"new", 1, 11))], "WatchIsComplete"),
        ([batch((TWINS[0], 1, 11)), batch((TWINS[1], 1, 11))], "WatchIsAtomic"),
        ([PROGRESS], "ProgressIsTrue"),
        ([batch((b"k", 4, 11)), PROGRESS, RESET, batch((b"k", 3, 10)), SYNCED], "ListingMatchesState"),
    ],
)
def test_watches(stage, problems, events, violated):
    view = View(stage, {b"k": CounterHistory([Observation(4, 1, 2)])})
    for event in [batch((b"k", 3, 10)), SYNCED, *events]:
        view.take(event)
    assert invariants(problems) == violated


@pytest.mark.parametrize(
    ("history", "stored", "violated"),
    [
        (LockHistory([Observation(6, 0, 3), Observation(5, 1, 4)], {b"5:a"}, {b"7:c"}), b"5:a 6:b ", ""),
        (LockHistory([Observation(5, 0, 3), Observation(5, 1, 4)]), b"", "FencesRise"),
        (LockHistory([Observation(7, 0, 1), Observation(6, 0, 9), Observation(5, 2, 3)]), b"", "FencesRise"),
        (LockHistory(), b"10:a 9:b ", "NoStaleWriteCommits"),
        (LockHistory(forbidden={b"6:b"}), b"5:a 6:b ", "NoStaleWriteCommits"),
        (LockHistory(acknowledged={b"6:b"}), b"5:a ", "WriteIsStored"),
        (LockHistory(acknowledged={b"5:a"}), b"5:a 5:a ", "WriteIsStored"),
    ],
)
def test_locks(history, stored, violated):
    assert invariants(history.problems({RESOURCES[0]: stored})) == violated


@pytest.mark.parametrize(
    ("popped", "requeues_s", "violated"),
    [
        (b"a b", [], ""),
        (b"a b a", [25], ""),
        (b"a b a", [], "NoDuplicateElement"),
        (b"a b a", [99], "NoDuplicateElement"),
        (b"a b a b", [25], "NoDuplicateElement"),
        (b"b a", [15], ""),
        (b"b a", [99], "QueueOrderHolds"),
        (b"a", [15], "NoElementIsLost"),
    ],
)
def test_requeues_excuse_only_what_they_explain(popped, requeues_s, violated):
    operations = [Operation("push", 0, 1, Status.OK, pushes=[(b"q", b"a"), (b"q", b"b")])]
    for at, element in enumerate(popped.split(), 1):
        operations.append(Operation("BLPOP", 10 * at, 10 * at + 1, Status.OK, pops=[(b"q", element)], has_receipt=True))
    requeues = defaultdict(list, {b"q": requeues_s})
    assert invariants([queue_problem(QueueHistory(operations=operations), requeues)]) == violated


def test_requeues_are_read_from_logs():
    logs = ["2026-01-01T00:00:07.500 INFO replica 0: " + text % (2, show(b"l-0")) for text in _REQUEUED.values()]
    assert requeues_in(logs, datetime.fromisoformat("2026-01-01").timestamp()) == {b"l-0": [7.5] * 4}


def test_a_blocked_client_that_is_never_served(stage, problems, monkeypatch):
    for name in ("BLOCKED_S", "PUSH_AGAIN_S"):
        monkeypatch.setattr(f"tests.chaos.everything.queues.{name}", 0)
    queues = Queues(stage, minutes=1)
    queues.records.sleepers.append((Operation("BLPOP", sources=[b"q"]), Mock()))
    producer = AsyncMock(push=AsyncMock(return_value=True))
    asyncio.run(queues._wake(AsyncMock(sleep=asyncio.Event().wait), producer))
    assert invariants(problems) == "BlockedClientsAreServed"


def test_a_reply_that_follows_the_timeout_is_checked(stage, problems):
    user, transport = RealUser(stage, Records(), 0.001), Mock()
    user.connection = connection = Connection()
    connection.connection_made(transport)
    assert not asyncio.run(user.audit())
    transport.write_eof.assert_called_once()
    connection.data_received(b"+OK\r\n" + b"+QUEUED\r\n" * 3 + b"*3\r\n" + b"$1\r\n1\r\n" * 3)
    assert invariants(problems) == "BankKeepsItsMoney"


@pytest.mark.parametrize(
    ("error", "stored", "violated"),
    [
        (Denied(""), set(), ""),
        (None, set(), "RevocationHolds WriteIsStored"),
        (OutcomeUnknown(""), {b"k"}, "RevocationHolds"),
        (Denied(""), {b"k"}, "RefusalHasNoEffect"),
    ],
)
def test_revocations(stage, problems, error, stored, violated):
    revocations = ScannedRevocations(stage)
    revocations.revoked([ANONYMOUS])
    revocations.answered(revocations.sending("put", [ANONYMOUS], [b"k"]), error)
    revocations.stored = stored
    revocations.check_final_data()
    assert invariants(problems) == violated


def test_refusals_of_the_worker_are_found():
    lines = ["audit: " + json.dumps({"event": "refusal", "user": user}) for user in ("worker", "prober", None)]
    lines.append("audit: " + json.dumps({"event": "change", "user": "worker", "result": "unknown"}))
    assert refusals_of_worker("\n".join(lines)) == lines[:1]


@pytest.mark.parametrize("change", [{"strings": {}}, {"collections": {b"q": [b"b", b"a"]}}, {"users": {"extra": ()}}])
def test_a_restore_that_differs(change):
    saved = Snapshot({b"k": b""}, {b"q": [b"a", b"b"]}, {})
    assert not list(saved.differences(saved))
    assert invariants(saved.differences(saved._replace(**change))) == "RestoreIsWhole"


@pytest.mark.parametrize(
    ("name", "verdict", "start_s", "violated"),
    [
        ("1/0", "damaged", 15, ""),
        ("1/1", "unverified", 15, ""),
        ("1/1", "damaged", 15, "OnlyDamageIsReported"),
        ("1/0", "damaged", 25, "OnlyDamageIsReported"),
        ("1/0", "differs", 15, "ReplicasEqual"),
    ],
)
def test_verify_may_report_only_the_damaged_replica(name, verdict, start_s, violated):
    incidents = [Incident("1/0", None, end_s=20)]
    assert invariants(verify_problems([{"name": name, "verdict": verdict}], incidents, start_s)) == violated


def test_damage_logged_outside_an_incident_is_a_false_report():
    lines = [f"{number}.sst is damaged: bad block; the replica must be replaced\n" for number in range(3)]
    incident = Incident("1/0", None, log_start=len(lines[0]), log_end=2 * len(lines[0]))
    assert false_reports("".join(lines).encode(), [incident]) == [lines[0].strip(), lines[2].strip()]


@pytest.mark.parametrize(
    ("running", "status", "file", "log", "outcome"),
    [
        (False, None, "present", "", EXITED),
        (True, {"damaged": "7.sst", "state": "follower"}, "deleted", "", REPORTED),
        (True, {"damaged": ""}, "deleted", "", GONE),
        (True, {"damaged": ""}, None, "the group has confirmed the end of the log", RECOVERED),
        (True, {"damaged": ""}, "present", "the group has confirmed the end of the log", None),
        (True, {"damaged": "7.sst", "state": "leader"}, "present", "", None),
    ],
)
def test_damage_has_no_outcome_if_it_is_ignored(stage, monkeypatch, running, status, file, log, outcome):
    monkeypatch.setattr("tests.chaos.everything.disks.OUTCOME_TIMEOUT_S", 60 if outcome else 0.01)
    monkeypatch.setattr("tests.chaos.everything.disks.LOOK_S", 0)
    victim = Mock(running=running, status_now=AsyncMock(return_value=status), log_of_this_start=lambda: log)
    path = file and Mock(exists=lambda: file == "present")
    assert asyncio.run(Disks(stage, None)._outcome(victim, path, lambda: False)) == outcome


def test_a_banned_replica_must_exit_even_if_its_log_was_restored(stage, monkeypatch):
    monkeypatch.setattr("tests.chaos.everything.disks.LOOK_S", 0)
    victim = Mock(status_now=AsyncMock(return_value={}), log_of_this_start=lambda: RESTORED_LINE)
    type(victim).running = PropertyMock(side_effect=[True, True, False])
    assert asyncio.run(Disks(stage, None)._outcome(victim, None, lambda: True)) == EXITED


@pytest.mark.parametrize(
    ("status", "output", "is_clean"),
    [(5, "partial", True), (1, "busy", False), (-11, "", False), (0, "Traceback", False), (3, "this is a bug", False)],
)
def test_commands_must_end_cleanly(status, output, is_clean):
    assert (command_problem(status, output, READ_CODES) is None) == is_clean


def test_a_feature_that_did_nothing():
    counts = {name: 1 for names in REQUIRED.values() for name in names}
    assert not missing(counts)
    assert missing(counts | {"revocations": 0}) == ["users: no revocations"]
