"""Builds the patches of ablations, and tells a detected ablation from one that crashes.

tests/ablation_types.py checks that the patches fit the code.
"""

import re
from collections.abc import Callable

import pytest

Patch = Callable[[pytest.MonkeyPatch], None]

_CRASH = re.compile(r"\b(AttributeError|TypeError|NameError|UnboundLocalError)\b")


def setting(owner: object, name: str, value: object) -> Patch:
    return lambda patch: patch.setattr(owner, name, value)


def returning(owner: object, name: str, value: object) -> Patch:
    """Return a patch that replaces a function with one that only returns `value`."""
    return setting(owner, name, lambda *_, **__: value)


def both(*patches: Patch) -> Patch:
    def patch_all(patch: pytest.MonkeyPatch) -> None:
        for each in patches:
            each(patch)

    return patch_all


def is_crash(*failures: object) -> bool:
    """Whether a failure reports an exception that a stale patch would raise. Such a run proves nothing about a rule."""
    return any(_CRASH.search(str(failure)) for failure in failures)
