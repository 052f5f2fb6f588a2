"""Restores at the controllers: the shard map is fixed until the end, and then cluster time jumps."""

from __future__ import annotations

from raftkv.machines.results import BAD_REQUEST, OK
from tests import wire as op
from tests.machines.controller.restore_rig import BACKUP, FLOOR_MS, Restoring


def test_the_shard_map_cannot_change_during_a_restore() -> None:
    controllers = Restoring()
    for code, text in (
        controllers.join(3),
        controllers.leave(1),
        controllers.move(0, 2),
        controllers.begin_last_leave(1, 2),
    ):
        assert code == BAD_REQUEST and "Restore --cancel" in text
    assert controllers.send(op.RESTORE_END, 1, False) == [OK, 0]
    assert controllers.send(op.RESTORE_END, 1, True) == [OK, 0]
    assert controllers.join(3) == [OK, 2]
    assert controllers.machine.cluster_time_ms == 500


def test_a_restore_can_be_resumed_only_with_the_same_backup() -> None:
    controllers = Restoring()
    controllers.send(op.RESTORE_MARK, 1, b"here")
    assert controllers.send(op.RESTORE_BEGIN, b"o" * 16, FLOOR_MS)[0] == BAD_REQUEST
    assert controllers.send(op.RESTORE_BEGIN, BACKUP, FLOOR_MS + 7) == [OK, 1]
    assert controllers.machine.restore == (1, BACKUP, b"here", FLOOR_MS, 0)


def test_cluster_time_jumps_when_a_restore_completes_and_continues_from_there() -> None:
    controllers = Restoring()
    assert controllers.send(op.RESTORE_END, 1, True) == controllers.send(op.RESTORE_END, 1, False) == [OK, 1]
    assert (controllers.machine.cluster_time_ms, controllers.machine.backup_age_ms) == (FLOOR_MS, None)
    controllers.send(op.BACKED_UP, FLOOR_MS)
    controllers.send(op.BACKED_UP, 1)
    controllers.tick(1_000)
    assert (controllers.machine.cluster_time_ms, controllers.machine.backup_age_ms) == (FLOOR_MS + 1_000, 1_000)
