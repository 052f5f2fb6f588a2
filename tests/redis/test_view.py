"""A command's view of its keys."""

from __future__ import annotations

import pytest

from raftkv.machines.records import Found
from raftkv.redis.commands import strings
from raftkv.redis.execution import view as views
from raftkv.redis.execution.view import View, state_of
from raftkv.redis.wire.replies import Refusal


def test_a_view_sees_its_own_writes() -> None:
    view = View({b"a": Found(b"1", 7), b"b": Found(None, 3, trace=2)})
    assert (view.get(b"a"), *map(state_of, view.loaded.values())) == (b"1", (True, 7), (False, 3))
    view.put(b"b", b"x")
    view.delete(b"a")
    assert (view.get(b"a"), view.get(b"b")) == (None, b"x")
    view.delete(b"b")
    assert view.changes == {b"a": None}  # b wasn't there before either


def test_replies_have_a_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(views, "REPLY_BYTES_MAX", 10)
    view = View({b"a": Found(b"123456", 1)})
    with pytest.raises(Refusal, match="more than 10 bytes"):
        strings.mget(view, [b"mget", b"a", b"a"])
