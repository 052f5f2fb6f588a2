"""The recorded log entries of each release replay as they did in that release."""

from __future__ import annotations

import pytest

from tests.compatibility.data import FOLDER
from tests.compatibility.logs import read_logs, replay


@pytest.mark.long
@pytest.mark.parametrize("version", sorted(path.stem.removeprefix("logs-") for path in FOLDER.glob("logs-*.xz")))
def test_entries_have_the_same_results_and_change_the_same_rows(version: str) -> None:
    logs = read_logs(version)
    assert len(logs) > 100
    for log in logs:
        for number, (found, expected) in enumerate(zip(replay(log), log.effects, strict=True), 1):
            assert found == expected, f"entry {number} of {log.origin}: {log.entries[number - 1]}"
