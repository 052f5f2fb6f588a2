"""`Upgrade`, and the cluster version in `Status`, with daemons of several releases, some of them down."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

import pytest

from raftkv.cli.ctl.status.command import cluster_health
from raftkv.cli.ctl.upgrade import RELEASES, ClusterReleases, consequences
from raftkv.cli.exit_codes import ExitCode, LocalFailure
from raftkv.cli.interpreter.oneshot import interrupted
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.words import split_words
from raftkv.client.admin.upgrade import releases
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.transport.channel import OutdatedServer
from tests.cli.ctl.rig import run, shell_on
from tests.cli.ctl.statuses import CONTROLLERS, healthy
from tests.cli.fakes import FakeControllers

NEW = {"version": "0.7.0", "levels": PRESENT.first[:7], "level": 5}
OLD = {"version": "0.6.0", "levels": PRESENT.first[:6], "level": 5}


def cluster(usual: dict[str, Any] = NEW, **changes: dict[str, Any]) -> FakeControllers:
    """Six daemons of the new release at cluster version 5, except those in `changes` (`g1_2` is the one at g1:2)."""
    fake = healthy()
    for address, answer in fake.statuses.items():
        fake.statuses[address] = {**answer, **changes.get(address.replace(":", "_"), usual)}
    return fake


def test_upgrade_succeeds_if_all_daemons_support_the_version(capsys: pytest.CaptureFixture[str]) -> None:
    fake = cluster()
    assert run(shell_on(fake), "Upgrade") == (ExitCode.DONE, "OK\n")
    assert ("raise level", 6) in fake.calls
    assert capsys.readouterr().err == (
        "raftkv-ctl: from cluster version 5 to 6: releases before 0.7.0 can't open the data afterwards, and there "
        "is no way back\n"
    )
    assert run(shell_on(fake), "Upgrade") == (ExitCode.DONE, "OK\n"), "it may be repeated"
    assert "there is nothing to do" in capsys.readouterr().err


def test_unresponsive_and_old_daemons_prevent_the_upgrade() -> None:
    fake = cluster(g1_2=OLD)
    del fake.statuses["g0:3"]
    with pytest.raises(LocalFailure) as refused:
        run(shell_on(fake), "Upgrade")
    assert str(refused.value) == (
        "Upgrade: controller/2 at g0:3 is silent: start it again; 1/1 at g1:2 runs release 0.6.0, and level 6 needs "
        "release 0.7.0 or a later one: restart it with that; then run the command again. Nothing was changed"
    )
    assert refused.value.exit_code == ExitCode.REFUSED
    assert not any(name == "raise level" for name, _ in fake.calls)


def test_a_dry_run_changes_nothing() -> None:
    fake = cluster(g1_2=OLD)
    code, shown = run(shell_on(fake), "Upgrade --dry-run")
    assert code == ExitCode.REFUSED
    assert shown.splitlines()[:2] == [
        "REPLICA       ADDRESS  RELEASE  LEVEL  KNOWS",
        "controller/0  g0:1     0.7.0    5      6",
    ]
    assert "1/1           g1:2     0.6.0    5      5" in shown.splitlines()
    assert "REFUSED: 1/1 at g1:2 runs release 0.6.0" in shown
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
    there = {**NEW, "level": 6}
    fake = cluster(g0_1=there, g0_2=there, g0_3=there, g1_1=there, g1_2=there)
    del fake.statuses["g1:3"]
    assert run(shell_on(fake), "Upgrade") == (ExitCode.DONE, "OK\n")
    assert "1/2 at g1:3 is silent, and follows when it is started again" in capsys.readouterr().err
    fake = cluster(g0_1=there, g0_2=there, g0_3=there)
    del fake.statuses["g1:3"]
    code, shown = run(shell_on(fake), "Upgrade --dry-run")
    assert code == ExitCode.DONE and "the controllers are at level 6, there is no way back" in shown


def test_a_silent_group_is_not_reported_as_an_upgrade_in_progress() -> None:
    fake = cluster(**{f"g0_{number}": {**NEW, "level": 6} for number in (1, 2, 3)})
    del fake.statuses["g1:1"], fake.statuses["g1:2"], fake.statuses["g1:3"]
    code, shown = run(shell_on(fake), "Upgrade --dry-run")
    assert code == ExitCode.DONE and "no way back" not in shown
    assert "every daemon that answers is at level 6, the highest that they know; no replica of group 1 answers" in shown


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
    assert "interrupted; the controllers have reached cluster version 6 or may soon, after which rollback" in text


def test_a_group_of_an_earlier_release_does_not_join() -> None:
    there = {**NEW, "level": 6}
    fake = cluster(**{f"g0_{number}": there for number in (1, 2, 3)}, g1_1=OLD)
    fake.shard_map = ShardMap.initial(10)
    with pytest.raises(LocalFailure, match=r"it runs release 0\.6\.0, but cluster version 6 requires release 0\.7\.0"):
        run(shell_on(fake), "Join 1:g1:1,g1:2,g1:3")
    assert not any(name == "join" for name, _ in fake.calls)
    fake.shard_map = healthy().shard_map
    problems = asyncio.run(cluster_health(fake, CONTROLLERS, 5)).problems
    assert (
        "g1:1 runs release 0.6.0, and the cluster is at level 6: restart it with release 0.7.0 or a later one"
        in problems
    )


def notices(fake: FakeControllers) -> list[str]:
    return list(asyncio.run(cluster_health(fake, CONTROLLERS, 5)).notices)


def test_status_reports_an_available_upgrade() -> None:
    assert notices(cluster(g1_2=OLD)) == [
        "level 6 is waiting: 5 of 6 daemons run release 0.7.0 or a later one; "
        "`raftkv-ctl Upgrade` goes there when all do"
    ]
    assert notices(cluster(OLD)) == notices(cluster({**NEW, "level": 6})) == []


@pytest.mark.parametrize("changes", [{}, {"g0_2": {**NEW, "level": 4}}], ids=["0.6.0", "mixed"])
def test_a_cluster_below_the_floor_is_told_to_upgrade_and_is_raised_to_the_floor(changes: dict[str, Any]) -> None:
    fake = cluster({**OLD, "level": 4}, **changes)
    shown = run(shell_on(fake), "Status")[1]
    assert "WARNING: the cluster has version 4, and" in shown and "run `raftkv-ctl upgrade` with 0.6.0 first" in shown
    assert "is waiting" not in shown
    assert "from level 4 to 5: releases before 0.6.0 can't" in run(shell_on(fake), "Upgrade --dry-run")[1]
    assert run(shell_on(fake), "Upgrade") == (ExitCode.DONE, "OK\n")
    assert [number for name, number in fake.calls if name == "raise level"] == [5]
    assert "with 0.6.0 first" not in run(shell_on(fake), "Status")[1]


def test_controllers_that_raise_themselves_to_the_floor_need_no_advice() -> None:
    assert "upgrade" not in run(shell_on(cluster({**NEW, "level": 0})), "Status")[1].lower()


def test_a_replica_that_waits_for_the_operator_makes_the_cluster_unhealthy() -> None:
    fake = cluster(g1_2={**NEW, "not_ready": [["version", "its peers are too old"], ["configuration", "none yet"]]})
    code, shown = run(shell_on(fake), "Status")
    assert code == ExitCode.UNHEALTHY
    assert "group 1: the replica at g1:2: its peers are too old" in shown and "none yet" not in shown


def test_status_says_why_a_replica_of_a_refused_release_is_down() -> None:
    class Mixed(FakeControllers):
        async def status_of(self, address: str) -> Mapping[str, Any]:
            if address == "g1:3":
                raise OutdatedServer(address, "0.5.0")
            return await super().status_of(address)

    code, shown = run(shell_on(Mixed(cluster().shard_map, cluster().statuses)), "Status")
    assert code == ExitCode.UNHEALTHY and str(OutdatedServer("g1:3", "0.5.0")) in shown


def test_upgrade_notice_precedes_the_verdict() -> None:
    code, shown = run(shell_on(cluster()), "Status")
    assert code == ExitCode.DONE
    *_, notice, verdict = (line for line in shown.splitlines() if not line.startswith("WARNING: "))
    assert notice.startswith("level 6 is waiting: 6 of 6 daemons") and verdict == "healthy"


def test_a_terminal_gets_the_dry_run_without_jargon() -> None:
    found = asyncio.run(releases(cluster(), CONTROLLERS))
    text = b"\n".join(RELEASES.lines(ClusterReleases(found, [], consequences(found)), "table", columns=80)).decode()
    assert text.startswith("REPLICA       ADDRESS  RELEASE  CLUSTER VERSION  SUPPORTS UP TO\n")
    assert "\nfrom cluster version 5 to 6: " in text and max(map(len, text.splitlines())) <= 80
