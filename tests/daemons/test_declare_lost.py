"""The controllers' leader checks a lost group's gid before it logs the command."""

import pytest

from raftkv.client.admin.losses import Forecast
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.protocol.errors import NoSuchGroup
from tests.acceptance.kv_rig import Rig


def test_mistyped_gid_is_refused_before_it_is_logged(monkeypatch: pytest.MonkeyPatch) -> None:
    searched, search = [], ShardMapMachine._ever_existed
    monkeypatch.setattr(
        ShardMapMachine, "_ever_existed", lambda self, role, gid: searched.append(gid) or search(self, role, gid)
    )
    with Rig(1, 0) as rig:
        clerk = rig.clerk()
        admin = clerk.controllers
        (gid,) = clerk.do(admin.query()).groups
        for gids in ((99,), (gid, 99)):
            with pytest.raises(NoSuchGroup, match="99"):
                clerk.do(admin.give_up_lost(Forecast("shardkv", gids, 1)))
        assert searched == []

        clerk.do(admin.join({50: ["nowhere:1"]}))  # it never starts, so only this configuration names it
        num = clerk.do(admin.leave([50]))
        assert clerk.do(admin.give_up_lost(Forecast("shardkv", (50,), num))) == num + 1
        assert searched == [50]
