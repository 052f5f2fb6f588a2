"""The fuzz targets still work, and their seeds reach the parsers."""

import importlib
from pathlib import Path

import pytest

import raftkv
from tests.fuzz import TARGETS


@pytest.mark.parametrize("name", TARGETS)
def test_a_target_accepts_its_seeds(name):
    target = importlib.import_module(f"tests.fuzz.{name}")
    for seed in target.seeds():
        assert target.run(seed), seed
    assert not target.run(b"\xff" * 9)


@pytest.mark.parametrize("name", TARGETS)
def test_instrumented_modules_exist(name):
    """A stale prefix would silently leave the fuzzer without coverage."""
    source = Path(raftkv.__file__).parent
    prefixes = importlib.import_module(f"tests.fuzz.{name}").INSTRUMENTED
    assert [prefix for prefix in prefixes if not any(source.glob(prefix.replace(".", "/") + "*"))] == []
