"""An empty prefix, bound or target never widens a write of either SDK."""

import time

import pytest

import raftkv
from tests.client.clients import blocking, kv  # noqa: F401

# ruff: noqa: F811

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("raftkv_cluster")]

PAIRS = {b"a/1": b"1", b"b/1": b"2", b"c/1": b"3"}
REFUSED_DELETIONS = [
    ((), {}, "all=True"),
    (("",), {}, "all=True"),
    ((b"",), {}, "all=True"),
    (("",), {"start": "b"}, "omit it"),
    (("",), {"end": "b"}, "omit it"),
    (("a/",), {"start": ""}, "empty `start`"),
    (("a/",), {"end": ""}, "empty `end`"),
    ((), {"start": "", "end": "b"}, "empty `start`"),
    (("a/",), {"all": True}, "not both"),
    (("a/*",), {}, "not a pattern"),
    (("a/*",), {"end": "b"}, "not a pattern"),
    (("\xffredis-db2:",), {}, "needs bytes"),
    ((r"\xffredis-db2:",), {}, "needs bytes"),
    ((), {"all": True, "end": "b"}, "not both"),
]
DELETIONS = [
    ((), {"all": True}, []),
    (("",), {"all": True}, []),
    ((), {"start": "b"}, [b"a/1"]),
    ((), {"end": "b"}, [b"b/1", b"c/1"]),
    (("",), {"start": "b", "end": "c"}, [b"a/1", b"c/1"]),
]


@pytest.fixture(params=["client", "transaction"])
def call(request, kv):
    """Call a method of the client, or of a transaction."""
    kv.put_many(PAIRS)
    if request.param == "client":
        return lambda name, *arguments, **options: getattr(kv, name)(*arguments, **options)
    return lambda name, *arguments, **options: kv.run_transaction(lambda txn: getattr(txn, name)(*arguments, **options))


def stored(kv):
    return [key for key, _ in kv.scan()]


def test_deletion_with_an_empty_argument_is_refused(kv, call):
    for arguments, options, advice in REFUSED_DELETIONS:
        with pytest.raises(raftkv.BadRequest, match=advice):
            call("delete_prefix", *arguments, **options)
    with pytest.raises(TypeError):
        call("delete_prefix", None, end="b")
    with pytest.raises(TypeError):
        call("delete_prefix", all="false")
    assert call("delete_prefix", b"a/*") == 0
    assert stored(kv) == list(PAIRS)


def test_all_and_bounds_need_no_prefix(kv, call):
    for arguments, options, left in DELETIONS:
        kv.put_many(PAIRS)
        assert call("delete_prefix", *arguments, **options) == len(PAIRS) - len(left)
        assert stored(kv) == left


def test_copy_and_move_refuse_an_empty_target_or_prefix(kv, call):
    for name in ("copy", "move"):
        for source, target, recursive in [("a/1", "", False), ("a/", "", True), ("", "z/", True)]:
            with pytest.raises(raftkv.BadRequest):
                call(name, source, target, recursive=recursive)
    assert stored(kv) == list(PAIRS)


def test_rules_and_undo_of_all_keys_are_explicit(kv):
    assert not kv.retain("", 60, all=True)
    since = time.time()
    kv.put("a", "1")
    for refused in (lambda: kv.retain("", None), lambda: kv.retain("", 1), lambda: kv.undo_prefix("", since=since)):
        with pytest.raises(raftkv.BadRequest, match="all=True"):
            refused()
    assert [(rule.prefix, rule.keep_s) for rule in kv.retention()] == [(b"", 60)] and stored(kv) == [b"a"]


def test_locks_and_kept_keys_need_a_name(blocking):
    for hold in (lambda: blocking.lock(""), lambda: blocking.campaign("", "v"), lambda: blocking.keep("", "v")):
        with pytest.raises(raftkv.BadRequest, match="is empty"):
            hold()


def test_grants_refuse_a_prefix_that_would_not_apply(raftkv_cluster):
    with raftkv.SyncControllers(raftkv_cluster.controllers) as admin:
        for change in (admin.allow, admin.deny):
            with pytest.raises(raftkv.BadRequest, match="all=True"):
                change("app", "read", "")
            with pytest.raises(raftkv.BadRequest, match="not a pattern"):
                change("app", "read", "app*")
        for permission in ("admin", "backup", "monitor"):
            with pytest.raises(raftkv.BadRequest, match=f"can't limit {permission};"):
                admin.allow("app", ["read", permission], "app/")
