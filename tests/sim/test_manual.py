"""docs/testing.md lists every rule that the simulator is tried without."""

import re
from pathlib import Path

from tests.sim.test_ablations import ABLATIONS

PAGE = (Path(__file__).parents[2] / "docs" / "testing.md").read_text(encoding="utf-8")


def test_every_ablation_is_listed() -> None:
    table = PAGE.split("| injected bug |")[1].split("\n\n")[0]
    assert set(re.findall(r"^\| (.+?) \|", table, re.MULTILINE)) == set(ABLATIONS)
