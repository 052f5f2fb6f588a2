"""The rule that makes a rolling restart safe, with a way to switch it off in the real daemons."""

from __future__ import annotations

import pytest

from raftkv.daemons.replica.lag_probe import LagProbe
from raftkv.sim.scenario import load
from tests.sim.ablations import Ablation


def ready_without_catching_up(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LagProbe, "problem", lambda self, now_s: None)


READINESS_ABLATIONS = {
    "ready before catching up": Ablation(ready_without_catching_up, load("rolling"), ("ReadyOnlyWhenCaughtUp",), 10),
}
