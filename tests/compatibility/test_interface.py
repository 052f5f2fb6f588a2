"""Every function, argument, command, option, exit code and request of the baseline's manual is still offered."""

import subprocess
import sys

import pytest

from tests.compatibility.interface import PARTS, listed, offered
from tests.compatibility.old_release import ROOT

pytestmark = pytest.mark.long


@pytest.mark.parametrize("part", PARTS)
def test_nothing_was_removed(part):
    expected, found = listed(part), offered(part)
    assert len(expected) > 30
    assert expected.keys() - found.keys() == set()
    assert {subject: ways - found[subject] for subject, ways in expected.items() if ways - found[subject]} == {}


def test_lists_are_those_of_the_baseline(tmp_path):
    subprocess.run([sys.executable, "-m", "tests.compatibility.interface", tmp_path], cwd=ROOT, check=True)
    for part in PARTS:
        assert listed(part, tmp_path) == listed(part), part
