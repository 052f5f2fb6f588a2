"""Each safety rule, switched off in the real daemons, is noticed: proof that the simulation can fail.

    pytest tests/sim/test_ablations.py -k vote
    pytest tests/sim/test_ablations.py --collect-only    # list the rules

Each entry names the invariant that must detect it. With all rules enabled, the same scenarios pass. `make test-release`
runs both; CI only checks that each patch fits the code (tests/ablation_types.py). Each search starts at the seed in
LIKELY_SEEDS. If a code change lengthens the search, `-rP` prints the seeds to put there.

The rules of nodes are in tests/sim/nodes/ablations.py. The Raft core (tests/raft/test_ablation.py), storage, two-phase
commit (tests/daemons/coordinator/test_ablations.py) and the state machines (tests/machines/test_transaction_world.py,
tests/machines/test_move_world.py) have their own. Two transaction-fence ablations are detected only there.
"""

from __future__ import annotations

import pytest

from raftkv.sim.run import Report, run_seed
from tests.patching import is_crash
from tests.sim import ablations
from tests.sim.ablations import FORGED_MAPS, Ablation, nothing_refused_before_the_log
from tests.sim.auth_ablations import AUTH_ABLATIONS
from tests.sim.backup_ablations import BACKUP_ABLATIONS
from tests.sim.cluster_version_ablations import CLUSTER_VERSION_ABLATIONS
from tests.sim.cold_ablations import COLD_ABLATIONS
from tests.sim.coordinator_ablations import COORDINATOR_ABLATIONS
from tests.sim.counter_ablations import COUNTER_ABLATIONS
from tests.sim.expiry_ablations import EXPIRY_ABLATIONS
from tests.sim.follower_ablations import FOLLOWER_ABLATIONS
from tests.sim.integrity_ablations import INTEGRITY_ABLATIONS
from tests.sim.member_ablations import MEMBER_ABLATIONS
from tests.sim.move_ablations import MOVE_ABLATIONS
from tests.sim.multi_get_ablations import MULTI_GET_ABLATIONS
from tests.sim.prefix_ablations import PREFIX_ABLATIONS
from tests.sim.queue_ablations import QUEUE_ABLATIONS
from tests.sim.range_ablations import RANGE_ABLATIONS
from tests.sim.readiness_ablations import READINESS_ABLATIONS
from tests.sim.redis_ablations import REDIS_ABLATIONS
from tests.sim.salvage_ablations import SALVAGE_ABLATIONS
from tests.sim.serving_ablations import SERVING_ABLATIONS
from tests.sim.txn_ablations import TXN_ABLATIONS
from tests.sim.undo_ablations import UNDO_ABLATIONS
from tests.sim.watch_ablations import WATCH_ABLATIONS

ABLATIONS = (
    ablations.ABLATIONS
    | MOVE_ABLATIONS
    | TXN_ABLATIONS
    | EXPIRY_ABLATIONS
    | CLUSTER_VERSION_ABLATIONS
    | MEMBER_ABLATIONS
    | REDIS_ABLATIONS
    | BACKUP_ABLATIONS
    | READINESS_ABLATIONS
    | COUNTER_ABLATIONS
    | PREFIX_ABLATIONS
    | RANGE_ABLATIONS
    | MULTI_GET_ABLATIONS
    | AUTH_ABLATIONS
    | WATCH_ABLATIONS
    | SALVAGE_ABLATIONS
    | QUEUE_ABLATIONS
    | INTEGRITY_ABLATIONS
    | COLD_ABLATIONS
    | COORDINATOR_ABLATIONS
    | SERVING_ABLATIONS
    | UNDO_ABLATIONS
    | FOLLOWER_ABLATIONS
)

QUICK = ("vote not persisted", "leader counts itself before its fsync", "older-term entry committed by count")
LIKELY_SEEDS = {
    "checkpoint released while it is read": 7,
    "cluster version raised by a command that old releases skip": 4,
    "a frozen shard is read": 4,
    "messages from a newly admitted member ignored": 3,
    "new leader ignores the write barrier": 2,
    "OPERATE retried with a new sequence number": 2,
    "a retried INCR applies again": 4,
    "a shard is read while it is imported": 7,
    "abort reported before its tombstone": 3,
    "acks of an earlier round confirm a read": 2,
    "expired transaction treated as new": 32,
    "incr falls back after an unknown outcome": 13,
    "cluster version checked only at apply": 4,
    "concurrent membership changes allowed": 5,
    "commit route changed on retry": 10,
    "read before the no-op": 27,
    "read without a quorum": 8,
    "session not written atomically with its value": 18,
    "tombstone missing": 5,
    "torn log tail not truncated": 3,
    "unconfirmed read escapes": 2,
    "log writes share disk sectors": 4,
    "user table not confirmed after a restart": 3,
    "no watch reset after a snapshot install": 4,
    "watch progress ignores prepared transactions": 3,
    "cut-off watch reports no error": 8,
    "salvage doesn't count votes": 4,
    "backup aborts all prepared transactions": 3,
    "no forwarding fence": 2,
    "doubtful voter counted": 3,
    "no batch after a vote": 3,
    "mark not saved at startup": 2,
    "doubt forgotten by a restart": 13,
    "log truncated before the doubt is durable": 13,
    "tables checked before their checksums are taken": 5,
    "prepared range doesn't block writes": 4,
    "one-group outcome not kept": 5,
    "read-only check ignores prepared inserts": 7,
    "range validated from another scan's origin": 4,
    "prefix deletion ignores other tasks": 2,
    "failed call aborts an ended transaction": 3,
    "single-key script writes unconditionally": 2,
    "Redis SET proposed twice": 2,
    "blocking pop ignores the order of its keys": 2,
    "pipelined SETs are retried separately": 2,
    "pipelined INCRs wait in separate queues": 2,
    "a run continues behind a locked key": 2,
    "user table not reloaded after a snapshot": 2,
    "subscriber stays connected after a possible message loss": 3,
    "watch retry forgets interim replies": 2,
    "requeue ignores locks": 2,
    "forwarded client's silence doesn't confirm": 2,
    "rebuilt collection keeps its generation": 7,
    "any engine failure counts as damage": 2,
    "sessions not migrated": 26,
    "incr sets the TTL in a second step": 24,
    "delta without deletes": 6,
    "any coordinator group makes cuts": 4,
    "cancelled dials are forgotten": 6,
    "snapshot stays with dead coordinators": 5,
    "cut needs all coordinator groups": 2,
    "only the driver recovers votes": 2,
    "no scrub": 5,
    "no search at a leaderless destination": 2,
    "commit of a left-out group is pinned": 3,
    "delta from a later base": 2,
    "salvage takes a partial import": 2,
    "a retried slice applies again": 2,
    "backup checkpoint taken after the write barrier": 2,
    "leader doesn't report its last index": 11,
    "slice missing from the change list": 6,
    "read-only check ignores the history": 2,
    "cut not confirmed": 4,
    "undo ignores trimmed parts": 10,
    "undo accepts entangled transactions": 3,
    "undo reads live journals": 3,
    "retention rule isn't confirmed": 12,
    "votes before the floor count as later": 2,
    "journal records age during an outage": 12,
    "groups serve before the restore is complete": 2,
    "get_many takes several replies for one": 2,
    "steps don't raise the floor": 2,
    "steps don't raise the controllers' floor": 2,
}
"""Seeds that are tried first, which saves minutes. When a change gives them other histories, the rest is searched."""


def first_violation(ablation: Ablation, likely_seed: int) -> Report | None:
    for seed in sorted(range(1, ablation.seeds + 1), key=lambda seed: seed != likely_seed):
        report = run_seed(seed, ablation.scenario)
        if is_crash(*report.violations):
            print(f"seed {seed} doesn't count, because it crashed: {report.violations}")
        elif not report.passed:
            return report
    return None


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "rule", [pytest.param(rule, marks=() if rule in QUICK else pytest.mark.release) for rule in ABLATIONS]
)
def test_is_noticed_when_switched_off(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    ablation = ABLATIONS[rule]
    ablation.patch(monkeypatch)
    report = first_violation(ablation, LIKELY_SEEDS.get(rule, 1))
    assert report is not None, f"{ablation.seeds} seeds without this rule, and nothing was noticed"
    print(f"noticed with seed {report.seed}")
    assert any(name in text for name in ablation.names for text in report.violations), report.violations


@pytest.mark.long
@pytest.mark.parametrize("rule", ABLATIONS)
def test_the_patch_still_applies(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    ABLATIONS[rule].patch(monkeypatch)


CONTROLS = {
    f"{ablation.scenario.name}, {ablation.beside.__name__}" if ablation.beside else ablation.scenario.name: ablation
    for ablation in ABLATIONS.values()
}


@pytest.mark.release
@pytest.mark.parametrize("name", sorted(CONTROLS))
def test_with_all_rules_the_same_scenarios_pass(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    control = CONTROLS[name]
    if control.beside is not None:
        control.beside(monkeypatch)
    report = run_seed(1, control.scenario)
    assert report.passed, report.violations


@pytest.mark.release
def test_ownership_at_apply_is_enough_by_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    nothing_refused_before_the_log(monkeypatch)
    report = run_seed(1, FORGED_MAPS)
    assert report.passed, report.violations
    assert report.faults_by_kind["forged_map"] > 0
