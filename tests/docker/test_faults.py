"""What happens to containers: killed, stopped, cut off, frozen, restarted. The load meanwhile is checked."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.docker import stack
from tests.docker.load import Load

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(600), pytest.mark.usefixtures("cluster")]

MORE_ANSWERS = 50
ATTEMPTS = 5
GROUP_1 = ("shardkv", 1)


def test_one_container_of_each_group_is_killed(tmp_path: Path) -> None:
    with Load(tmp_path, "killed") as load:
        victims = [stack.leader(role, gid)["container"] for role, gid in stack.GROUPS]
        with load.fault("kill", ", ".join(victims)):
            stack.out("docker", "kill", *victims)
            stack.write_to_every_shard()
        assert not stack.status()["healthy"]
        stack.out("docker", "start", *victims)
        stack.wait_healthy()
        load.wait_for(MORE_ANSWERS)
    print(load.report())


@pytest.mark.parametrize(("role", "gid"), stack.GROUPS, ids=lambda item: str(item or ""))
def test_a_leader_is_cut_off(tmp_path: Path, role: str, gid: int | None) -> None:
    with Load(tmp_path, f"cut-{role}{gid or ''}-") as load:
        victim = stack.leader(role, gid)["container"]
        with load.fault("network disconnect", victim):
            stack.out("docker", "network", "disconnect", stack.NETWORK, victim)
            stack.leader(role, gid, but=victim)
            stack.write_to_every_shard()
        load.wait_for(MORE_ANSWERS)
        with load.fault("network connect", victim):
            stack.out("docker", "network", "connect", stack.NETWORK, victim)
            stack.wait_healthy()
        load.wait_for(MORE_ANSWERS)
    print(load.report())


def test_leaders_are_frozen_and_thaw(tmp_path: Path) -> None:
    with Load(tmp_path, "frozen") as load:
        victims = {(role, gid): stack.leader(role, gid)["container"] for role, gid in stack.GROUPS}
        with load.fault("pause", ", ".join(victims.values())):
            stack.out("docker", "pause", *victims.values())
            stack.write_to_every_shard()
        load.wait_for(MORE_ANSWERS)
        with load.fault("unpause", ", ".join(victims.values())):
            stack.out("docker", "unpause", *victims.values())
            stack.wait_healthy()
        load.wait_for(MORE_ANSWERS)
    print(load.report())


def test_everything_is_restarted_in_turn(tmp_path: Path) -> None:
    """As for an upgrade: each container ends on SIGTERM, and the next one's turn comes when all is well again."""
    began_s = time.monotonic()
    with Load(tmp_path, "rolled") as load:
        for name in stack.in_turn():
            with load.fault("restart", name):
                stack.out("docker", "restart", "--time", "30", name)
                stack.wait_healthy()
                load.wait_for(MORE_ANSWERS)
        rolled_s = time.monotonic() - began_s
    longest_s = max(load.stall_s(event) for event in load.events)
    print(f"\nrolling restart of {len(load.events)} containers in {rolled_s:.0f} s, longest stall {longest_s:.2f} s")
    print(load.report())


def test_a_leader_that_is_stopped_hands_over() -> None:
    """A leader waits only 2 s for its successor, and a machine may stall for longer: so it has several attempts."""
    for _ in range(ATTEMPTS):
        before = stack.leader(*GROUP_1)
        stack.out("docker", "stop", "--time", "120", before["container"])
        assert stack.out("docker", "inspect", "--format", "{{.State.ExitCode}}", before["container"]) == "0\n"
        log = stack.run("docker", "logs", before["container"]).stderr.split(
            "transferring leadership and shutting down"
        )[-1]
        after = stack.leader(*GROUP_1)
        stack.out("docker", "start", before["container"])
        stack.wait_healthy()
        if after["term"] == before["term"] + 1 and f"follower in term {after['term']}" in log:
            return
    pytest.fail(f"it had no successor when it ended: {log}")


@pytest.mark.parametrize("with_volume", [False, True], ids=["its container", "its volume, too"])
def test_a_replica_is_removed_and_comes_back(with_volume: bool, tmp_path: Path) -> None:
    """By the commands of the manual: with its volume it needs nothing, with an empty one a `replace`."""
    victim = stack.leader(*GROUP_1)
    with Load(tmp_path, f"removed-{int(with_volume)}-") as load:
        with load.fault("rm", victim["container"]):
            stack.compose("rm", "-sfv", victim["container"])
            if with_volume:
                stack.out("docker", "volume", "rm", f"{stack.NAME}_{victim['container']}")
            stack.write_to_every_shard()
        stack.compose("up", "-d", "--no-deps", victim["container"])
        if with_volume:
            assert stack.ctl("replace", f"1/{victim['id']}") == "OK\n"
        stack.wait_healthy()
        load.wait_for(MORE_ANSWERS)
    print(load.report())
