"""`Upgrade`, and the cluster version in `Status`, with daemons of several releases, some of them down."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

import pytest

from raftkv.cli.command_table import parse
from raftkv.cli.commands.admin.status.command import cluster_health
from raftkv.cli.commands.admin.upgrade import consequences
from raftkv.cli.exit_codes import ExitCode, LocalFailure
from raftkv.cli.oneshot import interrupted
from raftkv.cli.output.health_forms import RELEASES
from raftkv.cli.output.results import ClusterReleases
from raftkv.cli.words import split_words
from raftkv.client.admin.upgrade import releases
from raftkv.machines.shard_map import ShardMap
from tests.cli.commands.admin.rig import run, shell_on
from tests.cli.commands.admin.statuses import CONTROLLERS, healthy
from tests.cli.fakes import FakeControllers

NEW = {"version": "0.2.0", "levels": ["0.1.0", "0.2.0"], "level": 0}
OLD = {"version": "0.1.0"}


def cluster(**changes: dict[str, Any]) -> FakeControllers:
    """Six daemons of the new release at cluster version 0, except those in `changes` (`g1_2` is the one at g1:2)."""
    fake = healthy()
    for address, answer in fake.statuses.items():
        known = {"role": "shardkv" if answer["gid"] else "controller", "cluster_id": ""}
        fake.statuses[address] = {**answer, **known, **changes.get(address.replace(":", "_"), NEW)}
    return fake


def test_upgrade_succeeds_if_all_daemons_support_the_version(capsys: pytest.CaptureFixture[str]) -> None:
    fake = cluster()
    assert run(shell_on(fake), "Upgrade") == (ExitCode.DONE, "OK\n")
    assert ("raise level", 1) in fake.calls
    assert capsys.readouterr().err == (
        "raftkv-ctl: from cluster version 0 to 1: releases before 0.2.0 can't open the data afterwards, and there "
        "is no way back; clients of any release go on working\n"
    )
    assert run(shell_on(fake), "Upgrade") == (ExitCode.DONE, "OK\n"), "it may be repeated"
    assert "there is nothing to do" in capsys.readouterr().err


def test_unresponsive_and_old_daemons_prevent_the_upgrade() -> None:
    fake = cluster(g1_2=OLD)
    del fake.statuses["g0:3"]
    with pytest.raises(LocalFailure) as refused:
        run(shell_on(fake), "Upgrade")
    assert str(refused.value) == (
        "Upgrade: controller/2 at g0:3 is silent: start it again; 1/1 at g1:2 runs release 0.1.0, and level 1 needs "
        "release 0.2.0 or a later one: restart it with that; then run the command again. Nothing was changed"
    )
    assert refused.value.exit_code == ExitCode.REFUSED
    assert not any(name == "raise level" for name, _ in fake.calls)


def test_a_dry_run_changes_nothing() -> None:
    fake = cluster(g1_2=OLD)
    code, shown = run(shell_on(fake), "Upgrade --dry-run")
    assert code == ExitCode.REFUSED
    assert shown.splitlines()[:2] == [
        "REPLICA       ADDRESS  RELEASE  LEVEL  KNOWS",
        "controller/0  g0:1     0.2.0    0      1",
    ]
    assert "1/1           g1:2     0.1.0    0      0" in shown.splitlines()
    assert "REFUSED: 1/1 at g1:2 runs release 0.1.0" in shown
    assert not any(name == "raise level" for name, _ in fake.calls)
    assert run(shell_on(cluster()), "Upgrade --dry-run")[0] == ExitCode.DONE


def test_upgrade_times_out_if_a_group_stays_behind() -> None:
    """The error names a daemon that is behind."""

    class Slow(FakeControllers):
        async def raise_level(self, number: int) -> None:
            for address, answer in self.statuses.items():
                waits: Mapping[str, Any] = {"level_waits_for": "1/2 at g1:3 is silent: start it again"}
                self.statuses[address] = {**answer, **(waits if address[:2] == "g1" else {"level": number})}

    fake = Slow(cluster().shard_map, cluster().statuses)
    with pytest.raises(LocalFailure) as ended:
        run(shell_on(fake), "Upgrade --timeout 0.3")
    assert ended.value.exit_code == ExitCode.UNAVAILABLE
    assert "behind: 3 daemons of 6, including 1/0 at g1:1: 1/2 at g1:3 is silent: start it again; the groups" in str(
        ended
    )
    assert "the level waits: 1/2 at g1:3 is silent: start it again" in notices(fake)


def test_unresponsive_daemon_of_an_upgraded_group_is_not_waited_for(capsys: pytest.CaptureFixture[str]) -> None:
    """Once the controllers are upgraded, the upgrade can no longer be refused."""
    there = {**NEW, "level": 1}
    fake = cluster(g0_1=there, g0_2=there, g0_3=there, g1_1=there, g1_2=there)
    del fake.statuses["g1:3"]
    assert run(shell_on(fake), "Upgrade") == (ExitCode.DONE, "OK\n")
    assert "1/2 at g1:3 is silent, and follows when it is started again" in capsys.readouterr().err
    fake = cluster(g0_1=there, g0_2=there, g0_3=there)
    del fake.statuses["g1:3"]
    code, shown = run(shell_on(fake), "Upgrade --dry-run")
    assert code == ExitCode.DONE and "the controllers are at level 1, there is no way back" in shown


def test_a_silent_group_is_not_reported_as_an_upgrade_in_progress() -> None:
    fake = cluster(**{f"g0_{number}": {**NEW, "level": 1} for number in (1, 2, 3)})
    del fake.statuses["g1:1"], fake.statuses["g1:2"], fake.statuses["g1:3"]
    code, shown = run(shell_on(fake), "Upgrade --dry-run")
    assert code == ExitCode.DONE and "no way back" not in shown
    assert "every daemon that answers is at level 1, the highest that they know; no replica of group 1 answers" in shown


def test_an_interrupted_upgrade_does_not_say_that_nothing_was_changed() -> None:
    """Ctrl-C while the groups follow: the controllers are already upgraded."""

    class Held(FakeControllers):
        async def raise_level(self, number: int) -> None:
            raise asyncio.CancelledError

    shell = shell_on(Held(cluster().shard_map, cluster().statuses))
    call = parse(shell.table, split_words(b"Upgrade"), environment={}).call()

    async def interrupt() -> None:
        await call.command.run(shell.session, call)

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(interrupt())
    text = interrupted(shell.session, call)
    assert "interrupted; the controllers have reached cluster version 1 or may soon, after which rollback" in text


def test_a_group_of_an_earlier_release_does_not_join() -> None:
    there = {**NEW, "level": 1}
    fake = cluster(**{f"g0_{number}": there for number in (1, 2, 3)}, g1_1=OLD)
    fake.shard_map = ShardMap.initial(10)
    with pytest.raises(LocalFailure, match=r"it runs release 0\.1\.0, but cluster version 1 requires release 0\.2\.0"):
        run(shell_on(fake), "Join 1:g1:1,g1:2,g1:3")
    assert not any(name == "join" for name, _ in fake.calls)
    fake.shard_map = healthy().shard_map
    problems = asyncio.run(cluster_health(fake, CONTROLLERS, 5)).problems
    assert (
        "g1:1 runs release 0.1.0, and the cluster is at level 1: restart it with release 0.2.0 or a later one"
        in problems
    )


def notices(fake: FakeControllers) -> list[str]:
    return list(asyncio.run(cluster_health(fake, CONTROLLERS, 5)).notices)


def test_status_reports_an_available_upgrade() -> None:
    assert notices(cluster(g1_2=OLD)) == [
        "level 1 is waiting: 5 of 6 daemons run release 0.2.0 or a later one; "
        "`raftkv-ctl Upgrade` goes there when all do"
    ]
    assert notices(healthy()) == [], "release 0.1.0 says nothing of levels"
    at_it = {**NEW, "level": 1}
    assert notices(cluster(**{f"g{gid}_{replica}": at_it for gid in (0, 1) for replica in (1, 2, 3)})) == []


def test_upgrade_notice_precedes_the_verdict() -> None:
    code, shown = run(shell_on(cluster()), "Status")
    assert code == ExitCode.DONE
    *_, notice, verdict = (line for line in shown.splitlines() if not line.startswith("WARNING: "))
    assert notice.startswith("level 1 is waiting: 6 of 6 daemons") and verdict == "healthy"


def test_a_terminal_gets_the_dry_run_without_jargon() -> None:
    found = asyncio.run(releases(cluster(), CONTROLLERS))
    text = b"\n".join(RELEASES.lines(ClusterReleases(found, [], consequences(found)), "table", columns=80)).decode()
    assert text.startswith("REPLICA       ADDRESS  RELEASE  CLUSTER VERSION  SUPPORTS UP TO\n")
    assert "\nfrom cluster version 0 to 1: " in text and max(map(len, text.splitlines())) <= 80
