"""Checks that an ablation's patch fits the code. CI doesn't run most ablations, so a stale one would go unnoticed."""

import inspect

import pytest


def assert_patch_applies(patch):
    """Call `patch(monkeypatch)`. Each function that it installs must take the arguments of the one that it replaces."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        set_attribute = monkeypatch.setattr

        def set_checked(target, name, *value, **options):
            original = inspect.getattr_static(target, name, None) if value else None
            if inspect.isfunction(original) and inspect.isfunction(value[0]):
                fits = positional_counts(original) & positional_counts(value[0])
                assert fits, f"the replacement of {original.__qualname__} takes a different number of arguments"
            set_attribute(target, name, *value, **options)

        monkeypatch.setattr = set_checked
        patch(monkeypatch)


def positional_counts(function):
    """Return the numbers of positional arguments with which the function can be called."""
    spec = inspect.getfullargspec(function)
    return set(range(len(spec.args) - len(spec.defaults or ()), 100 if spec.varargs else len(spec.args) + 1))
