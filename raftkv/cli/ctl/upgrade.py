"""`raftkv-ctl Upgrade`: raises the cluster version and waits until every daemon has reached it.

The cluster version determines the commands, limits and formats that all daemons support. The controllers reach it first
and each group follows automatically, so interrupting the wait never undoes anything. Piped output and JSON call it
`level`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from raftkv.cli.ctl.terminal_wording import terminal_lines, without_jargon
from raftkv.cli.exit_codes import ExitCode, LocalFailure
from raftkv.cli.interpreter.command_table import Call, Command, Flag
from raftkv.cli.output.forms import Forms, table
from raftkv.cli.output.printers import note
from raftkv.cli.output.progress import progress
from raftkv.cli.output.results import Done, Outcome, Result, count
from raftkv.client.admin.members import POLLS_MAX
from raftkv.client.admin.upgrade import REFUSES, Releases, releases
from raftkv.protocol.cluster_versions import FLOOR

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.admin.controllers import Controllers
    from raftkv.raft.cluster_version import ClusterVersion

POLL_S = 0.2
CONTINUES = "the groups follow automatically: `raftkv-ctl Upgrade` shows their progress"


class ClusterReleases(Outcome, frozen=True):
    """What `Upgrade --dry-run` returns: the release of each daemon, and why an upgrade would be refused.

    `consequences` says in one line what it would change.
    """

    found: Releases
    refusals: Sequence[str]
    consequences: str

    @property
    def exit_code(self) -> ExitCode:
        return ExitCode.REFUSED if self.refusals else ExitCode.DONE


async def _preview(client: Controllers, controllers: Sequence[str]) -> ClusterReleases:
    """Return the release of each daemon, what an upgrade would change, and why it would be refused."""
    found = await releases(client, controllers, POLLS_MAX)
    cluster_version = _target(found)
    refusals = found.refusals(cluster_version) if found.ordered < cluster_version.number else []
    return ClusterReleases(found, refusals, consequences(found))


def _target(found: Releases) -> ClusterVersion:
    """Return the version to raise the cluster to. Below the floor, that must not wait for a rolling upgrade to end."""
    return FLOOR if found.ordered < FLOOR.number else found.highest


def consequences(found: Releases) -> str:
    """Describe the permanent effect of `Upgrade`.

    If the controllers are already upgraded, describe the progress of the other daemons.
    """
    highest = _target(found)
    if found.ordered < highest.number:
        return (
            f"from level {found.cluster_version} to {highest.number}: releases before {highest.release} can't "
            "open the data afterwards, and there is no way back"
        )
    if behind := found.behind(highest):
        if all(daemon.release is None for daemon in behind):  # whole groups are down: nothing is known to be behind
            groups = " or ".join(f"group {name}" for name in dict.fromkeys(daemon.group for daemon in behind))
            return (
                f"every daemon that answers is at {highest}, the highest that they know; no replica of {groups} "
                "answers, and a group that is behind catches up automatically after a restart"
            )
        reason = next((daemon.waits_for for daemon in behind if daemon.waits_for), f"{behind[0]} isn't there yet")
        return f"the controllers are at {highest}, there is no way back, and the others follow: {reason}"
    silent = "".join(
        f"; {daemon} {REFUSES if daemon.refuses else 'is silent, and follows when it is started again'}"
        for daemon in found.silent()
    )
    return f"the cluster is at {highest}, the highest that its daemons know: there is nothing to do{silent}"


async def upgrade(session: Session, call: Call) -> Result:
    """Raise the cluster version to the highest that any daemon supports, or to the floor if it is below that.

    --dry-run only shows what would change. Otherwise this raises LocalFailure, before anything changes, unless all
    daemons respond and support that version.
    """
    client, controllers = session.controllers(call.options), session.settings.controllers
    expected = await _preview(client, controllers)
    if call.get(DRY_RUN):
        return expected
    cluster_version = _target(expected.found)
    if expected.refusals:
        raise LocalFailure(f"Upgrade: {'; '.join(expected.refusals)}; then run the command again. Nothing was changed")
    note(f"{session.settings.program}: {without_jargon(expected.consequences)}")
    if expected.found.behind(cluster_version):
        with session.on_interrupt(
            f"the controllers have reached cluster version {cluster_version.number} or may soon, after which "
            f"rollback is impossible; {CONTINUES}"
        ):
            await client.raise_level(cluster_version.number)
            if not call.get(NO_WAIT):
                await _wait(client, controllers, cluster_version, session.timeout_s(call.options))
    return Done({"level": cluster_version.number})


async def _wait(
    client: Controllers, controllers: Sequence[str], cluster_version: ClusterVersion, timeout_s: float
) -> None:
    """Wait until every daemon has reached `cluster_version`. Raises LocalFailure after `timeout_s` without progress.

    An unresponsive daemon is skipped if another replica of its group has reached that version.
    """
    loop = asyncio.get_running_loop()
    deadline_s, before = loop.time() + timeout_s, -1
    with progress("Upgrade", None) as show:
        while True:
            found = await releases(client, controllers)
            behind = found.behind(cluster_version)
            reason = next((daemon.waits_for for daemon in behind if daemon.waits_for), "")
            show(len(found.daemons) - len(behind), reason)
            if not behind:
                for daemon in found.silent():
                    state = REFUSES if daemon.refuses else "is not responding, and will catch up when it is restarted"
                    note(f"{daemon} {state}")
                return
            if len(behind) != before:
                deadline_s, before = loop.time() + timeout_s, len(behind)
            elif loop.time() > deadline_s:
                raise LocalFailure(
                    f"Upgrade: the controllers have reached cluster version {cluster_version.number}; still behind: "
                    f"{count(len(behind), 'daemon')} of {len(found.daemons)}, including {behind[0]}: "
                    f"{reason or 'no response'}; {CONTINUES}",
                    ExitCode.UNAVAILABLE,
                )
            await asyncio.sleep(POLL_S)


def _releases_object(result: ClusterReleases) -> Mapping[str, Any]:
    return {
        "level": result.found.cluster_version,
        "highest_level": result.found.highest.number,
        "refusals": list(result.refusals),
        "daemons": [
            {
                "replica": daemon.replica_name,
                "addr": daemon.address,
                "release": daemon.release,
                "level": daemon.cluster_version if daemon.release else None,
                "highest_level": len(daemon.cluster_versions) - 1 if daemon.release else None,
            }
            for daemon in result.found.daemons
        ],
    }


def _release_lines(result: ClusterReleases, is_terminal: bool = False) -> list[str]:
    """Return the release of each daemon as lines, for the plain and table formats."""
    versions = ("CLUSTER VERSION", "SUPPORTS UP TO") if is_terminal else ("LEVEL", "KNOWS")
    refuses, silent = ("denied", "down") if is_terminal else ("refuses", "silent")
    rows = [
        [
            daemon.replica_name,
            daemon.address,
            daemon.release,
            str(daemon.cluster_version),
            str(len(daemon.cluster_versions) - 1),
        ]
        if daemon.release
        else [daemon.replica_name, daemon.address, refuses if daemon.refuses else silent, "-", "-"]
        for daemon in result.found.daemons
    ]
    lines = [*table(["REPLICA", "ADDRESS", "RELEASE", *versions], rows), ""]
    lines += [f"REFUSED: {refusal}" for refusal in result.refusals]
    return [*lines, result.consequences]


RELEASES = Forms(
    plain=_release_lines,
    json=_releases_object,
    terminal=lambda result: terminal_lines(_release_lines(result, is_terminal=True)),
)


DRY_RUN = Flag(
    ("--dry-run",),
    "only show each daemon's release and what the upgrade would change",
    variable=False,
    forms=RELEASES,
)
NO_WAIT = Flag(
    ("--no-wait",),
    "return once the controllers have the new cluster version, without waiting for the groups",
    variable=False,
)


UPGRADE = Command(
    "Upgrade",
    "raise the cluster version (finalise an upgrade)",
    upgrade,
    (),
    (
        DRY_RUN,
        NO_WAIT,
    ),
    "The last step of a rolling upgrade: enables the features of a new release once every daemon runs it.\n"
    "Piped output and JSON call the cluster version `level`. Refused while a daemon is not responding or runs an\n"
    "earlier release. Earlier releases can't open the data afterwards.\n"
    "--timeout limits the time without progress.",
    ("Upgrade --dry-run", "Upgrade"),
    danger="rollback to the earlier release is impossible afterwards",
    writes=True,
    topic="Maintenance",
)
