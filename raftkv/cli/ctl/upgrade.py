"""`raftkv-ctl Upgrade`: raises the cluster version (`level`) and waits until every daemon has reached it.

The cluster version determines the commands, limits and formats that all daemons support. The controllers reach it first
and each group follows automatically, so interrupting the wait never undoes anything.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from raftkv.cli.exit_codes import ExitCode, LocalFailure
from raftkv.cli.output.health_forms import without_jargon
from raftkv.cli.output.printers import note
from raftkv.cli.output.progress import progress
from raftkv.cli.output.results import ClusterReleases, Done, Result, count
from raftkv.client.admin.members import POLLS_MAX
from raftkv.client.admin.upgrade import REFUSES, Releases, releases
from raftkv.protocol.cluster_versions import FLOOR

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.admin.controllers import Controllers
    from raftkv.raft.cluster_version import ClusterVersion

POLL_S = 0.2
CONTINUES = "the groups follow automatically: `raftkv-ctl Upgrade` shows their progress"


async def preview(session: Session, controllers: Sequence[str], options: Mapping[str, Any]) -> ClusterReleases:
    """Return the release of each daemon, what an upgrade would change, and why it would be refused."""
    client = session.controllers(options)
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
            "open the data "
            "afterwards, and there is no way back"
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


async def upgrade(session: Session, controllers: Sequence[str], options: Mapping[str, Any]) -> Result:
    """Raise the cluster version to the highest that any daemon supports, or to the floor if it is below that.

    Raises LocalFailure, before anything changes, unless all daemons respond and support that version.
    """
    client = session.controllers(options)
    expected = await preview(session, controllers, options)
    cluster_version = _target(expected.found)
    if expected.refusals:
        raise LocalFailure(f"Upgrade: {'; '.join(expected.refusals)}; then run the command again. Nothing was changed")
    note(f"{session.settings.program}: {without_jargon(expected.consequences)}")
    if expected.found.behind(cluster_version):
        session.interrupt_advice = (
            f"the controllers have reached cluster version {cluster_version.number} or may soon, after which "
            "rollback is "
            f"impossible; {CONTINUES}"
        )
        try:
            await client.raise_level(cluster_version.number)
            if not options.get("no_wait"):
                await _wait(client, controllers, cluster_version, session.timeout_s(options))
        except Exception:
            session.interrupt_advice = None
            raise
        session.interrupt_advice = None  # Ctrl-C (CancelledError) skips this, so that its message can include it
    return Done({"level": cluster_version.number})


async def _wait(
    client: Controllers, controllers: Sequence[str], cluster_version: ClusterVersion, timeout_s: float
) -> None:
    """Wait until every daemon has reached `level`. Raises LocalFailure after `timeout_s` without progress.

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
