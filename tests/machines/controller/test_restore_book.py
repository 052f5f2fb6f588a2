"""Restores at the controllers: the shard map is fixed until the end, and then cluster time jumps."""

from __future__ import annotations

from raftkv.machines.results import BAD_REQUEST, OK
from raftkv.protocol.cluster_versions import TRAILS_VERSION
from raftkv.protocol.replies.restores import LATER_STEP, RESTORE_IS_OVER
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


def stepping() -> Restoring:
    """Return controllers whose restore is at step 2."""
    controllers = Restoring(TRAILS_VERSION)
    assert controllers.send(op.RESTORE_STEP, 1, 1, FLOOR_MS + 9, b"one") == [OK, 1]
    assert controllers.send(op.RESTORE_STEP, 1, 2, FLOOR_MS + 5, b"two") == [OK, 1]
    return controllers


def test_a_restore_in_steps_goes_on_and_completes_only_from_its_latest_step() -> None:
    controllers = stepping()
    for command in (
        *[(op.RESTORE_STEP, 1, step, 2 * FLOOR_MS, b"other") for step in (1, 2, 4)],
        *[(op.RESTORE_END_AT, 1, step) for step in (1, 3)],
        (op.RESTORE_MARK, 1, b"other"),
        (op.RESTORE_END, 1, True),
    ):
        assert controllers.send(*command) == [BAD_REQUEST, LATER_STEP]
    assert controllers.machine.restore == (1, BACKUP, b"two", FLOOR_MS + 9, 0)
    assert controllers.send(op.RESTORE_END_AT, 1, 2) == controllers.send(op.RESTORE_END_AT, 1, 2) == [OK, 1]
    assert controllers.machine.cluster_time_ms == FLOOR_MS + 9
    assert controllers.send(op.RESTORE_STEP, 1, 1, 1, b"") == [BAD_REQUEST, RESTORE_IS_OVER]


def test_a_plain_restore_can_follow_one_that_was_cancelled_in_a_step() -> None:
    controllers = stepping()
    assert controllers.send(op.RESTORE_END, 1, False) == controllers.send(op.RESTORE_END_AT, 1, 2) == [OK, 0]
    assert controllers.send(op.RESTORE_BEGIN, BACKUP, FLOOR_MS) == controllers.send(op.RESTORE_MARK, 2, b"m") == [OK, 2]
    assert controllers.send(op.RESTORE_END, 2, True) == [OK, 2] and controllers.machine.cluster_time_ms == FLOOR_MS


def test_steps_need_cluster_version_6() -> None:
    controllers = Restoring(TRAILS_VERSION - 1)
    for command in ((op.RESTORE_STEP, 1, 1, 1, b""), (op.RESTORE_END_AT, 1, 1)):
        assert "requires cluster version 6" in controllers.send(*command)[1]
