"""The rig of `make soak` works. Its scenarios have time limits in real time, so they can't run in CI."""

from __future__ import annotations

from pathlib import Path

from tests.acceptance.real_rig import RealRig
from tests.chaos.cluster import Daemon
from tests.waiting import wait_until


class PatientRig(RealRig):
    """Its time limits only end a test that hangs."""

    slower = 12.0

    def leader(self) -> Daemon:
        return wait_until(self.leader_now)


def test_a_write_through_the_proxy_survives_a_crash(tmp_path: Path) -> None:
    with PatientRig(1, tmp_path) as rig:
        clerk, server = rig.clerk(), rig.leader()
        assert clerk.do(clerk.append(b"key", b"value")) == 1
        rig.crash(server)
        rig.start(server)
        assert clerk.do(clerk.get(b"key")) == (b"value", 1)
