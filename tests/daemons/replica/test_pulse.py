"""Long work causes no election, but a replica that hangs is replaced."""

from __future__ import annotations

import asyncio
import random
import socket
import time
from collections.abc import Callable

import pytest
import uvloop

from raftkv.daemons.replica import pulse
from raftkv.daemons.replica.pulse import Pulse
from raftkv.raft.core import Raft
from tests.acceptance.kv_rig import Rig
from tests.seeds import seeds


def term_of(rig: Rig) -> int:
    return max(server.replica.raft.term for server in rig.servers if server.replica is not None)


def run_long_entries(seed: int) -> None:
    rng = random.Random(seed)
    with Rig(rng.choice((3, 5)), seed) as rig:
        clerk, changes = rig.clerk(), []
        clerk.do(clerk.put(b"k", b"before"))
        for server in rig.servers:
            assert server.replica is not None
            server.replica.listener.role_changed = lambda *change: changes.append(change)
        for _ in range(3):
            entries = rng.randint(1, 3)
            for server in rig.servers:
                server.long_entries.extend(rng.uniform(0.4, 3.0) for _ in range(entries))
            for _ in range(entries):
                clerk.do(clerk.put(b"k", b"%d" % rng.randrange(1000)))
            rig.sleep(10)
        assert not changes, "a replica has lost its leader"
        assert not any(server.long_entries for server in rig.servers)


@pytest.mark.long
@seeds(3, 80)
def test_long_entries_cause_no_election(seed: int) -> None:
    run_long_entries(seed)


def only(role: str) -> Callable[[pytest.MonkeyPatch], None]:
    def ablate(patch: pytest.MonkeyPatch) -> None:
        pulses = Raft.pulses
        patch.setattr(Raft, "pulses", lambda self: pulses(self) if self.role == role else [])

    return ablate


@pytest.mark.long
@pytest.mark.parametrize(
    "ablate",
    [
        pytest.param(only("leader"), id="followers send no pulses"),
        pytest.param(only("follower"), id="the leader sends no pulses"),
    ],
)
def test_ablation(ablate: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch) -> None:
    ablate(monkeypatch)
    with pytest.raises(AssertionError, match="lost its leader"):
        for seed in range(5):
            run_long_entries(seed)


@pytest.mark.long
@pytest.mark.parametrize("makes_progress", [False, True])
def test_a_hung_leader_is_replaced(makes_progress: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not makes_progress:
        monkeypatch.setattr(Pulse, "on_progress", lambda self: None)
    with Rig(3, 1) as rig:
        clerk, leader = rig.clerk(), rig.leader()
        term, began = term_of(rig), rig.now
        leader.long_entries.append(30.0)
        clerk.spawn(clerk.put(b"k", b"v"))
        rig.wait_until(lambda: term_of(rig) > term, "an election", 30)
        excused_s = pulse.BLOCKED_MS_MAX / 1000 if makes_progress else 0
        assert excused_s < rig.now - began < excused_s + 2
        rig.sleep(30)


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_a_blocked_loop_has_a_running_clock_and_sends_immediately(
    new_loop: Callable[[], asyncio.AbstractEventLoop],
) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        ours, theirs = socket.socketpair()
        transport, _ = await loop.create_connection(asyncio.Protocol, sock=ours)
        began_s = loop.time()
        time.sleep(0.02)
        transport.write(b"pulse")
        assert loop.time() - began_s >= 0.015
        assert theirs.recv(10, socket.MSG_DONTWAIT) == b"pulse"
        transport.close()
        theirs.close()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(main())
