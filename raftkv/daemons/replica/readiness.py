"""Readiness checks for `/readyz`, and for the STATUS reply that `raftkv health` reads.

A failing check gives a one-line reason. All checks are local to this replica and have no side effects.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from raftkv.daemons.replica.lag_probe import LagProbe
    from raftkv.daemons.replica.replica import Replica

BEHIND_S_MAX = 1.0
"""A replica is behind when committed entries have been waiting to be applied for longer than this."""
CAUGHT_UP = "caught_up"
CONFIGURATION = "configuration"
"""The check that a group fails until it has joined the cluster. A container that waits for that is healthy, so `raftkv
health` ignores it."""
DOUBTFUL = (
    "the end of its log was damaged, so its vote counts only in a unanimous election; start the other replicas, or if "
    "one is lost permanently, restart this one with --accept-log-tail, which may lose the last writes"
)


class Check(NamedTuple):
    """One readiness condition. `problem` is a one-line reason if it isn't met, else None."""

    name: str
    problem: str | None


def readiness(
    replica: Replica | None,
    waits_for: str,
    now_s: float,
    config_num: int | None,
    admission: str | None = None,
    probe: LagProbe | None = None,
) -> list[Check]:
    """Return the results of all checks, in the order in which a starting replica passes them.

    `waits_for` names the replicas that the bootstrap still needs, and `admission` says how to admit a replica with an
    empty directory to an existing group. `config_num` is the latest configuration known here, 0 before the first; None
    for a role that needs none. `probe` is consulted only if a leader is known.
    """
    if admission is not None:
        return [Check("formed", f"it waits to be admitted: {admission}")]
    if replica is None:
        unformed = f"the group is not formed yet; waits for {waits_for}" if waits_for else "the group is not formed yet"
        return [Check("formed", unformed)]
    checks = [
        Check("formed", None),
        Check("leader", None if replica.raft.leader is not None else "no leader of the group is known"),
        Check("disk", _why_hung(replica) or _why_damaged(replica) or _why_rejecting(replica)),
        Check("applied", _why_behind(replica, now_s)),
    ]
    if probe is not None and replica.raft.leader is not None:
        checks.append(Check(CAUGHT_UP, probe.problem(now_s)))
    if config_num is not None:
        checks.append(Check(CONFIGURATION, None if config_num else "no configuration is known yet"))
    return checks


def _why_hung(replica: Replica) -> str | None:
    raft = replica.raft
    if raft.reads_hang:
        return f"a read from the disk has been pending for {replica.prefetcher.oldest_s:.0f} s; replace the disk"
    if not raft.disk_hangs or replica.has_backlog():  # to the core, a backlog looks like a slow disk
        return None
    return f"the disk has been at one write of the log for {raft.write_age_ms / 1000:.0f} s; replace it if that goes on"


def _why_damaged(replica: Replica) -> str | None:
    damage = replica.store.integrity.damage
    if damage is not None:  # the reason is only in the log, because this text needs no login
        advice = "the replica must be replaced (see `raftkv manual integrity`)"
        return f"{damage.file} in its data directory is damaged; {advice}"
    if not replica.store.wal.is_doubtful:
        return None
    if replica.raft.leader is None:
        return DOUBTFUL
    return "the leader is restoring the damaged end of its log"


def _why_rejecting(replica: Replica) -> str | None:
    rejections = replica.snapshots.rejections
    return f"it has rejected {rejections} snapshots in a row; check its log and its disk" if rejections > 1 else None


def _why_behind(replica: Replica, now_s: float) -> str | None:
    if replica.snapshots.installing:
        return "a snapshot is being installed"
    since_s = replica.applier.behind_since_s
    if since_s is None or now_s - since_s <= BEHIND_S_MAX:
        return None
    return (
        f"entries up to {replica.raft.commit_index} are committed, and applied are those up to "
        f"{replica.applied_index}, for {now_s - since_s:.1f} s now"
    )
