"""How Status shows the continuous backup."""

from __future__ import annotations

import json
import re

import pytest

from raftkv.cli.ctl.status.forms import HEALTH
from raftkv.cli.ctl.status.notices import BACKUP_LAG_MS_MAX, NO_FOLLOWER
from raftkv.cli.exit_codes import ExitCode
from raftkv.machines.controller.follower_book import FOLLOWER_SILENCE_MS_MAX
from tests.cli.ctl.rig import run, shell_on
from tests.cli.ctl.statuses import health, healthy
from tests.cli.fakes import FakeControllers
from tests.manual import read

OLDEST, LATEST = "2027-01-14T08:00:00.000Z", "2027-01-15T08:00:00.250Z"
INCOMPLETE = "began 0 h 5 min ago, but its first full backup isn't complete yet"


def followed(lag_ms: int, *, is_live: bool = True, is_complete: bool = True) -> FakeControllers:
    oldest, latest = (1_799_913_600_000, 1_800_000_000_250) if is_complete else (0, 0)
    backup = {"lag_ms": lag_ms, "is_live": is_live, "oldest_unix_ms": oldest, "latest_unix_ms": latest}
    fake = healthy()
    fake.statuses["g0:1"] = {**fake.statuses["g0:1"], "continuous_backup": backup}
    return fake


def backup_lines(fake: FakeControllers) -> list[str]:
    code, output = run(shell_on(fake), "Status")
    assert (code, output.splitlines()[-1]) == (ExitCode.DONE, "healthy")
    return [line for line in output.splitlines() if "backup" in line]


def backup_object(fake: FakeControllers) -> object:
    return json.loads(run(shell_on(fake), "Status -o json")[1])["continuous_backup"]


@pytest.mark.parametrize("fields", [{}, {"continuous_backup": None}], ids=["0.6.0", "not followed"])
def test_nothing_is_shown_without_a_continuous_backup(fields: dict[str, None]) -> None:
    fake = healthy()
    fake.statuses["g0:1"] = {**fake.statuses["g0:1"], **fields}
    assert (backup_lines(fake), backup_object(fake)) == ([], None)


def test_restorable_period_is_shown_in_every_format() -> None:
    fake, line = followed(BACKUP_LAG_MS_MAX), f"the continuous backup can restore times from {OLDEST} to {LATEST}"
    assert backup_lines(fake) == [line]
    assert line in HEALTH.terminal(health(fake))
    assert backup_object(fake) == {"oldest": OLDEST, "latest": LATEST, "lag_s": 300.0, "live": True}


def test_first_full_backup_causes_no_warning_at_first() -> None:
    fake = followed(1_500, is_complete=False)
    assert backup_lines(fake) == ["the continuous backup can't be restored until its first full backup is complete"]
    assert backup_object(fake) == {"oldest": None, "latest": None, "lag_s": 1.5, "live": True}


@pytest.mark.parametrize(
    ("is_live", "is_complete", "warning"),
    [
        (False, True, f"is 0 h 5 min behind; {NO_FOLLOWER}"),
        (True, True, "is 0 h 5 min behind; the follower's log says why"),
        (False, False, f"{INCOMPLETE}; {NO_FOLLOWER}"),
        (True, False, f"{INCOMPLETE}; wait for it, unless the follower's log shows an error"),
    ],
    ids=["stopped", "stuck", "stopped early", "first backup"],
)
def test_stale_backup_is_a_warning_in_a_healthy_cluster(is_live: bool, is_complete: bool, warning: str) -> None:
    fake = followed(BACKUP_LAG_MS_MAX + 1, is_live=is_live, is_complete=is_complete)
    assert backup_lines(fake)[1:] == [f"WARNING: the continuous backup {warning}"]


def test_alerts_and_manual_have_the_same_limits() -> None:
    limits = re.findall(r"raftkv_continuous_backup.* > (\d+)", read("compose/alerts.yml"))
    assert limits == [str(BACKUP_LAG_MS_MAX // 1000)] * 2
    for page in ("docs/operating/monitoring.md", "docs/reference/metrics.md"):
        assert f"has reported within {FOLLOWER_SILENCE_MS_MAX // 1000} s" in read(page)
