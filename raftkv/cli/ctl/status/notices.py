"""The cluster-wide findings of `Status`: authentication, backups, retention, disks, certificates, cluster version."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from raftkv.cli.ctl.status.shard_health import RESTORING
from raftkv.client.admin.status import UNFORMED, Answers, leader_of, responding
from raftkv.machines.nodes.facts import low_space
from raftkv.machines.placement import host_of
from raftkv.protocol.cluster_versions import FLOOR
from raftkv.protocol.replies.nodes import STOPS_AT_SECURE_VERSION, by_hazard
from raftkv.protocol.security.certificates import Expiry, expiry_of
from raftkv.protocol.timestamps import format_exact

if TYPE_CHECKING:
    from raftkv.protocol.replies.status import ContinuousBackupStatus, StatusReply
    from raftkv.protocol.security.pem_files import PemSource

BACKUP_LAG_MS_MAX: Final = 300_000
"""compose/alerts.yml has the same limit."""
NO_FOLLOWER: Final = (
    "no follower is reporting: start `raftkv-ctl Backup PLACE --follow`, or end the continuous backup with "
    "`raftkv-ctl Backup --unfollow`"
)


def authentication_of(answers: Answers) -> tuple[str, list[str]]:
    """Return the authentication mode, and a line on it and on the replicas that lack the key or the user table.

    There is no line if the mode is off and the replicas agree.
    """
    auth = {address: answer["auth"] for address, answer in responding(answers).items() if answer["state"] != UNFORMED}
    if not auth:
        return "off", []
    newest = max(auth.values(), key=lambda each: each["table"])
    mode, table = newest["mode"], newest["table"]
    keys = [set(each["keys"]) for each in auth.values() if each["keys"]]
    wrong = {
        "no cluster key": [at for at, each in auth.items() if not each["keys"] and (keys or mode != "off")],
        f"user table older than #{table}": [at for at, each in auth.items() if each["table"] < table],
        "user table not confirmed since the restart": [
            at for at, each in auth.items() if each["keys"] and not each["ready"]
        ],
    }
    parts = [f"{what} at {', '.join(addresses)}" for what, addresses in wrong.items() if addresses]
    if keys and not set.intersection(*keys):
        parts.append("the daemons have no cluster key in common")
    return mode, ["; ".join([f"authentication: {mode}", *parts])] if parts or mode != "off" else []


def note_backups(answers: Answers, problems: list[str], notices: list[str]) -> None:
    """Report the age of the last backup, and a restore in progress, from the controllers' `answers`."""
    leader = leader_of(answers)
    if leader is None:
        return
    if leader.get("restoring"):
        problems.append(RESTORING)
    if (age_ms := leader.get("backup_age_ms")) is not None:
        notices.append(f"the last backup is {_age_text(age_ms)} old")


def continuous_backup_of(answers: Answers, notices: list[str], warnings: list[str]) -> ContinuousBackupStatus | None:
    """Return the state of the continuous backup from the controllers' `answers`, and report it.

    A stale backup is never a problem: the cluster works, and procedures that wait for its health must go on.
    """
    leader = leader_of(answers)
    backup = None if leader is None else leader.get("continuous_backup")
    if backup is None:
        return None
    if backup["latest_unix_ms"]:
        oldest, latest = (format_exact(1000 * each) for each in (backup["oldest_unix_ms"], backup["latest_unix_ms"]))
        notices.append(f"the continuous backup can restore times from {oldest} to {latest}")
        state, cause = f"is {_age_text(backup['lag_ms'])} behind", "the follower's log says why"
    else:
        notices.append("the continuous backup can't be restored until its first full backup is complete")
        state = f"began {_age_text(backup['lag_ms'])} ago, but its first full backup isn't complete yet"
        cause = "wait for it, unless the follower's log shows an error"
    if backup["lag_ms"] > BACKUP_LAG_MS_MAX:
        warnings.append(f"the continuous backup {state}; {cause if backup['is_live'] else NO_FOLLOWER}")
    return backup


def _age_text(age_ms: int) -> str:
    hours, minutes = divmod(age_ms // 60_000, 60)
    return f"{hours} h {minutes} min"


def certificates_of(answers: Answers) -> list[str]:
    """Return a warning for each TLS certificate that expires soon, with the daemons that use it."""
    users: dict[Expiry, list[str]] = {}
    for address, answer in answers.items():
        if answer and "certificate_expiry" in answer:
            users.setdefault(Expiry(*answer["certificate_expiry"]), []).append(address)
    return [
        f"{', '.join(addresses)}: {warning}; renew it, and restart any daemon that doesn't reload it"
        for expiry, addresses in sorted(users.items())
        if (warning := expiry.warning(time.time()))
    ]


def hazards_of(answers: Answers) -> list[str]:
    """Return a warning for each unsafe setting, with the daemons that have it."""
    found = [(at, each["exposure"]["unsafe"]) for at, each in responding(answers).items() if "exposure" in each]
    return [f"{line}; {STOPS_AT_SECURE_VERSION}" for line in by_hazard(found)]


def retention_of(leaders: Iterable[StatusReply]) -> list[str]:
    """Return a warning if the shards that these leaders serve differ in their retention rules."""
    if len({checksum for leader in leaders for checksum, _ in leader.get("retention", ())}) < 2:
        return []
    return ["the shards differ in their retention rules, so Undo may fail; `raftkv-ctl Retain` shows how to fix that"]


def disks_of(answers: Answers) -> list[str]:
    """Return a warning for each host on which a daemon's disk is about to fill."""
    free = sorted((answer["free_bytes"], at) for at, answer in answers.items() if answer and "free_bytes" in answer)
    fullest = {host_of(address): (address, low_space(free_bytes)) for free_bytes, address in reversed(free)}
    return sorted(f"{address}: {warning}" for address, warning in fullest.values() if warning)


def client_certificate(cert: PemSource | None, ca: PemSource | None) -> list[str]:
    """Return a warning if this client's own TLS certificate, in the file `cert`, expires soon."""
    if not cert or not ca:
        return []
    cert, ca = (getattr(each, "origin", None) or each for each in (cert, ca))  # a shell reloads its files
    try:
        warning = expiry_of(cert, ca).warning(time.time())
    except ValueError as error:
        return [f"this client: the expiry date of --tls-cert {cert} can't be read: {error}"]
    return [f"this client: {warning}; renew it"] if warning else []


def cluster_versions_of(answers: Answers, daemons: int, problems: list[str], warnings: list[str]) -> list[str]:
    """Return notices about the cluster version.

    There is a line for each group that can't reach the controllers' version yet, and one if an upgrade is possible.
    Daemons whose release doesn't support the cluster version are added to `problems`, and a cluster that runs below the
    floor to `warnings`.
    """
    replies = responding(answers).values()
    supported = [answer["levels"] for answer in replies]
    cluster_versions = max(supported, key=len, default=[""])
    controllers = [answer for answer in replies if answer["role"] == "controller" and answer["state"] != UNFORMED]
    current = max((answer["level"] for answer in controllers), default=0)
    for answer in replies:
        if len(answer["levels"]) <= current:
            problems.append(
                f"{answer['address']} runs release {answer['version']}, and the cluster is at level {current}: "
                f"restart it with release {cluster_versions[current]} or a later one"
            )
    lines = [f"the level waits: {answer['level_waits_for']}" for answer in replies if answer.get("level_waits_for")]
    if current < FLOOR.number:
        if any(answer["levels"][-1] == FLOOR.release for answer in controllers):  # later releases raise it themselves
            warnings.append(
                f"the cluster has version {current}, and releases after {FLOOR.release} require version "
                f"{FLOOR.number}: run `raftkv-ctl upgrade` with {FLOOR.release} first, or with a later release if a "
                "daemon already runs that"
            )
    elif current < len(cluster_versions) - 1:
        upgraded = sum(len(each) == len(cluster_versions) for each in supported)
        lines.append(
            f"level {len(cluster_versions) - 1} is waiting: {upgraded} of {daemons} daemons run release "
            f"{cluster_versions[-1]} or a later "
            "one; `raftkv-ctl Upgrade` goes there when all do"
        )
    return lines
