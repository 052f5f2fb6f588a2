"""The fuzz targets still work, and their seeds reach the parsers."""

import importlib

import pytest

from tests.fuzz import TARGETS


@pytest.mark.parametrize("name", TARGETS)
def test_a_target_accepts_its_seeds(name):
    target = importlib.import_module(f"tests.fuzz.{name}")
    for seed in target.seeds():
        assert target.run(seed), seed
    assert not target.run(b"\xff" * 9)
